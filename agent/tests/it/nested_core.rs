//! Nested containers in the agent's core, on virtual time: persisted before they start, recovered
//! after a restart, and destroyed with their parent.

use std::collections::{BTreeMap, BTreeSet};

use allotment_agent::internal::core::{
    AgentEffect, AgentInput, ContainerId, ContainerOutcome, ExecCommand, ExecError, NestedCommand,
    NestedCommandResult, NestedId, NestedKillMode, NestedState,
};
use allotment_proto::mesos::TaskState;
use proptest::prelude::*;

use crate::support::story;
use crate::support::story::AgentCoreFixture;

fn id(name: &str, parents: &[&str]) -> NestedId {
    NestedId {
        name: name.to_owned(),
        parents: parents.iter().map(|&id| id.to_owned()).collect(),
    }
}

fn order(a: &mut AgentCoreFixture, id: &NestedId, command: NestedCommand) {
    let (number, id) = (7, id.clone());
    a.feed(AgentInput::Nested {
        number,
        id,
        command,
    });
}

fn answer(a: &mut AgentCoreFixture) -> Result<NestedCommandResult, ExecError> {
    match a.next() {
        AgentEffect::AnswerNested { number: 7, answer } => answer,
        other => panic!("{other:?}"),
    }
}

fn program() -> NestedCommand {
    NestedCommand::Launch(Box::new(ExecCommand {
        program: "x".to_owned(),
        argv: vec!["x".to_owned()],
        environment: Vec::new(),
        user: None,
    }))
}

/// Launches a nested container, which is then starting.
fn begins(a: &mut AgentCoreFixture, nested: &NestedId) -> ContainerId {
    order(a, nested, program());
    let container = match a.next() {
        AgentEffect::Start(launch) => {
            assert_eq!(
                launch.nested.unwrap().path.last(),
                Some(&nested.name),
                "in a folder of its name"
            );
            launch.container
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(answer(a), Ok(NestedCommandResult::Accepted));
    container
}

fn runs(a: &mut AgentCoreFixture, nested: &NestedId) -> ContainerId {
    let container = begins(a, nested);
    a.started(&container);
    a.nothing_else();
    container
}

fn state(a: &AgentCoreFixture, nested: &NestedId) -> Option<NestedState> {
    a.core.nested(nested).map(|view| view.state)
}

fn status(a: &AgentCoreFixture, nested: &NestedId) -> Option<i32> {
    match state(a, nested) {
        Some(NestedState::Ended(end)) => end.status,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_nested_container_runs_exits_is_remembered_and_removed() {
    let mut a = AgentCoreFixture::registered();
    let task = a.runs("t");
    let n = id("n", &[task.as_str(), "whatever stands above"]);
    let container = begins(&mut a, &n);
    assert_eq!(state(&a, &n), Some(NestedState::Starting));
    a.started(&container);
    assert_eq!(state(&a, &n), Some(NestedState::Running));
    order(&mut a, &n, program());
    assert_eq!(answer(&mut a), Ok(NestedCommandResult::AlreadyDone));
    order(&mut a, &n, NestedCommand::Remove);
    assert!(matches!(
        answer(&mut a),
        Err(ExecError::StillRunning { .. })
    ));
    order(&mut a, &n, NestedCommand::Kill(NestedKillMode::Terminate));
    assert_eq!(a.next(), AgentEffect::Terminate(container.clone()));
    assert_eq!(answer(&mut a), Ok(NestedCommandResult::Accepted));
    a.exits(&container, 3);
    assert_eq!(status(&a, &n), Some(3 << 8));
    a.dies_and_returns();
    assert_eq!(status(&a, &n), Some(3 << 8));
    a.is_back();
    order(&mut a, &n, NestedCommand::Remove);
    assert_eq!(answer(&mut a), Ok(NestedCommandResult::Accepted));
    assert_eq!(state(&a, &n), None);
    a.dies_and_returns();
    assert_eq!(state(&a, &n), None);
}

#[test]
fn a_nested_exit_is_not_reported_to_the_framework() {
    let mut a = AgentCoreFixture::registered();
    let task = a.runs("t");
    let container = runs(&mut a, &id("n", &[task.as_str()]));
    a.exits(&container, 1);
    a.nothing_else();
    assert_eq!(a.core.overview().tasks_running, 1);
}

#[test]
fn nested_containers_are_recovered_and_orphans_are_destroyed() {
    let mut a = AgentCoreFixture::registered();
    let task = a.runs("t");
    let n = id("n", &[task.as_str()]);
    let container = runs(&mut a, &n);
    a.dies_and_returns();
    let known: Vec<_> = a.checkpoint().containers();
    let known = known.into_iter().map(|earlier| earlier.container);
    assert!(known.eq([task.clone(), container.clone()]));
    a.is_back();
    a.started(&task);
    a.started(&container);
    assert_eq!(state(&a, &n), Some(NestedState::Running));
    a.feed(AgentInput::Ended {
        container: task.clone(),
        outcome: ContainerOutcome::Lost {
            message: "lost".to_owned(),
        },
        sandbox: Default::default(),
    });
    // The agent dies before it can act on that.
    a.dies_and_returns();
    assert_eq!(a.next(), AgentEffect::Destroy(container.clone()));
    a.ends(
        &container,
        ContainerOutcome::Lost {
            message: "gone".to_owned(),
        },
    );
    assert_eq!(status(&a, &n), None);
    assert!(a.checkpoint().containers().is_empty());
}

#[test]
fn a_persisted_but_unstarted_container_can_be_launched_again() {
    let mut a = AgentCoreFixture::registered();
    let task = a.runs("t");
    let n = id("n", &[task.as_str()]);
    let container = begins(&mut a, &n);
    a.dies_and_returns();
    a.is_back();
    a.started(&task);
    a.ends(&container, ContainerOutcome::NeverStarted);
    // A leftover sandbox does not block the launch.
    assert!(
        matches!(a.next(), AgentEffect::RemoveNestedSandbox { nesting, .. } if nesting.path == ["n"])
    );
    assert_eq!(state(&a, &n), None);
    let again = runs(&mut a, &n);
    assert_ne!(again, container);
}

#[test]
fn a_failed_launch_releases_the_name() {
    let mut a = AgentCoreFixture::registered();
    let task = a.runs("t");
    let n = id("n", &[task.as_str()]);
    let container = begins(&mut a, &n);
    let message = "no such program".to_owned();
    let step = allotment_proto::allot::LaunchStep::Other;
    a.ends(&container, ContainerOutcome::NotStarted { step, message });
    assert!(matches!(a.next(), AgentEffect::RemoveNestedSandbox { .. }));
    let Some(NestedState::Ended(end)) = state(&a, &n) else {
        panic!("{:?}", state(&a, &n));
    };
    assert_eq!(end.message.as_deref(), Some("no such program"));
    assert!(end.failed_to_start && end.status.is_none());
    runs(&mut a, &n);
}

#[test]
fn a_child_ends_with_its_parent_and_is_named_below_it() {
    let mut a = AgentCoreFixture::registered();
    let task = a.runs("t");
    let (outer, inner) = (id("o", &[task.as_str()]), id("i", &["o", task.as_str()]));
    let container = runs(&mut a, &outer);
    let nested = runs(&mut a, &inner);
    // The same name under another parent is a different container.
    assert_eq!(state(&a, &id("i", &[task.as_str()])), None);
    a.exits(&container, 0);
    assert_eq!(a.next(), AgentEffect::Destroy(nested.clone()));
    a.exits(&nested, 137);
    a.nothing_else();
    // Nothing can be launched in a container that has exited.
    order(&mut a, &id("late", &["o", task.as_str()]), program());
    assert!(matches!(answer(&mut a), Err(ExecError::Unknown { .. })));
}

#[test]
fn nested_containers_are_destroyed_with_their_task() {
    let mut a = AgentCoreFixture::registered();
    let task = a.runs("t");
    let containers = ["a", "b"].map(|name| runs(&mut a, &id(name, &[task.as_str()])));
    a.feed(AgentInput::Ended {
        container: task.clone(),
        outcome: ContainerOutcome::Lost {
            message: "lost".to_owned(),
        },
        sandbox: Default::default(),
    });
    let mut destroyed = [a.next(), a.next()];
    destroyed.sort_by_key(|effect| format!("{effect:?}"));
    let mut expected = containers.clone().map(AgentEffect::Destroy);
    expected.sort_by_key(|effect| format!("{effect:?}"));
    assert_eq!(destroyed, expected);
    assert_eq!(a.next(), AgentEffect::Release(task));
    a.update("t", TaskState::TaskLost);
    // The agent waits for them before it stops.
    a.feed(AgentInput::Stop);
    a.nothing_else();
    for container in &containers {
        a.exits(container, 137);
    }
    assert!(a.effects.contains(&AgentEffect::Stopped), "{:?}", a.effects);
}

#[test]
fn count_depth_and_history_are_bounded() {
    let mut a = AgentCoreFixture::registered();
    let task = a.runs("t");
    let name = |n: usize| id(&format!("n{n:03}"), &[task.as_str()]);
    let live: Vec<ContainerId> = (0..256).map(|n| runs(&mut a, &name(n))).collect();
    order(&mut a, &name(256), program());
    let refused = answer(&mut a).unwrap_err();
    assert!(refused.to_string().contains("256"), "{refused}");
    for container in &live {
        a.exits(container, 0);
    }
    assert_eq!(status(&a, &name(0)), Some(0));
    let container = runs(&mut a, &name(256));
    a.exits(&container, 1);
    // The oldest is forgotten.
    assert_eq!(state(&a, &name(0)), None);
    assert_eq!(status(&a, &name(1)), Some(0));
    let mut parents = vec![task.as_str()];
    let names: Vec<String> = (0..9).map(|n| format!("d{n}")).collect();
    for name in names.iter().take(8) {
        let nested = id(name, &parents);
        runs(&mut a, &nested);
        parents.insert(0, name);
    }
    order(&mut a, &id("d8", &parents), program());
    assert!(answer(&mut a).is_err());
}

#[test]
fn agents_whose_tasks_do_not_outlive_them_forget_them() {
    let mut a = AgentCoreFixture::registered();
    let task = a.runs("t");
    let n = id("n", &[task.as_str()]);
    runs(&mut a, &n);
    a.settings.tasks_outlive_agent = false;
    a.dies_and_returns();
    assert_eq!(state(&a, &n), None);
    assert!(a.checkpoint().containers().is_empty());
}

/// A model containerizer. The core sees only the events that it reports.
#[derive(Default)]
struct ModelContainerizer {
    started: BTreeSet<ContainerId>,
    alive: BTreeSet<ContainerId>,
    /// The containers whose exit was persisted.
    released: BTreeSet<ContainerId>,
    /// Each container's parent.
    parents: BTreeMap<ContainerId, ContainerId>,
}

impl ModelContainerizer {
    /// Performs the core's first `n` effects.
    fn perform(&mut self, a: &mut AgentCoreFixture, n: usize) {
        for effect in a
            .effects
            .drain(..n.min(a.effects.len()))
            .collect::<Vec<_>>()
        {
            match effect {
                AgentEffect::Start(launch) => {
                    let container = launch.container.clone();
                    assert!(self.started.insert(container.clone()), "begun twice");
                    let parent = launch.nested.map(|nesting| nesting.parent);
                    // Like the launcher, start nothing in a container that has exited.
                    if parent
                        .as_ref()
                        .is_none_or(|parent| self.alive.contains(parent))
                    {
                        self.alive.insert(container.clone());
                    }
                    self.parents
                        .extend(parent.map(|parent| (container, parent)));
                }
                AgentEffect::Destroy(container) => self.ends(&container),
                AgentEffect::Release(container) => drop(self.released.insert(container)),
                AgentEffect::Connect { session, .. } => a.session = session,
                _ => {}
            }
        }
    }

    /// Ends a container. Its nested containers keep running, as they do without a launcher.
    fn ends(&mut self, container: &ContainerId) {
        self.alive.remove(container);
    }

    /// Reports all state changes that the core has not seen yet.
    fn report(&mut self, a: &mut AgentCoreFixture, known: &[ContainerId]) {
        for container in known {
            let container = container.clone();
            if self.released.contains(&container) {
                continue;
            }
            if self.alive.contains(&container) {
                a.started(&container);
                continue;
            }
            let outcome = if self.started.contains(&container) {
                ContainerOutcome::Lost {
                    message: "gone".to_owned(),
                }
            } else {
                ContainerOutcome::NeverStarted
            };
            let sandbox = Default::default();
            a.feed(AgentInput::Ended {
                container,
                outcome,
                sandbox,
            });
        }
    }

    /// Runs until no effects or events remain.
    fn settles(&mut self, a: &mut AgentCoreFixture) {
        for _ in 0..100 {
            self.perform(a, usize::MAX);
            let known = known(a);
            self.report(a, &known);
            if a.effects.is_empty() {
                return;
            }
        }
        panic!("it never settles: {:?}", a.effects);
    }
}

/// The containers that a restarted agent would recover.
fn known(a: &AgentCoreFixture) -> Vec<ContainerId> {
    let known = a.checkpoint().containers().into_iter();
    known.map(|earlier| earlier.container).collect()
}

#[derive(Debug, Clone)]
enum NestedModelEvent {
    Task(u8),
    /// Launches a container with this name in the task, or in the task's nested container with the
    /// other name.
    Nested {
        task: u8,
        nested: u8,
        above: Option<u8>,
    },
    End {
        task: u8,
        nested: u8,
    },
    Remove {
        task: u8,
        nested: u8,
    },
    Perform(u8),
    /// The core receives every start and exit before any of its effects is performed.
    Report,
    /// A running container exits by itself.
    Exit(u8),
    /// The agent dies after this many of its effects.
    Crash(u8),
}

fn model_event() -> impl Strategy<Value = NestedModelEvent> {
    prop_oneof![
        1 => (0..3u8).prop_map(NestedModelEvent::Task),
        4 => (0..3u8, 0..3u8, prop::option::of(0..3u8))
            .prop_map(|(t, n, above)| NestedModelEvent::Nested { task: t, nested: n, above }),
        1 => (0..3u8, 0..3u8).prop_map(|(t, n)| NestedModelEvent::End { task: t, nested: n }),
        1 => (0..3u8, 0..3u8).prop_map(|(t, n)| NestedModelEvent::Remove { task: t, nested: n }),
        3 => (0..6u8).prop_map(NestedModelEvent::Perform),
        2 => Just(NestedModelEvent::Report),
        2 => any::<u8>().prop_map(NestedModelEvent::Exit),
        1 => (0..6u8).prop_map(NestedModelEvent::Crash),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]

    #[test]
    fn whenever_the_agent_dies_none_begins_twice_or_outlives_what_it_is_in(
        happenings in prop::collection::vec(model_event(), 1..60)
    ) {
        let mut a = AgentCoreFixture::registered();
        let mut machine = ModelContainerizer::default();
        let mut tasks: BTreeMap<u8, ContainerId> = BTreeMap::new();
        let parents = |tasks: &BTreeMap<u8, ContainerId>, t: u8, above: Option<u8>| {
            let task = tasks.get(&t)?.as_str().to_owned();
            let above = above.map(|n| format!("n{n}"));
            Some(above.into_iter().chain([task]).collect::<Vec<String>>())
        };
        for happening in happenings {
            match happening {
                NestedModelEvent::Task(t) => {
                    a.launch(vec![story::task(&format!("t{t}"), "cpus:1")]);
                    let begins = a.effects.iter().rev().find_map(|effect| match effect {
                        AgentEffect::Start(launch) if launch.nested.is_none() => {
                            Some(launch.container.clone())
                        }
                        _ => None,
                    });
                    let known = |c: &ContainerId| tasks.values().any(|other| other == c);
                    if let Some(container) = begins.filter(|c| !known(c)) {
                        tasks.insert(t, container);
                    }
                }
                NestedModelEvent::Nested { task: t, nested: n, above } => {
                    if let Some(parents) = parents(&tasks, t, above) {
                        let nested = NestedId { name: format!("n{n}"), parents };
                        order(&mut a, &nested, program());
                    }
                }
                NestedModelEvent::End { task: t, nested: n } => {
                    if let Some(parents) = parents(&tasks, t, None) {
                        let nested = NestedId { name: format!("n{n}"), parents };
                        order(&mut a, &nested, NestedCommand::Kill(NestedKillMode::Destroy));
                    }
                }
                NestedModelEvent::Remove { task: t, nested: n } => {
                    if let Some(parents) = parents(&tasks, t, None) {
                        let nested = NestedId { name: format!("n{n}"), parents };
                        order(&mut a, &nested, NestedCommand::Remove);
                    }
                }
                NestedModelEvent::Perform(n) => machine.perform(&mut a, n.into()),
                NestedModelEvent::Report => {
                    let known = known(&a);
                    // Containers that have not been started cannot be reported yet.
                    let known: Vec<_> =
                        known.into_iter().filter(|c| machine.started.contains(c)).collect();
                    machine.report(&mut a, &known);
                }
                NestedModelEvent::Exit(n) => {
                    let alive = machine.alive.iter().nth(usize::from(n) % 8).cloned();
                    if let Some(container) = alive {
                        machine.ends(&container);
                    }
                }
                NestedModelEvent::Crash(n) => {
                    machine.perform(&mut a, n.into());
                    let known = known(&a);
                    a.dies_and_returns();
                    machine.report(&mut a, &known);
                    a.feed(AgentInput::Tick);
                    machine.perform(&mut a, usize::MAX);
                    let session = a.session;
                    a.feed(AgentInput::Connected { session });
                    a.welcome();
                }
            }
        }
        machine.settles(&mut a);
        // The live containers are exactly the persisted ones, and each has a live parent.
        let living: BTreeSet<ContainerId> = known(&a).into_iter().collect();
        prop_assert_eq!(&living, &machine.alive);
        for (child, parent) in &machine.parents {
            prop_assert!(!machine.alive.contains(child) || machine.alive.contains(parent));
        }
        // A restarted agent recovers exactly those.
        a.dies_and_returns();
        prop_assert_eq!(known(&a).into_iter().collect::<BTreeSet<_>>(), living);
    }
}
