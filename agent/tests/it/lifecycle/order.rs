//! The order in which a group starts and stops, and what is rejected.

use allotment_agent::internal::core::CheckKind;
use allotment_proto::allot::lifecycle_status::Phase;
use allotment_proto::mesos::TaskState;
use serde_json::json;

use super::group::{GroupFixture, member};
use super::{address, with_lifecycle};
use crate::support::story::{AgentCoreFixture, task};

fn with_sidecars() -> GroupFixture {
    let mut g = GroupFixture::of(vec![
        member("one", &json!({"stage": "SIDECAR", "restart": "ALWAYS"})),
        member("two", &json!({"stage": "SIDECAR", "restart": "ALWAYS"})),
        member("main", &json!({"independent": true})),
    ]);
    for id in ["one", "two", "main"] {
        g.did(&[&format!("start {id}")]);
        g.started(id);
    }
    g
}

#[test]
fn init_tasks_and_sidecars_start_in_the_order_of_the_group_across_agent_restarts() {
    let mut init = member("z-init", &json!({"stage": "INIT", "restart": "ALWAYS"}));
    init.resources.clear();
    let probe = json!({"action": {"tcp_port": 80}});
    let mut g = GroupFixture::of(vec![
        task("plain", "cpus:2; mem:100"),
        init,
        member(
            "proxy",
            &json!({"stage": "SIDECAR", "startup_probe": probe}),
        ),
        member("a-init", &json!({"stage": "INIT"})),
    ]);
    g.did(&["start z-init"]);
    let borrowed = &g.launches["z-init"];
    assert_eq!(borrowed.resources, "cpus:2; mem:100".parse().unwrap());
    assert_eq!(borrowed.memory_bytes, 100 << 20);
    g.started("z-init");
    g.wait(1);
    let waiting = g.status("plain");
    assert_eq!(waiting.state(), TaskState::TaskStarting);
    assert_eq!(g.shown("plain").phase(), Phase::Waiting);
    assert_eq!(address(&waiting), Some("10.213.0.2"));

    g.agent_restarts();
    assert_eq!(g.agent.checkpoint().containers().len(), 1);
    g.exits("z-init", 0);
    g.did(&["start proxy"]);
    assert_eq!(g.status("z-init").state(), TaskState::TaskFinished);
    g.started("proxy");
    g.wait(1);
    g.answers("proxy", CheckKind::Startup, 200);
    g.did(&["start a-init"]);
    g.exits("a-init", 0);
    g.did(&["start plain"]);
    assert_eq!(address(&g.status("plain")), Some("10.213.0.2"));
}

#[test]
fn an_init_task_that_fails_permanently_kills_the_group() {
    let mut g = GroupFixture::of(vec![
        member("init", &json!({"stage": "INIT"})),
        member("main", &json!({"independent": true, "restart": "ALWAYS"})),
    ]);
    g.did(&["start init"]);
    g.started("init");
    g.exits("init", 3);
    g.did(&["release network"]);
    assert_eq!(g.status("init").state(), TaskState::TaskFailed);
    assert_eq!(g.shown("init").run.unwrap().exit.unwrap().code, Some(3));
    assert_eq!(g.status("main").state(), TaskState::TaskKilled);
    let overview = g.agent.core.overview();
    assert_eq!((overview.executors, overview.free), (0, overview.total));
}

#[test]
fn only_an_independent_task_fails_alone() {
    let mut g = GroupFixture::of(vec![
        member("a", &json!({"independent": true})),
        member("b", &json!({})),
        member("c", &json!({"independent": true})),
    ]);
    g.did(&["start a", "start b", "start c"]);
    g.started("c");
    assert_eq!(g.status("c").state(), TaskState::TaskRunning);
    g.exits("a", 1);
    g.did(&[]);
    g.exits("b", 1);
    g.did(&["signal c"]);
}

#[test]
fn sidecars_stop_in_reverse_order_after_the_last_main_task() {
    let mut g = with_sidecars();
    g.exits("main", 0);
    g.did(&["signal two"]);
    g.exits("two", 0);
    g.did(&["signal one"]);
    g.exits("one", 0);
    g.did(&["release network"]);
    assert_eq!(g.status("one").state(), TaskState::TaskKilled);
}

#[test]
fn killed_sidecars_wait_for_the_main_task_until_their_grace_period_ends() {
    let mut g = with_sidecars();
    g.kill("one", 10);
    g.kill("two", 30);
    g.kill("main", 30);
    g.did(&["signal main"]);
    g.agent_restarts();
    g.did(&["signal main"]);
    g.wait(10);
    g.did(&["signal one"]);
    g.wait(2);
    g.did(&["destroy one"]);
    g.exits("main", 0);
    g.did(&["signal two"]);
}

#[test]
fn a_kill_keeps_its_grace_period_when_an_earlier_kill_has_ended_the_group() {
    let mut g = GroupFixture::of(vec![member("a", &json!({})), member("b", &json!({}))]);
    g.did(&["start a", "start b"]);
    g.started("b");
    g.kill("a", 30);
    g.exits("a", 0);
    g.kill("b", 30);
    g.wait(29);
    g.did(&["destroy a", "signal b"]);
    g.wait(1);
    g.did(&["destroy b"]);
}

#[test]
fn after_a_reboot_the_group_is_lost_and_nothing_starts() {
    let mut g = GroupFixture::of(vec![
        member("init", &json!({"stage": "INIT", "restart": "ON_FAILURE"})),
        member("main", &json!({"restart": "ALWAYS"})),
    ]);
    g.did(&["start init"]);
    g.started("init");
    g.agent.settings.boot_id = "another".to_owned();
    g.agent_restarts();
    g.exits("init", 143);
    g.did(&["release network"]);
    for id in ["init", "main"] {
        assert_eq!(g.status(id).state(), TaskState::TaskLost);
    }
}

#[test]
fn invalid_lifecycles_are_rejected_with_the_field() {
    let probed = |action| json!({"liveness_probe": {"action": action}});
    let header = json!([{"name": "a", "value": "hunter2\n"}]);
    for (lifecycle, cause) in [
        (json!({"stage": "INIT"}), "add a MAIN task"),
        (json!({"backoff_seconds": 0}), "`backoff_seconds` is 0"),
        (json!({"address_placeholder": ""}), "`address_placeholder`"),
        (json!({"pre_stop": {}}), "in `pre_stop`, no action"),
        (json!({"post_start": {"sleep_seconds": -1}}), "is -1"),
        (probed(json!({"sleep_seconds": 1})), "only for hooks"),
        (probed(json!({"tcp_port": 70000})), "port 70000"),
        (probed(json!({"command": {}})), "names no program"),
        (probed(json!({"http": {"port": 1, "path": "a b"}})), "a b"),
        (
            probed(json!({"http": {"port": 1, "headers": header}})),
            "the header \"a\"",
        ),
    ] {
        let mut g = GroupFixture::of(vec![member("t", &lifecycle)]);
        g.did(&[]);
        let status = g.status("t");
        assert_eq!(status.state(), TaskState::TaskError);
        assert!(status.message().contains(cause), "{status:?}");
        assert!(!status.message().contains("hunter2"));
    }
    let mut a = AgentCoreFixture::registered();
    a.launch(vec![with_lifecycle(task("alone", "cpus:1"), &json!({}))]);
    let status = a.update("alone", TaskState::TaskError);
    assert!(status.message().contains("LAUNCH_GROUP"), "{status:?}");
}
