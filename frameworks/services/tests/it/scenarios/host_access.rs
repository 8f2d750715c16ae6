//! Bind mounts that some or all agents refuse.

use std::fs;
use std::path::Path;

use allotment_services::compose::{ComposeError, GroupStorage, Imported};
use serde_json::{Value, json};

use super::data::{apps_of, cluster, convert, deploy, hosts_of, put, storage};
use crate::common::{AGENT, ServicesScenario};

const STRICT: &str = "allot.host_access:capabilities=0";

#[test]
fn an_app_starts_only_where_its_host_paths_are_allowed() {
    let mut w = cluster(&[STRICT]);
    deploy(
        &mut w,
        "services: {db: {image: x, volumes: ['/srv/pg:/data']}}",
    );
    w.settle();
    let why = w.why("/shop/db");
    assert_eq!(
        (w.tasks.len(), &why["headline"]),
        (0, &json!("No agent allows the host path /srv/pg."))
    );
    w.add_agent("a5", AGENT, &[&format!("{STRICT},path=/srv")]);
    w.run_for(2);
    assert_eq!(hosts_of(&w, "db"), [("a5".to_owned(), 1)].into());
}

/// The group's storage in a cluster whose agents allow these paths.
fn allowing(w: &ServicesScenario, paths: &[&Path]) -> GroupStorage {
    let mut present = json!(storage(w));
    present["allowedPaths"] = json!(paths);
    serde_json::from_value(present).unwrap()
}

fn import(
    mounts: &[&str],
    directory: &Path,
    present: &GroupStorage,
) -> Result<Imported, ComposeError> {
    convert(
        &format!(
            "services: {{web: {{image: x, volumes: {}}}}}",
            json!(mounts)
        ),
        directory,
        present,
    )
}

fn is_bind(imported: &Imported) -> bool {
    imported.group["apps"][0]["container"]["volumes"][0]["hostPath"].is_string()
}

#[test]
fn a_refused_relative_bind_is_replaced_unless_that_would_hide_data() {
    let project = tempfile::tempdir().unwrap();
    let (project, w) = (project.path(), cluster(&[]));
    for (path, len) in [
        ("nginx.conf", 9),
        ("conf/a/b.conf", 9),
        ("new/.gitkeep", 0),
        ("pg/PG_VERSION", 2),
        ("acme.json", 0),
        ("big", 70_000),
    ] {
        fs::create_dir_all(project.join(path).parent().unwrap()).unwrap();
        fs::write(project.join(path), "x".repeat(len)).unwrap();
    }
    fs::write(project.join("app.db"), "SQLite format 3\0").unwrap();
    std::os::unix::fs::symlink("/mnt/absent", project.join("link")).unwrap();
    for (mount, note, secret) in [
        (
            "./nginx.conf:/etc/nginx.conf",
            "sent as a read-only config",
            "/shop/files/nginx.conf",
        ),
        (
            "./conf/:/etc/conf:ro",
            "sent as read-only configs",
            "/shop/files/conf__a__b.conf",
        ),
        ("./data:/data", "becomes the named volume shop_dir.data", ""),
        ("./new:/data", "becomes the named volume shop_dir.new", ""),
        (
            "../my data:/data",
            "becomes the named volume shop_dir._upmy_20data",
            "",
        ),
        (
            "./pg:/data",
            "not sent, because it has files and is writable",
            "",
        ),
        ("./acme.json:/acme.json", "not sent", ""),
        ("./big:/big:ro", "not sent", ""),
        (
            "./app.db:/app.db",
            "not sent, because it is a writable SQLite",
            "",
        ),
        ("./link:/data", "not sent, because it cannot be read", ""),
    ] {
        let imported = import(&[mount], project, &allowing(&w, &[])).unwrap();
        assert!(
            imported.notes.iter().any(|it| it.contains(note)),
            "{mount}: {:?}",
            imported.notes
        );
        assert_eq!(
            String::from_iter(imported.secrets.keys().cloned()),
            secret,
            "{mount}"
        );
        assert_eq!(is_bind(&imported), note.starts_with("not sent"), "{mount}");
        put(&mut cluster(&[]), &apps_of(imported));
        for present in [
            allowing(&w, &[project.parent().unwrap()]),
            GroupStorage::default(),
        ] {
            assert!(
                is_bind(&import(&[mount], project, &present).unwrap()),
                "{mount}"
            );
        }
    }
    assert!(is_bind(
        &import(&["/srv/absent:/data"], project, &allowing(&w, &[])).unwrap()
    ));
    let nested = import(
        &["./data:/data", "./data/wal:/wal"],
        project,
        &allowing(&w, &[]),
    );
    assert!(
        matches!(nested, Err(ComposeError::NestedBinds { .. })),
        "{nested:?}"
    );
}

#[test]
fn a_mount_that_works_keeps_its_form_when_the_agents_change() {
    let project = tempfile::tempdir().unwrap();
    let project = project.path();
    fs::write(project.join("a.conf"), "x").unwrap();
    let (allowed, mounts) = ([project], ["./data:/data", "./a.conf:/a.conf:ro"]);
    for (first, later) in [(&allowed[..], &[][..]), (&[], &allowed)] {
        let mut w = cluster(&[]);
        let apps = |w: &ServicesScenario, paths| -> Value {
            apps_of(import(&mounts, project, &allowing(w, paths)).unwrap())
        };
        let before = apps(&w, first);
        put(&mut w, &before);
        w.settle();
        assert_eq!(apps(&w, later), before);
        w.ask("DELETE", "/v2/apps/shop/web", "");
        w.settle();
        let data = if first.is_empty() {
            "shop_dir.data:/data"
        } else {
            "/data\",\"mode\":\"RW"
        };
        assert!(
            apps(&w, later).to_string().contains(data),
            "{}",
            apps(&w, later)
        );
    }
}
