//! `TaskOptions`, as a message in `data` and as labels.

use allotment_agent::internal::core::Record;
use allotment_proto::groups::OOM_SCORE_ADJ;
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::task_options::{StdinPipe, TaskOptions};
use serde_json::json;

use super::group::{GroupFixture, member};
use crate::support::story::{AgentCoreFixture, task};

fn with_options(mut task: mesos::TaskInfo) -> mesos::TaskInfo {
    let mut options = TaskOptions::default();
    options.set_stdin(StdinPipe::Once);
    options.oom_score_adj = Some(500);
    options.follow_redirects = Some(true);
    options.optional_capabilities = Some(true);
    options.attach(&mut task);
    task
}

fn restarting() -> mesos::TaskInfo {
    with_options(member("t", &json!({"restart": "ALWAYS"})))
}

#[track_caller]
fn assert_starts_with_options(g: &mut GroupFixture) {
    g.did(&["start t"]);
    let launch = &g.launches["t"];
    assert_eq!(launch.confinement.stdin_closes, Some(true));
    assert_eq!(launch.confinement.oom_score_adj, Some(500));
    assert!(launch.confinement.capabilities_are_optional);
    assert!(g.agent.core.follows_redirects(&launch.container));
}

#[test]
fn the_message_and_the_labels_give_the_same_launch_and_the_message_wins() {
    let (mut message, mut labels, mut both) = (restarting(), restarting(), restarting());
    message.labels = None;
    labels.data = Some("a framework's own data".into());
    both.labels.as_mut().unwrap().labels.push(mesos::Label {
        key: OOM_SCORE_ADJ.to_owned(),
        value: Some("7".to_owned()),
    });
    for task in [message, labels, both] {
        assert_starts_with_options(&mut GroupFixture::of(vec![task]));
    }
}

#[test]
fn options_survive_changes_of_the_next_run_and_restarts_of_the_agent() {
    let mut task = restarting();
    task.labels = None;
    let mut g = GroupFixture::of(vec![task]);
    assert_starts_with_options(&mut g);
    g.started("t");
    for value in ["first", "second"] {
        g.sets_variable("PASSWORD", value);
    }
    g.agent_restarts();
    assert!(g.agent.core.follows_redirects(&g.launches["t"].container));
    g.exits("t", 1);
    assert_starts_with_options(&mut g);
    g.agent_restarts();
    assert!(g.agent.core.follows_redirects(&g.launches["t"].container));
}

#[test]
fn a_value_of_a_later_version_fails_the_launch() {
    let (mut task, mut options) = (restarting(), TaskOptions::default());
    options.stdin = Some(99);
    options.attach(&mut task);
    let mut g = GroupFixture::of(vec![task]);
    let status = g.status("t");
    assert!(status.message().contains("upgrade the agent"), "{status:?}");
    assert!(g.launches.is_empty());
}

#[test]
fn an_option_that_would_have_no_effect_fails_the_launch() {
    let mut agent = AgentCoreFixture::registered();
    agent.launch(vec![with_options(task("t", "cpus:1; mem:64"))]);
    let status = agent.update("t", TaskState::TaskError);
    let expected = "the option stdin without a lifecycle";
    assert!(status.message().contains(expected), "{status:?}");
}

#[test]
fn a_rejected_task_is_still_reported_after_a_restart_of_the_agent() {
    let (mut task, mut options) = (restarting(), TaskOptions::default());
    options.exit_message_from_log = Some(true);
    options.attach(&mut task);
    let mut g = GroupFixture::of(vec![task]);
    g.acknowledges = false;
    assert!(g.status("t").message().contains("exit_message_path"));
    g.agent_restarts();
    assert_eq!(g.status("t").state(), TaskState::TaskError);
    assert_eq!(
        g.agent
            .core
            .snapshot()
            .iter()
            .filter(|it| matches!(it, Record::Task(_)))
            .count(),
        1
    );
}
