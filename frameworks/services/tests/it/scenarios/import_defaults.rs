//! What an import does with missing keys and with images, where Compose has no counterpart: earlier
//! imports, registries that fail, and replacements that cannot start.

use std::path::Path;

use allotment_framework_sdk::api::TaskState;
use allotment_services::compose::Imported;
use serde_json::{Value, json};

use super::data::{apps_of, cluster, convert, deploy, put, storage, tasks_of};
use crate::common::{AGENT, ServicesScenario};

const DB: &str = "services: {db: {image: x}}";

fn with_volume() -> Value {
    json!({ "found": { "volumes": ["/data"], "check": null } })
}

/// Converts a file whose images all have the answer `lookup`.
fn import(
    w: &ServicesScenario,
    file: &str,
    lookup: &Value,
    is_forced: bool,
) -> Result<Imported, String> {
    let mut present = json!(storage(w));
    present["images"] = json!({ "x": lookup, "y": lookup });
    present["isForced"] = is_forced.into();
    let present = serde_json::from_value(present).unwrap();
    convert(file, Path::new("/srv/shop"), &present).map_err(|it| it.to_string())
}

fn run(w: &mut ServicesScenario, imported: Result<Imported, String>) {
    put(w, &apps_of(imported.unwrap()));
    w.settle();
}

#[test]
fn only_a_file_for_swarm_restarts_a_service_by_default() {
    for (keys, dialect, n_after_exit) in [
        (
            "deploy: {replicas: 1, placement: {}}",
            "Docker Compose's",
            0,
        ),
        ("restart: unless-stopped", "Docker Compose's", 1),
        (
            "deploy: {restart_policy: {delay: 1s}}",
            "Docker Compose's",
            1,
        ),
        ("deploy: {update_config: {delay: 1s}}", "Swarm's", 1),
    ] {
        let (mut w, file) = (
            cluster(&[]),
            format!("services: {{db: {{image: x, {keys}}}}}"),
        );
        let imported = import(&w, &file, &with_volume(), false);
        let notes = &imported.as_ref().unwrap().notes;
        assert!(notes.iter().any(|it| it.contains(dialect)), "{notes:?}");
        run(&mut w, imported);
        w.update(&tasks_of(&w, "db")[0], TaskState::TaskFailed);
        w.run_for(10);
        w.settle();
        assert_eq!(tasks_of(&w, "db").len(), n_after_exit, "{keys}");
    }
}

#[test]
fn an_import_starts_only_the_instances_that_have_ended() {
    let (mut w, file) = (cluster(&[]), "services: {db: {image: x, scale: 2}}");
    deploy(&mut w, file);
    w.settle();
    for _ in 0..2 {
        let before = tasks_of(&w, "db");
        w.run_for(10);
        w.update(&before[0], TaskState::TaskFailed);
        w.run_for(10);
        assert_eq!(tasks_of(&w, "db"), before[1..]);
        deploy(&mut w, file);
        w.run_for(10);
        w.settle();
        let after = tasks_of(&w, "db");
        assert!(after.len() == 2 && after.contains(&before[1]), "{after:?}");
    }
}

#[test]
fn an_update_that_crashes_before_it_is_healthy_leaves_the_old_instance_running() {
    let file = |image| format!("services: {{db: {{image: {image}, healthcheck: {{test: ok}}}}}}");
    let mut w = cluster(&[]);
    deploy(&mut w, &file("x"));
    w.settle();
    let old = tasks_of(&w, "db").remove(0);
    w.report_health(&old, true, "");
    deploy(&mut w, &file("y"));
    for _ in 0..3 {
        w.run_for(10);
        w.settle();
        let new = tasks_of(&w, "db").into_iter().find(|it| *it != old);
        w.update(&new.unwrap(), TaskState::TaskFailed);
    }
    assert!(w.kills().is_empty() && w.running().contains(&old));
}

#[test]
fn a_task_of_an_earlier_import_gets_the_new_grace_period() {
    let mut w = cluster(&[]);
    let mut earlier = apps_of(import(&w, DB, &json!({ "failed": "" }), false).unwrap());
    earlier[0]
        .as_object_mut()
        .unwrap()
        .remove("taskKillGracePeriodSeconds");
    put(&mut w, &earlier);
    w.settle();
    for (file, grace) in [(DB, Some(10)), ("services: {db: {image: y}}", None)] {
        deploy(&mut w, file);
        w.settle();
        assert_eq!(w.last_kill_grace.map(|it| it.as_secs()), grace);
    }
}

#[test]
fn the_volume_of_an_image_is_named_before_it_is_emptied_and_outlives_an_outage() {
    let mut w = cluster(&[]);
    deploy(&mut w, DB);
    w.settle();
    let error = import(&w, DB, &with_volume(), false).unwrap_err();
    assert!(
        error.contains("allot task exec /shop/db -- tar c -C /data ."),
        "{error}"
    );
    let forced = import(&w, DB, &with_volume(), true);
    run(&mut w, forced);
    let before = tasks_of(&w, "db");
    for lookup in [with_volume(), json!({ "failed": "no response" })] {
        let imported = import(&w, DB, &lookup, false);
        run(&mut w, imported);
        assert_eq!((tasks_of(&w, "db"), w.n_volumes()), (before.clone(), 1));
    }
}

#[test]
fn a_service_with_data_does_not_stop_for_a_missing_image() {
    let file = |image| format!("services: {{db: {{image: {image}, volumes: ['/srv/db:/data']}}}}");
    let (mut w, missing) = (cluster(&[]), json!({ "missing": "no such tag" }));
    let first = import(&w, &file("x"), &missing, false);
    run(&mut w, first);
    assert!(import(&w, &file("x"), &missing, false).is_ok());
    let error = import(&w, &file("y"), &missing, false).unwrap_err();
    assert!(
        error.contains("an image that exists (no such tag)"),
        "{error}"
    );
    assert!(import(&w, &file("y"), &missing, true).is_ok());
}

#[test]
fn the_options_of_a_driver_never_hide_data_or_give_an_empty_directory() {
    let file = |options| {
        format!(
            "services: {{db: {{image: x, volumes: ['d:/data']}}}}\nvolumes: {{d: {{driver_opts: {options}}}}}"
        )
    };
    let (bind, nfs) = (
        file("{type: none, o: bind, device: /srv/db}"),
        file("{type: nfs, o: 'addr=files,soft', device: ':/db'}"),
    );
    let mut w = cluster(&[]);
    let first_volume = |w: &ServicesScenario, file| {
        import(w, file, &with_volume(), false)
            .map(|it| it.group["apps"][0]["container"]["volumes"][0].clone())
    };
    assert_eq!(first_volume(&w, &bind).unwrap()["hostPath"], "/srv/db");
    assert_eq!(
        first_volume(&w, &nfs).unwrap()["external"]["name"],
        "shop_d"
    );
    let refusing = serde_json::from_value(json!({ "nfsExports": "" })).unwrap();
    let refusal = convert(&nfs, Path::new("/srv/shop"), &refusing).unwrap_err();
    assert!(refusal.to_string().contains("--nfs-volumes files:/db"));
    deploy(&mut w, &file("{}"));
    w.settle();
    for file in [&bind, &nfs] {
        let imported = import(&w, file, &with_volume(), false).unwrap();
        assert!(imported.group.to_string().contains("shop_d:/data"));
    }
}

#[test]
fn an_nfs_volume_goes_to_an_agent_that_allows_it_and_has_one_writer() {
    let file = |volume| {
        format!("services: {{db: {{image: x, volumes: ['d:/data']}}}}\nvolumes: {{d: {volume}}}")
    };
    let nfs = |options, path| {
        file(format!(
            "{{driver_opts: {{type: nfs, o: '{options}', device: ':{path}'}}}}"
        ))
    };
    let mut w = cluster(&[]);
    w.add_agent("a5", AGENT, &["allot.nfs_volumes:files:/srv"]);
    let imported = import(
        &w,
        &nfs("addr=files,soft", "/srv/db"),
        &with_volume(),
        false,
    );
    let app = &imported.as_ref().unwrap().group["apps"][0];
    assert_eq!(app["labels"]["ALLOT_DATA"], "exclusive");
    assert_eq!(app["container"]["volumes"].as_array().unwrap().len(), 1);
    run(&mut w, imported);
    assert_eq!(
        Vec::from_iter(super::data::hosts_of(&w, "db").into_keys()),
        ["a5"]
    );
    for (file, cause) in [
        (
            nfs("addr=files", "/srv/other"),
            "files:/srv/db, which has the volume's data",
        ),
        (
            file("{}".to_owned()),
            "files:/srv/db, which has the volume's data",
        ),
        (
            nfs("addr=files,mountaddr=other", "/srv/db"),
            "mountaddr=other",
        ),
    ] {
        let error = import(&w, &file, &with_volume(), false).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn a_key_for_swarm_in_another_service_leaves_the_volume_of_an_image() {
    let mut w = cluster(&[]);
    let imported = import(&w, DB, &with_volume(), false);
    run(&mut w, imported);
    let file = "services: {db: {image: x}, web: {image: y, deploy: {update_config: {delay: 1s}}}}";
    let group = import(&w, file, &with_volume(), false).unwrap().group;
    let is_kept = |n: usize| {
        group["apps"][n]
            .to_string()
            .contains("anonymous-data:/data")
    };
    assert_eq!([is_kept(0), is_kept(1)], [true, false], "{group}");
}
