//! The released core, as a program written for 0.3.0 uses it.

#![allow(deprecated, reason = "these are tests of the released API")]

use allotment_agent::core::{
    AgentCore, AgentEffect, AgentInput, Checkpoint, is_externally_visible,
};
use allotment_proto::allot::{self, agent_message, master_message};
use allotment_proto::mesos;

use crate::support::story::{AgentCoreFixture, framework, task};

#[test]
fn a_released_core_registers_and_starts_a_task() {
    let AgentCoreFixture { settings, now, .. } = AgentCoreFixture::alone();
    let (mut core, _) = AgentCore::recover(settings, Checkpoint::default(), 7, now).unwrap();
    let [AgentEffect::Connect { session, .. }] = core.step(now, AgentInput::Tick).then[..] else {
        panic!("the agent does not connect");
    };
    let sent = core.step(now, AgentInput::Connected { session }).then;
    let [effect @ AgentEffect::Send { message, .. }] = &sent[..] else {
        panic!("{sent:?}");
    };
    assert!(is_externally_visible(effect));
    assert!(
        matches!(&message.message, Some(agent_message::Message::Register(it)) if it.boot_id == "boot")
    );

    let mut receive = |message| {
        let message = allot::MasterMessage {
            message: Some(message),
            term: None,
        };
        core.step(now, AgentInput::Master { session, message }).then
    };
    receive(master_message::Message::Registered(allot::Registered {
        agent_id: mesos::AgentId {
            value: "m-S1".to_owned(),
        },
        master_id: "m".to_owned(),
        ping_timeout_seconds: 75.0,
    }));
    let effects = receive(master_message::Message::Launch(allot::Launch {
        framework: mesos::FrameworkInfo {
            id: Some(framework()),
            ..Default::default()
        },
        tasks: vec![task("t1", "cpus:1")],
        ..Default::default()
    }));
    let [effect @ AgentEffect::Start(launch)] = &effects[..] else {
        panic!("{effects:?}");
    };
    assert!(!is_externally_visible(effect));
    assert_eq!(core.task_of(&launch.container).unwrap().1.as_str(), "t1");
    assert_eq!(core.overview().tasks_starting, 1);
}
