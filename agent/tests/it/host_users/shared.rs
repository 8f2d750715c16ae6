//! One shared volume, used at the same time by tasks of several frameworks and host users.

use allotment_proto::convert::resources_from_wire;
use allotment_types::resources::DiskSource;
use allotment_types::{Lot, ResourceName};

use super::*;

const READER: &str = "allot-team-c";

/// Creates a shared volume of all of the agent's disk. Returns it as a writer and as a reader would
/// request it.
pub(super) async fn shared_volume(c: &AgentTestCluster) -> [Vec<mesos::Resource>; 2] {
    let all = resources_from_wire(&c.registered.agent.resources).unwrap();
    let disk = all.filter(|name, _| *name == ResourceName::DISK);
    let volume = disk
        .reserved(&Role::parse("web").unwrap(), None)
        .as_volume("kept", "data", None)
        .relotted(|lot| lot.with(|info| info.shared = true));
    let total = resources_to_wire(&all.minus(&disk).plus(&volume), None);
    let apply = MasterMessageKind::ApplyResources(allot::ApplyResources { total });
    c.master.send(apply).await;
    let writable = resources_to_wire(&volume, Some("web"));
    let mut read_only = writable.clone();
    let mount = read_only[0].disk.as_mut().unwrap().volume.as_mut().unwrap();
    mount.set_mode(mesos::volume::Mode::Ro);
    [writable, read_only]
}

/// Starts a task of a second framework that waits for the file `go`, and then runs `line`.
async fn start_waiting(c: &mut AgentTestCluster, volume: &[mesos::Resource], line: &str) {
    let line = format!(
        "set -e; cd data/; mkdir dir; echo a > dir/log; touch $MESOS_SANDBOX/ready; \
         until test -e go; do sleep 0.02; done; {line}"
    );
    let framework = mesos::FrameworkInfo {
        user: "root".to_owned(),
        id: Some(mesos::FrameworkId {
            value: "fw-0002".to_owned(),
        }),
        ..Default::default()
    };
    let launch = allot::Launch {
        framework,
        tasks: vec![with(volume, of(A, shell("first", &line)))],
        ..Default::default()
    };
    c.master.send(MasterMessageKind::Launch(launch)).await;
    // The test's master acknowledges only in the name of its own framework.
    c.master.acknowledges = false;
    let running = c.master.running("first").await;
    c.master.acknowledges = true;
    let acknowledge = allot::Acknowledge {
        framework_id: mesos::FrameworkId {
            value: "fw-0002".to_owned(),
        },
        task_id: running.task_id,
        uuid: running.uuid.unwrap(),
    };
    c.master
        .send(MasterMessageKind::Acknowledge(acknowledge))
        .await;
    let sandbox = c.sandbox("first").display().to_string();
    let ready = Path::new(&sandbox.replace("fw-0001", "fw-0002")).join("ready");
    until("the first task has written", || ready.exists()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn writers_and_a_reader_use_a_shared_volume_at_once() {
    needs_root();
    let image = image().await;
    for (mode, is_mount) in [
        (TestIsolation::Isolated, false),
        (TestIsolation::Isolated, true),
        (TestIsolation::Plain, false),
    ] {
        let mut c = AgentTestCluster::with(mode, |config| {
            let directory = config.work_dir.parent().unwrap();
            chmod(directory, 0o755);
            let root = directory.join("disk").display().to_string();
            fs::create_dir(&root).unwrap();
            let source = is_mount.then_some(DiskSource::Mount { root });
            let disk = source.map_or(Lot::PLAIN, |source| {
                Lot::PLAIN.with(|info| info.disk.get_or_insert_default().source = Some(source))
            });
            let disk = "disk:64"
                .parse::<Resources>()
                .unwrap()
                .relotted(|_| disk.clone());
            let all = disk.plus(&"cpus:4; mem:1024".parse().unwrap());
            config.resources = allotment_agent::DeclaredResources::exactly(all);
        })
        .await;
        let [writable, read_only] = shared_volume(&c).await;
        start_waiting(&mut c, &writable, "echo a >> dir/of-b; rm dir/of-root").await;

        let line = "set -e; echo b >> data/dir/log; echo b > data/dir/of-b";
        let mut second = with(&writable, of(B, shell("second", line)));
        if mode == TestIsolation::Isolated {
            second.command.as_mut().unwrap().value = Some(format!("cd $MESOS_SANDBOX; {line}"));
            second = in_image(&image, &[], second);
        }
        output(&mut c, second).await;
        let of_root = shell("root", "touch data/dir/of-root");
        output(&mut c, with(&writable, of_root)).await;
        if mode == TestIsolation::Isolated {
            let line = "cat data/dir/log; touch data/new || echo read-only";
            let reader = with(&read_only, of(READER, shell("reader", line)));
            assert_eq!(output(&mut c, reader).await, "a\nb\nread-only\n");
        }
        output(&mut c, with(&writable, of(B, shell("go", "touch data/go")))).await;
        let end = c.master.end("first").await;
        assert_eq!(end.state(), TaskState::TaskFinished, "{mode:?} {end:?}");

        let line = "cat data/dir/of-b; stat -c %u data/ data/dir/of-b";
        let last = output(&mut c, with(&writable, of(B, shell("last", line)))).await;
        assert_eq!(last, format!("b\na\n{}\n{}\n", uid(A), uid(B)));
        let on_host = if is_mount {
            c.directory.path().join("disk/dir/log")
        } else {
            c.work_dir().join("volumes/roles/web/kept/dir/log")
        };
        let stranger = of("allot-team-d", shell("stranger", &readable(&[&on_host])));
        assert_eq!(output(&mut c, stranger).await, "");
        c.agent.stop().await;
    }
}
