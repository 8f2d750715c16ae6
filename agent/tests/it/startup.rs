//! `ContainerInfo.startup`: redirections, a working directory and files without a shell.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

use allotment_agent::internal::core::AgentEffect;
use allotment_proto::allot::Startup;
use allotment_proto::allot::startup::{File, Link, Output};
use allotment_proto::mesos::agent_info::Feature;
use allotment_proto::mesos::{self, TaskInfo, TaskState};
use nix::sys::stat;

use crate::support::story::{self, AgentCoreFixture};
use crate::support::{
    AgentTestCluster, TestIsolation, contained, modes, needs_root, program, shell,
};

fn with(task: TaskInfo, startup: Startup) -> TaskInfo {
    let container = mesos::ContainerInfo {
        startup: Some(Box::new(startup)),
        ..Default::default()
    };
    contained(task, container)
}

fn text(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string()
}

fn output(path: impl AsRef<Path>) -> Option<Output> {
    let path = text(path);
    Some(Output { path, keep: None })
}

fn script(path: &Path, content: &str) {
    fs::write(path, content).unwrap();
    fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
}

/// Runs a task, and returns its exit code and the names of the files that it left.
async fn run(c: &mut AgentTestCluster, task: TaskInfo) -> (Option<i32>, Vec<String>) {
    let id = task.task_id.value.clone();
    c.master.launch(vec![task]).await;
    let end = c.master.end(&id).await;
    let exit = end.exit.unwrap_or_else(|| panic!("{end:?}"));
    let files = end.sandbox.unwrap().files.into_iter();
    (exit.code, files.map(|file| file.name).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_step_is_performed_also_by_an_init_that_is_reused() {
    for mode in modes() {
        let mut c = AgentTestCluster::start(mode).await;
        assert!(c.registered.agent.features().eq([
            Feature::Startup,
            Feature::ResizeVolume,
            Feature::Groups,
            Feature::Wrapper
        ]));
        let listed = allotment_proto::features::attribute(&c.registered.agent).unwrap();
        assert!(
            listed
                .text
                .unwrap()
                .value
                .ends_with(" projects user-caches")
        );
        let home = tempfile::tempdir().unwrap();
        let at = |name: &str| home.path().join(name);
        script(
            &at("job"),
            "#!/bin/sh\necho $0 $TMPDIR; cat - $TMPDIR/ad; pwd; echo oops >&2\n",
        );
        fs::write(at("in"), "input\n").unwrap();
        for id in ["first", "second"] {
            let link = at("links").join(id);
            let startup = Startup {
                directory: Some(text(home.path())),
                stdin: Some(text(at("in"))),
                stdout: output(at("out")),
                stderr: Some(Output {
                    path: text(at("err")),
                    keep: Some(true),
                }),
                remove_prefix: Some("packed_".to_owned()),
                tmpdir_link: Some(Link {
                    path: text(&link),
                    prune: Some(true),
                }),
                files: vec![File {
                    name: "ad".to_owned(),
                    content: "content\n".into(),
                }],
                local_program: Some(true),
                ..Default::default()
            };
            let mut task = with(program(id, &["job"]), startup);
            let command = task.command.as_mut().unwrap();
            command.uris.push(mesos::command_info::Uri {
                value: text(at("in")),
                output_file: Some("packed_1".to_owned()),
                ..Default::default()
            });
            let variables = &mut command.environment.get_or_insert_default().variables;
            variables.push(mesos::environment::Variable {
                name: "TMPDIR".to_owned(),
                value: Some("${MESOS_SANDBOX}".to_owned()),
                ..Default::default()
            });
            assert_eq!(run(&mut c, task).await, (Some(0), vec!["ad".to_owned()]));
            let (job, link, home) = (text(at("job")), text(link), text(home.path()));
            let expected = format!("{job} {link}\ninput\ncontent\n{home}\n");
            assert_eq!(fs::read_to_string(at("out")).unwrap(), expected);
            // Fails unless the one before was pruned.
            symlink("/nowhere", at("links/dangling")).unwrap();
        }
        assert!(at("links/first").exists());
        assert_eq!(fs::read_to_string(at("err")).unwrap(), "oops\noops\n");
        c.agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_task_prunes_a_sample_of_many_links_and_together_they_prune_all() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let links = tempfile::tempdir().unwrap();
    for n in 0..2600 {
        let target = if n < 600 { "/" } else { "/nowhere" };
        symlink(target, links.path().join(n.to_string())).unwrap();
    }
    let count = |target: &str| {
        let targets = fs::read_dir(&links).unwrap();
        let targets = targets.map(|it| fs::read_link(it.unwrap().path()).unwrap());
        targets.filter(|it| it == Path::new(target)).count()
    };
    let mut ids = (0..60).map(|n| format!("task{n}"));
    while let before @ 1.. = count("/nowhere") {
        let id = ids.next().expect("some links are never examined");
        let startup = Startup {
            tmpdir_link: Some(Link {
                path: text(links.path().join(&id)),
                prune: Some(true),
            }),
            ..Default::default()
        };
        let mut task = with(program(&id, &["/bin/true"]), startup);
        let environment = task
            .command
            .as_mut()
            .unwrap()
            .environment
            .insert(Default::default());
        environment.variables.push(mesos::environment::Variable {
            name: "TMPDIR".to_owned(),
            value: Some("/tmp".to_owned()),
            ..Default::default()
        });
        assert_eq!(run(&mut c, task).await.0, Some(0));
        assert!(before - count("/nowhere") <= 512);
    }
    assert_eq!(count("/"), 600);
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_step_is_named_in_the_sandbox_or_on_stderr() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let home = tempfile::tempdir().unwrap();
    let at = |name: &str| text(home.path().join(name));
    fs::write(at("plain"), "").unwrap();
    script(at("orphan").as_ref(), "#! /nowhere -x\n");
    script(at("binary").as_ref(), "\0\0\0");
    script(at("bare").as_ref(), "exit 7\n");
    let cases = [
        ("directory", "none", 1, "directory_2"),
        ("directory", "plain", 1, "directory_13"),
        ("stdin", "none", 1, "input_2"),
        ("stdout", "none/out", 1, "output_2"),
        ("stderr", ".", 1, "error_13"),
        ("program", "none", 1, "program_2"),
        ("program", "plain", 1, "program_13"),
        ("program", "orphan", 1, "interpreter_2"),
        ("program", "binary", 126, ""),
        ("program", "bare", 7, ""),
    ];
    for (n, (field, name, code, marker)) in cases.into_iter().enumerate() {
        let given = |wanted| (field == wanted).then(|| at(name));
        let startup = Startup {
            directory: given("directory"),
            stdin: given("stdin"),
            stdout: given("stdout").and_then(output),
            stderr: given("stderr").and_then(output),
            failure_prefix: Some("failed_".to_owned()),
            ..Default::default()
        };
        let path = given("program").unwrap_or_else(|| "true".to_owned());
        let (exit, files) = run(&mut c, with(program(&format!("t{n}"), &[&path]), startup)).await;
        let found = files.concat().replace("failed_", "");
        assert_eq!((exit, &*found), (Some(code), marker), "{field} {name}");
    }
    let task = with(program("t", &["no-such-program"]), Startup::default());
    assert_eq!(run(&mut c, task).await, (Some(1), Vec::new()));
    assert_eq!(
        fs::read_to_string(c.sandbox("t").join("stderr")).unwrap(),
        "cannot start the task: program no-such-program: No such file or directory\n"
    );
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_that_waits_for_a_named_pipe_is_running_and_can_be_killed() {
    for mode in modes() {
        let mut c = AgentTestCluster::start(mode).await;
        let pipe = c.directory.path().join("pipe");
        nix::unistd::mkfifo(&pipe, stat::Mode::S_IRWXU).unwrap();
        let reads = |id| {
            let startup = Startup {
                stdin: Some(text(&pipe)),
                ..Default::default()
            };
            vec![with(program(id, &["cat"]), startup)]
        };
        c.master.launch(reads("killed")).await;
        c.master.running("killed").await;
        c.master
            .kill("killed", Some(Duration::from_secs(600)))
            .await;
        assert_eq!(c.master.end("killed").await.state(), TaskState::TaskKilled);
        c.master.launch(reads("fed")).await;
        c.master.running("fed").await;
        fs::write(&pipe, "late\n").unwrap();
        assert_eq!(c.master.end("fed").await.state(), TaskState::TaskFinished);
        assert_eq!(c.stdout("fed"), "late\n");
        c.agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_reach_neither_the_memory_nor_the_descriptors_of_the_init() {
    for mode in modes() {
        let mut c = AgentTestCluster::start(mode).await;
        let reads = |id, path: &str| {
            let startup = Startup {
                stdin: Some(path.to_owned()),
                failure_prefix: Some("failed_".to_owned()),
                ..Default::default()
            };
            with(shell(id, "cat"), startup)
        };
        // The file stays bound to the memory that the process had when it was opened.
        let (code, files) = run(&mut c, reads("memory", "/proc/self/environ")).await;
        // It belongs to root while the process is not dumpable.
        assert!(
            code == Some(0) || files == ["failed_input_13"],
            "{code:?} {files:?}"
        );
        assert_eq!(c.stdout("memory"), "");
        let (_, files) = run(&mut c, reads("journal", "/proc/self/fd/4")).await;
        assert_eq!(files, ["failed_input_2"]);
        c.agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn files_are_opened_as_the_tasks_user() {
    needs_root();
    let mut c = AgentTestCluster::start(TestIsolation::Isolated).await;
    let home = tempfile::tempdir().unwrap();
    let at = |name: &str| home.path().join(name);
    fs::set_permissions(home.path(), Permissions::from_mode(0o777)).unwrap();
    fs::write(at("roots"), "kept").unwrap();
    for (name, state) in [
        ("roots", TaskState::TaskFailed),
        ("new", TaskState::TaskFinished),
    ] {
        let startup = Startup {
            stdout: output(at(name)),
            ..Default::default()
        };
        let task = with(program(name, &["true"]), startup);
        c.master.launch_as("nobody", vec![task]).await;
        assert_eq!(c.master.end(name).await.state(), state, "{name}");
    }
    assert_eq!(fs::read_to_string(at("roots")).unwrap(), "kept");
    assert_eq!(fs::metadata(at("new")).unwrap().uid(), 65534);
    c.agent.stop().await;
}

const DELAY: Duration = Duration::from_millis(25);

/// An agent with a started task `t`, whose TASK_RUNNING is held back.
fn holding_back() -> (
    AgentCoreFixture,
    allotment_agent::internal::core::ContainerId,
) {
    let startup = Startup {
        running_delay_ms: Some(25),
        ..Default::default()
    };
    let mut a = AgentCoreFixture::registered();
    a.launch(vec![with(story::task("t", "cpus:1"), startup)]);
    let container = a.starts("t");
    a.started(&container);
    a.nothing_else();
    (a, container)
}

#[test]
fn only_a_success_within_the_delay_omits_task_running() {
    let (mut a, container) = holding_back();
    a.exits(&container, 0);
    a.acknowledged_update("t", TaskState::TaskFinished);
    a.wait(DELAY);
    a.nothing_else();

    let (mut a, container) = holding_back();
    a.exits(&container, 1);
    a.acknowledged_update("t", TaskState::TaskRunning);
    a.acknowledged_update("t", TaskState::TaskFailed);

    let (mut a, _) = holding_back();
    a.wait(DELAY);
    a.acknowledged_update("t", TaskState::TaskRunning);
    a.nothing_else();
}

#[test]
fn a_task_that_is_killed_within_the_delay_has_its_grace_period() {
    let (mut a, container) = holding_back();
    a.kill("t", None);
    assert_eq!(a.next(), AgentEffect::Terminate(container));
    a.acknowledged_update("t", TaskState::TaskRunning);
}

#[test]
fn the_next_agent_sends_the_task_running_that_was_held_back() {
    let (mut a, container) = holding_back();
    a.dies_and_returns();
    a.is_back();
    a.started(&container);
    a.wait(DELAY);
    a.acknowledged_update("t", TaskState::TaskRunning);
    a.nothing_else();
}
