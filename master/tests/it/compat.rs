//! The released core and leadership, as a program written for 0.3.0 uses them.

#![allow(deprecated, reason = "these are tests of the released API")]

use std::time::Duration;

use allotment_allocator::{AllocatorSettings, Drf};
use allotment_master::core::{ConnId, CoreConfig, MasterCore, MasterEffect, MasterInput};
use allotment_master::replica::leadership::Leadership;
use allotment_proto::allot::{self, agent_message, master_message};
use allotment_proto::{convert, mesos};
use allotment_types::Timestamp;

fn core(now: Timestamp) -> MasterCore {
    let second = Duration::from_secs(1);
    let config = CoreConfig {
        info: mesos::MasterInfo {
            id: "m".to_owned(),
            ..Default::default()
        },
        heartbeat_interval: 15 * second,
        agent_ping_interval: 15 * second,
        agent_ping_misses: 5,
        agent_timeout: 600 * second,
        detection: Default::default(),
        offer_timeout: 300 * second,
        allocation_coalesce: second,
        allocation_interval: second,
        preempt_after: None,
        network: Default::default(),
    };
    let allocator = Box::new(Drf::new(AllocatorSettings::default()));
    MasterCore::new(config, now, Default::default(), allocator)
}

fn from_agent(conn: ConnId, message: agent_message::Message) -> MasterInput {
    let message = allot::AgentMessage {
        message: Some(message),
    };
    MasterInput::AgentMessage { conn, message }
}

fn register(conn: ConnId) -> MasterInput {
    let register = allot::Register {
        agent: mesos::AgentInfo {
            hostname: "a1".to_owned(),
            resources: convert::resources_to_wire(&"cpus:4; mem:1024".parse().unwrap(), None),
            ..Default::default()
        },
        url: "http://a1:5051".to_owned(),
        version: "0.3.0".to_owned(),
        boot_id: "boot".to_owned(),
        ..Default::default()
    };
    from_agent(conn, agent_message::Message::Register(register))
}

fn is_registered(effect: &MasterEffect) -> bool {
    matches!(effect, MasterEffect::ToAgent { message, .. } if matches!(message.message, Some(master_message::Message::Registered(_))))
}

#[test]
fn a_released_leadership_answers_a_registration_once_it_is_committed() {
    let (now, conn) = (Timestamp::from_secs(1_000_000), ConnId(1));
    let mut leadership = Leadership::new(core(now), 1, 1, (now, now));
    let _ = leadership.core.step(now, MasterInput::AgentOpened { conn });
    let effects = leadership.core.step(now, register(conn));
    let proposal = leadership.hold(effects).pop().unwrap();
    assert_eq!(leadership.next_ready(), None);
    leadership.on_committed(proposal.epoch, proposal.sequence);
    assert!(leadership.next_ready().unwrap().iter().any(is_registered));
    leadership.core.check().unwrap();
}

#[test]
fn a_released_core_takes_the_interest_of_a_registered_agent() {
    let (now, conn) = (Timestamp::from_secs(1_000_000), ConnId(1));
    let (mut core, interest) = (core(now), allot::NetworkInterest::default());
    let _ = core.step(now, MasterInput::AgentOpened { conn });
    // Before the registration it is ignored, and does not end the stream.
    core.on_network_interest(conn, &interest);
    assert!(
        core.step(now, register(conn))
            .then
            .iter()
            .any(is_registered)
    );
    let report = agent_message::Message::Network(Default::default());
    let _ = core.step(now, from_agent(conn, report));
    assert_eq!(core.n_partial_tables(), 0);
    core.on_network_interest(conn, &interest);
    assert_eq!(core.n_partial_tables(), 1);
}
