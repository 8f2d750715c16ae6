//! Launching, updating and killing tasks, and the calls and events of custom executors.

use super::harness::*;

fn default_executor() -> Value {
    json!({"type": "DEFAULT", "executor_id": id("pod"), "resources": resources("cpus:0.1 mem:32 disk:8")})
}

fn group(executor: Value, tasks: &[Value]) -> Value {
    typed(
        "LAUNCH_GROUP",
        json!({"executor": executor, "task_group": {"tasks": tasks}}),
    )
}

fn with_secret(agent: &MesosTestAgent, name: &str, reference: Value) -> Value {
    let secret = json!({"type": "REFERENCE", "reference": reference});
    let variables = json!([{"name": "KEY", "type": "SECRET", "secret": secret}]);
    patched(
        &task(name, &agent.id),
        json!({"command": {"environment": {"variables": variables}}}),
    )
}

#[test]
fn a_task_reaches_its_agent_and_its_updates_reach_the_framework() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        let data = base64(b"\0\xff\n");
        let task = patched(
            &task("t", &agent.id),
            json!({"name": "caf\u{e9}", "data": data}),
        );
        f.apply(&[launch(task.clone())]);
        // It makes the agent send TASK_STARTING.
        let mark = json!({"labels": [{"key": "allot.mesos_semantics"}]});
        assert_like(
            &agent.next("launch"),
            json!({"framework": {"id": f.id, "labels": mark}, "tasks": [task]}),
        );
        for state in ["TASK_STARTING", "TASK_RUNNING", "TASK_FINISHED"] {
            let update = agent.update(&f.id, "t", state);
            let update = patched(&update, json!({"status": {"data": data, "healthy": true}}));
            agent.post("update", update.clone());
            let status = f.update("t", state);
            assert_eq!(status, update["status"]);
            f.acknowledge(&status);
            let expected =
                json!({"framework_id": f.id, "task_id": id("t"), "uuid": status["uuid"]});
            assert_eq!(agent.next("acknowledge"), expected);
        }
    });
}

#[test]
fn allotments_own_status_fields_are_sent_only_over_grpc() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        let mut update = agent.update(&f.id, "t", "TASK_FAILED");
        update["status"]["exit"] =
            json!({"code": 1, "user_cpu_ns": 1, "system_cpu_ns": 1, "max_rss_bytes": 1});
        agent.post("update", update);
        let status = f.update("t", "TASK_FAILED");
        assert_eq!(status.get("exit").is_some(), c.via == TestTransport::Grpc);
    });
}

#[test]
fn a_terminal_update_frees_the_resources_and_its_acknowledgement_the_id() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        agent.report(&f.id, "t", "TASK_FAILED");
        let status = f.update("t", "TASK_FAILED");
        let offer = f.offer();
        assert_eq!(amounts(&offer["resources"]), ALL);
        f.accept(&offer, &[launch(task("t", &agent.id))]);
        f.master_update("t", "TASK_ERROR", "REASON_TASK_INVALID");
        f.acknowledge(&status);
        agent.next("acknowledge");
        f.run(&mut agent, "t");
    });
}

#[test]
fn an_acknowledgement_needs_a_uuid_of_sixteen_bytes() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        let body = json!({"agent_id": agent.id, "task_id": id("t"), "uuid": base64(b"short")});
        f.invalid("ACKNOWLEDGE", body, "uuid");
        agent.assert_no("acknowledge");
    });
}

#[test]
fn an_acknowledgement_for_an_unknown_agent_is_ignored() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        f.acknowledge(
            &json!({"agent_id": id("other"), "task_id": id("t"), "uuid": base64(&[1; 16])}),
        );
        agent.assert_no("acknowledge");
    });
}

#[test]
fn invalid_tasks_get_task_error_and_consume_nothing() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        let custom = |patch| json!({"command": null, "executor": patched(&executor(), patch)});
        let other_role = patched(
            &resource("cpus:1"),
            json!({"allocation_info": {"role": "db"}}),
        );
        let ids = ["", ".", "..", "a/b", "a\nb", &"x".repeat(256)];
        let patches = ids.map(|name| json!({"task_id": id(name)}));
        for patch in patches.into_iter().chain([
            json!({"agent_id": id("other")}),
            json!({"resources": null}),
            json!({"resources": resources("cpus:5")}),
            json!({"resources": resources("cpus:-1")}),
            json!({"resources": resources("cpus:1 ports:80-80")}),
            json!({"resources": resources("cpus(web):1")}),
            json!({"resources": [other_role]}),
            json!({"command": null}),
            json!({"executor": executor()}),
            json!({"kill_policy": {"grace_period": {"nanoseconds": -1}}}),
            json!({"max_completion_time": {"nanoseconds": -1}}),
            json!({"check": {"type": "HTTP"}}),
            json!({"health_check": {"type": "TCP"}}),
            json!({"limits": {"cpus": {"value": 0.5}}}),
            json!({"limits": {"disk": {"value": 1}}}),
            json!({"command": {"environment": {"variables": [{"name": "A", "type": "SECRET"}]}}}),
            custom(json!({"shutdown_grace_period": {"nanoseconds": -1}})),
            custom(json!({"command": null})),
            custom(json!({"type": "DEFAULT", "command": null})),
            custom(json!({"framework_id": id("other")})),
            custom(json!({"executor_id": id("a/b")})),
            custom(json!({"resources": resources("cpus:3.5")})),
        ]) {
            let task = patched(&task("t", &agent.id), patch);
            let offer = f.revived_offer();
            assert_eq!(amounts(&offer["resources"]), ALL);
            f.accept(&offer, &[launch(task.clone())]);
            f.master_update(
                text(&task["task_id"]["value"]),
                "TASK_ERROR",
                "REASON_TASK_INVALID",
            );
        }
        agent.assert_no("launch");
    });
}

#[test]
fn the_tasks_of_a_launch_are_validated_in_order_against_what_is_left() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        let sized = |name, size| {
            patched(
                &task(name, &agent.id),
                json!({"resources": resources(size)}),
            )
        };
        let tasks = [
            sized("a", "cpus:3"),
            sized("b", "cpus:2"),
            sized("c", "cpus:1"),
        ];
        f.apply(&[typed("LAUNCH", json!({"task_infos": tasks}))]);
        f.master_update("b", "TASK_ERROR", "REASON_TASK_INVALID");
        assert_like(
            &agent.next("launch"),
            json!({"tasks": [{"name": "a"}, {"name": "c"}]}),
        );
    });
}

#[test]
fn a_duplicate_task_id_gets_task_error_and_the_first_task_keeps_running() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        f.apply(&[launch(task("t", &agent.id))]);
        f.master_update("t", "TASK_ERROR", "REASON_TASK_INVALID");
        agent.assert_no("launch");
        f.reconcile("t", &NONE);
        f.update("t", "TASK_RUNNING");
    });
}

#[test]
fn two_frameworks_may_use_the_same_task_id() {
    scenario(|c| {
        let (mut agent, mut first) = c.running();
        let mut second = c.framework(info());
        second.run(&mut agent, "t");
        second.advance(&mut agent, "t", "TASK_FINISHED");
        first.reconcile("t", &NONE);
        first.update("t", "TASK_RUNNING");
    });
}

#[test]
fn a_task_group_is_launched_with_its_executor() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        f.apply(&[group(
            default_executor(),
            &[task("a", &agent.id), task("b", &agent.id)],
        )]);
        assert_like(
            &agent.next("launch"),
            json!({
            "group_executor": {"executor_id": id("pod"), "framework_id": f.id},
            "tasks": [{"name": "a"}, {"name": "b"}]}),
        );
        assert_eq!(
            amounts(&f.revived_offer()["resources"]),
            "cpus:1.9 disk:1016 mem:928"
        );
    });
}

#[test]
fn one_invalid_part_fails_every_task_of_a_group() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        for (of_executor, of_task) in [
            (json!({"type": null}), json!({})),
            (json!({"command": {"value": "true"}}), json!({})),
            (json!({"type": "CUSTOM"}), json!({})),
            (json!({}), json!({"resources": null})),
            (json!({}), json!({"resources": resources("cpus:3")})),
            (json!({}), json!({"agent_id": id("other")})),
            (json!({}), json!({"executor": executor()})),
            (json!({}), json!({"limits": {"cpus": {"value": 2}}})),
        ] {
            let tasks = [
                task("a", &agent.id),
                patched(&task("b", &agent.id), of_task),
            ];
            f.apply(&[group(patched(&default_executor(), of_executor), &tasks)]);
            f.master_update("a", "TASK_ERROR", "REASON_TASK_GROUP_INVALID");
            f.master_update("b", "TASK_ERROR", "REASON_TASK_GROUP_INVALID");
        }
        agent.assert_no("launch");
    });
}

#[test]
fn a_secret_reference_is_replaced_by_its_value() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        c.put_secret("/db", r#"{"password":"hunter2"}"#);
        for (name, key, value) in [
            ("whole", None, r#"{"password":"hunter2"}"#),
            ("member", Some("password"), "hunter2"),
        ] {
            f.apply(&[launch(with_secret(
                &agent,
                name,
                json!({"name": "/db", "key": key}),
            ))]);
            let command = &agent.next("launch")["tasks"][0]["command"];
            let secret = json!({"type": "VALUE", "value": {"data": base64(value.as_bytes())}});
            assert_like(
                command,
                json!({"environment": {"variables": [{"secret": secret}]}}),
            );
        }
    });
}

#[test]
fn an_unknown_secret_fails_only_its_task() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        let tasks = [
            with_secret(&agent, "a", json!({"name": "/missing"})),
            task("b", &agent.id),
        ];
        f.apply(&[typed("LAUNCH", json!({"task_infos": tasks}))]);
        let status = f.master_update("a", "TASK_ERROR", "REASON_TASK_INVALID");
        assert!(text(&status["message"]).contains("/missing"), "{status}");
        assert_like(&agent.next("launch"), json!({"tasks": [{"name": "b"}]}));
    });
}

#[test]
fn every_kill_is_forwarded_with_its_policy() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        for policy in [json!({"grace_period": {"nanoseconds": 5}}), NONE] {
            let kill = json!({"task_id": id("t"), "kill_policy": policy});
            f.call("KILL", kill.clone());
            assert_like(&agent.next("kill"), kill);
        }
        f.advance(&mut agent, "t", "TASK_KILLED");
    });
}

#[test]
fn killing_an_unknown_task_reconciles_it() {
    scenario(|c| {
        let (mut agent, mut f) = c.pair();
        for (agent_id, state) in [(&NONE, "TASK_UNKNOWN"), (&agent.id, "TASK_GONE")] {
            f.call("KILL", json!({"task_id": id("t"), "agent_id": agent_id}));
            f.master_update("t", state, "REASON_RECONCILIATION");
        }
        agent.assert_no("kill");
    });
}

#[test]
fn a_kill_with_the_wrong_agent_is_dropped() {
    scenario(|c| {
        let (mut agent, mut f) = c.running();
        f.dropped("KILL", json!({"task_id": id("t"), "agent_id": id("other")}));
        f.assert_no("UPDATE");
        agent.assert_no("kill");
    });
}

#[test]
fn another_frameworks_task_cannot_be_killed() {
    scenario(|c| {
        let (mut agent, mut owner) = c.running();
        let mut other = c.framework(info());
        other.call("KILL", json!({"task_id": id("t")}));
        other.update("t", "TASK_UNKNOWN");
        agent.assert_no("kill");
        owner.assert_no("UPDATE");
    });
}

#[test]
fn a_kill_is_delivered_when_the_agent_reconnects() {
    scenario(|c| {
        let (agent, mut f) = c.running();
        let agent_id = agent.disconnect();
        c.until("GET_AGENTS", json!({"agents": [{"active": false}]}));
        f.call("KILL", json!({"task_id": id("t")}));
        let mut agent = c.agent_returns(&agent_id, &f.id, &["t"]);
        assert_eq!(agent.next("kill")["task_id"], id("t"));
    });
}

fn with_executor(c: &MesosTestCluster) -> (MesosTestAgent, ScriptedFramework) {
    let (mut agent, mut f) = c.pair();
    let task = executor_task("t", &agent.id);
    f.run_task(&mut agent, task);
    (agent, f)
}

#[test]
fn offers_list_a_running_executor_and_its_resources_count_once() {
    scenario(|c| {
        let (mut agent, mut f) = with_executor(c);
        let task = executor_task("u", &agent.id);
        f.run_task(&mut agent, task);
        let offer = f.revived_offer();
        assert_eq!(offer["executor_ids"], json!([id("e")]));
        assert_eq!(amounts(&offer["resources"]), "cpus:1.5 disk:1024 mem:928");
        f.decline(&offer, 3600.0);
        assert_eq!(c.framework(info()).offer()["executor_ids"], NONE);
    });
}

#[test]
fn a_running_executor_cannot_be_redefined() {
    scenario(|c| {
        let (agent, mut f) = with_executor(c);
        let patch = json!({"executor": {"command": {"value": "./other"}}});
        f.apply(&[launch(patched(&executor_task("u", &agent.id), patch))]);
        f.master_update("u", "TASK_ERROR", "REASON_TASK_INVALID");
    });
}

#[test]
fn messages_pass_between_a_framework_and_its_executor() {
    scenario(|c| {
        let (mut agent, mut f) = with_executor(c);
        let data = base64(&Vec::from_iter(0..=255));
        let outer = json!({"agent_id": agent.id, "executor_id": id("e"), "data": data});
        let inner = json!({"framework_id": f.id, "executor_id": id("e"), "data": data});
        f.call("MESSAGE", outer.clone());
        assert_eq!(agent.next("executor_message"), inner);
        agent.post("executor_message", inner);
        assert_eq!(f.next("MESSAGE"), outer);
    });
}

#[test]
fn shutdown_reaches_the_executor_and_its_exit_is_a_failure_event() {
    scenario(|c| {
        let (mut agent, mut f) = with_executor(c);
        f.call(
            "SHUTDOWN",
            json!({"agent_id": agent.id, "executor_id": id("e")}),
        );
        let executor = agent.next("shutdown_executor");
        assert_eq!(
            executor,
            json!({"framework_id": f.id, "executor_id": id("e")})
        );
        agent.post("executor_ended", patched(&executor, json!({"status": 9})));
        let failure = json!({"agent_id": agent.id, "executor_id": id("e"), "status": 9});
        assert_eq!(f.next("FAILURE"), failure);
        assert_eq!(f.offer()["executor_ids"], NONE);
    });
}

/// pymesos fails on a FAILURE that has an executor and no status.
#[test]
fn the_failure_of_an_executor_that_never_ran_has_a_status() {
    scenario(|c| {
        let (agent, mut f) = with_executor(c);
        agent.post(
            "executor_ended",
            json!({"framework_id": f.id, "executor_id": id("e")}),
        );
        assert_like(
            &f.next("FAILURE"),
            json!({"executor_id": id("e"), "status": -1}),
        );
    });
}
