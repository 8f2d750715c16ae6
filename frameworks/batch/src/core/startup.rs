//! The steps of [`super::shell`] as a task option, for agents that perform them without a shell.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use allotment_framework_sdk::api::ContainerInfo;
use allotment_framework_sdk::{Command, Offer};
use allotment_proto::features;
use allotment_proto::internal::allot::Startup;
use allotment_proto::internal::allot::startup::{File, Link, Output};
use allotment_proto::mesos::container_info::Type;

use super::launch::{ARCHIVE_PREFIX, JOB_AD, JobProgram, MACHINE_AD};
use super::shell::{FAILURE_PREFIX, ShellSetup, shortens_tmpdir};

/// How long the agent delays `TASK_RUNNING`. A job that finishes by then costs one update instead
/// of two, and its slot does not wait for the first update's acknowledgement.
const RUNNING_DELAY_MS: u32 = 25;

/// Whether the agent of `offer` can start `program` exactly as the shell would.
pub(super) fn is_possible(offer: &Offer, program: &JobProgram) -> bool {
    let is_offered = offer.has_feature(features::STARTUP);
    // The shell's `cd` resolves `..` before symbolic links, and the kernel after them.
    let is_plain =
        |path: &Path| path.is_absolute() && path.components().all(|c| c != Component::ParentDir);
    is_offered
        && program
            .working_dir
            .iter()
            .all(|path| is_plain(path.as_ref()))
}

/// The command of a job without an image. If `is_awaited` is set, its start must be reported
/// immediately.
pub(super) fn command(
    program: JobProgram,
    setup: &ShellSetup<'_>,
    is_awaited: bool,
    env: &mut BTreeMap<String, String>,
) -> Command {
    let tmpdir_link = shortens_tmpdir(&program, env).then(|| Link {
        path: setup.link.to_owned(),
        // As in the shell, one run in 256.
        prune: setup.link.ends_with("00").then_some(true),
    });
    let [stdout, stderr] = setup.outputs.map(|path| {
        path.map(|path| Output {
            path: path.to_owned(),
            keep: setup.appends.then_some(true),
        })
    });
    let ads = program.ads.into_iter();
    let ads = ads.flat_map(|[job, machine]| [(MACHINE_AD, machine), (JOB_AD, job)]);
    let files = ads.map(|(name, ad)| File {
        name: name.to_owned(),
        content: ad.into(),
    });
    let directory = program.working_dir.as_ref().map(|path| {
        let path: PathBuf = Path::new(path).components().collect();
        path.to_string_lossy().into_owned()
    });
    let mut startup = Startup {
        directory,
        stdin: program.stdin,
        stdout,
        stderr,
        remove_prefix: setup.has_inputs.then(|| ARCHIVE_PREFIX.to_owned()),
        tmpdir_link,
        files: files.collect(),
        ..Default::default()
    };
    let is_local = match program.working_dir {
        Some(_) => !program.path.contains('/'),
        None => program.path.starts_with("./"),
    };
    let command = Command::Exec {
        program: program.path,
        arguments: program.arguments,
    };
    if startup == Startup::default() && !program.merges_stderr {
        return command;
    }
    startup.local_program = is_local.then_some(true);
    startup.failure_prefix = Some(FAILURE_PREFIX.to_owned());
    startup.running_delay_ms = (!is_awaited).then_some(RUNNING_DELAY_MS);
    let pwd = startup.directory.as_deref().unwrap_or("${MESOS_SANDBOX}");
    env.insert("PWD".to_owned(), pwd.to_owned());
    if let Some(dir) = program.working_dir {
        env.insert("_CONDOR_JOB_IWD".to_owned(), dir);
        env.remove("OLDPWD");
    }
    Command::InContainer {
        command: Box::new(command),
        container: Box::new(ContainerInfo {
            r#type: Type::Mesos.into(),
            stderr_to_stdout: program.merges_stderr.then_some(true),
            startup: Some(Box::new(startup)),
            ..Default::default()
        }),
    }
}
