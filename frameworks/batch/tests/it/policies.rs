//! Job policies, concurrency limits and fair share.

mod edits;
mod factory;
mod parallel;
mod sharing;
mod usage_limits;

use std::time::Duration;

use crate::common::{
    ClusterQueue, QueueDriver, TestQueue, exited, expand_as, key, submit_directory, update,
};
use allotment_batch::internal::core::{JobAction, QueueInput, QueueReply};
use allotment_framework_sdk::Update;
use allotment_framework_sdk::api::{Reason, TaskState};
use allotment_proto::internal::allot::{JobSelection, JobSpec, TaskExit};
use allotment_types::{Attribute, AttributeValue, Fixed};

/// Submits the jobs of a submit file with these lines.
fn submitted(queue: &mut TestQueue<impl QueueDriver>, lines: &str) {
    let reply = submit_as(queue, "u", lines);
    assert!(matches!(reply[..], [QueueReply::Submitted(_)]), "{reply:?}");
}

fn submit_as(queue: &mut TestQueue<impl QueueDriver>, owner: &str, lines: &str) -> Vec<QueueReply> {
    let text = format!("executable = /bin/true\n{lines}\n");
    let submission = expand_as(owner, 1, &text).unwrap();
    let mut clusters = submission.clusters;
    for cluster in &mut clusters {
        cluster.cluster = None;
    }
    queue.step(QueueInput::Submit {
        ticket: 0,
        request: allotment_proto::internal::allot::SubmitJobsRequest { clusters },
    });
    queue.answers()
}

fn hold_code(queue: &TestQueue<impl QueueDriver>) -> Option<u32> {
    queue.core.core().show(key(1, 0)).unwrap().hold_code
}

/// Runs the only job once, with this exit code.
fn run(queue: &mut ClusterQueue, code: i32) -> String {
    let task = queue.offer("cpus:1; mem:4096; gpus:1").remove(0);
    queue.exit(&task.id, code);
    queue.state(1, 0)
}

#[test]
fn exit_policies_decide_the_result_of_a_run() {
    let cases: [(&str, &[(i32, &str)]); 6] = [
        ("on_exit_hold = ExitCode == 3", &[(0, "gone")]),
        ("on_exit_hold = ExitCode == 3", &[(3, "held")]),
        (
            "on_exit_remove = ExitCode == 0",
            &[(1, "idle"), (0, "gone")],
        ),
        ("on_exit_remove = Nobody == 0", &[(0, "gone")]),
        (
            "max_retries = 1\non_exit_remove = ExitCode == 5",
            &[(1, "idle"), (1, "gone")],
        ),
        ("retry_until = ExitCode > 4", &[(1, "idle"), (5, "gone")]),
    ];
    for (lines, runs) in cases {
        let mut queue = ClusterQueue::start();
        submitted(&mut queue, &format!("{lines}\nqueue"));
        for (code, state) in runs {
            assert_eq!(run(&mut queue, *code), *state, "{lines} after {code}");
        }
    }
    let mut queue = ClusterQueue::start();
    let lines = "on_exit_hold = true\non_exit_hold_reason = strcat(\"code \", ExitCode)\n\
                 on_exit_hold_subcode = 7\nqueue";
    submitted(&mut queue, lines);
    run(&mut queue, 3);
    let view = queue.core.show(key(1, 0)).unwrap();
    assert_eq!((view.hold_code, view.hold_subcode), (Some(3), Some(7)));
    assert_eq!(view.reason.as_deref(), Some("code 3"));
}

#[test]
fn periodic_policies_are_evaluated_every_15_seconds() {
    let wait = |queue: &mut ClusterQueue, seconds| {
        queue.now = queue.now + Duration::from_secs(seconds);
        queue.step(QueueInput::Tick);
    };
    let mut queue = ClusterQueue::start();
    submitted(
        &mut queue,
        "periodic_hold = (JobStatus == 2) && (time() - JobStartDate) > 100\n\
         periodic_release = HoldReasonCode == 3 && (time() - EnteredCurrentStatus) > 50\n\
         periodic_remove = NumJobStarts > 1\nqueue",
    );
    assert!(queue.core.next_deadline().is_some());
    let task = queue.offer("cpus:1; mem:128").remove(0);
    queue.run(&task.id);
    wait(&mut queue, 60);
    assert_eq!(queue.state(1, 0), "running");
    wait(&mut queue, 60);
    assert_eq!(
        (queue.state(1, 0).as_str(), hold_code(&queue)),
        ("held", Some(3))
    );
    queue.exit(&task.id, 143);
    wait(&mut queue, 60);
    assert_eq!(queue.state(1, 0), "idle");
    let task = queue.offer("cpus:1; mem:128").remove(0);
    wait(&mut queue, 20);
    assert_eq!(queue.state(1, 0), "gone");
    queue.exit(&task.id, 143);
    // One more reconciliation checks for tasks that the job may have left.
    wait(&mut queue, 60);
    assert_eq!(queue.core.next_deadline(), None);

    // A job that a user held is released only by a user.
    let mut queue = ClusterQueue::start();
    submitted(
        &mut queue,
        "periodic_release = true\nallowed_job_duration = 30\nqueue",
    );
    queue.act(JobAction::Hold, &[1]);
    wait(&mut queue, 20);
    assert_eq!(queue.state(1, 0), "held");
    queue.act(JobAction::Release, &[1]);
    queue.offer("cpus:1; mem:128");
    wait(&mut queue, 40);
    assert_eq!(hold_code(&queue), Some(46));
}

#[test]
fn a_job_that_needs_more_memory_than_it_asked_for_gets_it() {
    let exceeded = |queue: &mut TestQueue| {
        let task = queue.offer("cpus:1; mem:9999").remove(0);
        queue.update(Update {
            reason: Some(Reason::ContainerLimitationMemory),
            message: Some("its memory is used up".to_owned()),
            ..update(&task.id, TaskState::TaskFailed)
        });
        queue.core.show(key(1, 0)).unwrap()
    };
    let mut queue = TestQueue::new();
    submitted(
        &mut queue,
        "request_memory = 1GB\nretry_request_memory = 2GB\nqueue",
    );
    let view = exceeded(&mut queue);
    assert_eq!((view.state.as_str(), view.memory_mib), ("idle", 2048));
    assert_eq!(exceeded(&mut queue).state, "held");

    // The older idiom, which predates the command.
    let mut queue = TestQueue::new();
    submitted(
        &mut queue,
        "request_memory = ifthenelse(MemoryUsage =!= undefined, MAX({MemoryUsage * 3/2, 1024}), 1024)\n\
         periodic_release = HoldReasonCode == 34\nqueue",
    );
    assert_eq!(queue.core.show(key(1, 0)).unwrap().memory_mib, 1024);
    assert_eq!(exceeded(&mut queue).state, "held");
    queue.now = queue.now + Duration::from_secs(30);
    queue.step(QueueInput::Tick);
    let view = queue.core.show(key(1, 0)).unwrap();
    assert_eq!((view.state.as_str(), view.memory_mib), ("idle", 1536));
}

#[test]
fn concurrency_limits_are_never_exceeded() {
    let mut queue = ClusterQueue::start();
    submitted(&mut queue, "concurrency_limits = DB:0.5, free\nqueue 10");
    let first = queue.offer("cpus:20; mem:9999");
    assert_eq!(first.len(), 4, "two of db, half of one each");
    assert!(queue.offer("cpus:20; mem:9999").is_empty());
    queue.exit(&first[0].id, 0);
    let calls = queue.calls();
    let revived = |call: &allotment_framework_sdk::Call| {
        matches!(call, allotment_framework_sdk::Call::Revive)
    };
    assert!(calls.iter().any(revived), "{calls:?}");
    assert_eq!(queue.offer("cpus:20; mem:9999").len(), 1);

    let mut queue = ClusterQueue::start();
    submitted(&mut queue, "max_materialize = 3\nqueue 10");
    submitted(&mut queue, "queue 2");
    assert_eq!(queue.offer("cpus:20; mem:9999").len(), 5);
}

#[test]
fn a_gpu_is_given_to_one_job() {
    let mut queue = ClusterQueue::start();
    submitted(&mut queue, "request_gpus = 1\nqueue 3");
    assert!(queue.offer("cpus:8; mem:9999").is_empty());
    let tasks = queue.offer("cpus:8; mem:9999; gpus:2");
    assert_eq!(tasks.len(), 2);
    assert!(tasks[0].resources.to_string().contains("gpus:1"));
}

/// The agents on which the queue launches, one entry for each task, with the task's GPUs.
fn placed_gpus(queue: &mut TestQueue, offers: &[(&str, &str, &str)]) -> Vec<String> {
    let text = |name: &str, value: &str| Attribute {
        name: name.to_owned(),
        value: AttributeValue::Text(value.to_owned()),
    };
    let offers = offers
        .iter()
        .zip(1..)
        .map(|((agent, resources, devices), n)| {
            let mut offer = crate::common::offer(n, agent, resources);
            offer.attributes = vec![
                text("allot.features", "gpu-shares"),
                text("allot.free_gpus", devices),
            ];
            offer
        });
    let calls = queue.step(QueueInput::Offers(offers.collect())).calls();
    let launches = calls.into_iter().filter_map(|call| match call {
        allotment_framework_sdk::Call::Accept { agent, tasks, .. } => Some((agent, tasks)),
        _ => None,
    });
    let gpus = |task: allotment_framework_sdk::Task| task.resources.scalar(&"gpus".into());
    launches
        .flat_map(|(agent, tasks)| {
            tasks
                .into_iter()
                .map(move |task| format!("{agent} {}", gpus(task)))
        })
        .collect()
}

#[test]
fn fractions_and_whole_gpus_follow_the_devices() {
    let mut queue = TestQueue::new();
    submitted(
        &mut queue,
        "request_gpus = 1\nqueue\nrequest_gpus = 1/4.0\nqueue 5\nrequest_gpus = 0\nqueue",
    );
    let offers = [("A1", "cpus:9;mem:9999;gpus:1.1", "0+0.4+0.7")];
    assert_eq!(
        placed_gpus(&mut queue, &offers),
        ["A1 0.25", "A1 0.25", "A1 0.25", "A1 0"]
    );
    assert!(
        queue.offer("cpus:9;mem:9999;gpus:0.5").is_empty(),
        "this agent cannot share"
    );
}

#[test]
fn jobs_do_not_take_the_cores_of_free_gpus() {
    let mut queue = TestQueue::new();
    submitted(
        &mut queue,
        "request_gpus = 1\nrequest_cpus = 12\nqueue\nrequest_cpus = 3\nqueue 4",
    );
    let offers = [
        ("A1", "cpus:12;mem:9999;gpus:4", "4"),
        ("A2", "cpus:16;mem:9999;gpus:1", "1"),
    ];
    assert_eq!(
        placed_gpus(&mut queue, &offers),
        ["A1 1", "A1 1", "A1 1", "A1 1", "A2 1"]
    );
}

#[test]
fn shortest_first_lets_short_jobs_overtake_for_a_bounded_time() {
    let first_after = |hours: u64, order| {
        let settings = allotment_batch::internal::core::QueueSettings {
            order,
            ..crate::common::settings()
        };
        let mut queue = ClusterQueue::start_with(settings);
        submitted(&mut queue, "+MaxRuntime = 864000\nqueue");
        queue.now = queue.now + std::time::Duration::from_secs(hours * 3600);
        submitted(&mut queue, "+MaxRuntime = 60\nqueue");
        queue.offer("cpus:1;mem:9999").remove(0).id.as_str()[..1].to_owned()
    };
    use allotment_batch::internal::core::JobOrder::{Arrival, ShortestFirst};
    assert_eq!(
        [
            first_after(1, Arrival),
            first_after(58, ShortestFirst),
            first_after(60, ShortestFirst)
        ],
        ["1", "2", "1"]
    );
}

#[test]
fn only_the_fair_share_orders_put_a_busy_account_last() {
    for (order, expected) in [
        ("fair-share", "4"),
        ("fair-share-shortest-first", "5"),
        ("arrival", "2"),
        ("shortest-first", "3"),
    ] {
        let settings = allotment_batch::internal::core::QueueSettings {
            order: order.parse().unwrap(),
            ..crate::common::settings()
        };
        let mut queue = ClusterQueue::start_with(settings);
        submitted(&mut queue, "accounting_group = busy\nqueue 4");
        assert_eq!(queue.offer("cpus:4;mem:9999").len(), 4);
        for (group, seconds) in [("busy", 900), ("busy", 10), ("idle", 900), ("idle", 20)] {
            submitted(
                &mut queue,
                &format!("accounting_group = {group}\n+MaxRuntime = {seconds}\nqueue"),
            );
        }
        let next = key(expected.parse().unwrap(), 0);
        assert_eq!(queue.core.ahead_of(next), Some(0), "{order}");
        assert!(
            queue.offer("cpus:1;mem:9999")[0]
                .id
                .as_str()
                .starts_with(expected),
            "{order}"
        );
    }
}

#[test]
fn machine_macros_are_expanded_at_launch() {
    let mut queue = ClusterQueue::start();
    submitted(
        &mut queue,
        "arguments = $$(Arch) $$(Site:home) $$([Cpus+1])\nqueue",
    );
    let task = queue.offer("cpus:4; mem:128").remove(0);
    let command = format!("{:?}", task.command);
    let arch = std::env::consts::ARCH.to_uppercase();
    assert!(
        command.contains(&format!("\"{arch}\", \"home\", \"5\"")),
        "{command}"
    );

    let mut queue = ClusterQueue::start();
    submitted(&mut queue, "arguments = $$(Site)\nqueue");
    assert!(queue.offer("cpus:4; mem:128").is_empty());
    let view = queue.core.show(key(1, 0)).unwrap();
    assert!(view.reason.unwrap().contains("$$(Site:none)"));
}

#[test]
fn output_remaps_are_applied() {
    let mut queue = TestQueue::new();
    submitted(
        &mut queue,
        "transfer_output_remaps = \"result.txt = r.$(Process) ; logs = old\"\nqueue",
    );
    let task = queue.offer("cpus:1; mem:128").remove(0);
    queue.update(Update {
        sandbox: Some(crate::common::files(&[("result.txt", 3)])),
        ..exited(&task.id, 0)
    });
    let wanted = queue.transfers().remove(0).wanted.unwrap();
    let mut files = ["result.txt", "logs/a", "logs2"].map(|name| {
        allotment_batch::internal::core::TransferFile {
            name: name.to_owned(),
            size: None,
            to: format!("{}/{name}", submit_directory()),
            append: false,
            standard: false,
            mode: None,
        }
    });
    wanted.remap(&mut files);
    assert_eq!(
        files.map(|file| file.to),
        ["/r.0", "/old/a", "/logs2"].map(|name| submit_directory() + name)
    );
}

#[test]
fn a_run_can_be_ended_and_an_attribute_set() {
    let mut queue = TestQueue::new();
    submitted(&mut queue, "+Stage = 1\nqueue");
    let task = queue.offer("cpus:1; mem:128").remove(0);
    queue.update(update(&task.id, TaskState::TaskRunning));
    queue.act(JobAction::Vacate, &[1]);
    assert_eq!(queue.state(1, 0), "idle");
    let changes = JobSpec {
        attributes: Some(allotment_proto::internal::allot::JobVariables {
            items: vec![allotment_proto::internal::allot::JobVariable {
                name: "stage".to_owned(),
                value: "2".to_owned(),
            }],
        }),
        ..JobSpec::default()
    };
    queue.step(QueueInput::Edit {
        ticket: 3,
        selection: JobSelection {
            clusters: vec![1],
            ..JobSelection::default()
        },
        changes: Box::new(changes),
    });
    let view = queue.core.show(key(1, 0)).unwrap();
    assert_eq!(view.attributes.len(), 1);
    assert_eq!(view.attributes[0].value, "2");
    // A later exit belongs to a run that is no longer the job's current one.
    let late = Update {
        exit: Some(TaskExit::default()),
        ..exited(&task.id, 0)
    };
    queue.update(late);
    assert_eq!(queue.state(1, 0), "idle");
}

/// Submits a cluster of `jobs` jobs that never end, for this owner.
fn owned(queue: &mut ClusterQueue, owner: &str, jobs: u32) {
    let mut request = crate::common::cluster(crate::common::spec(), jobs);
    owner.clone_into(&mut request.clusters[0].owner);
    queue.step(QueueInput::Submit { ticket: 0, request });
}

/// The number of cores that each account uses.
fn cores(queue: &ClusterQueue) -> Vec<(String, f64)> {
    let accounts = queue.core.accounts().into_iter();
    accounts
        .map(|account| (account.name, account.cores))
        .collect()
}

#[test]
fn fair_share_respects_usage_factors_and_quotas() {
    let mut queue = ClusterQueue::start();
    owned(&mut queue, "alice", 100);
    owned(&mut queue, "bob", 100);
    queue.offer("cpus:20; mem:99999");
    assert_eq!(
        cores(&queue),
        [("alice".to_owned(), 10.0), ("bob".to_owned(), 10.0)]
    );

    let set = |queue: &mut ClusterQueue, request| {
        queue.answers();
        queue.step(QueueInput::SetAccount { ticket: 5, request });
        queue.answers().remove(0)
    };
    let account = |name: &str| allotment_proto::internal::allot::SetAccountRequest {
        name: name.to_owned(),
        ..Default::default()
    };
    let mut queue = ClusterQueue::start();
    let double = allotment_proto::internal::allot::SetAccountRequest {
        factor: Some(3000.0),
        ..account("bob")
    };
    assert!(matches!(
        set(&mut queue, double),
        QueueReply::Acted { changed: 1, .. }
    ));
    owned(&mut queue, "alice", 100);
    owned(&mut queue, "bob", 100);
    queue.offer("cpus:20; mem:99999");
    let found = cores(&queue);
    assert!(found.contains(&("alice".to_owned(), 15.0)), "{found:?}");

    let quota = |surplus| allotment_proto::internal::allot::SetAccountRequest {
        quota: Some(4.0),
        surplus: Some(surplus),
        ..account("physics")
    };
    for (surplus, expected) in [(false, 4.0), (true, 15.0)] {
        let mut queue = ClusterQueue::start();
        set(&mut queue, quota(surplus));
        submitted(
            &mut queue,
            "accounting_group = physics\naccounting_group_user = eve\nqueue 30",
        );
        owned(&mut queue, "alice", 5);
        queue.offer("cpus:20; mem:99999");
        let found = cores(&queue);
        assert!(
            found.contains(&("physics".to_owned(), expected)),
            "{found:?}"
        );
        assert!(found.contains(&("alice".to_owned(), 5.0)), "{found:?}");
    }
    let wrong = set(&mut queue, account("a..b"));
    assert!(matches!(wrong, QueueReply::Refused(_)));
}

#[test]
fn custom_resources_are_requested_and_max_idle_delays_materialization() {
    let mut queue = ClusterQueue::start();
    submitted(
        &mut queue,
        "request_Widgets = 1 + 1\nrequest_memory = max({10, 20})\nmax_idle = 3\nqueue 10",
    );
    assert!(queue.offer("cpus:8;mem:1000").is_empty());
    let tasks = queue.offer("cpus:8;mem:1000;widgets:5");
    assert_eq!(tasks.len(), 2);
    assert_eq!(
        tasks[0].resources,
        "cpus:1;mem:20;widgets:2".parse().unwrap()
    );
    let request = allotment_proto::internal::allot::ListJobsRequest {
        materialized: Some(true),
        ..Default::default()
    };
    assert_eq!(queue.core.list(&request, 100).0.len(), 5);
}

#[test]
fn arithmetic_and_machine_macros_expand_in_output_names() {
    let mut queue = TestQueue::new();
    submitted(
        &mut queue,
        "output = o.$$([$(Process) + 1]).$$(TotalCpus).$$(ClusterId)\nlog = l\nqueue",
    );
    // Galaxy looks for three digits.
    assert!(queue.logged().starts_with("000 (001.000.000) "));
    assert!(queue.offer("cpus:8;mem:1").is_empty());
    let task = queue.offer("cpus:1;mem:1000").remove(0);
    assert_eq!(
        queue.update(exited(&task.id, 0)).transfers()[0].files[0].to,
        submit_directory() + "/o.1.8.1"
    );
}

#[test]
fn gpus_are_matched_by_agent_attributes() {
    let mut queue = TestQueue::new();
    submitted(
        &mut queue,
        "request_gpus = 1\nrequire_gpus = Capability > 7\ngpus_minimum_memory = 1G\nqueue",
    );
    for (capability, launched) in [(6, 0), (8, 1)] {
        let mut offer = crate::common::offer(1, "A1", "cpus:1;mem:1000;gpus:1");
        offer.attributes.push(Attribute {
            name: "Capability".into(),
            value: AttributeValue::Scalar(Fixed::units(capability)),
        });
        assert_eq!(
            queue.step(QueueInput::Offers(vec![offer])).launched().len(),
            launched
        );
    }
}
