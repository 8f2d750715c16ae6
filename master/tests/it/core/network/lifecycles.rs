//! Tasks with a lifecycle: validation, readiness and reconciliation.

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::lifecycle_status::Phase;
use allotment_proto::mesos;
use allotment_proto::mesos::agent_info::Feature;
use allotment_proto::mesos::offer::{Operation, operation};

use super::site::{BATCH, NetworkTestCluster, instance};

fn lifecycle(sequence: u64, is_ready: bool) -> Option<Box<allot::LifecycleStatus>> {
    Some(Box::new(allot::LifecycleStatus {
        phase: Phase::Running.into(),
        sequence,
        ready: Some(is_ready),
        ..Default::default()
    }))
}

/// Asserts that an implicit reconciliation reports the address and this sequence number.
#[track_caller]
fn reconciles_to(s: &mut NetworkTestCluster, sequence: u64) {
    let fw = s.fws[0].clone();
    s.c.drain_framework_inbox(&fw);
    s.c.reconciles(&fw, &[]);
    let status = s.c.status(&fw);
    assert_eq!(status.lifecycle.unwrap().sequence, sequence);
    assert_eq!(status.container_status, s.runs["w"].status.container_status);
}

#[test]
fn the_newest_lifecycle_decides_readiness_and_answers_reconciliation() {
    let mut s = NetworkTestCluster::new(1);
    s.start(0, "w", &instance("web", &[]));
    s.update("w", |status| status.lifecycle = lifecycle(1, false));
    s.pass(BATCH);
    assert!(s.rows().ready().is_empty());

    let latest = allot::LatestStatus {
        framework_id: s.fws[0].info.id.clone().unwrap(),
        status: mesos::TaskStatus {
            lifecycle: lifecycle(2, true),
            ..s.runs["w"].status.clone()
        },
    };
    s.c.agent_sends(&s.nodes[0].ag, AgentMessageKind::LatestStatus(latest));
    // The agent repeats the older, unacknowledged update.
    s.update("w", |_| {});
    s.pass(BATCH);
    assert_eq!(s.rows().ready(), ["w"]);
    reconciles_to(&mut s, 2);

    s.runs.get_mut("w").unwrap().status.lifecycle = lifecycle(3, false);
    s.fail_over();
    s.reconnect(0);
    assert!(s.rows().ready().is_empty());
    reconciles_to(&mut s, 3);
}

#[test]
fn a_lifecycle_needs_a_group_and_a_capable_agent_and_only_init_tasks_may_lack_resources() {
    use allot::lifecycle::Stage;
    let task = |offer: &mesos::Offer, stage: Stage| {
        let mut task = NetworkTestCluster::describe("t", offer, &instance("web", &[]));
        task.resources.clear();
        let limit = mesos::value::Scalar { value: 64.0 };
        task.limits.insert("mem".to_owned(), limit);
        let container = task.container.as_mut().unwrap();
        container.lifecycle.get_or_insert_default().set_stage(stage);
        task
    };
    let group = |task| Operation {
        r#type: Some(operation::Type::LaunchGroup.into()),
        launch_group: Some(operation::LaunchGroup {
            executor: mesos::ExecutorInfo {
                r#type: Some(mesos::executor_info::Type::Default.into()),
                executor_id: mesos::ExecutorId {
                    value: "pod".to_owned(),
                },
                ..Default::default()
            },
            task_group: mesos::TaskGroupInfo { tasks: vec![task] },
        }),
        ..Default::default()
    };
    let mut s = NetworkTestCluster::new(1);
    let old = s.accept((0, 0), |offer| group(task(offer, Stage::Init)));
    assert!(old.unwrap_err().contains("upgrade it"));
    s.disconnect(0);
    s.nodes[0].ag.register.agent.features = vec![Feature::Groups.into()];
    s.reconnect(0);
    let alone = s.accept((0, 0), |offer| {
        super::super::cluster::launch(vec![task(offer, Stage::Main)])
    });
    assert!(alone.unwrap_err().contains("LAUNCH_GROUP"));
    let main = s.accept((0, 0), |offer| group(task(offer, Stage::Main)));
    assert!(main.unwrap_err().contains("no resources"));
    let init = s.accept((0, 0), |offer| group(task(offer, Stage::Init)));
    assert_eq!(init, Ok(()));
}
