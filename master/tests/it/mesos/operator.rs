//! The reads and the event stream of the operator API.

use super::harness::*;

#[test]
fn the_master_describes_itself() {
    in_both_encodings(|c| {
        assert_eq!(c.get("GET_HEALTH"), json!({"healthy": true}));
        assert_eq!(c.get("GET_VERSION")["version_info"]["version"], "1.11.0");
        let port: u16 = c.address.split_once(':').unwrap().1.parse().unwrap();
        assert_like(
            &c.get("GET_MASTER"),
            json!({"start_time": ANY, "elected_time": ANY,
            "master_info": {"id": ANY, "ip": 0x0100_007f, "port": port, "hostname": "127.0.0.1",
                "pid": format!("master@{}", c.address), "version": "1.11.0",
                "address": {"ip": "127.0.0.1", "port": port}, "capabilities": [
                    {"type": "AGENT_UPDATE"}, {"type": "AGENT_DRAINING"}, {"type": "QUOTA_V2"}]}}),
        );
        let flags = &c.get("GET_FLAGS")["flags"];
        assert_eq!(find(flags, "/name", "allocation_interval")["value"], "20ms");
        let metrics = &c.get("GET_METRICS")["metrics"];
        assert_eq!(find(metrics, "/name", "master/elected")["value"], 1.0);
    });
}

/// The level belongs to the process, so this is one test.
#[test]
fn a_logging_level_returns_to_zero_after_its_duration() {
    for via in [TestTransport::Json, TestTransport::Protobuf] {
        let c = MesosTestCluster::start(via, |_| {});
        c.ok(
            "SET_LOGGING_LEVEL",
            json!({"level": 1, "duration": {"nanoseconds": i64::MAX}}),
        );
        assert_eq!(c.get("GET_LOGGING_LEVEL")["level"], 1);
        c.http("GET /logging/toggle?level=2&duration=10ms", &[], b"")
            .is(200, "");
        c.until("GET_LOGGING_LEVEL", json!({"level": 0}));
    }
}

#[test]
fn a_master_has_no_files() {
    in_both_encodings(|c| {
        c.call("LIST_FILES", json!({"path": "/"})).is(404, "");
        c.call("READ_FILE", json!({"path": "/master/log", "offset": 0}))
            .is(404, "");
    });
}

#[test]
fn an_operator_call_without_its_body_names_the_field() {
    in_both_encodings(|c| {
        let kinds = "SET_LOGGING_LEVEL LIST_FILES READ_FILE UPDATE_WEIGHTS RESERVE_RESOURCES \
            UNRESERVE_RESOURCES CREATE_VOLUMES DESTROY_VOLUMES GROW_VOLUME SHRINK_VOLUME \
            UPDATE_MAINTENANCE_SCHEDULE START_MAINTENANCE STOP_MAINTENANCE DRAIN_AGENT \
            DEACTIVATE_AGENT REACTIVATE_AGENT UPDATE_QUOTA SET_QUOTA REMOVE_QUOTA TEARDOWN \
            MARK_AGENT_GONE";
        for kind in kinds.split(' ') {
            c.call(kind, NONE).is(400, &kind.to_lowercase());
        }
        c.call("UNKNOWN", NONE).is(501, "");
    });
}

#[test]
fn get_agents_shows_total_allocated_and_offered_resources() {
    in_both_encodings(|c| {
        let (agent, mut f) = c.running();
        f.revived_offer();
        let listed = &c.get("GET_AGENTS")["agents"][0];
        assert_like(
            listed,
            json!({"agent_info": {"id": agent.id, "hostname": "node1"},
            "active": true, "deactivated": false, "version": "1.11.0", "registered_time": ANY,
            "reregistered_time": null, "pid": format!("slave(1)@127.0.0.1:{}", agent_port())}),
        );
        assert_eq!(amounts(&listed["total_resources"]), ALL);
        assert_eq!(amounts(&listed["allocated_resources"]), "cpus:1 mem:32");
        assert_eq!(
            amounts(&listed["offered_resources"]),
            "cpus:3 disk:1024 mem:992"
        );
        find(&listed["capabilities"], "/type", "MULTI_ROLE");
    });
}

#[test]
fn an_agent_is_listed_as_recovered_until_it_registers_again() {
    in_both_encodings(|c| {
        let agent = c.agent();
        c.restart();
        assert_like(
            &c.get("GET_AGENTS"),
            json!({"agents": null, "recovered_agents": [{"id": agent.id}]}),
        );
        let recovered = json!({"slaves": [], "recovered_slaves": [{"id": agent.id["value"]}]});
        assert_like(&c.endpoint("/slaves"), recovered);
        let _agent = c.agent_returns(&agent.id, &NONE, &[]);
        let registered = json!({"agents": [{"reregistered_time": ANY}], "recovered_agents": null});
        assert_like(&c.get("GET_AGENTS"), registered);
    });
}

#[test]
fn get_frameworks_shows_offers_and_resources() {
    in_both_encodings(|c| {
        let (agent, mut f) = c.running();
        let offer = f.revived_offer();
        let listed = &c.get("GET_FRAMEWORKS")["frameworks"][0];
        assert_like(
            listed,
            json!({"framework_info": patched(&info(), json!({"id": f.id})),
            "active": true, "connected": true, "recovered": false, "registered_time": ANY,
            "offers": [{"id": offer["id"], "agent_id": agent.id, "hostname": "node1"}]}),
        );
        assert_eq!(amounts(&listed["allocated_resources"]), "cpus:1 mem:32");
        assert_eq!(
            amounts(&listed["offered_resources"]),
            amounts(&offer["resources"])
        );
    });
}

#[test]
fn get_tasks_lists_a_task_as_completed_when_its_end_is_acknowledged() {
    in_both_encodings(|c| {
        let (mut agent, mut f) = c.pair();
        let labels = json!({"labels": [{"key": "k", "value": "v"}]});
        let task = patched(&task("t", &agent.id), json!({"labels": labels}));
        f.run_task(&mut agent, task);
        agent.report(&f.id, "t", "TASK_FINISHED");
        let status = f.update("t", "TASK_FINISHED");
        let expected = json!([{"name": "t", "task_id": id("t"), "framework_id": f.id,
            "agent_id": agent.id, "state": "TASK_FINISHED", "labels": labels, "executor_id": null,
            "resources": resources("cpus:1 mem:32"),
            "statuses": [{"state": "TASK_RUNNING"}, {"state": "TASK_FINISHED"}]}]);
        let tasks = c.get("GET_TASKS");
        assert_like(&tasks, json!({"tasks": expected, "completed_tasks": null}));
        assert_like(
            &tasks["tasks"][0],
            json!({
            "status_update_state": "TASK_FINISHED", "status_update_uuid": status["uuid"]}),
        );
        f.acknowledge(&status);
        assert_like(
            &c.get("GET_TASKS"),
            json!({"tasks": null, "completed_tasks": expected}),
        );
    });
}

#[test]
fn get_state_combines_tasks_executors_frameworks_and_agents() {
    in_both_encodings(|c| {
        let (mut agent, mut f) = c.pair();
        let task = executor_task("t", &agent.id);
        f.run_task(&mut agent, task);
        let state = c.get("GET_STATE");
        assert_like(
            &state,
            json!({"get_tasks": {"tasks": [{"executor_id": id("e")}]},
            "get_executors": {"executors": [{"agent_id": agent.id,
                "executor_info": patched(&executor(), json!({"framework_id": f.id}))}]}}),
        );
        for kind in ["GET_TASKS", "GET_EXECUTORS", "GET_FRAMEWORKS", "GET_AGENTS"] {
            assert_eq!(state[kind.to_lowercase()], c.get(kind));
        }
    });
}

#[test]
fn get_roles_lists_roles_with_frameworks_weights_or_reservations_and_their_ancestors() {
    in_both_encodings(|c| {
        let (_agent, f) = c.running();
        let _other = c.agent_with(json!({"resources": resources("cpus(db):1")}));
        c.ok(
            "UPDATE_WEIGHTS",
            json!({"weight_infos": [{"role": "a/b", "weight": 2}]}),
        );
        let roles = c.get("GET_ROLES");
        assert_like(
            &roles,
            json!({"roles": [{"name": "a", "weight": 1}, {"name": "a/b", "weight": 2},
            {"name": "db", "frameworks": null}, {"name": "web", "frameworks": [f.id]}]}),
        );
        assert_eq!(amounts(&roles["roles"][3]["resources"]), "cpus:1 mem:32");
    });
}

#[test]
fn the_event_stream_starts_with_the_state_and_has_heartbeats() {
    in_both_encodings(|c| {
        let _peers = c.running();
        let mut events = c.watch();
        let subscribed = events.next("SUBSCRIBED");
        assert_eq!(subscribed["get_state"], c.get("GET_STATE"));
        assert_eq!(subscribed["heartbeat_interval_seconds"], 0.05);
        events.next("HEARTBEAT");
        events.next("HEARTBEAT");
    });
}

#[test]
fn the_event_stream_reports_agents() {
    in_both_encodings(|c| {
        let mut events = c.watch();
        events.next("SUBSCRIBED");
        let agent = c.agent();
        let added = &events.next("AGENT_ADDED")["agent"];
        assert_like(
            added,
            json!({"agent_info": {"id": agent.id}, "active": true}),
        );
        assert_eq!(amounts(&added["total_resources"]), ALL);
        c.ok("MARK_AGENT_GONE", json!({"agent_id": agent.id}));
        assert_eq!(events.next("AGENT_REMOVED"), json!({"agent_id": agent.id}));
    });
}

#[test]
fn the_event_stream_removes_an_unreachable_agent_and_adds_it_when_it_returns() {
    let c = MesosTestCluster::start(TestTransport::Json, short_agent_timeout);
    let (agent, mut events) = (c.agent(), c.watch());
    events.next("SUBSCRIBED");
    let agent_id = agent.disconnect();
    assert_eq!(events.next("AGENT_REMOVED")["agent_id"], agent_id);
    let _agent = c.agent_returns(&agent_id, &NONE, &[]);
    assert_eq!(
        events.next("AGENT_ADDED")["agent"]["agent_info"]["id"],
        agent_id
    );
}

#[test]
fn the_event_stream_reports_frameworks() {
    in_both_encodings(|c| {
        let mut events = c.watch();
        events.next("SUBSCRIBED");
        let mut f = c.framework(info());
        assert_like(
            &events.next("FRAMEWORK_ADDED"),
            json!({"framework": {
            "framework_info": {"id": f.id}, "active": true, "connected": true}}),
        );
        f.call("UPDATE_FRAMEWORK", f.updated(json!({"name": "new"})));
        assert_eq!(
            events.next("FRAMEWORK_UPDATED")["framework"]["framework_info"]["name"],
            "new"
        );
        let framework_id = f.disconnect();
        assert_eq!(
            events.next("FRAMEWORK_UPDATED")["framework"]["connected"],
            false
        );
        let f = c.framework_returns(&framework_id);
        assert_eq!(
            events.next("FRAMEWORK_UPDATED")["framework"]["connected"],
            true
        );
        f.post(202, "TEARDOWN", NONE);
        assert_eq!(
            events.next("FRAMEWORK_REMOVED")["framework_info"]["id"],
            framework_id
        );
    });
}

#[test]
fn the_event_stream_reports_tasks_to_each_subscriber() {
    in_both_encodings(|c| {
        let (mut agent, mut f) = c.pair();
        let mut streams = [c.watch(), c.watch()];
        for events in &mut streams {
            events.next("SUBSCRIBED");
        }
        f.run(&mut agent, "t");
        f.advance(&mut agent, "t", "TASK_FAILED");
        for events in &mut streams {
            assert_like(
                &events.next("TASK_ADDED"),
                json!({"task": {"task_id": id("t"),
                "framework_id": f.id, "agent_id": agent.id, "state": "TASK_STAGING"}}),
            );
            for state in ["TASK_RUNNING", "TASK_FAILED"] {
                assert_like(
                    &events.next("TASK_UPDATED"),
                    json!({"framework_id": f.id,
                    "state": state, "status": {"task_id": id("t"), "state": state}}),
                );
            }
        }
    });
}

#[test]
fn a_removed_frameworks_tasks_are_reported_as_killed_once_and_before_its_removal() {
    in_both_encodings(|c| {
        let (mut agent, f) = c.running();
        let mut events = c.watch();
        events.next("SUBSCRIBED");
        f.post(202, "TEARDOWN", NONE);
        let killed =
            json!({"state": "TASK_KILLED", "status": {"reason": "REASON_FRAMEWORK_REMOVED"}});
        assert_like(&events.next("TASK_UPDATED"), killed);
        events.next("FRAMEWORK_REMOVED");
        let completed = json!({"tasks": null, "completed_tasks": [{"state": "TASK_KILLED"}]});
        assert_like(&c.get("GET_TASKS"), completed);
        let update = agent.update(&f.id, "t", "TASK_KILLED");
        agent.send("update", update);
        let _next = c.framework(info());
        events.next("FRAMEWORK_ADDED");
    });
}

#[test]
fn no_response_or_event_contains_a_secret() {
    in_both_encodings(|c| {
        let (mut agent, mut f) = c.pair();
        let mut events = c.watch();
        events.next("SUBSCRIBED");
        c.put_secret("/db", "hunter2");
        let inline = json!({"type": "VALUE", "value": {"data": base64(b"hunter2")}});
        let reference = json!({"type": "REFERENCE", "reference": {"name": "/db"}});
        let command = json!({"value": "true", "environment": {"variables": [
            {"name": "A", "type": "SECRET", "secret": inline},
            {"name": "B", "type": "SECRET", "secret": reference}]}});
        let container = json!({"type": "MESOS", "volumes": [
            {"mode": "RO", "container_path": "key", "source": {"type": "SECRET", "secret": reference}}],
            "mesos": {"image": {"type": "DOCKER", "docker": {"name": "app", "config": inline}}}});
        let credential = json!({"container": {"mesos": {"image": {"docker": {"config": null,
            "credential": {"principal": "user", "secret": "hunter2"}}}}}});
        let secrets = json!({"command": command, "container": container});
        let health = json!({"health_check": {"type": "COMMAND", "command": command}});
        let mut seen = String::new();
        for task in [
            patched(&patched(&task("t", &agent.id), secrets.clone()), health),
            patched(
                &executor_task("u", &agent.id),
                json!({"executor": patched(&secrets, credential)}),
            ),
        ] {
            f.run_task(&mut agent, task);
            seen += &events.next("TASK_ADDED").to_string();
            seen += &events.next("TASK_UPDATED").to_string();
        }
        f.advance(&mut agent, "t", "TASK_FINISHED");
        seen += &c.watch().next("SUBSCRIBED").to_string();
        for kind in ["GET_STATE", "GET_TASKS", "GET_EXECUTORS"] {
            seen += &c.get(kind).to_string();
        }
        for path in ["/state", "/tasks", "/frameworks"] {
            seen += &c.endpoint(path).to_string();
        }
        assert!(seen.contains(r#""name":"app""#), "{seen}");
        assert!(
            !seen.contains("hunter2") && !seen.contains(&base64(b"hunter2")),
            "{seen}"
        );
    });
}
