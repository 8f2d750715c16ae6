//! Persistent volumes on PATH and MOUNT disks.

use allotment_framework_sdk::api::TaskState;
use allotment_services::ServicesConfig;
use allotment_types::Resources;
use allotment_types::resources::DiskSource;
use serde_json::{Value, json};

use crate::common::ServicesScenario;

/// One agent with a root disk of 100 MiB, and these disks, such as `("disk:8", "MOUNT", "/a")`.
fn world(disks: &[(&str, &str, &str)]) -> ServicesScenario {
    let config = ServicesConfig {
        role: "db".parse().unwrap(),
        ..ServicesConfig::default()
    };
    let mut w = ServicesScenario::with(config);
    let mut all = Resources::EMPTY;
    for (size, kind, root) in disks {
        let root = (*root).to_owned();
        let source = Some(match *kind {
            "PATH" => DiskSource::Path { root },
            _ => DiskSource::Mount { root },
        });
        let disk = size.parse::<Resources>().unwrap().relotted(|lot| {
            lot.with(|info| info.disk.get_or_insert_default().source.clone_from(&source))
        });
        all.add(&disk);
    }
    w.add_agent_with(
        "a1",
        "cpus:8; mem:4096; disk:100; ports:[1000-1099]",
        |it| it.resources(&all),
    );
    w
}

fn app(instances: u32, volumes: &[Value]) -> String {
    let volumes = volumes.iter().enumerate().map(
        |(i, volume)| json!({"containerPath": format!("v{i}"), "mode": "RW", "persistent": volume}),
    );
    let container = json!({"type": "MESOS", "volumes": volumes.collect::<Vec<_>>()});
    json!({"id": "/db", "cmd": "serve", "instances": instances, "container": container}).to_string()
}

/// The volumes that are in use, as `PATH ROOT SIZE`.
fn used(w: &ServicesScenario) -> Vec<String> {
    let all = w.tasks.values().flat_map(|live| live.task.resources.iter());
    let mut used: Vec<String> = all
        .filter_map(|(_, lot, size)| {
            let root = lot.disk_source().map_or("root", DiskSource::root);
            Some(format!("{} {root} {size}", lot.volume()?.container_path))
        })
        .collect();
    used.sort();
    used
}

fn assert_all_is_returned(w: &mut ServicesScenario) {
    w.ask("DELETE", "/v2/apps/db", "");
    w.run_for(5);
    assert!(w.is_all_returned());
}

#[test]
fn each_instance_takes_the_smallest_mount_disk_that_suits() {
    let mut w = world(&[
        ("disk:50", "MOUNT", "/small"),
        ("disk:300", "MOUNT", "/a"),
        ("disk(db):200", "MOUNT", "/b"),
        ("disk:900", "MOUNT", "/large"),
        ("disk:200", "PATH", "/path"),
    ]);
    w.post(&app(
        1,
        &[json!({"type": "mount", "size": 100, "maxSize": 500})],
    ));
    w.run_for(2);
    assert_eq!(used(&w), ["v0 /b 200"]);
    w.ask("PATCH", "/v2/apps/db", r#"{"instances":3}"#);
    w.run_for(3);
    assert_eq!(used(&w), ["v0 /a 300", "v0 /b 200"]);
    let why = w.why("/db");
    assert_eq!(
        why["headline"],
        "No agent has an unused MOUNT disk of 100 to 500 MiB."
    );
    assert!(why["lines"].to_string().contains("[MOUNT:/large]:900"));

    for task in w.running() {
        w.update(&task, TaskState::TaskFailed);
    }
    w.restart();
    w.run_for(10);
    assert_eq!(used(&w), ["v0 /a 300", "v0 /b 200"]);
    assert_all_is_returned(&mut w);
}

#[test]
fn constraints_choose_among_path_disks() {
    let mut w = world(&[("disk:100", "PATH", "/ssd0"), ("disk:500", "PATH", "/hdd0")]);
    let on = |operator| json!([["path", operator, "/ssd.*"]]);
    let volumes = [
        json!({"type": "path", "size": 45}),
        json!({"type": "path", "size": 60, "constraints": on("LIKE")}),
        json!({"type": "path", "size": 10, "constraints": on("UNLIKE")}),
        json!({"size": 5}),
    ];
    assert_eq!(w.post(&app(1, &volumes)).status, 201);
    w.run_for(2);
    assert_eq!(
        used(&w),
        ["v0 /hdd0 45", "v1 /ssd0 60", "v2 /hdd0 10", "v3 root 5"]
    );
    let shown = w.get("/v2/apps/db");
    let shown = &shown["app"]["container"]["volumes"];
    assert_eq!(shown[1]["persistent"], volumes[1]);
    assert_all_is_returned(&mut w);
}

#[test]
fn a_pod_gets_a_mount_disk() {
    let mut w = world(&[("disk:300", "MOUNT", "/a")]);
    let pod = json!({"id": "/db",
        "volumes": [{"name": "data", "persistent": {"type": "mount", "size": 100}}],
        "containers": [{"name": "c", "resources": {"cpus": 1, "mem": 64},
            "exec": {"command": {"shell": "serve"}},
            "volumeMounts": [{"name": "data", "mountPath": "data"}]}]});
    assert_eq!(w.ask("POST", "/v2/pods", &pod.to_string()).status, 201);
    w.run_for(2);
    assert_eq!(used(&w), ["data /a 300"]);
}

#[test]
fn a_dedicated_disk_is_not_sandbox_disk() {
    let mut w = world(&[("disk:500", "PATH", "/a"), ("disk:500", "MOUNT", "/b")]);
    w.post(r#"{"id":"/web","cmd":"serve","disk":200}"#);
    w.post(&app(1, &[json!({"size": 200})]));
    w.run_for(2);
    assert!(w.tasks.is_empty());
    assert_eq!(w.why("/web")["verdict"], "fits-no-agent");
}

#[test]
fn an_instance_finds_a_volume_that_an_operator_has_grown() {
    let mut w = world(&[]);
    w.post(&app(1, &[json!({"size": 10})]));
    w.run_for(2);
    w.ask("PATCH", "/v2/apps/db", r#"{"instances":0}"#);
    w.run_for(2);
    let total = w.agent_rows().remove(0).total;
    w.double_volume("a1", &total.filter(|_, lot| lot.volume().is_some()));
    w.ask("PATCH", "/v2/apps/db", r#"{"instances":1}"#);
    w.run_for(2);
    assert_eq!(used(&w), ["v0 root 20"]);
}

#[test]
fn invalid_disk_requirements_are_rejected_by_field() {
    let mut w = world(&[]);
    let constrained = |kind, one| json!({"size": 9, "type": kind, "constraints": [one]});
    for (volume, field) in [
        (json!({"size": 9, "type": "path", "maxSize": 10}), "maxSize"),
        (json!({"size": 9, "type": "mount", "maxSize": 9}), "maxSize"),
        (json!({"size": 9, "profileName": "fast"}), "profileName"),
        (constrained("root", ["path", "LIKE", "a"]), "constraints"),
        (constrained("path", ["rack", "LIKE", "a"]), "constraints"),
        (constrained("path", ["path", "IS", "a"]), "constraints"),
        (constrained("path", ["path", "LIKE", "("]), "constraints(0)"),
    ] {
        let details = w.post(&app(1, &[volume])).body.unwrap()["details"].clone();
        let path = format!("/container/volumes(0)/persistent/{field}");
        assert_eq!(details[0]["path"], path, "{details}");
    }
    w.post(&app(1, &[json!({"size": 9})]));
    w.settle();
    let moved = app(1, &[json!({"size": 9, "type": "path"})]);
    assert_eq!(w.ask("PUT", "/v2/apps/db?force=true", &moved).status, 422);
}
