//! The agent's core on virtual time.

use std::num::NonZeroU64;
use std::time::Duration;

use allotment_agent::internal::core::{
    AgentEffect, AgentInput, ContainerId, ContainerOutcome, OutOfMemory,
};
use allotment_proto::convert;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::mesos::framework_info::capability;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState, TaskStatus};
use allotment_types::AgentId;
use proptest::prelude::*;

use crate::support::story::{AgentCoreFixture, GRACE, framework, secs, task};

#[test]
fn the_first_registration_has_no_id_and_every_later_one_has() {
    let mut a = AgentCoreFixture::alone();
    a.connects(0);
    assert_eq!(a.register().agent.id, None);
    let step = a.core.step(
        a.now,
        AgentInput::Master {
            session: a.session,
            message: allot::MasterMessage {
                message: Some(MasterMessageKind::Registered(allot::Registered {
                    agent_id: mesos::AgentId {
                        value: "m-S1".to_owned(),
                    },
                    ..Default::default()
                })),
                ..Default::default()
            },
        },
    );
    // The id is persisted before anything else happens.
    assert_eq!(step.persist.len(), 1);
    a.disconnects();
    a.wait(secs(1));
    a.connects(1);
    let again = a.registers();
    assert_eq!(again.agent.id.unwrap().value, "m-S1");
}

#[test]
fn failures_wait_longer_each_time_and_try_the_masters_in_turn() {
    let mut a = AgentCoreFixture::alone();
    a.connects(0);
    for (longest, master) in [(1, 1), (2, 0), (4, 1), (8, 0), (8, 1)] {
        a.disconnects();
        a.wait(secs(longest) / 2 - Duration::from_millis(1));
        a.nothing_else();
        a.wait(secs(longest) / 2 + Duration::from_millis(1));
        a.connects(master);
    }
}

#[test]
fn the_agent_disconnects_from_a_silent_master() {
    let mut a = AgentCoreFixture::registered();
    a.wait(secs(74));
    a.receives(MasterMessageKind::Ping(allot::Ping { sequence: 3 }));
    assert!(matches!(a.sends(), AgentMessageKind::Pong(pong) if pong.sequence == 3));
    a.wait(secs(74));
    a.nothing_else();
    a.wait(secs(2));
    assert!(matches!(a.next(), AgentEffect::Disconnect { session, .. } if session == a.session));
    a.connects(1);
}

#[test]
fn messages_of_an_old_session_are_ignored() {
    let mut a = AgentCoreFixture::registered();
    let old = a.session;
    a.disconnects();
    a.wait(secs(1));
    a.connects(1);
    let message = Some(MasterMessageKind::Launch(allot::Launch {
        framework: mesos::FrameworkInfo {
            id: Some(framework()),
            ..Default::default()
        },
        tasks: vec![task("t", "cpus:1")],
        ..Default::default()
    }));
    let message = allot::MasterMessage {
        message,
        ..Default::default()
    };
    a.feed(AgentInput::Master {
        session: old,
        message,
    });
    a.nothing_else();
}

#[test]
fn updates_of_a_task_go_one_at_a_time_and_are_repeated_with_back_off() {
    let mut a = AgentCoreFixture::registered();
    a.launch(vec![task("t", "cpus:1")]);
    let container = a.starts("t");
    a.started(&container);
    let running = a.update("t", TaskState::TaskRunning);
    a.exits(&container, 0);
    a.nothing_else();
    for interval in [10, 20, 40] {
        a.receives(MasterMessageKind::Ping(allot::Ping { sequence: 0 }));
        a.sends();
        a.wait(secs(interval) - Duration::from_millis(1));
        a.nothing_else();
        a.wait(Duration::from_millis(1));
        let again = a.update("t", TaskState::TaskRunning);
        assert_eq!(again.uuid, running.uuid);
    }
    a.acknowledge(&running);
    let finished = a.update("t", TaskState::TaskFinished);
    // An acknowledgement for another update changes nothing.
    a.acknowledge(&running);
    a.nothing_else();
    a.acknowledge(&finished);
    a.wait(secs(70));
    a.nothing_else();
}

#[test]
fn a_new_session_gets_every_task_and_every_pending_update() {
    let mut a = AgentCoreFixture::registered();
    a.runs("quiet");
    a.launch(vec![task("open", "cpus:1")]);
    let container = a.starts("open");
    a.started(&container);
    let running = a.update("open", TaskState::TaskRunning);
    a.disconnects();
    a.exits(&container, 1);
    a.nothing_else();
    a.wait(secs(1));
    a.connects(1);
    let register = a.register();
    let tasks: Vec<_> = register
        .tasks
        .iter()
        .map(|record| (record.task.task_id.value.as_str(), record.state()))
        .collect();
    assert_eq!(
        tasks,
        [
            ("open", TaskState::TaskFailed),
            ("quiet", TaskState::TaskRunning)
        ]
    );
    assert_eq!(register.frameworks.len(), 1);
    a.welcome();
    let again = a.update("open", TaskState::TaskRunning);
    assert_eq!(again.uuid, running.uuid);
    a.nothing_else();
}

#[test]
fn sigterm_then_the_grace_period_then_sigkill() {
    let mut a = AgentCoreFixture::registered();
    let container = a.runs("t");
    a.kill("t", None);
    assert_eq!(a.next(), AgentEffect::Terminate(container.clone()));
    a.wait(GRACE - Duration::from_millis(1));
    a.nothing_else();
    a.wait(Duration::from_millis(1));
    assert_eq!(a.next(), AgentEffect::Destroy(container.clone()));
    a.wait(GRACE);
    a.nothing_else();
    a.exits(&container, 143);
    a.update("t", TaskState::TaskKilled);
}

#[test]
fn another_kill_can_only_shorten_the_wait() {
    let mut a = AgentCoreFixture::registered();
    let container = a.runs("t");
    a.kill("t", None);
    a.next();
    a.kill("t", Some(secs(60)));
    a.kill("t", Some(secs(1)));
    a.wait(secs(1));
    assert_eq!(a.next(), AgentEffect::Destroy(container));
    a.nothing_else();
}

#[test]
fn a_task_killed_before_it_runs_is_killed_during_launch_and_never_running() {
    let mut a = AgentCoreFixture::registered();
    a.launch(vec![task("t", "cpus:1")]);
    let container = a.starts("t");
    a.kill("t", None);
    assert_eq!(a.next(), AgentEffect::Destroy(container.clone()));
    a.started(&container);
    a.nothing_else();
    a.exits(&container, 0);
    let end = a.update("t", TaskState::TaskKilled);
    assert_eq!(end.reason(), Reason::TaskKilledDuringLaunch);
}

#[test]
fn task_killing_is_sent_to_frameworks_with_the_capability() {
    let mut a = AgentCoreFixture::registered();
    a.launch_for(
        &[capability::Type::TaskKillingState],
        vec![task("t", "cpus:1")],
    );
    let container = a.starts("t");
    a.started(&container);
    a.acknowledged_update("t", TaskState::TaskRunning);
    a.kill("t", None);
    assert_eq!(a.next(), AgentEffect::Terminate(container.clone()));
    a.acknowledged_update("t", TaskState::TaskKilling);
    a.exits(&container, 0);
    a.acknowledged_update("t", TaskState::TaskKilled);
    a.nothing_else();
}

#[test]
fn an_oversized_task_is_dropped_with_both_amounts() {
    let mut a = AgentCoreFixture::registered();
    a.runs("first");
    a.launch_for(
        &[capability::Type::PartitionAware],
        vec![task("second", "cpus:3.5")],
    );
    let end = a.update("second", TaskState::TaskDropped);
    let message = end.message();
    assert!(
        message.contains("cpus: requested 3.5, available 3"),
        "{message}"
    );
    a.acknowledge(&end);
    a.nothing_else();
}

#[test]
fn a_task_asked_for_twice_is_started_once() {
    let mut a = AgentCoreFixture::registered();
    let container = a.runs("t");
    a.launch(vec![task("t", "cpus:1")]);
    assert!(matches!(a.next(), AgentEffect::Warn(text) if text.contains("TASK_RUNNING")));
    a.nothing_else();
    a.exits(&container, 0);
    a.acknowledged_update("t", TaskState::TaskFinished);
    // Now the name is free.
    a.runs("t");
}

#[test]
fn the_memory_limit_is_reported_even_after_a_clean_exit() {
    let mut a = AgentCoreFixture::registered();
    let container = a.runs("t");
    a.ends(
        &container,
        ContainerOutcome::Exited {
            exit: allot::TaskExit {
                code: Some(0),
                ..Default::default()
            },
            out_of_memory: Some(OutOfMemory {
                is_machine_wide: false,
                limit_bytes: 64 << 20,
                peak_bytes: NonZeroU64::new((64 << 20) + 1),
            }),
            disk_full: false,
            disk_exceeded: None,
        },
    );
    let end = a.update("t", TaskState::TaskFailed);
    assert_eq!(end.reason(), Reason::ContainerLimitationMemory);
    let message = end.message();
    assert!(
        message.contains("requested 64.0 MiB and used up to 64.0 MiB"),
        "{message}"
    );
}

#[test]
fn a_host_oom_is_distinguished_from_a_task_over_its_limit() {
    for (code, state) in [(137, TaskState::TaskFailed), (0, TaskState::TaskFinished)] {
        let mut a = AgentCoreFixture::registered();
        let container = a.runs("t");
        a.ends(
            &container,
            ContainerOutcome::Exited {
                exit: allot::TaskExit {
                    code: Some(code),
                    ..Default::default()
                },
                out_of_memory: Some(OutOfMemory {
                    is_machine_wide: true,
                    limit_bytes: 64 << 20,
                    peak_bytes: NonZeroU64::new(3 << 20),
                }),
                disk_full: false,
                disk_exceeded: None,
            },
        );
        let end = a.update("t", state);
        if code != 0 {
            assert_eq!(end.reason(), Reason::ContainerLimitation);
            let message = end.message();
            for part in ["status 137", "the machine ran out", "64.0 MiB", "3.0 MiB"] {
                assert!(message.contains(part), "{message}");
            }
        }
    }
}

#[test]
fn a_leaving_agent_sends_terminal_updates_before_it_unregisters() {
    for acknowledged in [true, false] {
        let mut a = AgentCoreFixture::registered();
        a.launch(vec![task("t", "cpus:1")]);
        let container = a.starts("t");
        a.started(&container);
        let running = a.update("t", TaskState::TaskRunning);
        // The terminal update is queued behind that one.
        a.exits(&container, 0);
        a.feed(AgentInput::Stop);
        a.nothing_else();
        if acknowledged {
            a.acknowledge(&running);
            a.update("t", TaskState::TaskFinished);
        } else {
            // The agent does not wait forever. After the timeout, the master notifies the
            // framework.
            a.wait(secs(2) - Duration::from_millis(1));
            a.nothing_else();
            a.wait(Duration::from_millis(1));
        }
        assert!(matches!(a.sends(), AgentMessageKind::Unregister(_)));
        assert_eq!(a.next(), AgentEffect::Stopped);
    }
}

#[test]
fn an_agent_that_stops_ends_its_tasks_first_and_then_leaves() {
    let mut a = AgentCoreFixture::registered();
    let container = a.runs("t");
    a.feed(AgentInput::Stop);
    assert_eq!(a.next(), AgentEffect::Destroy(container.clone()));
    a.nothing_else();
    a.exits(&container, 137);
    a.update("t", TaskState::TaskLost);
    assert!(matches!(a.sends(), AgentMessageKind::Unregister(_)));
    assert_eq!(a.next(), AgentEffect::Stopped);
    a.nothing_else();
    assert_eq!(a.core.next_deadline(), None);
}

#[test]
fn a_sandbox_is_collected_after_its_delay() {
    let mut a = AgentCoreFixture::registered();
    let container = a.runs("t");
    a.exits(&container, 0);
    a.acknowledged_update("t", TaskState::TaskFinished);
    let agent = AgentId::parse("m-S1").unwrap();
    for _ in 0..59 {
        a.wait(secs(60));
        a.receives(MasterMessageKind::Ping(allot::Ping { sequence: 0 }));
        a.sends();
    }
    a.nothing_else();
    a.wait(secs(60));
    match a.next() {
        AgentEffect::DeleteSandbox { agent: of, sandbox } => {
            assert_eq!((of, sandbox.container), (agent, container));
        }
        other => panic!("{other:?}"),
    }
    a.nothing_else();
}

#[test]
fn the_fuller_the_disk_the_earlier_sandboxes_go() {
    let mut a = AgentCoreFixture::registered();
    let container = a.runs("t");
    a.exits(&container, 0);
    a.acknowledged_update("t", TaskState::TaskFinished);
    let collects = |a: &mut AgentCoreFixture| match a.next() {
        AgentEffect::DeleteSandbox { sandbox, .. } => sandbox.container,
        other => panic!("{other:?}"),
    };
    // A tenth must stay free and half is used, so sandboxes are kept for four tenths of the hour.
    a.feed(AgentInput::DiskUsage { used_permille: 500 });
    for _ in 0..23 {
        a.wait(secs(60));
        a.receives(MasterMessageKind::Ping(allot::Ping { sequence: 0 }));
        a.sends();
    }
    a.nothing_else();
    a.wait(secs(60));
    assert_eq!(collects(&mut a), container);
    let container = a.runs("u");
    a.exits(&container, 0);
    a.acknowledged_update("u", TaskState::TaskFinished);
    a.nothing_else();
    // There is no headroom left, but the task's output can still be fetched for a while.
    a.feed(AgentInput::DiskUsage { used_permille: 900 });
    for _ in 0..9 {
        a.wait(secs(60));
        a.receives(MasterMessageKind::Ping(allot::Ping { sequence: 0 }));
        a.sends();
    }
    a.nothing_else();
    a.wait(secs(60));
    assert_eq!(collects(&mut a), container);
}

#[test]
fn a_full_disk_does_not_take_results_that_nobody_has_fetched() {
    for (is_framework_gone, n_minutes) in [(false, 120), (true, 60)] {
        let mut a = AgentCoreFixture::registered();
        let container = a.runs("t");
        let results = allot::SandboxFile {
            name: ".allot.results".to_owned(),
            size_bytes: 1,
        };
        a.feed(AgentInput::Ended {
            container,
            outcome: ContainerOutcome::Lost {
                message: String::new(),
            },
            sandbox: allot::SandboxSummary {
                files: vec![results],
                ..Default::default()
            },
        });
        a.feed(AgentInput::DiskUsage { used_permille: 990 });
        if is_framework_gone {
            let framework_id = framework();
            a.receives(MasterMessageKind::ShutdownFramework(
                allot::ShutdownFramework { framework_id },
            ));
        }
        let deleted = (1..120).find(|_| {
            a.wait(secs(60));
            a.effects
                .drain(..)
                .any(|it| matches!(it, AgentEffect::DeleteSandbox { .. }))
        });
        assert_eq!(deleted.unwrap_or(120), n_minutes);
    }
}

/// An event that can happen to an agent, in any order.
#[derive(Debug, Clone)]
enum AgentModelEvent {
    Launch {
        id: u8,
        cpus: u8,
    },
    Start(u8),
    Exit(u8, i32),
    Kill(u8),
    Acknowledge,
    Reconnect,
    Wait(u16),
    Shutdown,
    /// The agent's process dies and a new one recovers.
    Crash,
    /// A crash between persisting a launch and acting on it.
    CrashInLaunch(u8),
}

fn model_event() -> impl Strategy<Value = AgentModelEvent> {
    prop_oneof![
        4 => (0_u8..6, 0_u8..3).prop_map(|(id, cpus)| AgentModelEvent::Launch { id, cpus }),
        3 => (0_u8..8).prop_map(AgentModelEvent::Start),
        3 => (0_u8..8, 0..3).prop_map(|(n, code)| AgentModelEvent::Exit(n, code)),
        2 => (0_u8..6).prop_map(AgentModelEvent::Kill),
        4 => Just(AgentModelEvent::Acknowledge),
        1 => Just(AgentModelEvent::Reconnect),
        2 => (0_u16..30_000).prop_map(AgentModelEvent::Wait),
        1 => Just(AgentModelEvent::Shutdown),
        2 => Just(AgentModelEvent::Crash),
        1 => (0_u8..6).prop_map(AgentModelEvent::CrashInLaunch),
    ]
}

/// A model of the agent's state, built only from its effects.
#[derive(Default)]
struct AgentEffectObserver {
    live: Vec<(ContainerId, allotment_types::Resources)>,
    started: std::collections::BTreeSet<ContainerId>,
    /// The containers whose programs are running.
    running: std::collections::BTreeSet<ContainerId>,
    /// The update in flight of each task.
    in_flight: Vec<TaskStatus>,
    last: std::collections::BTreeMap<String, TaskState>,
}

impl AgentEffectObserver {
    /// Restarts the agent. The containerizer reports the state of every container that the agent
    /// knows.
    fn crash(&mut self, a: &mut AgentCoreFixture) {
        // Containers whose exit was persisted need no recovery.
        let known = a.checkpoint().containers();
        a.dies_and_returns();
        self.in_flight.clear();
        for earlier in known {
            let container = earlier.container;
            if self.running.contains(&container) {
                a.started(&container);
            } else if !self.started.contains(&container) {
                a.feed(AgentInput::Ended {
                    container,
                    outcome: ContainerOutcome::NeverStarted,
                    sandbox: allot::SandboxSummary::default(),
                });
            }
        }
        a.feed(AgentInput::Tick);
        self.watch(a);
        let session = a.session;
        a.feed(AgentInput::Connected { session });
        a.welcome();
        self.watch(a);
    }

    fn watch(&mut self, agent: &mut AgentCoreFixture) {
        while let Some(effect) = agent.effects.pop_front() {
            match effect {
                AgentEffect::Start(launch) => {
                    assert!(self.started.insert(launch.container.clone()), "begun twice");
                    self.last.insert(
                        launch.sandbox.task().unwrap().to_string(),
                        TaskState::TaskStaging,
                    );
                    self.live.push((launch.container, launch.resources));
                }
                AgentEffect::Connect { session, .. } => agent.session = session,
                AgentEffect::Send { message, .. } => {
                    if let Some(AgentMessageKind::Update(update)) = message.message {
                        let status = update.status;
                        let id = status.task_id.value.clone();
                        self.in_flight.retain(|other| {
                            assert!(
                                other.task_id != status.task_id || other.uuid == status.uuid,
                                "two updates of one task in flight"
                            );
                            other.task_id != status.task_id
                        });
                        self.last.insert(id, status.state());
                        self.in_flight.push(status);
                    }
                }
                AgentEffect::Disconnect { .. }
                | AgentEffect::Terminate(_)
                | AgentEffect::Destroy(_)
                | AgentEffect::Release(_)
                | AgentEffect::ReleaseNetwork(_)
                | AgentEffect::SetFirewall { .. }
                | AgentEffect::Resize { .. }
                | AgentEffect::AnswerExecutor { .. }
                | AgentEffect::ToExecutor { .. }
                | AgentEffect::CloseExecutor { .. }
                | AgentEffect::AnswerNested { .. }
                | AgentEffect::RemoveNestedSandbox { .. }
                | AgentEffect::Shared { .. }
                | AgentEffect::Probe { .. }
                | AgentEffect::DeleteSandbox { .. }
                | AgentEffect::MakeVolume { .. }
                | AgentEffect::DestroyVolume { .. }
                | AgentEffect::Warn(_)
                | AgentEffect::Stopped => {}
            }
        }
        // Free resources plus those of live containers equal the total exactly.
        let overview = agent.core.overview();
        let held = self
            .live
            .iter()
            .fold(overview.free, |sum, (_, resources)| sum.plus(resources));
        assert_eq!(held, overview.total);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn resources_are_conserved_and_every_launch_ends(
        happenings in prop::collection::vec(model_event(), 1..60)
    ) {
        let mut a = AgentCoreFixture::registered();
        let mut seen = AgentEffectObserver::default();
        for happening in happenings {
            match happening {
                AgentModelEvent::Launch { id, cpus } => {
                    a.launch(vec![task(&format!("t{id}"), &format!("cpus:{cpus}; mem:100"))]);
                }
                AgentModelEvent::Start(n) => {
                    if let Some((container, _)) = seen.live.get(usize::from(n)).cloned() {
                        a.started(&container);
                        seen.running.insert(container);
                    }
                }
                AgentModelEvent::Exit(n, code) => {
                    if usize::from(n) < seen.live.len() {
                        let (container, _) = seen.live.remove(usize::from(n));
                        a.exits(&container, code);
                    }
                }
                AgentModelEvent::Kill(id) => a.kill(&format!("t{id}"), None),
                AgentModelEvent::Acknowledge => {
                    if let Some(status) = seen.in_flight.pop() {
                        a.acknowledge(&status);
                    }
                }
                AgentModelEvent::Reconnect => {
                    let session = a.session;
                    a.feed(AgentInput::Disconnected { session });
                    a.wait(secs(8));
                    seen.watch(&mut a);
                    let session = a.session;
                    a.feed(AgentInput::Connected { session });
                    a.welcome();
                }
                AgentModelEvent::Wait(millis) => {
                    a.wait(Duration::from_millis(millis.into()));
                }
                AgentModelEvent::Crash => seen.crash(&mut a),
                AgentModelEvent::CrashInLaunch(id) => {
                    a.launch(vec![task(&format!("t{id}"), "cpus:1; mem:100")]);
                    // The launch was persisted, but none of its effects ran.
                    a.effects.clear();
                    seen.crash(&mut a);
                }
                AgentModelEvent::Shutdown => {
                    a.receives(MasterMessageKind::ShutdownFramework(allot::ShutdownFramework {
                        framework_id: framework(),
                    }));
                    seen.in_flight.clear();
                    seen.last.clear();
                }
            }
            seen.watch(&mut a);
        }
        // Drain: all tasks exit, all updates are acknowledged, and nothing is left.
        let session = a.session;
        a.feed(AgentInput::Disconnected { session });
        a.wait(secs(8));
        seen.watch(&mut a);
        let session = a.session;
        a.feed(AgentInput::Connected { session });
        a.welcome();
        seen.watch(&mut a);
        while let Some((container, _)) = seen.live.pop() {
            a.exits(&container, 0);
            seen.watch(&mut a);
        }
        while let Some(status) = seen.in_flight.pop() {
            a.acknowledge(&status);
            seen.watch(&mut a);
        }
        let overview = a.core.overview();
        prop_assert_eq!(overview.free, overview.total);
        prop_assert_eq!(overview.updates_pending, 0);
        for (id, state) in seen.last {
            prop_assert!(convert::is_terminal(state), "{} ended as {:?}", id, state);
        }
    }
}
