//! The operator API's calls that deactivate, drain and remove agents and frameworks.

use super::harness::*;

fn of(agent: &MesosTestAgent) -> Value {
    json!({"agent_id": agent.id})
}

fn drain_state(state: &str) -> Value {
    json!({"agents": [{"active": false, "deactivated": true, "drain_info": {"state": state}}]})
}

#[track_caller]
fn assert_must_leave(c: &MesosTestCluster, agent_id: &Value) {
    let mut agent = c.try_to_register(registration(json!({"id": agent_id})));
    assert_eq!(agent.next("rejected")["leave"], true);
}

#[test]
fn a_deactivated_agent_keeps_its_tasks_and_is_not_offered_until_it_is_reactivated() {
    in_both_encodings(|c| {
        let (mut agent, mut f) = c.running();
        let offer = f.revived_offer();
        c.ok("DEACTIVATE_AGENT", of(&agent));
        assert_eq!(f.next("RESCIND")["offer_id"], offer["id"]);
        f.assert_no_offer();
        agent.assert_no("kill");
        assert_like(
            &c.get("GET_AGENTS"),
            json!({"agents": [
            {"active": false, "deactivated": true, "drain_info": null}]}),
        );
        c.ok("REACTIVATE_AGENT", of(&agent));
        f.offer();
        c.call("REACTIVATE_AGENT", of(&agent))
            .is(400, "deactivated");
    });
}

#[test]
fn a_drain_kills_the_tasks_and_ends_when_their_updates_are_acknowledged() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        c.ok(
            "DRAIN_AGENT",
            json!({"agent_id": agent.id, "max_grace_period": {"seconds": 2}}),
        );
        let limit = json!({"nanoseconds": 2_000_000_000});
        assert_eq!(agent.next("kill")["kill_policy"]["grace_period"], limit);
        agent.report(&f.id, "t", "TASK_KILLED");
        let status = f.update("t", "TASK_KILLED");
        assert_eq!(status["reason"], "REASON_AGENT_DRAINING");
        assert_like(&c.get("GET_AGENTS"), drain_state("DRAINING"));
        c.call("REACTIVATE_AGENT", of(&agent)).is(400, "");
        f.acknowledge(&status);
        let listed = &c.until("GET_AGENTS", drain_state("DRAINED"))["agents"][0];
        assert_like(
            listed,
            json!({"estimated_drain_start_time": ANY,
            "drain_info": {"config": {"max_grace_period": limit, "mark_gone": false}}}),
        );
        assert_like(
            &c.endpoint("/state"),
            json!({"slaves": [
            {"drain_info": listed["drain_info"], "estimated_drain_start_time_seconds": ANY}]}),
        );
        f.assert_no_offer();
        c.ok("REACTIVATE_AGENT", of(&agent));
        assert_eq!(amounts(&f.offer()["resources"]), ALL);
    });
}

#[test]
fn a_drain_does_not_lengthen_a_tasks_own_grace_period() {
    in_both_encodings(|c| {
        let (mut agent, mut f) = c.pair();
        let policy = json!({"grace_period": {"nanoseconds": 5}});
        let task = patched(&task("t", &agent.id), json!({"kill_policy": policy}));
        f.run_task(&mut agent, task);
        c.ok(
            "DRAIN_AGENT",
            json!({"agent_id": agent.id, "max_grace_period": {"seconds": 60}}),
        );
        let sent = &agent.next("kill")["kill_policy"];
        assert!(sent.is_null() || *sent == policy, "{sent}");
    });
}

#[test]
fn a_drain_with_mark_gone_removes_the_agent_when_its_tasks_have_ended() {
    in_both_encodings(|c| {
        let (mut agent, mut f) = c.running();
        c.ok(
            "DRAIN_AGENT",
            json!({"agent_id": agent.id, "mark_gone": true}),
        );
        agent.next("kill");
        assert_like(&c.get("GET_AGENTS"), drain_state("DRAINING"));
        agent.report(&f.id, "t", "TASK_KILLED");
        let status = f.update("t", "TASK_GONE_BY_OPERATOR");
        f.acknowledge(&status);
        c.until("GET_AGENTS", json!({"agents": null}));
        assert_must_leave(c, &agent.id);
    });
}

#[test]
fn an_idle_agent_is_drained_or_gone_at_once() {
    in_both_encodings(|c| {
        let agent = c.agent();
        c.ok("DRAIN_AGENT", of(&agent));
        c.until("GET_AGENTS", drain_state("DRAINED"));
        c.ok(
            "DRAIN_AGENT",
            json!({"agent_id": agent.id, "mark_gone": true}),
        );
        c.until("GET_AGENTS", json!({"agents": null}));
    });
}

#[test]
fn a_drain_continues_after_a_master_restart() {
    in_both_encodings(|c| {
        let (agent, f) = c.running();
        c.ok(
            "DRAIN_AGENT",
            json!({"agent_id": agent.id, "mark_gone": true}),
        );
        c.restart();
        let mut agent = c.agent_returns(&agent.id, &f.id, &["t"]);
        assert_eq!(agent.next("kill")["task_id"], id("t"));
        assert_like(
            &c.get("GET_AGENTS"),
            json!({"agents": [
            {"drain_info": {"state": "DRAINING", "config": {"mark_gone": true}}}]}),
        );
    });
}

#[test]
fn an_agent_in_the_maintenance_schedule_cannot_be_drained() {
    in_both_encodings(|c| {
        let agent = c.agent();
        c.schedule(json!([window(json!([machine()]))]));
        c.call("DRAIN_AGENT", of(&agent)).is(400, "maintenance");
    });
}

#[test]
fn calls_for_an_unknown_agent_fail_even_if_it_is_a_hostname() {
    in_both_encodings(|c| {
        let _agent = c.agent();
        for (kind, status) in [
            ("DRAIN_AGENT", 400),
            ("DEACTIVATE_AGENT", 400),
            ("REACTIVATE_AGENT", 400),
            ("MARK_AGENT_GONE", 404),
        ] {
            c.call(kind, json!({"agent_id": id("node1")}))
                .is(status, "node1");
        }
    });
}

#[test]
fn an_agent_that_is_marked_gone_loses_its_tasks_and_cannot_register_again() {
    scenario(|c| {
        let (agent, mut f) = c.running();
        c.ok("MARK_AGENT_GONE", of(&agent));
        f.master_update(
            "t",
            "TASK_GONE_BY_OPERATOR",
            "REASON_AGENT_REMOVED_BY_OPERATOR",
        );
        assert_eq!(f.next("FAILURE"), of(&agent));
        c.ok("MARK_AGENT_GONE", of(&agent));
        assert_must_leave(c, &agent.id);
        c.restart();
        assert_must_leave(c, &agent.id);
    });
}

#[test]
fn an_operators_teardown_ends_the_framework_and_lists_it_as_completed() {
    in_both_encodings(|c| {
        let (mut agent, mut f) = c.running();
        let teardown = json!({"framework_id": f.id});
        c.ok("TEARDOWN", teardown.clone());
        f.assert_end();
        assert_like(
            &c.get("GET_FRAMEWORKS"),
            json!({"frameworks": null,
            "completed_frameworks": [{"framework_info": {"id": f.id}}]}),
        );
        agent.next("kill");
        agent.report(&f.id, "t", "TASK_KILLED");
        c.until(
            "GET_STATE",
            json!({
            "get_tasks": {"tasks": null, "completed_tasks": [{"state": "TASK_KILLED"}]},
            "get_frameworks": {"completed_frameworks": [{"framework_info": info(),
                "active": false, "connected": false, "unregistered_time": ANY}]}}),
        );
        c.call("TEARDOWN", teardown).is(400, text(&f.id["value"]));
    });
}
