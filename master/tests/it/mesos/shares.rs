//! Weights, quotas, reservations and volumes through the operator API and the older endpoints.

use super::harness::*;

fn weights(c: &MesosTestCluster, infos: Value) -> PendingHttpResponse {
    c.call("UPDATE_WEIGHTS", json!({"weight_infos": infos}))
}

fn cpus(role: &str, kind: &str, value: f64) -> Value {
    json!({"role": role, kind: {"cpus": {"value": value}}})
}

fn update_quota(c: &MesosTestCluster, force: bool, configs: &[Value]) -> PendingHttpResponse {
    c.call(
        "UPDATE_QUOTA",
        json!({"force": force, "quota_configs": configs}),
    )
}

fn quotas(c: &MesosTestCluster) -> Value {
    c.get("GET_QUOTA")["status"]["configs"].clone()
}

fn total(c: &MesosTestCluster) -> String {
    amounts(&c.get("GET_AGENTS")["agents"][0]["total_resources"])
}

/// One of the four calls that take a list of resources.
fn convert(c: &MesosTestCluster, kind: &str, agent_id: &Value, list: &str) -> PendingHttpResponse {
    let field = kind.split_once('_').unwrap().1.to_lowercase();
    c.call(kind, json!({"agent_id": agent_id, field: resources(list)}))
}

#[test]
fn weights_are_updated_role_by_role_and_survive_a_master_restart() {
    in_both_encodings(|c| {
        let [a, b] = [("a", 2.0), ("b/c", 0.5)].map(|(role, w)| json!({"role": role, "weight": w}));
        assert_eq!(c.get("GET_WEIGHTS")["weight_infos"], NONE);
        weights(c, json!([a])).is(200, "");
        weights(c, json!([b])).is(200, "");
        c.restart();
        assert_eq!(c.get("GET_WEIGHTS")["weight_infos"], json!([a, b]));
    });
}

#[test]
fn one_invalid_weight_rejects_all() {
    in_both_encodings(|c| {
        for (role, weight) in [("b", 0), ("b", -1), ("a b", 1), ("", 1)] {
            let infos = json!([{"role": "a", "weight": 2}, {"role": role, "weight": weight}]);
            weights(c, infos).is(400, "");
        }
        assert_eq!(c.get("GET_WEIGHTS")["weight_infos"], NONE);
    });
}

#[test]
fn changing_the_weight_of_an_active_role_rescinds_offers() {
    in_both_encodings(|c| {
        let (_agent, mut f) = c.pair();
        let offer = f.offer();
        weights(c, json!([{"role": "idle", "weight": 2}])).is(200, "");
        f.assert_no("RESCIND");
        weights(c, json!([{"role": "web", "weight": 2}])).is(200, "");
        assert_eq!(f.next("RESCIND")["offer_id"], offer["id"]);
    });
}

#[test]
fn a_quota_survives_a_master_restart_and_an_empty_config_removes_it() {
    in_both_encodings(|c| {
        let _agent = c.agent();
        let config = patched(&cpus("web", "guarantees", 1.0), cpus("web", "limits", 2.0));
        update_quota(c, false, std::slice::from_ref(&config)).is(200, "");
        c.restart();
        assert_like(
            &c.get("GET_QUOTA"),
            json!({"status": {"configs": [config],
            "infos": [{"role": "web", "guarantee": resources("cpus:1")}]}}),
        );
        update_quota(c, false, &[json!({"role": "web"})]).is(200, "");
        assert_eq!(quotas(c), NONE);
    });
}

#[test]
fn a_limit_rescinds_larger_offers_and_bounds_the_next() {
    in_both_encodings(|c| {
        let (_agent, mut f) = c.pair();
        let offer = f.offer();
        update_quota(c, false, &[cpus("web", "limits", 1.0)]).is(200, "");
        assert_eq!(f.next("RESCIND")["offer_id"], offer["id"]);
        assert_eq!(
            amounts(&f.offer()["resources"]),
            "cpus:1 disk:1024 mem:1024"
        );
    });
}

#[test]
fn one_invalid_quota_rejects_all_even_with_force() {
    in_both_encodings(|c| {
        for invalid in [
            cpus("*", "limits", 1.0),
            cpus("a b", "limits", 1.0),
            cpus("b", "limits", -1.0),
            patched(&cpus("b", "guarantees", 2.0), cpus("b", "limits", 1.0)),
        ] {
            update_quota(c, true, &[cpus("a", "limits", 1.0), invalid]).is(400, "");
        }
        assert_eq!(quotas(c), NONE);
    });
}

#[test]
fn guarantees_beyond_the_cluster_need_force() {
    in_both_encodings(|c| {
        let _agent = c.agent();
        let configs = ["a", "b"].map(|role| cpus(role, "guarantees", 3.0));
        update_quota(c, false, &configs).is(400, "force");
        assert_eq!(quotas(c), NONE);
        update_quota(c, true, &configs).is(200, "");
        assert_eq!(quotas(c), json!(configs));
    });
}

#[test]
fn one_update_moves_a_guarantee_between_roles() {
    in_both_encodings(|c| {
        let _agent = c.agent();
        update_quota(c, false, &[cpus("b", "guarantees", 4.0)]).is(200, "");
        update_quota(
            c,
            false,
            &[cpus("a", "guarantees", 4.0), json!({"role": "b"})],
        )
        .is(200, "");
        assert_eq!(quotas(c), json!([cpus("a", "guarantees", 4.0)]));
    });
}

#[test]
fn a_limit_below_the_consumption_needs_force() {
    in_both_encodings(|c| {
        let (mut agent, _framework) = c.running();
        update_quota(c, false, &[cpus("web", "limits", 1.0)]).is(200, "");
        update_quota(c, false, &[cpus("web", "limits", 0.5)]).is(400, "force");
        update_quota(c, true, &[cpus("web", "limits", 0.5)]).is(200, "");
        agent.assert_no("kill");
    });
}

#[test]
fn set_quota_sets_guarantee_and_limit_once_and_remove_quota_removes_them() {
    in_both_encodings(|c| {
        let _agent = c.agent();
        let set = |list, force| {
            let request = json!({"role": "web", "guarantee": resources(list), "force": force});
            c.call("SET_QUOTA", json!({"quota_request": request}))
        };
        for invalid in ["", "ports:1-2", "cpus(web):1", "cpus:1 cpus:1"] {
            set(invalid, true).is(400, "");
        }
        set("cpus:5", false).is(409, "force");
        set("cpus:5", true).is(200, "");
        set("cpus:1", false).is(400, "web");
        let both = patched(&cpus("web", "guarantees", 5.0), cpus("web", "limits", 5.0));
        assert_eq!(quotas(c), json!([both]));
        c.ok("REMOVE_QUOTA", json!({"role": "web"}));
        c.call("REMOVE_QUOTA", json!({"role": "web"}))
            .is(400, "web");
    });
}

#[test]
fn an_operators_reservation_rescinds_the_offer_that_holds_the_resources() {
    in_both_encodings(|c| {
        let (mut agent, mut f) = c.pair();
        let offer = f.offer();
        convert(c, "RESERVE_RESOURCES", &agent.id, "cpus(web):1").is(202, "");
        assert_eq!(f.next("RESCIND")["offer_id"], offer["id"]);
        let reserved = "cpus(web):1 cpus:3 disk:1024 mem:1024";
        assert_eq!(amounts(&agent.next("apply_resources")["total"]), reserved);
        assert_eq!(amounts(&f.revived_offer()["resources"]), reserved);
        convert(c, "UNRESERVE_RESOURCES", &agent.id, "cpus(web):1").is(202, "");
        assert_eq!(total(c), ALL);
    });
}

#[test]
fn an_operator_moves_a_reservation_to_another_role_in_one_step() {
    in_both_encodings(|c| {
        let agent = c.agent_with(json!({"resources": resources("cpus(a):1")}));
        let (source, target) = (resources("cpus(a):1"), resources("cpus(b):1"));
        let reserve = json!({"agent_id": agent.id, "source": source, "resources": target});
        c.call("RESERVE_RESOURCES", reserve).is(202, "");
        assert_eq!(total(c), "cpus(b):1");
    });
}

#[test]
fn an_operator_creates_grows_shrinks_and_destroys_a_volume() {
    in_both_encodings(|c| {
        let agent = c.agent_with(json!({"resources": resources("disk(web):100")}));
        convert(c, "CREATE_VOLUMES", &agent.id, "disk(web)[v]:10").is(202, "");
        c.call(
            "GROW_VOLUME",
            json!({"agent_id": agent.id,
            "volume": resource("disk(web)[v]:10"), "addition": resource("disk(web):20")}),
        )
        .is(202, "");
        assert_eq!(total(c), "disk(web):70 disk(web)[v]:30");
        c.call(
            "SHRINK_VOLUME",
            json!({"agent_id": agent.id,
            "volume": resource("disk(web)[v]:30"), "subtract": {"value": 25}}),
        )
        .is(202, "");
        convert(c, "DESTROY_VOLUMES", &agent.id, "disk(web)[v]:5").is(202, "");
        assert_eq!(total(c), "disk(web):100");
    });
}

#[test]
fn an_invalid_conversion_is_400_and_one_of_unavailable_resources_409() {
    in_both_encodings(|c| {
        let (agent, _framework) = c.running();
        convert(c, "RESERVE_RESOURCES", &id("other"), "cpus(web):1").is(400, "other");
        for (kind, list, status) in [
            ("RESERVE_RESOURCES", "cpus:1", 400),
            ("RESERVE_RESOURCES", "cpus(*):1", 400),
            ("UNRESERVE_RESOURCES", "cpus:1", 400),
            ("CREATE_VOLUMES", "disk:1", 400),
            ("DESTROY_VOLUMES", "disk(web)[v]:1", 400),
            ("RESERVE_RESOURCES", "cpus(web):4", 409),
            ("UNRESERVE_RESOURCES", "cpus(web):1", 409),
            ("CREATE_VOLUMES", "disk(web)[v]:1", 409),
        ] {
            let reply = convert(c, kind, &agent.id, list).reply();
            assert_eq!(reply.status, status, "{kind} {list}: {}", reply.text());
        }
        assert_eq!(total(c), ALL);
    });
}

#[test]
fn the_older_endpoints_for_reservations_and_volumes_take_forms() {
    let c = MesosTestCluster::json();
    let agent = c.agent();
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let slave = format!("slaveId={}", text(&agent.id["value"]));
    for (path, field, list, expected) in [
        (
            "/reserve",
            "resources",
            "disk(web):24",
            "disk(web):24 disk:1000",
        ),
        (
            "/master/create-volumes",
            "volumes",
            "disk(web)[v]:24",
            "disk(web)[v]:24 disk:1000",
        ),
        (
            "/destroy-volumes",
            "volumes",
            "disk(web)[v]:24",
            "disk(web):24 disk:1000",
        ),
        ("/unreserve", "resources", "disk(web):24", "disk:1024"),
    ] {
        let post = |body: &str| c.http(&format!("POST {path}"), &form, body.as_bytes());
        let value = format!("{field}={}", resources(list));
        post(&slave).is(400, field);
        post(&value).is(400, "slaveId");
        post(&format!("{slave}&{value}")).is(202, "");
        assert_eq!(total(&c), format!("cpus:4 {expected} mem:1024"));
        c.http(&format!("GET {path}"), &[], b"").is(405, "POST");
    }
}

#[test]
fn the_older_endpoints_for_weights_and_quotas_take_json() {
    let c = MesosTestCluster::json();
    let send = |line, body: &Value| c.http(line, &[], body.to_string().as_bytes());
    let weights = json!([{"role": "web", "weight": 2.0}]);
    send("PUT /weights", &weights).is(200, "");
    assert_eq!(c.endpoint("/weights"), weights);
    send("POST /weights", &weights).is(405, "PUT");
    let quota = json!({"role": "web", "guarantee": resources("cpus:1")});
    send("POST /quota", &quota).is(409, "force");
    send("POST /quota", &patched(&quota, json!({"force": true}))).is(200, "");
    assert_like(&c.endpoint("/master/quota"), json!({"infos": [quota]}));
    c.http("DELETE /quota/web", &[], b"").is(200, "");
    c.http("DELETE /master/quota/web", &[], b"").is(400, "web");
}
