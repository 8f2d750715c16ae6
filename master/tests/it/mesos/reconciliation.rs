//! RECONCILE, and tasks on agents that are unreachable or gone.

use super::harness::*;

const RECONCILIATION: &str = "REASON_RECONCILIATION";

/// Reconciles an unknown task for a framework with PARTITION_AWARE and for one without.
#[track_caller]
fn unknown_task_is(c: &MesosTestCluster, agent_id: &Value, state: &str) {
    for (capability, state) in [("PARTITION_AWARE", state), ("", "TASK_LOST")] {
        let mut f = c.framework(info_with(capability));
        f.reconcile("x", agent_id);
        let status = f.master_update("x", state, RECONCILIATION);
        assert_eq!(status["agent_id"], *agent_id);
    }
}

#[test]
fn implicit_reconciliation_reports_each_task_of_the_framework() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        f.apply(&[launch(task("u", &agent.id))]);
        agent.next("launch");
        f.call("RECONCILE", json!({}));
        f.master_update("t", "TASK_RUNNING", RECONCILIATION);
        let staging = f.master_update("u", "TASK_STAGING", RECONCILIATION);
        assert_eq!(staging["agent_id"], agent.id);
        let mut other = c.framework(info());
        other.call("RECONCILE", json!({}));
        other.assert_no("UPDATE");
    });
}

#[test]
fn reconciliation_repeats_the_health_and_the_container_status() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        let details = json!({"healthy": false, "container_status": {"executor_pid": 7},
            "check_status": {"type": "TCP", "tcp": {"succeeded": true}}});
        let update = agent.update(&f.id, "t", "TASK_RUNNING");
        agent.post("update", patched(&update, json!({"status": details})));
        f.update("t", "TASK_RUNNING");
        f.reconcile("t", &id("the wrong agent"));
        let status = f.master_update("t", "TASK_RUNNING", RECONCILIATION);
        assert_like(&status, patched(&details, json!({"agent_id": agent.id})));
    });
}

#[test]
fn reconciliation_names_the_executor_of_a_staging_task() {
    scenario(|c| {
        let (agent, mut f) = c.pair();
        f.apply(&[launch(executor_task("t", &agent.id))]);
        f.reconcile("t", &NONE);
        assert_eq!(f.update("t", "TASK_STAGING")["executor_id"], id("e"));
    });
}

#[test]
fn reconciliation_does_not_overtake_the_update_stream() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        let update = agent.update(&f.id, "t", "TASK_RUNNING");
        agent.post(
            "update",
            patched(&update, json!({"latest_state": "TASK_FINISHED"})),
        );
        f.update("t", "TASK_RUNNING");
        f.reconcile("t", &NONE);
        f.master_update("t", "TASK_RUNNING", RECONCILIATION);
    });
}

#[test]
fn a_terminal_task_is_reconciled_until_it_is_acknowledged() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        agent.report(&f.id, "t", "TASK_FINISHED");
        let status = f.update("t", "TASK_FINISHED");
        f.call("RECONCILE", json!({}));
        f.master_update("t", "TASK_FINISHED", RECONCILIATION);
        f.acknowledge(&status);
        f.call("RECONCILE", json!({}));
        f.assert_no("UPDATE");
        f.reconcile("t", &NONE);
        f.master_update("t", "TASK_UNKNOWN", RECONCILIATION);
    });
}

#[test]
fn an_unknown_task_on_a_registered_agent_is_gone() {
    scenario(|c| unknown_task_is(c, &c.agent().id, "TASK_GONE"));
}

#[test]
fn an_unknown_task_on_an_unknown_agent_or_none_is_unknown() {
    scenario(|c| {
        unknown_task_is(c, &id("other"), "TASK_UNKNOWN");
        unknown_task_is(c, &NONE, "TASK_UNKNOWN");
    });
}

#[test]
fn an_unknown_task_on_an_unreachable_agent_is_unreachable() {
    scenario_with(short_agent_timeout, |c| {
        let agent_id = c.agent().disconnect();
        c.until("GET_AGENTS", json!({"agents": null}));
        unknown_task_is(c, &agent_id, "TASK_UNREACHABLE");
        c.restart();
        unknown_task_is(c, &agent_id, "TASK_UNREACHABLE");
    });
}

#[test]
fn an_unknown_task_on_a_gone_agent_is_gone_by_operator() {
    scenario(|c| {
        let agent = c.agent();
        c.ok("MARK_AGENT_GONE", json!({"agent_id": agent.id}));
        unknown_task_is(c, &agent.id, "TASK_GONE_BY_OPERATOR");
        c.restart();
        unknown_task_is(c, &agent.id, "TASK_GONE_BY_OPERATOR");
    });
}

#[test]
fn a_task_that_a_recovered_agent_may_have_gets_no_answer() {
    scenario(|c| {
        let (agent, f) = c.running();
        c.restart();
        let mut f = c.framework_returns(&f.id);
        f.reconcile("t", &agent.id);
        f.reconcile("t", &NONE);
        f.call("KILL", json!({"task_id": id("t")}));
        f.assert_no("UPDATE");
        let _agent = c.agent_returns(&agent.id, &f.id, &[]);
        f.reconcile("t", &agent.id);
        f.master_update("t", "TASK_GONE", RECONCILIATION);
    });
}

/// Runs task `t`, and disconnects its agent until the task has this state.
fn partitioned(c: &MesosTestCluster, capability: &str, state: &str) -> (Value, ScriptedFramework) {
    let mut agent = c.agent();
    let mut f = c.framework(info_with(&format!("MULTI_ROLE {capability}")));
    f.run(&mut agent, "t");
    let agent_id = agent.disconnect();
    let status = f.master_update("t", state, "REASON_AGENT_REMOVED");
    assert_like(
        &status,
        json!({"agent_id": agent_id, "unreachable_time": ANY}),
    );
    assert_eq!(f.next("FAILURE"), json!({"agent_id": agent_id}));
    f.reconcile("t", &agent_id);
    let reconciled = f.master_update("t", state, RECONCILIATION);
    assert_eq!(reconciled["unreachable_time"], status["unreachable_time"]);
    (agent_id, f)
}

fn survives_a_partition(c: &MesosTestCluster, capability: &str, state: &str) {
    let (agent_id, mut f) = partitioned(c, capability, state);
    let mut agent = c.agent_returns(&agent_id, &f.id, &["t"]);
    let status = f.master_update("t", "TASK_RUNNING", "REASON_AGENT_REREGISTERED");
    assert_eq!(status["unreachable_time"], NONE);
    agent.assert_no("kill");
}

#[test]
fn a_partition_aware_task_is_unreachable_and_runs_again_when_its_agent_returns() {
    scenario_with(short_agent_timeout, |c| {
        survives_a_partition(c, "PARTITION_AWARE", "TASK_UNREACHABLE");
    });
}

#[test]
fn another_task_is_lost_and_is_not_killed_when_its_agent_returns() {
    scenario_with(short_agent_timeout, |c| {
        survives_a_partition(c, "", "TASK_LOST")
    });
}

#[test]
fn an_unreachable_task_is_listed_apart_and_left_out_of_implicit_reconciliation() {
    scenario_with(short_agent_timeout, |c| {
        let (_, mut f) = partitioned(c, "PARTITION_AWARE", "TASK_UNREACHABLE");
        assert_like(
            &c.get("GET_TASKS"),
            json!({"tasks": null, "completed_tasks": null,
            "unreachable_tasks": [{"task_id": id("t"), "state": "TASK_UNREACHABLE"}]}),
        );
        assert_like(
            &c.endpoint("/state"),
            json!({"slaves": [], "unreachable_slaves": 1,
            "frameworks": [{"tasks": [], "unreachable_tasks": [{"id": "t"}]}]}),
        );
        f.call("RECONCILE", json!({}));
        f.assert_no("UPDATE");
    });
}

#[test]
fn the_id_of_an_unreachable_task_cannot_be_reused() {
    scenario_with(short_agent_timeout, |c| {
        let (_, mut f) = partitioned(c, "PARTITION_AWARE", "TASK_UNREACHABLE");
        let other = c.agent();
        f.apply(&[launch(task("t", &other.id))]);
        f.master_update("t", "TASK_ERROR", "REASON_TASK_INVALID");
    });
}

#[test]
fn marking_an_unreachable_agent_gone_ends_its_tasks() {
    scenario_with(short_agent_timeout, |c| {
        let (agent_id, mut f) = partitioned(c, "PARTITION_AWARE", "TASK_UNREACHABLE");
        c.ok("MARK_AGENT_GONE", json!({"agent_id": agent_id}));
        f.master_update(
            "t",
            "TASK_GONE_BY_OPERATOR",
            "REASON_AGENT_REMOVED_BY_OPERATOR",
        );
    });
}

#[test]
fn a_removed_frameworks_task_is_killed_when_its_agent_returns() {
    scenario_with(short_agent_timeout, |c| {
        let (agent_id, mut f) = partitioned(c, "PARTITION_AWARE", "TASK_UNREACHABLE");
        f.post(202, "TEARDOWN", NONE);
        f.assert_end();
        let mut agent = c.agent_returns(&agent_id, &f.id, &["t"]);
        assert_eq!(agent.next("kill")["task_id"], id("t"));
    });
}

#[test]
fn a_task_that_its_agent_no_longer_has_is_lost() {
    scenario(|c| {
        let (mut agent, mut f) = (c.agent(), c.framework(info_with("")));
        f.run(&mut agent, "t");
        let _agent = c.agent_returns(&agent.id, &f.id, &[]);
        f.update("t", "TASK_LOST");
        assert_eq!(amounts(&f.revived_offer()["resources"]), ALL);
    });
}

#[test]
fn an_agent_that_unregisters_loses_its_tasks() {
    scenario(|c| {
        let (mut agent, mut f) = (c.agent(), c.framework(info_with("")));
        f.run(&mut agent, "t");
        agent.post("unregister", json!({}));
        f.master_update("t", "TASK_LOST", "REASON_AGENT_REMOVED");
        assert_eq!(f.next("FAILURE"), json!({"agent_id": agent.id}));
    });
}
