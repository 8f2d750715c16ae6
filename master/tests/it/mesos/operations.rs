//! Reservations and volumes through ACCEPT, and the feedback on such operations.

use super::harness::*;

const RESERVED: &str = "cpus(web):1 cpus:3 disk:1024 mem:1024";

fn reserve(name: &str) -> Value {
    named(name, operation("RESERVE", "cpus(web):1"))
}

fn acknowledgement(status: &Value) -> Value {
    json!({"agent_id": status["agent_id"], "operation_id": status["operation_id"],
        "uuid": status["uuid"]["value"]})
}

/// Reconciles one operation, and asserts its state.
#[track_caller]
fn reconciled(f: &mut ScriptedFramework, name: &str, agent_id: &Value, state: &str) {
    let operations = json!([{"operation_id": id(name), "agent_id": agent_id}]);
    f.call("RECONCILE_OPERATIONS", json!({"operations": operations}));
    assert_eq!(f.feedback(name, state)["uuid"], NONE);
}

#[track_caller]
fn assert_error(f: &mut ScriptedFramework, name: &str) {
    assert_like(
        &f.feedback(name, "OPERATION_ERROR"),
        json!({"uuid": null, "message": ANY}),
    );
}

/// Applies operations, and asserts the resources of the next offer.
#[track_caller]
fn assert_result(f: &mut ScriptedFramework, operations: &[Value], expected: &str) {
    f.apply(operations);
    let offer = f.revived_offer();
    assert_eq!(amounts(&offer["resources"]), expected);
    f.decline(&offer, 3600.0);
}

/// An agent with 64 MB of volume `v` and 64 MB of other reserved disk.
fn with_volume(c: &MesosTestCluster) -> (MesosTestAgent, ScriptedFramework) {
    let (agent, mut f) = c.pair();
    f.apply(&[
        operation("RESERVE", "disk(web):128"),
        operation("CREATE", "disk(web)[v]:64"),
    ]);
    (agent, f)
}

#[test]
fn reserved_resources_are_offered_only_to_their_role_until_they_are_unreserved() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        assert_result(&mut f, &[operation("RESERVE", "cpus(web):1")], RESERVED);
        assert_eq!(amounts(&agent.next("apply_resources")["total"]), RESERVED);
        let mut other = c.framework(patched(&info(), json!({"roles": ["db"]})));
        let offer = other.offer();
        assert_eq!(amounts(&offer["resources"]), "cpus:3 disk:1024 mem:1024");
        // The reserved core alone is a part of what `f` refused.
        other.call("SUPPRESS", NONE);
        other.decline(&offer, 3600.0);
        assert_result(&mut f, &[operation("UNRESERVE", "cpus(web):1")], ALL);
        f.assert_no("UPDATE_OPERATION_STATUS");
    });
}

#[test]
fn a_framework_without_refinement_reserves_in_the_older_form() {
    scenario(|c| {
        let (mut agent, mut f) = (c.agent(), c.framework(info_with("")));
        let cpus = patched(
            &resource("cpus:1"),
            json!({"role": "web", "reservation": {}}),
        );
        f.apply(&[named("op", typed("RESERVE", json!({"resources": [cpus]})))]);
        assert_like(
            &f.feedback("op", "OPERATION_FINISHED"),
            json!({"converted_resources": [cpus]}),
        );
        assert_eq!(amounts(&agent.next("apply_resources")["total"]), RESERVED);
    });
}

#[test]
fn one_accept_reserves_creates_and_launches_in_order() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        let used = "cpus:1 disk(web)[v]:64";
        let task = patched(&task("t", &agent.id), json!({"resources": resources(used)}));
        let create = operation("CREATE", "disk(web)[v]:64");
        let operations = [operation("RESERVE", "disk(web):64"), create, launch(task)];
        assert_result(&mut f, &operations, "cpus:3 disk:960 mem:1024");
        assert_eq!(
            amounts(&agent.next("launch")["tasks"][0]["resources"]),
            used
        );
        f.apply(&[named("in use", operation("DESTROY", "disk(web)[v]:64"))]);
        assert_error(&mut f, "in use");
    });
}

#[test]
fn destroying_a_volume_leaves_its_reservation() {
    scenario(|c| {
        let (_agent, mut f) = with_volume(c);
        let destroy = operation("DESTROY", "disk(web)[v]:64");
        assert_result(&mut f, &[destroy], "cpus:4 disk(web):128 disk:896 mem:1024");
    });
}

#[test]
fn a_volume_grows_and_shrinks() {
    scenario(|c| {
        let (_agent, mut f) = with_volume(c);
        let grow =
            json!({"volume": resource("disk(web)[v]:64"), "addition": resource("disk(web):32")});
        let grown = "cpus:4 disk(web):32 disk(web)[v]:96 disk:896 mem:1024";
        assert_result(&mut f, &[typed("GROW_VOLUME", grow)], grown);
        let shrink = json!({"volume": resource("disk(web)[v]:96"), "subtract": {"value": 80}});
        let shrunk = "cpus:4 disk(web):112 disk(web)[v]:16 disk:896 mem:1024";
        assert_result(&mut f, &[typed("SHRINK_VOLUME", shrink)], shrunk);
    });
}

#[test]
fn a_volume_on_an_agent_without_resize_volume_cannot_be_resized() {
    scenario(|c| {
        let volume = resource("disk(web)[v]:64");
        let agent =
            c.agent_with(json!({"features": null, "resources": [resource("cpus:1"), volume]}));
        let mut f = c.framework(info());
        let shrink = json!({"volume": volume, "subtract": {"value": 1}});
        f.apply(&[named("op", typed("SHRINK_VOLUME", shrink.clone()))]);
        assert_error(&mut f, "op");
        let call = patched(&shrink, json!({"agent_id": agent.id}));
        c.call("SHRINK_VOLUME", call).is(400, "RESIZE_VOLUME");
    });
}

#[test]
fn invalid_operations_get_operation_error_and_change_nothing() {
    scenario(|c| {
        let (_agent, mut f) = with_volume(c);
        let volume = resource("disk(web)[v]:64");
        let grow = |more| {
            typed(
                "GROW_VOLUME",
                json!({"volume": volume, "addition": resource(more)}),
            )
        };
        let shrink = |by| {
            typed(
                "SHRINK_VOLUME",
                json!({"volume": volume, "subtract": {"value": by}}),
            )
        };
        for invalid in [
            operation("RESERVE", "cpus(db):1"),
            operation("RESERVE", "cpus:1"),
            operation("RESERVE", "cpus(web):5"),
            operation("UNRESERVE", "cpus:1"),
            operation("UNRESERVE", "cpus(web):1"),
            operation("UNRESERVE", "disk(web)[v]:64"),
            operation("CREATE", "disk(web)[v]:32"),
            operation("CREATE", "disk(web)[w]:65"),
            operation("CREATE", "disk(web):32"),
            operation("DESTROY", "disk(web)[w]:64"),
            grow("disk:32"),
            grow("disk(web):65"),
            shrink(64),
            shrink(0),
            typed("CREATE_DISK", NONE),
            typed("DESTROY_DISK", NONE),
        ] {
            let unchanged = "cpus:4 disk(web):64 disk(web)[v]:64 disk:896 mem:1024";
            assert_result(&mut f, &[named("op", invalid)], unchanged);
            assert_error(&mut f, "op");
        }
    });
}

#[test]
fn a_failed_operation_without_an_id_is_dropped_and_the_rest_is_applied() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        let operations = [
            operation("RESERVE", "cpus(db):1"),
            launch(task("t", &agent.id)),
        ];
        let offer = f.offer();
        f.dropped(
            "ACCEPT",
            json!({"offer_ids": [offer["id"]], "operations": operations}),
        );
        agent.next("launch");
        f.assert_no("UPDATE_OPERATION_STATUS");
    });
}

#[test]
fn an_operation_on_an_invalid_offer_gets_operation_error() {
    scenario(|c| {
        let mut f = c.framework(info());
        f.accept(&json!({"id": id("unknown")}), &[reserve("op")]);
        assert_error(&mut f, "op");
    });
}

#[test]
fn a_launch_with_an_operation_id_fails_its_tasks() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        f.apply(&[named("op", launch(task("t", &agent.id)))]);
        f.master_update("t", "TASK_ERROR", "REASON_TASK_INVALID");
        agent.assert_no("launch");
    });
}

#[test]
fn a_finished_operation_is_repeated_and_listed_until_it_is_acknowledged() {
    scenario(|c| {
        let (agent, mut f) = c.pair();
        f.apply(&[reserve("op")]);
        let status = f.feedback("op", "OPERATION_FINISHED");
        assert_like(
            &status,
            json!({"agent_id": agent.id, "uuid": {"value": ANY}}),
        );
        assert_eq!(amounts(&status["converted_resources"]), "cpus(web):1");
        assert_like(
            &c.get("GET_OPERATIONS"),
            json!({"operations": [{
            "framework_id": f.id, "agent_id": agent.id, "info": {"type": "RESERVE", "id": id("op")},
            "latest_status": {"state": "OPERATION_FINISHED"}}]}),
        );
        let mut f = c.framework_returns(&f.id);
        assert_eq!(f.feedback("op", "OPERATION_FINISHED"), status);
        f.call("ACKNOWLEDGE_OPERATION_STATUS", acknowledgement(&status));
        assert_like(&c.get("GET_OPERATIONS"), json!({"operations": null}));
        c.framework_returns(&f.id)
            .assert_no("UPDATE_OPERATION_STATUS");
    });
}

#[test]
fn an_operations_acknowledgement_needs_its_agent_and_its_uuid() {
    scenario(|c| {
        let (agent, mut f) = c.pair();
        f.apply(&[reserve("op")]);
        let valid = acknowledgement(&f.feedback("op", "OPERATION_FINISHED"));
        let kind = "ACKNOWLEDGE_OPERATION_STATUS";
        f.invalid(kind, patched(&valid, json!({"agent_id": null})), "agent_id");
        f.invalid(
            kind,
            patched(&valid, json!({"uuid": base64(b"short")})),
            "uuid",
        );
        c.framework(info()).post(202, kind, valid.clone());
        f.post(
            202,
            kind,
            patched(&valid, json!({"uuid": base64(&[0; 16])})),
        );
        f.assert_no("ERROR");
        assert_like(
            &c.get("GET_OPERATIONS"),
            json!({"operations": [{"agent_id": agent.id}]}),
        );
    });
}

#[test]
fn operations_are_reconciled_without_a_uuid_until_they_are_acknowledged() {
    scenario(|c| {
        let (agent, mut f) = c.pair();
        f.apply(&[reserve("op")]);
        let status = f.feedback("op", "OPERATION_FINISHED");
        reconciled(&mut f, "op", &NONE, "OPERATION_FINISHED");
        f.call("RECONCILE_OPERATIONS", json!({}));
        assert_eq!(f.feedback("op", "OPERATION_FINISHED")["uuid"], NONE);
        f.call("ACKNOWLEDGE_OPERATION_STATUS", acknowledgement(&status));
        f.call("RECONCILE_OPERATIONS", json!({}));
        f.assert_no("UPDATE_OPERATION_STATUS");
        reconciled(&mut f, "op", &agent.id, "OPERATION_UNKNOWN");
    });
}

#[test]
fn the_state_of_an_unknown_operation_follows_from_its_agent() {
    scenario_with(short_agent_timeout, |c| {
        let mut f = c.framework(info());
        reconciled(&mut f, "op", &NONE, "OPERATION_UNKNOWN");
        reconciled(&mut f, "op", &id("other"), "OPERATION_UNKNOWN");
        let agent_id = c.agent().disconnect();
        f.next("FAILURE");
        reconciled(&mut f, "op", &agent_id, "OPERATION_UNREACHABLE");
        c.ok("MARK_AGENT_GONE", json!({"agent_id": agent_id}));
        reconciled(&mut f, "op", &agent_id, "OPERATION_GONE_BY_OPERATOR");
    });
}

#[test]
fn an_operation_and_its_acknowledgement_survive_master_restarts() {
    scenario(|c| {
        let (agent, mut f) = c.pair();
        f.apply(&[reserve("op")]);
        let status = f.feedback("op", "OPERATION_FINISHED");
        c.restart();
        let mut f = c.framework_returns(&f.id);
        assert_eq!(f.feedback("op", "OPERATION_FINISHED"), status);
        reconciled(&mut f, "other", &agent.id, "OPERATION_RECOVERING");
        let _agent = c.agent_with(json!({"id": agent.id, "resources": resources(RESERVED)}));
        reconciled(&mut f, "op", &agent.id, "OPERATION_FINISHED");
        f.call("ACKNOWLEDGE_OPERATION_STATUS", acknowledgement(&status));
        c.restart();
        assert_like(&c.get("GET_OPERATIONS"), json!({"operations": null}));
    });
}
