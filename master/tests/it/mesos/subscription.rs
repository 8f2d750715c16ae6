//! SUBSCRIBE, failover, UPDATE_FRAMEWORK and TEARDOWN.

use super::harness::*;

const REMOVED: &str = "Framework has been removed";

fn assert_removed(c: &MesosTestCluster, framework_id: &Value) {
    let info = patched(&info(), json!({"id": framework_id}));
    let error = c.subscription_error(json!({"framework_info": info}));
    assert!(error.starts_with(REMOVED), "{error}");
}

#[test]
fn a_subscriber_gets_an_id_the_masters_info_and_heartbeats() {
    scenario(|c| {
        let mut f = c.subscribe(json!({"framework_info": info()}));
        let subscribed = f.next("SUBSCRIBED");
        let master = &c.get("GET_MASTER")["master_info"];
        assert_like(
            &subscribed,
            json!({
            "framework_id": id(&format!("{}-0000", text(&master["id"]))),
            "heartbeat_interval_seconds": 0.05,
            "master_info": {"id": master["id"], "address": master["address"]}}),
        );
        for _ in 0..3 {
            f.next("HEARTBEAT");
        }
    });
}

#[test]
fn an_id_that_the_master_does_not_know_is_accepted() {
    scenario(|c| assert_eq!(c.framework_returns(&id("older")).id, id("older")));
}

#[test]
fn invalid_framework_info_gets_an_error_event() {
    scenario(|c| {
        let roles = [
            "", ".", "..", "-a", "a b", "a//b", "/a", "a/", "a/*", "a/..",
        ];
        let patches = roles.map(|role| json!({"roles": [role]}));
        for patch in patches.into_iter().chain([
            json!({"roles": ["web", "web"]}),
            json!({"role": "web"}),
            json!({"capabilities": null}),
            json!({"capabilities": null, "roles": null, "role": "a b"}),
            json!({"failover_timeout": 1e18}),
            json!({"id": id("a/b")}),
            json!({"id": id("allot.standalone")}),
        ]) {
            c.subscription_error(json!({"framework_info": patched(&info(), patch)}));
        }
        let error =
            c.subscription_error(json!({"framework_info": info(), "suppressed_roles": ["db"]}));
        assert!(error.contains("db"), "{error}");
        assert_like(&c.get("GET_FRAMEWORKS"), json!({"frameworks": null}));
    });
}

#[test]
fn a_second_subscription_ends_the_first_and_is_offered_its_resources() {
    scenario(|c| {
        let (_agent, mut first) = c.pair();
        let old = first.offer();
        let mut second = c.framework_returns(&first.id);
        assert_eq!(first.error(), "Framework failed over");
        assert_eq!(second.id, first.id);
        let new = second.offer();
        assert_ne!(new["id"], old["id"]);
        assert_eq!(amounts(&new["resources"]), ALL);
    });
}

#[test]
fn tasks_and_their_updates_survive_a_disconnection_within_the_failover_timeout() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        f.run(&mut agent, "u");
        let framework_id = f.disconnect();
        c.until(
            "GET_FRAMEWORKS",
            json!({"frameworks": [{"connected": false, "active": false}]}),
        );
        let update = agent.update(&framework_id, "u", "TASK_FINISHED");
        agent.send("update", update);
        agent.assert_no("kill");
        agent.assert_no("acknowledge");
        let mut f = c.framework_returns(&framework_id);
        assert_like(&f.update("u", "TASK_FINISHED"), json!({"uuid": ANY}));
        f.reconcile("t", &NONE);
        f.update("t", "TASK_RUNNING");
    });
}

fn is_removed_after(c: &MesosTestCluster, failover_timeout: Value) {
    let mut agent = c.agent();
    let mut f = c.framework(patched(
        &info(),
        json!({"failover_timeout": failover_timeout}),
    ));
    f.run(&mut agent, "t");
    let framework_id = f.disconnect();
    assert_eq!(agent.next("kill")["task_id"], id("t"));
    assert_removed(c, &framework_id);
}

#[test]
fn a_framework_is_removed_when_its_failover_timeout_ends() {
    scenario(|c| is_removed_after(c, json!(0.1)));
}

#[test]
fn without_a_failover_timeout_a_disconnection_removes_the_framework() {
    scenario(|c| is_removed_after(c, NONE));
}

#[test]
fn resubscribing_updates_the_info_except_for_user_and_checkpoint() {
    scenario(|c| {
        let first = c.framework(info());
        let changes = json!({"name": "new", "roles": ["db"], "user": "root", "checkpoint": true});
        let _second = c.subscribed(first.updated(changes));
        assert_like(
            &c.get("GET_FRAMEWORKS"),
            json!({"frameworks": [{"framework_info": {
            "name": "new", "roles": ["db"], "user": "nobody", "checkpoint": false}}]}),
        );
    });
}

#[test]
fn another_principal_cannot_take_over_a_framework() {
    scenario(|c| {
        let mut f = c.framework(patched(&info(), json!({"principal": "alice"})));
        let error = c.subscription_error(f.updated(json!({"principal": "bob"})));
        assert!(error.contains("principal"), "{error}");
        f.assert_no("ERROR");
    });
}

#[test]
fn teardown_kills_the_tasks_ends_the_stream_and_retires_the_id() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        f.post(202, "TEARDOWN", NONE);
        f.assert_end();
        assert_eq!(agent.next("kill")["task_id"], id("t"));
        assert_removed(c, &f.id);
        agent.report(&f.id, "t", "TASK_KILLED");
        agent.next("shutdown_framework");
        assert_eq!(amounts(&c.framework(info()).offer()["resources"]), ALL);
    });
}

#[test]
fn a_framework_finds_its_tasks_after_a_master_restart() {
    scenario(|c| {
        let (agent, f) = c.running();
        c.restart();
        let mut agent = c.agent_returns(&agent.id, &f.id, &["t"]);
        assert_like(
            &c.get("GET_FRAMEWORKS"),
            json!({"frameworks": [
            {"recovered": true, "connected": false, "active": false}]}),
        );
        let mut f = c.framework_returns(&f.id);
        f.call("RECONCILE", json!({}));
        f.master_update("t", "TASK_RUNNING", "REASON_RECONCILIATION");
        assert_eq!(amounts(&f.offer()["resources"]), "cpus:3 disk:1024 mem:992");
        f.advance(&mut agent, "t", "TASK_FINISHED");
    });
}

#[test]
fn update_framework_changes_all_mutable_fields() {
    scenario(|c| {
        let mut f = c.framework(info());
        let changes = json!({"name": "new", "failover_timeout": 7, "hostname": "h",
            "webui_url": "/ui", "roles": ["a", "b/c"], "capabilities": [{"type": "MULTI_ROLE"}],
            "labels": {"labels": [{"key": "k", "value": "v"}]}});
        f.call("UPDATE_FRAMEWORK", f.updated(changes.clone()));
        assert_like(
            &c.get("GET_FRAMEWORKS")["frameworks"][0]["framework_info"],
            changes,
        );
    });
}

#[test]
fn an_invalid_update_framework_changes_nothing() {
    scenario(|c| {
        let mut f = c.framework(info());
        for (patch, part) in [
            (json!({"user": "root"}), "user"),
            (json!({"principal": "bob"}), "principal"),
            (json!({"checkpoint": true}), "checkpoint"),
            (json!({"roles": ["a b"]}), "a b"),
            (json!({"id": id("other")}), "framework_info"),
        ] {
            let update = f.updated(patched(&patch, json!({"name": "new"})));
            f.invalid("UPDATE_FRAMEWORK", update, part);
        }
        let update = patched(
            &f.updated(json!({"name": "new"})),
            json!({"suppressed_roles": ["db"]}),
        );
        f.invalid("UPDATE_FRAMEWORK", update, "db");
        let expected = json!({"frameworks": [{"framework_info": info()}]});
        assert_like(&c.get("GET_FRAMEWORKS"), expected);
    });
}

#[test]
fn adding_a_role_brings_offers_and_removing_it_rescinds_them() {
    scenario(|c| {
        let _agent = c.agent();
        let mut f = c.framework(patched(&info(), json!({"roles": null})));
        f.assert_no_offer();
        f.call("UPDATE_FRAMEWORK", f.updated(json!({"roles": ["db"]})));
        let offer = f.offer();
        assert_eq!(offer["allocation_info"]["role"], "db");
        f.call("UPDATE_FRAMEWORK", f.updated(json!({"roles": null})));
        assert_eq!(f.next("RESCIND")["offer_id"], offer["id"]);
        f.assert_no_offer();
    });
}

#[test]
fn update_framework_suppresses_roles_and_unsuppressing_clears_their_filters() {
    scenario(|c| {
        let (_agent, mut f) = c.pair();
        let offer = f.offer();
        f.decline(&offer, 3600.0);
        let plain = f.updated(json!({}));
        f.call("UPDATE_FRAMEWORK", plain.clone());
        f.assert_no_offer();
        f.call(
            "UPDATE_FRAMEWORK",
            patched(&plain, json!({"suppressed_roles": ["web"]})),
        );
        f.assert_no_offer();
        f.call("UPDATE_FRAMEWORK", plain);
        f.offer();
    });
}

#[test]
fn offer_constraints_select_agents_and_update_framework_replaces_them() {
    scenario(|c| {
        let _agents = [c.agent(), c.agent_with(json!({"hostname": "node2"}))];
        let only = |hostname: &str| {
            json!({"role_constraints": {"web": {"groups": [{"attribute_constraints": [{
                "selector": {"pseudoattribute_type": "HOSTNAME"},
                "predicate": {"text_equals": {"value": hostname}}}]}]}}})
        };
        let mut f =
            c.subscribed(json!({"framework_info": info(), "offer_constraints": only("node2")}));
        assert_eq!(f.offer()["hostname"], "node2");
        f.assert_no_offer();
        let update = patched(
            &f.updated(json!({})),
            json!({"offer_constraints": only("node1")}),
        );
        f.call("UPDATE_FRAMEWORK", update);
        assert_eq!(f.offer()["hostname"], "node1");
        let listed = json!({"frameworks": [{"offer_constraints": only("node1")}]});
        assert_like(&c.get("GET_FRAMEWORKS"), listed);
    });
}
