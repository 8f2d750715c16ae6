//! The older endpoints, with the fields that tools such as Mesos-DNS and mesos_exporter read.

use std::collections::BTreeSet;

use allotment_proto::{details, mesos};

use super::harness::*;

const WITH_PORTS: &str = "cpus:4 mem:1024 ports:31000-31009";

/// A task's service discovery information.
fn discoverable() -> Value {
    json!({"labels": {"labels": [{"key": "k", "value": "v"}]},
        "discovery": {"visibility": "CLUSTER", "name": "www",
            "ports": {"ports": [{"number": 80, "name": "http", "protocol": "tcp"}]}}})
}

fn container_status() -> Value {
    json!({"network_infos": [{"ip_addresses": [{"ip_address": "127.0.0.9"}]}]})
}

fn web_task(agent_id: &Value) -> Value {
    let size = json!({"resources": resources("cpus:1 mem:32 ports:31000-31001")});
    patched(&patched(&task("t", agent_id), size), discoverable())
}

#[track_caller]
fn assert_discoverable(c: &MesosTestCluster, agent_id: &Value, framework_id: &Value) {
    let (slave, framework) = (&agent_id["value"], &framework_id["value"]);
    assert_like(
        &c.endpoint("/master/state.json"),
        json!({
        "leader": format!("master@{}", c.address),
        "slaves": [{"id": slave, "hostname": "node1", "pid": format!("slave(1)@127.0.0.1:{}", agent_port())}],
        "frameworks": [{"id": framework, "name": "shop", "hostname": "", "tasks": [{
            "id": "t", "name": "t", "framework_id": framework, "slave_id": slave, "executor_id": "",
            "state": "TASK_RUNNING", "resources": {"cpus": 1, "mem": 32, "ports": "[31000-31001]"},
            "labels": [{"key": "k", "value": "v"}], "discovery": discoverable()["discovery"],
            "statuses": [{"state": "TASK_RUNNING", "timestamp": ANY,
                "container_status": container_status()}]}]}]}),
    );
}

#[test]
fn state_has_what_mesos_dns_reads() {
    let c = MesosTestCluster::json();
    let mut agent = c.agent_with(json!({"resources": resources(WITH_PORTS)}));
    let mut f = c.framework(info());
    f.apply(&[launch(web_task(&agent.id))]);
    let mut update = agent.update(&f.id, "t", "TASK_RUNNING");
    update["status"]["container_status"] = container_status();
    agent.send("update", update);
    assert_discoverable(&c, &agent.id, &f.id);
}

#[test]
fn state_has_the_details_that_an_agent_reports_after_a_master_restart() {
    let mut c = MesosTestCluster::json();
    let size = json!({"resources": resources(WITH_PORTS)});
    let (mut agent, f) = (c.agent_with(size.clone()), c.framework(info()));
    c.restart();
    let mut status = agent.update(&f.id, "t", "TASK_RUNNING")["status"].take();
    status["container_status"] = container_status();
    let task = web_task(&agent.id);
    let details = details::encode(mesos::Task {
        statuses: vec![to_message(&status)],
        ..details::task(&to_message(&task))
    });
    let mut register = registration(patched(&size, json!({"id": agent.id})));
    register["frameworks"] = json!([patched(&info(), json!({"id": f.id}))]);
    register["tasks"] = json!([{"framework_id": f.id, "state": "TASK_RUNNING",
        "task": patched(&task, json!({"labels": null, "discovery": null, "command": null})),
        "details": base64(&details)}]);
    let _agent = c.register(register);
    assert_discoverable(&c, &agent.id, &f.id);
    assert_like(&c.get("GET_TASKS"), json!({"tasks": [discoverable()]}));
}

#[test]
fn state_describes_the_master_and_has_every_list_even_if_it_is_empty() {
    let c = MesosTestCluster::json();
    let master = &c.get("GET_MASTER")["master_info"];
    let expected = json!({"version": "1.11.0", "id": master["id"], "pid": master["pid"],
        "hostname": "127.0.0.1", "start_time": ANY, "elected_time": ANY, "flags": {},
        "leader_info": {"id": master["id"], "pid": master["pid"], "port": master["port"]},
        "activated_slaves": 0, "deactivated_slaves": 0, "unreachable_slaves": 0,
        "slaves": [], "recovered_slaves": [], "frameworks": [], "completed_frameworks": [],
        "orphan_tasks": [], "unregistered_frameworks": []});
    for path in ["/state", "/state.json", "/master/state", "/master/state/"] {
        assert_like(&c.endpoint(path), expected.clone());
    }
}

#[test]
fn slaves_has_what_mesos_exporter_reads() {
    let c = MesosTestCluster::json();
    let mut agent = c.agent_with(json!({
        "resources": resources("cpus:4 mem:1024 disk(db):10 ports:31000-31009"),
        "attributes": [{"name": "rack", "type": "TEXT", "text": {"value": "r1"}}]}));
    let mut f = c.framework(info());
    f.run(&mut agent, "t");
    f.revived_offer();
    let _other = c.agent();
    let slaves = c.endpoint(&format!("/slaves?slave_id={}", text(&agent.id["value"])));
    assert_like(
        &slaves,
        json!({"slaves": [{"active": true, "deactivated": false,
        "port": agent_port(), "attributes": {"rack": "r1"}, "version": "1.11.0", "registered_time": ANY,
        "resources": {"cpus": 4, "mem": 1024, "disk": 10, "gpus": 0, "ports": "[31000-31009]"},
        "used_resources": {"cpus": 1, "mem": 32}, "offered_resources": {"cpus": 3},
        "unreserved_resources": {"cpus": 4, "disk": 0}, "reserved_resources": {"db": {"disk": 10}},
        "reserved_resources_full": {"db": [{"role": "db", "reservations": [{"role": "db"}]}]},
        "used_resources_full": resources("cpus:1 mem:32"), "offered_resources_full": ANY,
        "unreserved_resources_full": ANY}]}),
    );
}

#[test]
fn frameworks_lists_tasks_executors_and_offers() {
    let c = MesosTestCluster::json();
    let (mut agent, mut f) = c.running();
    let task = executor_task("u", &agent.id);
    f.run_task(&mut agent, task);
    f.advance(&mut agent, "t", "TASK_FINISHED");
    let (offer, slave) = (f.offer(), &agent.id["value"]);
    let _other = c.framework(info());
    let listed = c.endpoint(&format!(
        "/frameworks?framework_id={}",
        text(&f.id["value"])
    ));
    assert_like(
        &listed,
        json!({"completed_frameworks": [], "frameworks": [{
        "name": "shop", "user": "nobody", "roles": ["web"], "role": null, "pid": null, "webui_url": "",
        "active": true, "connected": true, "recovered": false, "failover_timeout": 3600,
        "capabilities": ["MULTI_ROLE", "PARTITION_AWARE", "RESERVATION_REFINEMENT"],
        "registered_time": ANY, "unregistered_time": 0, "resources": {"cpus": 4},
        "used_resources": {"cpus": 1.5}, "offered_resources": {"cpus": 2.5},
        "tasks": [{"id": "u", "executor_id": "e", "role": "web"}], "unreachable_tasks": [],
        "completed_tasks": [{"id": "t", "state": "TASK_FINISHED", "resources": {"cpus": 1}}],
        "executors": [{"executor_id": "e", "slave_id": slave, "resources": {"cpus": 0.5}}],
        "offers": [{"id": offer["id"]["value"], "slave_id": slave, "resources": {"cpus": 2.5}}]}]}),
    );
}

#[test]
fn state_summary_counts_tasks_by_agent_and_by_framework() {
    let c = MesosTestCluster::json();
    let (mut agent, mut f) = c.running();
    f.run(&mut agent, "u");
    f.advance(&mut agent, "u", "TASK_FAILED");
    let counts = json!({"TASK_RUNNING": 1, "TASK_FAILED": 1, "TASK_STAGING": 0, "TASK_LOST": 0,
        "used_resources": {"cpus": 1}});
    assert_like(
        &c.endpoint("/state-summary"),
        json!({"hostname": "127.0.0.1",
        "slaves": [patched(&counts, json!({"framework_ids": [f.id["value"]]}))],
        "frameworks": [patched(&counts, json!({"slave_ids": [agent.id["value"]]}))]}),
    );
}

#[test]
fn tasks_are_ordered_by_their_first_status_and_can_be_selected() {
    let c = MesosTestCluster::json();
    let (mut agent, mut f) = c.pair();
    for name in ["b", "c", "a"] {
        f.run(&mut agent, name);
    }
    f.advance(&mut agent, "b", "TASK_FINISHED");
    for (query, expected) in [
        ("", "acb"),
        ("order=asc", "bca"),
        ("order=asc&limit=1&offset=1", "c"),
        ("offset=3", ""),
        ("framework_id=other", ""),
        (
            &format!("framework_id={}&task_id=c", text(&f.id["value"])),
            "c",
        ),
    ] {
        let tasks = &c.endpoint(&format!("/tasks?{query}"))["tasks"];
        let ids: String = items(tasks).iter().map(|task| text(&task["id"])).collect();
        assert_eq!(ids, expected, "{query}");
    }
    c.http("GET /tasks?limit=many", &[], b"").is(400, "limit");
}

#[test]
fn roles_shows_quota_and_consumption() {
    let c = MesosTestCluster::json();
    let (_agent, f) = c.running();
    c.ok(
        "UPDATE_QUOTA",
        json!({"quota_configs": [{"role": "web", "limits": {"cpus": {"value": 8}}}]}),
    );
    assert_like(
        &c.endpoint("/roles"),
        json!({"roles": [{"name": "web", "weight": 1,
        "frameworks": [f.id["value"]], "allocated": {"cpus": 1, "mem": 32}, "resources": {"cpus": 1},
        "offered": {}, "reserved": {},
        "quota": {"role": "web", "guarantee": {}, "limit": {"cpus": 8}, "consumed": {"cpus": 1}}}]}),
    );
}

#[test]
fn the_metrics_snapshot_has_mesos_names() {
    let c = MesosTestCluster::json();
    let (mut agent, mut f) = c.running();
    f.run(&mut agent, "u");
    f.advance(&mut agent, "u", "TASK_FAILED");
    f.offer();
    let metrics = c.endpoint("/metrics/snapshot");
    let values = "elected=1 cpus_total=4 cpus_used=1 cpus_percent=0.25 mem_total=1024 mem_used=32 \
        disk_total=1024 disk_percent=0 gpus_total=0 cpus_revocable_total=0 slaves_active=1 \
        slaves_connected=1 slaves_inactive=0 slaves_disconnected=0 slaves_unreachable=0 \
        slave_registrations=1 slave_reregistrations=0 slave_removals=0 frameworks_active=1 \
        frameworks_connected=1 frameworks_inactive=0 frameworks_disconnected=0 tasks_running=1 \
        tasks_staging=0 tasks_starting=0 tasks_killing=0 tasks_failed=1 tasks_finished=0 \
        tasks_killed=0 tasks_lost=0 tasks_error=0 tasks_unreachable=0 outstanding_offers=1";
    for (name, value) in values.split(' ').filter_map(|pair| pair.split_once('=')) {
        assert_eq!(
            metrics[format!("master/{name}")].as_f64(),
            value.parse().ok(),
            "{name}"
        );
    }
    let names = "master/uptime_secs master/dropped_messages master/event_queue_messages \
        master/messages_launch_tasks master/messages_status_update \
        registrar/log/recovered allocator/mesos/allocation_runs \
        allocator/mesos/roles/web/shares/dominant system/cpus_total system/load_1min";
    let missing = names.split(' ').filter(|name| !metrics[name].is_number());
    assert_eq!(missing.collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn the_metrics_snapshot_has_what_mesos_exporter_reads() {
    let c = MesosTestCluster::json();
    let (mut agent, mut f) = c.running();
    let limit = json!({"role": "web", "limits": {"cpus": {"value": 8}}});
    c.ok("UPDATE_QUOTA", json!({"quota_configs": [limit]}));
    f.run(&mut agent, "u");
    let mut update = agent.update(&f.id, "u", "TASK_FAILED");
    update["status"]["source"] = json!("SOURCE_AGENT");
    update["status"]["reason"] = json!("REASON_CONTAINER_LAUNCH_FAILED");
    // A repeated update counts once.
    agent.send("update", update.clone());
    agent.send("update", update);
    let executor = json!({"framework_id": f.id, "executor_id": id("e")});
    agent.send("executor_message", patched(&executor, json!({"data": ""})));
    agent.send("executor_ended", executor);
    let message = json!({"agent_id": agent.id, "executor_id": id("e"), "data": ""});
    f.post(202, "MESSAGE", message);
    let uuid = base64(&[1; 16]);
    let stray = json!({"agent_id": id("other"), "task_id": id("t"), "uuid": uuid});
    f.call("ACKNOWLEDGE", stray);
    let snapshot = || c.endpoint("/metrics/snapshot");
    let agent_id = agent.disconnect();
    until(&snapshot, json!({"master/slave_unreachable_scheduled": 1}));
    let _agent = c.agent_returns(&agent_id, &f.id, &["t"]);
    let _f = c.framework_returns(&f.disconnect());
    let metrics = until(
        &snapshot,
        json!({
            "master/task_failed/source_slave/reason_container_launch_failed": 1,
            "master/slave_unreachable_canceled": 1,
            "master/recovery_slave_removals": 0,
            "master/messages_register_framework": 1,
            "master/messages_reregister_framework": 1,
            "master/messages_executor_to_framework": 1,
            "master/messages_exited_executor": 1,
            "master/messages_unregister_slave": 0,
            "master/messages_update_slave": 0,
            "master/valid_executor_to_framework_messages": 1,
            "master/invalid_executor_to_framework_messages": 0,
            "master/valid_framework_to_executor_messages": 0,
            "master/invalid_framework_to_executor_messages": 1,
            "master/invalid_status_update_acknowledgements": 1,
            "master/cpus_used": 1,
            "allocator/mesos/resources/cpus/offered_or_allocated": 4,
            "allocator/mesos/quota/roles/web/resources/cpus/offered_or_allocated": 4,
            "registrar/log/ensemble_size": 1,
            "registrar/queued_operations": 0,
        }),
    );
    let value = |name: String| metrics[&name].as_f64().expect(&name);
    assert!(value("registrar/registry_size_bytes".into()) > 0.0);
    assert!(metrics["registrar/state_fetch_ms"].is_number());
    for timer in [
        "allocator/mesos/allocation_run_ms",
        "allocator/mesos/allocation_run_latency_ms",
        "registrar/state_store_ms",
    ] {
        assert!(value(format!("{timer}/count")) >= 1.0, "{timer}");
        let ranks = "min p50 p90 p95 p99 p999 p9999 max".split(' ');
        assert!(ranks.map(|it| value(format!("{timer}/{it}"))).is_sorted());
    }
}

#[test]
fn version_flags_and_health_answer_as_in_mesos() {
    let c = MesosTestCluster::json();
    let version = json!({"version": "1.11.0", "allotment_version": allotment_proto::VERSION});
    assert_like(&c.endpoint("/version"), version);
    assert_like(
        &c.endpoint("/master/flags"),
        json!({"flags": {"allocation_interval": "20ms"}}),
    );
    c.http("GET /master/health", &[], b"").is(200, "");
    c.http("GET /state?jsonp=f", &[], b"").is(400, "jsonp");
}

#[test]
fn teardown_takes_a_form() {
    let c = MesosTestCluster::json();
    let mut f = c.framework(info());
    c.http("POST /teardown", &[], b"").is(400, "frameworkId");
    c.http("GET /teardown", &[], b"").is(405, "POST");
    let form = format!("frameworkId={}", text(&f.id["value"]));
    c.http("POST /master/teardown", &[], form.as_bytes())
        .is(200, "");
    f.assert_end();
    let completed = json!({"frameworks": [], "completed_frameworks": [{"id": f.id["value"]}]});
    assert_like(&c.endpoint("/state"), completed);
}

/// The master reads its state in pages, and these tasks fill several.
#[test]
fn a_large_state_lists_every_task_once() {
    const N_TASKS: usize = 4500;
    let mut c = MesosTestCluster::json();
    let owners = [id("f0"), id("f1")];
    let small = patched(
        &task("t", &id("a")),
        json!({"resources": resources("mem:0.1")}),
    );
    let record = |n: usize| {
        let task = patched(&small, json!({"task_id": id(&format!("t{n}"))}));
        json!({"framework_id": owners[n % 2], "task": task, "state": "TASK_RUNNING"})
    };
    let mut register = registration(json!({"id": id("a")}));
    register["tasks"] = (0..N_TASKS).map(record).collect();
    let infos = owners.iter().map(|id| patched(&info(), json!({"id": id})));
    register["frameworks"] = infos.collect();
    let _agent = c.register(register);
    let assert_complete = |lists: &[&Value], pointer: &str| {
        let tasks = lists.iter().flat_map(|list| items(list));
        let ids: Vec<&str> = tasks
            .map(|task| text(task.pointer(pointer).unwrap()))
            .collect();
        assert_eq!(
            (ids.len(), BTreeSet::from_iter(&ids).len()),
            (N_TASKS, N_TASKS)
        );
    };
    let frameworks = &c.endpoint("/state")["frameworks"];
    assert_eq!(items(frameworks).len(), 2);
    assert_complete(&[&frameworks[0]["tasks"], &frameworks[1]["tasks"]], "/id");
    let pages = [0, 3000].map(|offset| c.endpoint(&format!("/tasks?limit=3000&offset={offset}")));
    assert_complete(&[&pages[0]["tasks"], &pages[1]["tasks"]], "/id");
    assert_eq!(items(&c.endpoint("/tasks")["tasks"]).len(), 100);
    assert_eq!(
        c.endpoint("/state-summary")["slaves"][0]["TASK_RUNNING"],
        N_TASKS
    );
    let state = &c.watch().next("SUBSCRIBED")["get_state"];
    assert_complete(&[&state["get_tasks"]["tasks"]], "/task_id/value");
    c.via = TestTransport::Protobuf;
    assert_complete(&[&c.get("GET_TASKS")["tasks"]], "/task_id/value");
}
