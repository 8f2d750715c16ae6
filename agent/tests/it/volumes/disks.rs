//! PATH and MOUNT disks and resized volumes, with real tasks.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use allotment_agent::{AgentConfig, DeclaredResources};
use allotment_proto::convert::{resources_from_wire, resources_to_wire};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::agent_info::Feature;
use allotment_types::Resources;
use serde_json::{Value, json};

use super::{reserved, resources};
use crate::support::{AgentTestCluster, TestIsolation, config, modes, shell, until};

fn disk(kind: &str, root: &Path, size: u32) -> Value {
    let source = json!({"type": kind, kind.to_lowercase(): {"root": root}});
    json!({"name": "disk", "type": "SCALAR", "scalar": {"value": size}, "disk": {"source": source}})
}

fn declared(disks: &[Value]) -> Result<DeclaredResources, allotment_agent::ResourcesFlagError> {
    allotment_agent::resources(&json!(disks).to_string())
}

fn total_of(c: &AgentTestCluster) -> Resources {
    resources_from_wire(&c.registered.agent.resources).unwrap()
}

/// A volume `data` on the agent's only disk, and the agent's total with it.
fn with_volume(c: &AgentTestCluster, size: u32) -> (Resources, Resources) {
    let all = total_of(c).declared();
    let (_, lot, _) = all
        .iter()
        .find(|(name, ..)| name.as_str() == "disk")
        .unwrap();
    let volume = reserved(&format!("disk:{size}"))
        .relotted(|own| own.with(|info| info.disk = lot.disk().cloned()))
        .as_volume("data", "data", None);
    let total = all.minus(&volume.declared()).plus(&volume);
    (volume, total)
}

async fn apply(c: &AgentTestCluster, total: &Resources) {
    let total = resources_to_wire(total, None);
    let apply = MasterMessageKind::ApplyResources(allot::ApplyResources { total });
    c.master.send(apply).await;
}

async fn output(c: &mut AgentTestCluster, id: &str, volume: &Resources, line: &str) -> String {
    let mut task = shell(id, line);
    task.resources
        .extend(resources_to_wire(volume, Some("web")));
    c.master.launch(vec![task]).await;
    let end = c.master.end(id).await;
    assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
    c.stdout(id)
}

async fn start(mode: TestIsolation, own: &DeclaredResources) -> AgentTestCluster {
    AgentTestCluster::with(mode, |config| {
        config.resources = own.clone();
        config.tasks_outlive_agent = true;
    })
    .await
}

async fn restart(
    mut c: AgentTestCluster,
    mode: TestIsolation,
    own: &DeclaredResources,
) -> AgentTestCluster {
    let again = AgentConfig {
        resources: own.clone(),
        tasks_outlive_agent: true,
        ..config(mode, &c.master.url, c.work_dir())
    };
    c.agent.leave().await;
    c.agent = allotment_agent::start(again).await.unwrap();
    c.registered = c.master.registration().await;
    c
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_on_a_dedicated_disk_lasts_until_it_is_destroyed() {
    for mode in modes() {
        for (kind, size, below) in [
            ("PATH", 40, "volumes/roles/eng web/data"),
            ("MOUNT", 100, ""),
        ] {
            let top = tempfile::tempdir().unwrap();
            let (root, outside) = (top.path().join("disk"), top.path().join("outside"));
            fs::create_dir_all(root.join("lost+found")).unwrap();
            fs::create_dir(&outside).unwrap();
            fs::write(outside.join("file"), "").unwrap();
            let own = declared(&[disk(kind, &root, 100)]).unwrap();
            let mut c = start(mode, &own).await;
            // As in Mesos, a declared disk turns off the detection of the root disk.
            assert_eq!(total_of(&c).disk().whole(), 100);
            let (volume, total) = with_volume(&c, size);
            apply(&c, &total).await;
            output(&mut c, "write", &volume, "echo rows > data/table").await;
            let directory = root.join(below);
            assert_eq!(fs::read(directory.join("table")).unwrap(), b"rows\n");

            let mut c = restart(c, mode, &own).await;
            assert_eq!(total_of(&c), total);
            let read = output(&mut c, "read", &volume, "cat data/table").await;
            assert_eq!(read, "rows\n");

            fs::create_dir_all(directory.join("lost+found")).unwrap();
            for link in ["link", "lost+found/link"] {
                symlink(&outside, directory.join(link)).unwrap();
            }
            apply(&c, &total.declared()).await;
            // The agent starts nothing before it has destroyed the volume.
            output(&mut c, "after", &Resources::EMPTY, "true").await;
            until("the files are gone", || {
                !directory.join("table").exists() && !directory.join("link").exists()
            })
            .await;
            assert_eq!(directory.exists(), kind == "MOUNT");
            assert_eq!(fs::read_dir(root.join("lost+found")).unwrap().count(), 0);
            assert!(outside.join("file").exists());
            c.agent.stop().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resized_volume_keeps_its_data() {
    let root = tempfile::tempdir().unwrap();
    let on_path = declared(&[disk("PATH", root.path(), 100)]).unwrap();
    for own in [
        DeclaredResources::exactly(resources("cpus:1; mem:512; disk:100")),
        on_path,
    ] {
        let mut c = start(TestIsolation::Plain, &own).await;
        let features = &c.registered.agent.features;
        assert!(features.contains(&Feature::ResizeVolume.into()));
        let mut expected = String::new();
        for size in [40, 100, 10] {
            let (volume, total) = with_volume(&c, size);
            apply(&c, &total).await;
            expected.push_str(&format!("{size}\n"));
            let line = format!("echo {size} >> data/log; cat data/log");
            let id = format!("t{size}");
            assert_eq!(output(&mut c, &id, &volume, &line).await, expected);
            c = restart(c, TestIsolation::Plain, &own).await;
            assert_eq!(total_of(&c), total);
        }
        c.agent.stop().await;
    }
}

#[test]
fn a_dedicated_disk_does_not_raise_the_sandbox_limit() {
    let root = tempfile::tempdir().unwrap();
    let own = declared(&[disk("PATH", root.path(), 100)]).unwrap();
    let mut task = shell("t", "true");
    let asked = own.completed(&Resources::EMPTY).plus(&resources("disk:2"));
    task.resources = resources_to_wire(&asked, None);
    let confinement = allotment_agent::internal::core::Confinement::for_task(&task).unwrap();
    assert_eq!(confinement.disk_limit_bytes, Some(2 << 20));
}

#[tokio::test]
async fn an_agent_does_not_start_with_a_disk_that_it_cannot_use() {
    let top = tempfile::tempdir().unwrap();
    let at = |name: &str| top.path().join(name);
    for name in ["a/b", "empty", "agent/inside"] {
        fs::create_dir_all(at(name)).unwrap();
    }
    fs::write(at("a/file"), "precious").unwrap();
    symlink(at("empty"), at("alias")).unwrap();
    let (path, mount) = (|n| disk("PATH", &at(n), 1), |n| disk("MOUNT", &at(n), 1));
    for (disks, expected) in [
        (vec![path("missing")], "missing cannot be opened"),
        (vec![mount("a/file")], "is not a directory"),
        (vec![disk("PATH", "relative".as_ref(), 1)], "absolute"),
        (vec![disk("PATH", &at("a"), 0)], "size 0"),
        (vec![mount("empty"), mount("empty")], "listed twice"),
        (
            vec![mount("empty"), path("alias")],
            "overlaps the PATH disk",
        ),
        (vec![mount("")], "overlaps the work directory"),
        (vec![path("agent/inside")], "overlaps the work directory"),
        (vec![mount("a")], "contains files"),
    ] {
        let error = match declared(&disks) {
            Err(error) => error.to_string(),
            Ok(resources) => {
                let config = AgentConfig {
                    resources,
                    ..config(TestIsolation::Plain, "http://127.0.0.1:1", at("agent"))
                };
                let started = allotment_agent::start(config).await;
                format!("{:#}", anyhow::Error::from(started.err().unwrap()))
            }
        };
        assert!(error.contains(expected), "{expected}: {error}");
    }
    assert!(at("a/file").exists());
}
