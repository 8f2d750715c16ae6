//! Parallel jobs: all nodes or none.

use allotment_batch::internal::core::{JobAction, QueueInput};
use allotment_framework_sdk::api::Reason;
use allotment_framework_sdk::{Call, Task};

use super::submitted;
use crate::common::{ClusterQueue, TestQueue, lost, offer, settings};

const THREE: &str = "universe = parallel\nmachine_count = 3\n";

fn offered(queue: &mut TestQueue, n: u32, cores: u32) -> &mut TestQueue {
    let mut offer = offer(n, &format!("A{n}"), &format!("cpus:{cores};mem:1000"));
    offer.hostname = format!("h{n}");
    queue.step(QueueInput::Offers(vec![offer]))
}

fn started(more: &str) -> (TestQueue, Vec<Task>) {
    let mut queue = TestQueue::new();
    submitted(&mut queue, &format!("{THREE}{more}\nqueue"));
    assert!(offered(&mut queue, 1, 2).launched().is_empty());
    let mut tasks = offered(&mut queue, 2, 2).launched();
    tasks.sort_by_key(|task| task.env["_CONDOR_PROCNO"].clone());
    (queue, tasks)
}

fn declines(queue: &mut TestQueue) -> bool {
    queue
        .calls()
        .iter()
        .any(|call| matches!(call, Call::Decline { .. }))
}

#[test]
fn a_lost_node_stops_the_other_nodes() {
    let (mut queue, tasks) = started("");
    assert_eq!(tasks[2].env["_CONDOR_PARALLEL_HOSTS"], "h1,h2,h1");
    let calls = queue
        .update(lost(&tasks[1].id, Reason::AgentRemoved))
        .calls();
    for other in [&tasks[0], &tasks[2]] {
        assert!(
            calls
                .iter()
                .any(|call| matches!(call, Call::Kill { task, .. } if *task == other.id))
        );
    }
    assert_eq!((&*queue.state(1, 0), queue.core.running()), ("idle", 0));
}

#[test]
fn nodes_are_recovered_after_a_restart_and_all_are_awaited() {
    let mut queue = ClusterQueue::start();
    submitted(
        &mut queue,
        &format!("{THREE}+ParallelShutdownPolicy = \"WAIT_FOR_ALL\"\nqueue"),
    );
    let mut tasks = queue.offer("cpus:4;mem:1000");
    tasks.sort_by_key(|task| task.env["_CONDOR_PROCNO"].clone());
    queue.exit(&tasks[1].id, 0);
    let directory = tempfile::tempdir().unwrap();
    queue.restart(directory.path(), settings());
    assert_eq!(queue.core.running(), 2);
    queue.exit(&tasks[0].id, 7);
    for _ in 0..10 {
        queue.step(QueueInput::Tick);
    }
    assert!(
        !queue
            .calls()
            .iter()
            .any(|call| matches!(call, Call::Kill { .. }))
    );
    assert_eq!(queue.state(1, 0), "running");
    assert_eq!(queue.exit(&tasks[2].id, 0).ended()[0].exit_code, Some(7));
}

#[test]
fn offers_are_held_only_while_the_job_could_fit() {
    let (mut queue, _) = started("");
    submitted(&mut queue, &format!("{THREE}queue"));
    submitted(&mut queue, "queue");
    let calls = offered(&mut queue, 2, 1).step(QueueInput::Tick).calls();
    assert!(
        !calls
            .iter()
            .any(|call| matches!(call, Call::Accept { .. } | Call::Decline { .. })),
        "{calls:?}"
    );
    assert_eq!(
        queue
            .act(JobAction::Remove, &[2])
            .step(QueueInput::Tick)
            .launched()
            .len(),
        1
    );
    queue.answers();
    submitted(&mut queue, "universe = parallel\nmachine_count = 9\nqueue");
    assert!(!declines(offered(&mut queue, 3, 1)));
    assert!(declines(queue.step(QueueInput::Tick)));
}
