//! Offers, filters, suppression, rescinding, and ACCEPT with offers that are not valid.

use std::time::Duration;

use super::harness::*;

/// Accepts `offers` with a task, which must be dropped.
#[track_caller]
fn assert_dropped(f: &mut ScriptedFramework, agent: &mut MesosTestAgent, offers: &[&Value]) {
    f.accept_all(offers, &[launch(task("late", &agent.id))]);
    let status = f.master_update("late", "TASK_DROPPED", "REASON_INVALID_OFFERS");
    assert_eq!(status["agent_id"], agent.id);
    agent.assert_no("launch");
}

#[test]
fn an_offer_describes_its_agent() {
    scenario(|c| {
        let attributes = json!([{"name": "rack", "type": "TEXT", "text": {"value": "r1"}}]);
        let domain = json!({"fault_domain": {"region": {"name": "eu"}, "zone": {"name": "a"}}});
        let agent = c.agent_with(json!({"attributes": attributes, "domain": domain,
            "resources": resources("cpus:2.5 mem:64 ports:31000-31009")}));
        let mut f = c.framework(info_with("MULTI_ROLE REGION_AWARE"));
        let offer = f.offer();
        let path = (c.via != TestTransport::Grpc).then_some("/slave(1)");
        assert_like(
            &offer,
            json!({"framework_id": f.id, "agent_id": agent.id, "hostname": "node1",
            "attributes": attributes, "domain": domain, "allocation_info": {"role": "web"},
            "url": {"scheme": "http", "path": path, "address": {"ip": "127.0.0.1", "port": agent_port()}},
            "executor_ids": null, "unavailability": null}),
        );
        assert_eq!(amounts(&offer["resources"]), "cpus:2.5 mem:64");
        assert_like(
            find(&offer["resources"], "/name", "ports"),
            resource("ports:31000-31009"),
        );
    });
}

#[test]
fn a_declined_offer_is_filtered_until_revive() {
    scenario(|c| {
        let (_agent, mut f) = c.pair();
        let offer = f.offer();
        f.decline(&offer, 3600.0);
        f.assert_no_offer();
        assert_eq!(amounts(&f.revived_offer()["resources"]), ALL);
    });
}

#[test]
fn a_filter_expires_by_itself() {
    scenario(|c| {
        let (_agent, mut f) = c.pair();
        for refuse_seconds in [0.0, 0.1] {
            let offer = f.offer();
            f.decline(&offer, refuse_seconds);
        }
        f.offer();
    });
}

#[test]
fn a_filter_holds_only_for_the_framework_that_declined() {
    scenario(|c| {
        let (_agent, mut first) = c.pair();
        let offer = first.offer();
        let mut second = c.framework(info());
        second.assert_no_offer();
        first.decline(&offer, 3600.0);
        assert_eq!(amounts(&second.offer()["resources"]), ALL);
    });
}

#[test]
fn an_accept_without_operations_declines() {
    scenario(|c| {
        let (_agent, mut f) = c.pair();
        f.apply(&[]);
        f.assert_no_offer();
        assert_eq!(amounts(&f.revived_offer()["resources"]), ALL);
    });
}

#[test]
fn a_filter_does_not_hold_back_a_larger_offer() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        f.assert_no_offer();
        f.advance(&mut agent, "t", "TASK_FINISHED");
        assert_eq!(amounts(&f.offer()["resources"]), ALL);
    });
}

#[test]
fn suppress_stops_offers_until_revive() {
    scenario(|c| {
        let mut f = c.framework(info());
        f.call("SUPPRESS", NONE);
        let _agent = c.agent();
        f.assert_no_offer();
        f.revived_offer();
    });
}

#[test]
fn roles_are_suppressed_and_revived_one_by_one() {
    scenario(|c| {
        let _agent = c.agent();
        let info = patched(&info(), json!({"roles": ["a", "b"]}));
        let mut f = c.subscribed(json!({"framework_info": info, "suppressed_roles": ["a", "b"]}));
        f.assert_no_offer();
        for role in ["b", "a"] {
            f.call("REVIVE", json!({"roles": [role]}));
            let offer = f.offer();
            assert_eq!(offer["allocation_info"]["role"], role);
            f.call("SUPPRESS", json!({"roles": [role]}));
            f.decline(&offer, 0.0);
            f.assert_no_offer();
        }
    });
}

#[test]
fn suppress_and_revive_with_a_foreign_role_are_dropped_as_a_whole() {
    scenario(|c| {
        let (_agent, mut f) = c.pair();
        let (offer, roles) = (f.offer(), json!({"roles": ["web", "db"]}));
        f.dropped("SUPPRESS", roles.clone());
        f.decline(&offer, 0.0);
        let offer = f.offer();
        f.decline(&offer, 3600.0);
        f.dropped("REVIVE", roles);
        f.assert_no_offer();
    });
}

#[test]
fn offers_below_the_frameworks_minimum_are_not_made() {
    scenario(|c| {
        let _small = c.agent();
        let mut f = c.framework(patched(&info(), json!({"offer_filters": {"web": {
            "min_allocatable_resources": {"quantities": [{"quantities": {"cpus": {"value": 8}}}]}}}})));
        f.assert_no_offer();
        let large = c.agent_with(json!({"resources": resources("cpus:8 mem:64")}));
        assert_eq!(f.offer()["agent_id"], large.id);
    });
}

#[test]
fn a_request_is_accepted_and_has_no_effect() {
    scenario(|c| {
        let (agent, mut f) = c.pair();
        f.apply(&[]);
        let request = json!({"agent_id": agent.id, "resources": resources("cpus:1")});
        f.call("REQUEST", json!({"requests": [request]}));
        f.assert_no_offer();
    });
}

#[test]
fn an_unanswered_offer_is_rescinded_and_cannot_be_accepted() {
    scenario_with(
        |config| config.offer_timeout = Duration::from_millis(100),
        |c| {
            let (mut agent, mut f) = c.pair();
            let offer = f.offer();
            assert_eq!(f.next("RESCIND")["offer_id"], offer["id"]);
            assert_dropped(&mut f, &mut agent, &[&offer]);
        },
    );
}

#[test]
fn the_offers_of_a_disconnected_agent_are_rescinded() {
    scenario(|c| {
        let (agent, mut f) = c.pair();
        let offer = f.offer();
        agent.disconnect();
        assert_eq!(f.next("RESCIND")["offer_id"], offer["id"]);
        f.decline(&offer, 0.0);
        f.assert_no_offer();
    });
}

#[test]
fn tasks_on_no_offer_or_an_unknown_one_are_dropped() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        assert_dropped(&mut f, &mut agent, &[]);
        assert_dropped(&mut f, &mut agent, &[&json!({"id": id("unknown")})]);
    });
}

#[test]
fn an_offer_can_be_accepted_only_once() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        let offer = f.offer();
        f.accept(&offer, &[]);
        assert_dropped(&mut f, &mut agent, &[&offer]);
    });
}

#[test]
fn an_offer_that_is_listed_twice_is_discarded_and_offered_again() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        let offer = f.offer();
        assert_dropped(&mut f, &mut agent, &[&offer, &offer]);
        assert_eq!(amounts(&f.offer()["resources"]), ALL);
    });
}

#[test]
fn offers_of_two_agents_cannot_be_combined() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        let first = f.offer();
        let _other = c.agent();
        let second = f.offer();
        assert_dropped(&mut f, &mut agent, &[&first, &second]);
    });
}

#[test]
fn offers_of_one_agent_can_be_combined() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        let rest = f.revived_offer();
        f.advance(&mut agent, "t", "TASK_FINISHED");
        let freed = f.offer();
        let large = patched(
            &task("large", &agent.id),
            json!({"resources": resources(ALL)}),
        );
        f.accept_all(&[&rest, &freed], &[launch(large)]);
        assert_eq!(amounts(&agent.next("launch")["tasks"][0]["resources"]), ALL);
    });
}

#[test]
fn another_frameworks_offer_can_be_neither_accepted_nor_declined() {
    scenario(|c| {
        let (mut agent, mut owner) = c.pair();
        let offer = owner.offer();
        let mut other = c.framework(info());
        assert_dropped(&mut other, &mut agent, &[&offer]);
        other.decline(&offer, 3600.0);
        owner.accept(&offer, &[launch(task("t", &agent.id))]);
        assert_eq!(agent.next("launch")["framework"]["id"], owner.id);
    });
}
