//! The shared volumes of a group in the agent's core. `host_users/group_volumes.rs` mounts them.

use allotment_agent::internal::core::shared::SharedVolumeCommand;
use allotment_agent::internal::core::{AgentEffect, AgentInput, ContainerId, ContainerLaunch};
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::internal::allot::shared_volume::{Empty, Source};
use allotment_proto::internal::allot::{
    self, SharedMount, SharedVolume, SharedVolumes, VolumeFiles,
};
use allotment_proto::mesos::{self, ExecutorInfo, TaskInfo, TaskState};
use prost::Message;

use crate::support::story::{AgentCoreFixture, framework, task};

pub(crate) fn files(all: &[(&str, &str, u32)]) -> VolumeFiles {
    let file = |(path, text, mode): &(&str, &str, u32)| allot::volume_files::File {
        path: (*path).to_owned(),
        content: text.as_bytes().to_vec().into(),
        mode: Some(*mode),
    };
    VolumeFiles {
        files: all.iter().map(file).collect(),
    }
}

pub(crate) fn empty(memory_bytes: Option<u64>) -> Source {
    Source::Empty(Empty { memory_bytes })
}

pub(crate) fn volumes(all: Vec<(&str, Source)>) -> SharedVolumes {
    let volume = |(name, source): (&str, Source)| SharedVolume {
        name: name.to_owned(),
        source: Some(source),
    };
    SharedVolumes {
        volumes: all.into_iter().map(volume).collect(),
        ..Default::default()
    }
}

pub(crate) fn executor(id: &str, shared: SharedVolumes) -> ExecutorInfo {
    let mut executor = ExecutorInfo {
        r#type: Some(mesos::executor_info::Type::Default.into()),
        container: Some(mesos::ContainerInfo {
            r#type: mesos::container_info::Type::Mesos.into(),
            shared_volumes: Some(Box::new(shared)),
            ..Default::default()
        }),
        ..Default::default()
    };
    executor.executor_id.value = id.to_owned();
    executor
}

/// Each mount is `VOLUME[/SUB_PATH]:PATH[:ro]`.
pub(crate) fn mounting(mounts: &[&str], mut task: TaskInfo) -> TaskInfo {
    let mount = |text: &&str| {
        let parts: Vec<&str> = text.split(':').collect();
        let (volume, sub_path) = parts[0].split_once('/').unwrap_or((parts[0], ""));
        SharedMount {
            volume: volume.to_owned(),
            container_path: parts[1].to_owned(),
            sub_path: Some(sub_path.to_owned()),
            read_only: Some(parts.len() > 2),
        }
    };
    let container = task.container.get_or_insert_default();
    container.shared_mounts = mounts.iter().map(mount).collect();
    task
}

pub(crate) fn group(
    of: mesos::FrameworkId,
    executor: &ExecutorInfo,
    tasks: Vec<TaskInfo>,
) -> MasterMessageKind {
    let in_group = |task| TaskInfo {
        executor: Some(Box::new(executor.clone())),
        ..task
    };
    MasterMessageKind::Launch(allot::Launch {
        framework: mesos::FrameworkInfo {
            id: Some(of),
            ..Default::default()
        },
        tasks: tasks.into_iter().map(in_group).collect(),
        group_executor: Some(Box::new(executor.clone())),
        ..Default::default()
    })
}

pub(crate) fn replace(
    of: mesos::FrameworkId,
    pod: &str,
    volume: &str,
    new: VolumeFiles,
) -> MasterMessageKind {
    let request = allot::ReplaceFiles {
        volume: volume.to_owned(),
        files: new,
        id: 7,
    };
    MasterMessageKind::ExecutorMessage(allot::ExecutorMessage {
        framework_id: of,
        executor_id: mesos::ExecutorId {
            value: pod.to_owned(),
        },
        data: request.encode_to_vec().into(),
    })
}

pub(crate) fn answer(said: AgentMessageKind) -> allot::FilesReplaced {
    let AgentMessageKind::ExecutorMessage(message) = said else {
        panic!("{said:?}");
    };
    allot::FilesReplaced::decode(message.data).unwrap()
}

fn of_files(all: &[(&str, &str, u32)]) -> SharedVolumes {
    volumes(vec![("v", Source::Files(files(all)))])
}

fn launch(a: &mut AgentCoreFixture, shared: SharedVolumes, mounts: &[&str]) {
    let tasks = vec![mounting(mounts, task("t", "cpus:1"))];
    a.receives(group(framework(), &executor("pod", shared), tasks));
}

fn started(a: &mut AgentCoreFixture) -> (Box<ContainerLaunch>, ContainerId) {
    let AgentEffect::Start(launch) = a.next() else {
        panic!("{:?}", a.effects);
    };
    let run = launch.sandbox.group_run().unwrap().clone();
    (launch, run)
}

#[test]
fn invalid_shared_volumes_are_rejected_without_showing_their_contents() {
    let one = |source| volumes(vec![("v", source)]);
    let large = "hunter2".repeat(300_000);
    let half = || Source::Files(files(&[("a", &large, 0o644)]));
    let with_group = SharedVolumes {
        fs_group: Some(7),
        ..one(empty(None))
    };
    let cases: [(SharedVolumes, &[&str], &str); 15] = [
        (one(empty(None)), &["other:a"], "does not have"),
        (one(empty(None)), &["v/../x:a"], "without `..`"),
        (one(empty(None)), &["v//etc:a"], "relative"),
        (one(empty(None)), &["v:../a"], "without `..`"),
        (one(empty(None)), &["v:a", "v/b:a"], "its own path"),
        (one(empty(Some(0))), &[], "give it a size"),
        (one(Source::Persistent("data".into())), &[], "resources"),
        (volumes(vec![("a/b", empty(None))]), &[], "underscores"),
        (volumes(vec![("v", empty(None)); 2]), &[], "rename one"),
        (volumes(vec![("v", empty(None)); 257]), &[], "256"),
        (volumes(vec![("v", half()), ("w", half())]), &[], "3145728"),
        (of_files(&[("..data", "hunter2", 0o644)]), &[], "reserved"),
        (of_files(&[("a", "hunter2", 0o4755)]), &[], "0777"),
        (
            of_files(&[("a", "", 0), ("a.b", "", 0), ("a/b", "", 0)]),
            &[],
            "both a file",
        ),
        (with_group, &[], "inside an image"),
    ];
    for (shared, mounts, why) in cases {
        let mut a = AgentCoreFixture::registered();
        launch(&mut a, shared, mounts);
        let status = a.update("t", TaskState::TaskError);
        let message = status.message();
        assert!(message.contains(why), "{why}: {message}");
        assert!(!message.contains("hunter2"), "{why}");
    }
    let mut a = AgentCoreFixture::registered();
    a.launch(vec![mounting(&["v:a"], task("t", "cpus:1"))]);
    let alone = a.update("t", TaskState::TaskError);
    assert!(alone.message().contains("default executor"), "{alone:?}");
}

#[test]
fn files_are_replaced_until_the_volumes_end_with_their_executor() {
    let mut a = AgentCoreFixture::registered();
    launch(&mut a, of_files(&[("a", "hunter2", 0o644)]), &["v:conf"]);
    let (launch, run) = started(&mut a);
    assert!(launch.confinement.volumes[0].read_only);
    assert!(!format!("{launch:?}").contains("hunter2"));
    a.started(&launch.container);
    a.acknowledged_update("t", TaskState::TaskRunning);
    a.dies_and_returns();
    a.is_back();
    assert_eq!(
        a.core.runs_with_shared_volumes(),
        std::slice::from_ref(&run)
    );
    a.effects.clear();

    for (volume, path, why) in [("w", "a", "no `files` volume"), ("v", "/a", "relative")] {
        let new = files(&[(path, "", 0o644)]);
        a.receives(replace(framework(), "pod", volume, new));
        let refused = answer(a.sends());
        assert!(
            refused.id == 7 && refused.error().contains(why),
            "{refused:?}"
        );
    }
    a.receives(replace(framework(), "pod", "v", files(&[("b", "", 0o644)])));
    let AgentEffect::Shared {
        command: SharedVolumeCommand::Replace(new),
        ..
    } = a.next()
    else {
        panic!("{:?}", a.effects);
    };
    a.nothing_else();
    let done = allot::FilesReplaced {
        volume: new.volume,
        id: new.id,
        error: None,
    };
    a.feed(AgentInput::FilesReplaced {
        run: run.clone(),
        answer: done.clone(),
    });
    assert_eq!(answer(a.sends()), done);

    a.exits(&launch.container, 0);
    let command = SharedVolumeCommand::Remove;
    assert!(a.effects.contains(&AgentEffect::Shared { run, command }));
    assert_eq!(a.core.runs_with_shared_volumes(), []);
}
