//! Order, rollback, ownership, and a kill before every change of every command.

use std::time::Duration;

use allotment_framework_sdk::security::Caller;
use allotment_stacks::engine::{
    StackApplyOptions, StackFault, StackGoal, StackGoalSource, StackOutcome, StackRun, StackState,
};
use allotment_stacks::placeholder::PlaceholderValues;
use allotment_stacks::{Stack, StackResourceKind};
use futures_util::FutureExt as _;
use serde_json::json;

use crate::memory::InMemoryStackCluster;
use crate::read;

const FIRST: &str = "Resources:
  Web: {Type: Allot::App, DependsOn: Migrate, Properties: {cmd: web 1, labels: {ALLOT_PUBLISH: '80:80'}, portDefinitions: [port: 80]}}
  Migrate: {Type: Allot::Job, Properties: {command: !Sub 'migrate 1 ${Db.Host}'}}
  Db: {Type: Allot::App, Properties: {cmd: db 1}}
  Small: {Type: Allot::Pool, Properties: {resources: 'cpus:1;mem:1g', max: 1}}
  Eng: {Type: Allot::Team, Properties: {limit: {cpus: 1}}}
  Hook: {Type: AWS::Serverless::Function, Properties: {Runtime: python3, Handler: index.h, InlineCode: code 1}}
";
const DATABASE: &str = "Resources:
  Db:
    Type: Allot::App
    Properties:
      cmd: db
      container: {type: MESOS, volumes: [{containerPath: data, mode: RW, persistent: {size: 10}}]}
";

/// Changes every resource, and moves the published port to a new app.
fn second() -> String {
    FIRST
        .replace(" 1", " 2")
        .replace("Web", "Front")
        .replace("Small", "Large")
}

#[derive(Debug, Clone, Copy)]
enum StackTestCommand<'a> {
    Apply(&'a str),
    Rollback,
    Rm,
}
use StackTestCommand::{Apply, Rm, Rollback};

fn try_with(
    cluster: &mut InMemoryStackCluster,
    command: StackTestCommand<'_>,
    is_forced: bool,
) -> Result<StackOutcome, StackFault> {
    let work = async {
        let state = StackState::load(cluster, "site".parse().unwrap()).await?;
        let (stack, source) = match command {
            Apply(text) => (read(text, &[]).unwrap().stack, StackGoalSource::Template),
            Rollback => {
                let number = state.rollback_target().unwrap();
                (
                    state.revision(cluster, number).await?,
                    StackGoalSource::Revision(number),
                )
            }
            Rm => (Stack::default(), StackGoalSource::Nothing),
        };
        let options = StackApplyOptions {
            caller: Caller::anybody(),
            adopt: is_forced,
            delete_volumes: is_forced,
        };
        let mut run = StackRun {
            cluster,
            state,
            values: PlaceholderValues::default(),
            options,
            timeout: Duration::from_secs(3),
            rolls_back: true,
            now: 0.0,
        };
        let goal = StackGoal { stack, source };
        let plan = run.plan(&goal).await;
        let outcome = run.apply(&goal, plan).await?;
        if source == StackGoalSource::Nothing {
            run.erase().await?;
        }
        Ok(outcome)
    };
    work.now_or_never().unwrap()
}

fn run(
    cluster: &mut InMemoryStackCluster,
    command: StackTestCommand<'_>,
) -> Result<StackOutcome, StackFault> {
    try_with(cluster, command, false)
}

fn after(commands: &[StackTestCommand<'_>]) -> InMemoryStackCluster {
    let mut cluster = InMemoryStackCluster::default();
    for command in commands {
        cluster.requests.clear();
        run(&mut cluster, *command).unwrap();
    }
    cluster
}

/// The cluster after each possible kill of a command.
fn killed(
    start: &InMemoryStackCluster,
    command: StackTestCommand<'_>,
) -> Vec<InMemoryStackCluster> {
    let all: Vec<_> = (0..)
        .map_while(|n| {
            let mut cluster = start.clone();
            cluster.changes_left = Some(n);
            let result = run(&mut cluster, command);
            cluster.changes_left = None;
            matches!(result, Err(StackFault::Aborted(_))).then_some(cluster)
        })
        .collect();
    assert!(all.len() > 10);
    all
}

#[test]
fn dependencies_come_first_and_deletions_last_unless_they_free_a_port() {
    assert_eq!(
        after(&[Apply(FIRST), Apply(&second())]).requests,
        [
            "Delete app /site/web",
            "Update quota eng",
            "Create pool site-large",
            "Update app /site/db",
            "Update function site-Hook",
            "Create job site/Migrate",
            "Create app /site/front",
            "Delete pool site-small",
        ]
    );
}

#[test]
fn a_second_apply_writes_nothing() {
    let mut cluster = after(&[Apply(FIRST)]);
    cluster.changes_left = Some(0);
    assert_eq!(run(&mut cluster, Apply(FIRST)), Ok(StackOutcome::Unchanged));
}

#[test]
fn every_command_resumes_after_every_kill_and_runs_no_job_twice() {
    let second = second();
    let story = [Apply(FIRST), Apply(&second), Rollback, Rm];
    for (at, command) in story.into_iter().enumerate() {
        let whole = after(&story[..=at]);
        for (n, mut cluster) in killed(&after(&story[..at]), command)
            .into_iter()
            .enumerate()
        {
            run(&mut cluster, command).unwrap();
            assert_eq!(cluster.resources, whole.resources, "{at} after {n}");
            assert!(
                cluster.jobs.values().eq(whole.jobs.values()),
                "{at} after {n}"
            );
            assert!(
                cluster.store.keys().eq(whole.store.keys()),
                "{at} after {n}"
            );
        }
    }
}

#[test]
fn a_killed_apply_can_be_rolled_back_or_removed_instead() {
    let start = after(&[Apply(FIRST)]);
    for text in [second(), second().replace("web 2", "broken")] {
        for mut cluster in killed(&start, Apply(&text)).into_iter().skip(1) {
            let mut removed = cluster.clone();
            run(&mut removed, Rm).unwrap();
            assert!(removed.resources.is_empty() && removed.store.is_empty());
            run(&mut cluster, Rollback).unwrap();
            assert_eq!(cluster.resources, start.resources);
        }
    }
}

#[test]
fn a_failed_apply_is_explained_and_undone() {
    for start in [after(&[]), after(&[Apply(FIRST)])] {
        let mut cluster = start.clone();
        let error = run(&mut cluster, Apply(&second().replace("web 2", "broken")))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("it is broken\n  the reason") && error.contains("rolled back"),
            "{error}"
        );
        assert_eq!(cluster.resources, start.resources);
    }
}

#[test]
fn a_strangers_app_is_neither_adopted_silently_nor_deleted() {
    let (mut cluster, key) = (
        InMemoryStackCluster::default(),
        (StackResourceKind::App, "/site/db".to_owned()),
    );
    cluster
        .resources
        .insert(key.clone(), json!({"id": "/site/db", "cmd": "theirs"}));
    let before = cluster.clone();
    assert!(
        run(&mut cluster, Apply(FIRST))
            .unwrap_err()
            .to_string()
            .contains("--adopt")
    );
    assert_eq!(cluster, before);
    try_with(&mut cluster, Apply(&FIRST.replace("web 1", "broken")), true).unwrap_err();
    assert!(cluster.resources.keys().eq([&key]));
}

#[test]
fn volumes_are_deleted_only_on_request() {
    let (start, larger) = (after(&[Apply(DATABASE)]), DATABASE.replace("10", "20"));
    for command in [Apply(&larger), Apply(FIRST), Apply("Resources: {}"), Rm] {
        for is_forced in [false, true] {
            let mut cluster = start.clone();
            let result = try_with(&mut cluster, command, is_forced);
            assert!(
                result
                    .err()
                    .is_none_or(|why| why.to_string().contains("--delete-volumes"))
            );
            assert_eq!(
                cluster.requests.contains(&"Delete app /site/db".to_owned()),
                is_forced,
                "{command:?}"
            );
        }
    }
}

#[test]
fn an_app_gets_another_volume_without_being_replaced() {
    let second = "}}, {containerPath: log, mode: RW, persistent: {size: 1}}]";
    let mut cluster = after(&[Apply(DATABASE)]);
    run(&mut cluster, Apply(&DATABASE.replace("}}]", second))).unwrap();
    assert!(!cluster.requests.contains(&"Delete app /site/db".to_owned()));
}

#[test]
fn five_revisions_are_kept() {
    let texts: Vec<_> = (1..=7)
        .map(|n| DATABASE.replace("cmd: db", &format!("cmd: db {n}")))
        .collect();
    let cluster = after(&texts.iter().map(|it| Apply(it)).collect::<Vec<_>>());
    let numbers = cluster
        .store
        .keys()
        .filter_map(|key| key.strip_prefix("revision/-/site/")?.get(..1));
    assert_eq!(numbers.collect::<String>(), "34567");
}

#[test]
fn stored_format_1_is_read_and_needs_no_change() {
    let mut cluster = after(&[Apply(FIRST)]);
    let lines = include_str!("format-1.txt")
        .lines()
        .map(|line| line.split_once(' ').unwrap());
    cluster.store = lines
        .map(|(key, value)| (key.to_owned(), value.into()))
        .collect();
    let before = cluster.resources.clone();
    assert_eq!(run(&mut cluster, Apply(FIRST)), Ok(StackOutcome::Unchanged));
    run(&mut cluster, Apply(&second())).unwrap();
    run(&mut cluster, Rollback).unwrap();
    assert_eq!(cluster.resources, before);
}
