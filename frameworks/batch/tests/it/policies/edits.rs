//! Attributes that change what a submitted job does.

use std::time::Duration;

use allotment_batch::internal::core::usage::RunUsageSample;
use allotment_batch::internal::core::{JobAction, QueueInput, QueueReply};
use allotment_proto::internal::allot::{JobSelection, JobSpec, JobVariable, JobVariables};
use allotment_types::ResourceName;

use super::submitted;
use crate::common::{ClusterQueue, QueueDriver, TestQueue, key, settings};

/// Sets attributes of cluster 1.
pub(super) fn edit(
    queue: &mut TestQueue<impl QueueDriver>,
    attributes: &[(&str, &str)],
) -> QueueReply {
    let items = attributes.iter().map(|(name, value)| JobVariable {
        name: (*name).to_owned(),
        value: (*value).to_owned(),
    });
    queue.step(QueueInput::Edit {
        ticket: 0,
        selection: JobSelection {
            clusters: vec![1],
            ..JobSelection::default()
        },
        changes: Box::new(JobSpec {
            attributes: Some(JobVariables {
                items: items.collect(),
            }),
            ..JobSpec::default()
        }),
    });
    queue.answers().pop().unwrap()
}

#[test]
fn the_next_run_gets_the_new_arguments_variables_and_files() {
    let mut queue = ClusterQueue::start();
    submitted(
        &mut queue,
        "arguments = old\nerror = e\nenvironment = B=1\nqueue",
    );
    let attributes = [
        ("Arguments", "\"a 'b c'\""),
        ("environment", "\"A='x y'\""),
        ("Out", "\"new\""),
        ("Iwd", "\"/var\""),
        ("OnExitHold", "ExitCode == 3"),
    ];
    edit(&mut queue, &attributes);
    let view = queue.core.show(key(1, 0)).unwrap();
    assert_eq!(view.arguments, ["a", "b c"]);
    assert_eq!([view.output, view.error], ["/var/new", "/var/e"]);
    let task = queue.offer("cpus:1; mem:128").remove(0);
    assert_eq!((&*task.env["A"], task.env.get("B")), ("x y", None));
    queue.exit(&task.id, 3);
    queue.step(QueueInput::Transferred {
        task: task.id,
        outcome: Ok(()),
    });
    assert_eq!(queue.state(1, 0), "held");
}

#[test]
fn a_new_request_applies_to_each_node() {
    for (name, resource) in [
        ("RequestCpus", ResourceName::CPUS),
        ("RequestMemory", ResourceName::MEM),
    ] {
        let mut queue = ClusterQueue::start();
        let nodes = format!("{name} = 1\nqueue\n{name} = 2\nqueue");
        submitted(
            &mut queue,
            &format!("universe = parallel\nmachine_count = 1\n{nodes}"),
        );
        edit(&mut queue, &[(name, "3")]);
        let tasks = queue.offer("cpus:8; mem:1024");
        let amounts = tasks
            .iter()
            .map(|it| it.resources.scalar(&resource).whole());
        assert_eq!(Vec::from_iter(amounts), [3, 3], "{name}");
    }
}

#[test]
fn an_edited_periodic_policy_applies_after_a_restart() {
    let (mut queue, directory) = (TestQueue::new(), tempfile::tempdir().unwrap());
    submitted(&mut queue, "hold = true\nqueue");
    edit(&mut queue, &[("PeriodicRemove", "JobStatus == 5")]);
    queue.restart(directory.path(), settings());
    queue.step(QueueInput::Tick);
    assert_eq!(queue.state(1, 0), "gone");
}

#[test]
fn edits_without_effect_are_rejected() {
    let mut queue = TestQueue::new();
    submitted(&mut queue, "queue");
    for (name, value, part) in [
        ("Owner", "\"root\"", "cannot be changed"),
        ("AcctGroup", "\"other\"", "cannot be changed"),
        ("JobStatus", "2", "cannot be changed"),
        ("Args", "word", "not a string"),
        ("Foo", "1 +", "not a ClassAd expression"),
        ("a\nb", "1", "not an attribute name"),
        (
            "TransferOutput",
            "\"../x\"",
            "not a path inside the sandbox",
        ),
    ] {
        let QueueReply::Refused(refusal) = edit(&mut queue, &[(name, value)]) else {
            panic!("{name} was accepted");
        };
        assert!(refusal.to_string().contains(part), "{refusal}");
    }
}

#[test]
fn measured_memory_decides_policies_and_the_next_request() {
    let mut queue = ClusterQueue::start();
    let lines = "periodic_hold = MemoryUsage > 100\nlog = l\n\
                 request_memory = ifThenElse(MemoryUsage =?= undefined, 400, 3 * MemoryUsage)\nqueue";
    submitted(&mut queue, lines);
    let task = queue.offer("cpus:1; mem:400").remove(0).id;
    assert!(queue.core.to_measure(queue.now, None).due.is_empty());
    assert_eq!(
        queue
            .core
            .to_measure(queue.now + Duration::from_secs(5), None)
            .due
            .len(),
        1
    );
    for (mib, state) in [(50, "running"), (40, "running"), (200, "held")] {
        queue.step(QueueInput::Measured(vec![RunUsageSample {
            task: task.clone(),
            cpu: Duration::ZERO,
            memory_bytes: mib << 20,
        }]));
        assert_eq!(queue.state(1, 0), state);
    }
    queue.act(JobAction::Release, &[1]);
    assert_eq!(queue.core.show(key(1, 0)).unwrap().memory_mib, 600);
    assert_eq!(queue.events(), "000 006 006 012 013");
}
