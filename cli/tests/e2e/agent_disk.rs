//! An agent with a sick disk takes no work, and never runs damaged content.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use allotment_benches::site_test::DamageKind;
use allotment_images::local_image::LocalImageBuilder;
use allotment_images::process::ImageProcess;
use serde_json::json;

use crate::common::{ComponentProcess, E2eCluster, curl, eventually, finish, require_root, text};
use crate::site::NamedProcessCluster;

fn start_agent(cluster: &E2eCluster) -> ComponentProcess {
    let work = cluster.directory.path().join("work");
    let mut agent = ComponentProcess::start(&[
        "agent",
        "--port=0",
        "--hostname=localhost",
        "--resources=cpus:2;mem:512",
        "--min-free-disk=0",
        "--tasks-end-with-agent",
        &format!("--master={}", cluster.url),
        &format!("--work-dir={}", text(&work)),
    ]);
    agent.ready("agent");
    agent
}

fn shell(cluster: &E2eCluster, script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-ec", script]);
    command.current_dir(cluster.directory.path());
    command
}

/// Runs a script when it is dropped, also in a test that fails.
struct Undo(Command);

impl Drop for Undo {
    fn drop(&mut self) {
        let _nothing_to_undo = self.0.status();
    }
}

/// The regular files with contents below a directory of the agent.
fn files_in(cluster: &E2eCluster, directory: &str) -> Vec<PathBuf> {
    let script = format!("find \"$PWD/work/{directory}\" -type f -size +0 | sort");
    let found = finish(&mut shell(cluster, &script)).ok();
    found.lines().map(PathBuf::from).collect()
}

fn flip_a_bit(path: &Path, seed: usize) {
    let mut random = fastrand::Rng::with_seed(seed as u64);
    let at = random.usize(..fs::read(path).unwrap().len());
    DamageKind::FlippedBit
        .apply(path, &[at], &mut random)
        .unwrap();
}

#[test]
fn a_volume_keeps_its_data_whatever_happens_to_the_agents_records() {
    let mut site = NamedProcessCluster::start(true);
    site.add("agent");
    site.add("services");
    site.wait_for(1, "node", "registered");
    let root = site.path("");
    let shell =
        |script: &str| finish(Command::new("sh").args(["-ec", script]).current_dir(&root)).ok();
    shell("cp -a agent/meta before-the-volume; install -m 666 /dev/null ledger");
    let ledger = site.path("ledger");
    let app = json!({
        "id": "/db", "cpus": 0.1, "mem": 32, "backoffSeconds": 0,
        "cmd": format!("echo $MESOS_TASK_ID | tee -a data/rows >> {0}; while [ -e {0} ]; do sleep 1; done", text(&ledger)),
        "container": {"type": "MESOS", "volumes": [{"containerPath": "data", "mode": "RW", "persistent": {"size": 16}}]},
    });
    fs::write(site.path("app.json"), app.to_string()).unwrap();
    site.allot(&["app", "add", "app.json", "--wait"]).ok();
    let mut random = fastrand::Rng::with_seed(0);
    let files = [
        "meta/checkpoint/*.log",
        "meta/containers/*.journal meta/agent.json credentials.pem",
    ];
    let cases = files
        .iter()
        .flat_map(|files| DamageKind::ALL.map(|kind| Some((files, kind))));
    for case in cases.chain([None]) {
        site.take("agent").kill_9();
        if let Some((files, kind)) = case {
            for file in shell(&format!("cd agent; find {files} -size +0")).lines() {
                let path = site.path("agent").join(file);
                let at = random.usize(..fs::read(&path).unwrap().len());
                kind.apply(&path, &[at], &mut random).unwrap();
            }
        } else {
            shell("rm -r agent/meta; cp -a before-the-volume agent/meta");
        }
        site.run("agent", &[]);
        let before = fs::read_to_string(&ledger).unwrap();
        site.allot(&["app", "restart", "/db", "--force"]).ok();
        eventually(&format!("the volume has every row after {case:?}"), || {
            let stored = shell("cat agent/volumes/roles/*/*/rows || true");
            (stored.starts_with(&before) && stored != before).then_some(())
        });
        assert_eq!(site.rows(&["node", "list"]).len(), 1, "{case:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn no_damaged_file_of_the_image_store_reaches_a_container() {
    require_root();
    let mut image = LocalImageBuilder::default();
    for path in ["/bin/sh", "/bin/md5sum"] {
        image.program(Path::new(path), path).unwrap();
    }
    image.file("/made", 0o644, b"from the image\n").unwrap();
    let script = "md5sum /made /bin/* /lib*/*.so* /lib*/*/*.so* 2>&1; echo $PATH";
    let image = image.finish(&ImageProcess {
        cmd: ["/bin/sh", "-c", script].map(str::to_owned).to_vec(),
        ..ImageProcess::default()
    });
    let (cluster, image) = (E2eCluster::start(&[]), crate::images::serve(image.unwrap()));
    let run = ["run", "--mem=64", "--network=host", "--image", &image];
    let mut agent = start_agent(&cluster);
    let intact = cluster.allot(&run).ok();
    assert!(intact.contains("  /bin/md5sum"), "{intact}");

    let n_files = files_in(&cluster, "images").len();
    assert!(n_files >= 5, "{n_files}");
    for seed in 0..n_files {
        assert_eq!(agent.terminate(), 0);
        // The newest files are the ones in use, because layers have increasing names.
        let files = files_in(&cluster, "images");
        let file = &files[files.len() - 1 - seed % files.len()];
        flip_a_bit(file, seed);
        agent = start_agent(&cluster);
        assert_eq!(cluster.allot(&run).ok(), intact, "{}", file.display());
    }
    assert_eq!(agent.terminate(), 0);
}

#[test]
#[ignore = "needs curl"]
fn a_damaged_file_of_the_fetch_cache_reaches_no_task() {
    let cluster = E2eCluster::start(&[]);
    let agent = start_agent(&cluster);
    let mut services = ComponentProcess::start(&["services", "--port=0", "--master", &cluster.url]);
    let apps = format!("{}/v2/apps", services.ready("services"));
    let source = cluster.directory.path().join("input");
    fs::write(&source, "as it was sent\n").unwrap();
    for seed in 0..3 {
        let copy = cluster.directory.path().join(format!("copy-{seed}"));
        let app = json!({
            "id": format!("/reader-{seed}"), "cpus": 0.1, "mem": 32,
            "cmd": format!("cp input {}; sleep 600", text(&copy)),
            "fetch": [{ "uri": source, "cache": true }],
        });
        let header = "content-type: application/json";
        eventually("the app is created", || {
            (curl(&["-H", header, "-d", &app.to_string(), &apps]).0 == 201).then_some(())
        });
        let copied = eventually("the task has read its input", || {
            fs::read(&copy).ok().filter(|it| !it.is_empty())
        });
        assert_eq!(copied, fs::read(&source).unwrap());
        let cached = files_in(&cluster, "fetch");
        assert_eq!(cached.len(), 1);
        flip_a_bit(&cached[0], seed);
    }
    assert!(agent.stderr().contains("a cached file is damaged"));
    assert_eq!(agent.terminate(), 0);
}

#[test]
#[ignore = "needs root"]
fn an_agent_takes_no_work_while_its_disk_is_stalled_or_read_only() {
    require_root();
    let cluster = E2eCluster::start(&[]);
    let mount = "truncate -s 256M disk; mkfs.ext4 -q disk; mkdir work; mount -o loop disk work";
    finish(&mut shell(&cluster, mount)).ok();
    let _mounted = Undo(shell(&cluster, "umount --lazy work"));
    let agent = start_agent(&cluster);
    let run = ["run", "--mem=32", "--", "echo", "ran"];
    assert_eq!(cluster.allot(&run).ok(), "ran\n");
    for (name, begin, end) in [
        ("stalled", "fsfreeze -f work", "fsfreeze -u work"),
        // A file system cannot be remounted read-only while it has open files.
        (
            "read-only",
            "chattr -fR +i work || true",
            "chattr -fR -i work",
        ),
    ] {
        let fault = Undo(shell(&cluster, end));
        finish(&mut shell(&cluster, begin)).ok();
        eventually(&format!("the disk is called {name}"), || {
            let nodes = cluster.allot(&["node", "list"]).ok();
            nodes.contains(&format!(" is {name} (")).then_some(())
        });
        let why = cluster.allot(&["why", "localhost"]).ok();
        assert!(why.contains("excluded from offers"), "{why}");
        let status = cluster.allot(&["status"]).stdout;
        assert!(status.contains(&format!(" is {name} (")), "{status}");
        drop(fault);
        assert_eq!(cluster.allot(&run).ok(), "ran\n");
    }
    assert_eq!(agent.terminate(), 0);
}
