//! Maintenance schedules, inverse offers, and machines that go down and come up.

use super::harness::*;

fn host(name: &str) -> Value {
    json!({"hostname": name})
}

fn windows(c: &MesosTestCluster) -> Value {
    c.get("GET_MAINTENANCE_SCHEDULE")["schedule"]["windows"].clone()
}

fn status(c: &MesosTestCluster) -> Value {
    c.get("GET_MAINTENANCE_STATUS")["status"].clone()
}

#[test]
fn scheduling_a_machine_replaces_its_offers_by_ones_with_the_unavailability() {
    scenario(|c| {
        let (_agent, mut f) = c.pair();
        let offer = f.offer();
        c.schedule(json!([window(json!([machine()]))]));
        assert_eq!(f.next("RESCIND")["offer_id"], offer["id"]);
        assert_eq!(f.offer()["unavailability"], unavailability());
    });
}

#[test]
fn an_agent_that_registers_on_a_scheduled_machine_has_its_unavailability() {
    scenario(|c| {
        c.schedule(json!([window(
            json!([{"hostname": "NODE1", "ip": "127.0.0.1"}])
        )]));
        let (_agent, mut f) = c.pair();
        assert_eq!(f.offer()["unavailability"], unavailability());
        let _other = c.agent_with(host("node2"));
        assert_eq!(f.offer()["unavailability"], NONE);
    });
}

#[test]
fn the_answers_to_inverse_offers_appear_in_the_maintenance_status() {
    scenario(|c| {
        let (agent, mut f) = c.running();
        c.schedule(json!([window(json!([machine()]))]));
        for (answer, refuse_seconds) in [("DECLINE", 0), ("ACCEPT", 3600)] {
            let inverse = f.next("INVERSE_OFFERS");
            assert_like(
                &inverse,
                json!({"framework_id": f.id, "agent_id": agent.id,
                "unavailability": unavailability(), "resources": null}),
            );
            f.call(&format!("{answer}_INVERSE_OFFERS"), json!({
                "inverse_offer_ids": [inverse["id"]], "filters": {"refuse_seconds": refuse_seconds}}));
        }
        assert_like(
            &status(c),
            json!({"down_machines": null, "draining_machines": [{"id": machine(),
            "statuses": [{"status": "ACCEPT", "framework_id": f.id, "timestamp": ANY}]}]}),
        );
        f.settle();
        f.assert_no("INVERSE_OFFERS");
    });
}

#[test]
fn an_inverse_offer_is_rescinded_with_its_window() {
    scenario(|c| {
        let (_agent, mut f) = c.running();
        c.schedule(json!([window(json!([machine()]))]));
        let inverse = f.next("INVERSE_OFFERS");
        c.schedule(json!([]));
        assert_eq!(
            f.next("RESCIND_INVERSE_OFFER")["inverse_offer_id"],
            inverse["id"]
        );
    });
}

#[test]
fn a_machine_that_is_down_loses_its_tasks_and_is_not_offered_until_it_is_up() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        f.call("SUPPRESS", NONE);
        c.schedule(json!([window(json!([machine()]))]));
        c.ok("START_MAINTENANCE", json!({"machines": [machine()]}));
        assert_eq!(agent.next("kill")["task_id"], id("t"));
        agent.report(&f.id, "t", "TASK_KILLED");
        f.update("t", "TASK_LOST");
        assert_eq!(f.next("FAILURE"), json!({"agent_id": agent.id}));
        f.call("REVIVE", NONE);
        f.assert_no_offer();
        assert_like(&c.get("GET_AGENTS"), json!({"agents": [{"active": false}]}));
        c.ok("STOP_MAINTENANCE", json!({"machines": [machine()]}));
        let offer = f.offer();
        assert_eq!(offer["unavailability"], NONE);
        assert_eq!(amounts(&offer["resources"]), ALL);
    });
}

#[test]
fn an_invalid_schedule_leaves_the_current_one() {
    in_both_encodings(|c| {
        let valid = json!([window(json!([host("Rack1"), {"ip": "127.0.0.2"}]))]);
        c.schedule(valid.clone());
        let negative = json!({"unavailability": {"duration": {"nanoseconds": -1}}});
        for windows in [
            json!([window(json!([]))]),
            json!([window(json!([{}]))]),
            json!([window(json!([{"ip": "not an address"}]))]),
            json!([window(json!([host("a"), host("A")]))]),
            json!([window(json!([host("a")])), window(json!([host("a")]))]),
            json!([patched(&window(json!([host("a")])), negative)]),
        ] {
            let schedule = json!({"schedule": {"windows": windows}});
            c.call("UPDATE_MAINTENANCE_SCHEDULE", schedule).is(400, "");
        }
        assert_eq!(windows(c), valid);
        c.schedule(json!([]));
        assert_eq!(windows(c), NONE);
    });
}

#[test]
fn a_window_in_the_past_is_accepted_and_stays_in_the_schedule() {
    in_both_encodings(|c| {
        let _agent = c.agent();
        let past = json!({"unavailability": {"start": {"nanoseconds": -10}}});
        let expected = json!([patched(&window(json!([machine()])), past)]);
        c.schedule(expected.clone());
        assert_eq!(windows(c), expected);
        c.ok("START_MAINTENANCE", json!({"machines": [machine()]}));
    });
}

#[test]
fn only_scheduled_machines_go_down_and_only_machines_that_are_down_come_up() {
    in_both_encodings(|c| {
        let [a, b, other] = ["a", "b", "other"].map(host);
        let change =
            |kind, machines, status| c.call(kind, json!({"machines": machines})).is(status, "");
        c.schedule(json!([window(json!([a])), window(json!([b]))]));
        for invalid in [json!([]), json!([{}]), json!([a, a]), json!([a, other])] {
            change("START_MAINTENANCE", invalid, 400);
        }
        change("STOP_MAINTENANCE", json!([a]), 400);
        change("START_MAINTENANCE", json!([a]), 200);
        change("START_MAINTENANCE", json!([b, a]), 400);
        change("STOP_MAINTENANCE", json!([a, b]), 400);
        assert_like(
            &status(c),
            json!({"down_machines": [a], "draining_machines": [{"id": b}]}),
        );
        change("STOP_MAINTENANCE", json!([a]), 200);
        assert_eq!(windows(c), json!([window(json!([b]))]));
    });
}

#[test]
fn a_machine_that_is_down_cannot_leave_the_schedule() {
    in_both_encodings(|c| {
        c.schedule(json!([window(json!([machine()]))]));
        c.ok("START_MAINTENANCE", json!({"machines": [machine()]}));
        c.call("UPDATE_MAINTENANCE_SCHEDULE", json!({"schedule": {}}))
            .is(400, "node1");
    });
}

#[test]
fn the_schedule_and_the_machines_that_are_down_survive_a_master_restart() {
    in_both_encodings(|c| {
        let agent = c.agent();
        let scheduled = json!([window(json!([machine(), host("b")]))]);
        c.schedule(scheduled.clone());
        c.ok("START_MAINTENANCE", json!({"machines": [machine()]}));
        c.restart();
        assert_eq!(windows(c), scheduled);
        let expected =
            json!({"down_machines": [machine()], "draining_machines": [{"id": host("b")}]});
        assert_like(&status(c), expected);
        let _agent = c.agent_returns(&agent.id, &NONE, &[]);
        let mut f = c.framework(info());
        f.assert_no_offer();
        c.ok("STOP_MAINTENANCE", json!({"machines": [machine()]}));
        assert_eq!(f.offer()["agent_id"], agent.id);
    });
}

#[test]
fn the_older_maintenance_endpoints_take_and_return_bare_messages() {
    let c = MesosTestCluster::json();
    let post = |path: &str, body: &Value| {
        c.http(&format!("POST {path}"), &[], body.to_string().as_bytes())
    };
    let (machines, schedule) = (
        json!([machine()]),
        json!({"windows": [window(json!([machine()]))]}),
    );
    post("/machine/down", &machines).is(400, "node1");
    post("/maintenance/schedule", &schedule).is(200, "");
    assert_eq!(c.endpoint("/master/maintenance/schedule"), schedule);
    post("/master/machine/down", &machines).is(200, "");
    assert_eq!(
        c.endpoint("/maintenance/status"),
        json!({"down_machines": machines})
    );
    post("/machine/up", &machines).is(200, "");
    assert_eq!(c.endpoint("/maintenance/schedule"), json!({}));
    post("/maintenance/status", &machines).is(405, "GET");
    c.http("GET /machine/down", &[], b"").is(405, "POST");
}
