//! What a framework receives with and without each capability. Reconciliation has more on
//! PARTITION_AWARE.

use super::harness::*;

/// The offer of a new framework with one more capability. A framework without it gets `plain`.
#[track_caller]
fn offer_with(c: &MesosTestCluster, capability: &str, plain: Option<&str>) -> String {
    let mut without = c.framework(info());
    match plain {
        Some(expected) => {
            let offer = without.offer();
            assert_eq!(amounts(&offer["resources"]), expected);
            without.call("SUPPRESS", NONE);
            without.decline(&offer, 3600.0);
        }
        None => without.assert_no_offer(),
    }
    let capabilities = format!("MULTI_ROLE RESERVATION_REFINEMENT {capability}");
    amounts(&c.framework(info_with(&capabilities)).offer()["resources"])
}

#[test]
fn allocation_info_needs_multi_role() {
    scenario(|c| {
        let _agent = c.agent();
        for (capabilities, expected) in [("", NONE), ("MULTI_ROLE", json!({"role": "web"}))] {
            let offer = c.framework(info_with(capabilities)).offer();
            for part in items(&offer["resources"]).iter().chain([&offer]) {
                assert_eq!(part["allocation_info"], expected);
            }
        }
    });
}

/// Mesos strips `allocation_info` from these frameworks' offers only.
#[test]
fn the_tasks_of_a_framework_without_multi_role_have_allocation_info() {
    scenario(|c| {
        let mut agent = c.agent();
        let mut f = c.framework(info_with(""));
        f.apply(&[launch(task("t", &agent.id))]);
        let launched = agent.next("launch");
        let listed = c.get("GET_TASKS");
        for task in [&launched["tasks"][0], &listed["tasks"][0]] {
            assert_eq!(task["resources"][0]["allocation_info"]["role"], "web");
        }
    });
}

#[test]
fn without_reservation_refinement_reservations_have_the_older_form() {
    scenario(|c| {
        let _agent = c.agent_with(json!({"resources": resources("cpus(web):1 mem:64")}));
        let offer = c.framework(info_with("MULTI_ROLE")).offer();
        let [cpus, mem] = ["cpus", "mem"].map(|name| find(&offer["resources"], "/name", name));
        assert_like(
            cpus,
            json!({"role": "web", "reservation": {"role": null}, "reservations": null}),
        );
        assert_like(
            mem,
            json!({"role": "*", "reservation": null, "reservations": null}),
        );
    });
}

#[test]
fn refined_reservations_need_reservation_refinement() {
    scenario(|c| {
        let all = "cpus(web,web/a):1 mem:64";
        let _agent = c.agent_with(json!({"resources": resources(all)}));
        let role = json!({"roles": ["web/a"]});
        let mut old = c.framework(patched(&info_with("MULTI_ROLE"), role.clone()));
        let offer = old.offer();
        assert_eq!(amounts(&offer["resources"]), "mem:64");
        old.decline(&offer, 3600.0);
        let offer = c.framework(patched(&info(), role)).offer();
        assert_eq!(amounts(&offer["resources"]), all);
        assert_like(
            &offer["resources"][0],
            json!({"role": null, "reservation": null}),
        );
    });
}

#[test]
fn agents_with_gpus_need_gpu_resources() {
    scenario(|c| {
        let all = "cpus:1 gpus:1 mem:64";
        let _agent = c.agent_with(json!({"resources": resources(all)}));
        assert_eq!(offer_with(c, "GPU_RESOURCES", None), all);
    });
}

#[test]
fn revocable_cores_need_revocable_resources() {
    scenario(|c| {
        let mut agent = c.agent();
        agent.send("revocable_estimate", json!({"cpus_milli": 2000}));
        let offered = offer_with(c, "REVOCABLE_RESOURCES", Some(ALL));
        assert_eq!(offered, format!("cpus:2~ {ALL}"));
    });
}

#[test]
fn shared_volumes_need_shared_resources() {
    scenario(|c| {
        let volume = patched(&resource("disk(web)[v]:64"), json!({"shared": {}}));
        let _agent = c.agent_with(json!({"resources": [resource("cpus:1"), volume]}));
        let offered = offer_with(c, "SHARED_RESOURCES", Some("cpus:1"));
        assert_eq!(offered, "cpus:1 disk(web)[v]:64&");
    });
}

#[test]
fn agents_in_another_region_need_region_aware() {
    scenario_with(
        |config| config.domain = "eu/a".parse().ok(),
        |c| {
            let domain = json!({"fault_domain": {"region": {"name": "us"}, "zone": {"name": "a"}}});
            let _agent = c.agent_with(json!({"domain": domain}));
            assert_eq!(offer_with(c, "REGION_AWARE", None), ALL);
        },
    );
}

#[test]
fn task_killing_needs_task_killing_state() {
    scenario(|c| {
        let mut agent = c.agent();
        for (capability, expected) in [("", "TASK_RUNNING"), ("TASK_KILLING_STATE", "TASK_KILLING")]
        {
            let mut f = c.framework(info_with(capability));
            f.run(&mut agent, "t");
            agent.report(&f.id, "t", "TASK_KILLING");
            f.update("t", expected);
            f.reconcile("t", &NONE);
            f.update("t", expected);
        }
    });
}

#[test]
fn without_partition_aware_a_dropped_task_is_lost() {
    scenario(|c| {
        let mut f = c.framework(info_with(""));
        f.accept(
            &json!({"id": id("unknown")}),
            &[launch(task("t", &id("a")))],
        );
        f.master_update("t", "TASK_LOST", "REASON_INVALID_OFFERS");
    });
}
