//! Tasks with large descriptions: those that fit into a message are launched, and the others are
//! rejected.

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::{MESSAGE_LEN_MAX, TASK_LEN_MAX};
use prost::Message as _;

use crate::core::cluster::{CoreTestCluster, launch, task};

const MIB: usize = 1024 * 1024;

fn large(id: &str, offer: &mesos::Offer, len: usize) -> mesos::TaskInfo {
    mesos::TaskInfo {
        data: Some(vec![7; len].into()),
        ..task(id, offer, "cpus:0.01; mem:1")
    }
}

fn launches(
    c: &mut CoreTestCluster,
    agent: &crate::core::cluster::TestAgentHandle,
) -> Vec<allot::Launch> {
    let messages = c.drain_agent_inbox(agent).into_iter();
    let launch = |message| match message {
        Message::Launch(launch) => launch,
        other => panic!("{other:?}"),
    };
    messages.map(launch).collect()
}

#[test]
fn many_large_tasks_go_in_several_messages_that_every_agent_can_read() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:8; mem:8192");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let ids: Vec<String> = (0..50).map(|i| format!("t{i}")).collect();
    let tasks = ids.iter().map(|id| large(id, &offer, MIB)).collect();
    c.accepts(&fw, &offer, tasks);
    let sent = launches(&mut c, &agent);
    assert!(
        sent.iter()
            .all(|launch| launch.encoded_len() < MESSAGE_LEN_MAX / 2)
    );
    let sent = sent.into_iter().flat_map(|launch| launch.tasks);
    let sent: Vec<String> = sent.map(|task| task.task_id.value).collect();
    assert_eq!(sent, ids);
    c.receives_nothing(&fw);
}

#[test]
fn a_task_that_no_message_can_carry_is_refused_with_its_size_and_the_limit() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:8; mem:8192");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let tasks = vec![
        large("huge", &offer, TASK_LEN_MAX),
        large("fits", &offer, TASK_LEN_MAX - MIB),
    ];
    c.accepts(&fw, &offer, tasks);
    assert_eq!(c.launched(&agent), ["fits"]);
    let status = c.status(&fw);
    assert_eq!(status.task_id.value, "huge");
    assert_eq!(status.state(), TaskState::TaskError);
    assert!(
        status.message().contains(&TASK_LEN_MAX.to_string()),
        "{status:?}"
    );
}

#[test]
fn launch_bytes_in_flight_to_an_agent_are_bounded() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:8; mem:8192");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let tasks = (0..7).map(|i| large(&format!("t{i}"), &offer, 10 * MIB));
    c.accepts_all(
        &fw,
        std::slice::from_ref(&offer),
        vec![launch(tasks.collect())],
        Some(0.0),
    );
    assert_eq!(launches(&mut c, &agent).len(), 6);
    let dropped = (
        "t6".to_owned(),
        TaskState::TaskDropped,
        Some(Reason::InvalidOffers),
    );
    assert_eq!(c.update(&fw), dropped);
    c.transitions(&agent, &fw, "t0", TaskState::TaskRunning);
    let offer = c.only_offer_to(&fw);
    c.accepts(&fw, &offer, vec![large("t6", &offer, 10 * MIB)]);
    assert_eq!(c.launched(&agent), ["t6"]);
}
