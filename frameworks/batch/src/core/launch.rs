//! Builds the task for a job: its program, files and environment.

use std::collections::BTreeMap;

use allotment_framework_sdk::{Command, Offer, Task, Uri};
use allotment_proto::internal::allot::{FileTransfer, JobContainer, JobSpec};
use allotment_proto::usage::OWNER_LABEL;
use allotment_proto::{features, output_files, policy};
use allotment_types::{Ranges, ResourceName, TaskId};

use super::ads::{self, LaunchContext};
use super::job::{file_transfer, text_attribute};
use super::output_transfer::is_inside_sandbox;
use super::sharing::{DirectFileAccess, is_proxy};
use super::{chirp, container, plugins, shell, startup};
use crate::internal::job_options::{self, slurm::KILL_WAIT};

/// The executable's name in the sandbox if its own name is taken.
pub(super) const EXECUTABLE: &str = "condor_exec.exe";
/// The name of the standard input file in the sandbox.
pub(super) const STDIN: &str = "_condor_stdin";
/// The ad files in the sandbox, as in HTCondor. The job ad is written just before the program
/// starts, so any later change in the sandbox was made by the program.
pub(super) const JOB_AD: &str = ".job.ad";
pub(super) const MACHINE_AD: &str = ".machine.ad";
/// The name prefix of the archives that transfer directories to the sandbox.
pub const ARCHIVE_PREFIX: &str = "_condor_input_";
/// The URL scheme of a local file that a remote agent must fetch. The I/O layer replaces it with
/// the queue's own address.
pub const SPOOL_SCHEME: &str = "spool://";

/// The variables that HTCondor sets to the number of cores (`STARTER_NUM_THREADS_ENV_VARS`).
const THREAD_COUNT_VARIABLES: [&str; 12] = [
    "CUBACORES",
    "GOMAXPROCS",
    "JULIA_NUM_THREADS",
    "MKL_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "OMP_NUM_THREADS",
    "OMP_THREAD_LIMIT",
    "OPENBLAS_NUM_THREADS",
    "PYTHON_CPU_COUNT",
    "ROOT_MAX_THREADS",
    "TF_LOOP_PARALLEL_ITERATIONS",
    "TF_NUM_THREADS",
];

/// Whether an environment variable describes a job's own run.
pub(crate) fn is_run_variable(name: &str) -> bool {
    THREAD_COUNT_VARIABLES.contains(&name)
        || matches!(name, "TMPDIR" | "TMP" | "TEMP")
        || name.starts_with("_CONDOR_")
        || name.starts_with("MESOS_")
}

/// The last component of a path or URL.
pub(super) fn base_name(path: &str) -> &str {
    let path = match path.split_once('?') {
        Some((url, _)) if !path.starts_with('/') && url.contains("://") => url,
        _ => path,
    };
    let path = path.trim_end_matches('/');
    path.rsplit('/').next().unwrap_or(path)
}

/// The program that a job runs and its prerequisites, independent of the container type.
pub(super) struct JobProgram {
    /// The program's path. Empty means the image's default command.
    pub(super) path: String,
    pub(super) arguments: Vec<String>,
    /// The file that its standard input comes from.
    pub(super) stdin: Option<String>,
    /// The job ad and the machine ad, if the job gets them.
    pub(super) ads: Option<[String; 2]>,
    /// The working directory, if it is not the sandbox.
    pub(super) working_dir: Option<String>,
    /// Standard error goes to standard output.
    pub(super) merges_stderr: bool,
}

/// The name of a transferred executable in the sandbox.
pub(super) fn executable_name(spec: &JobSpec) -> &str {
    let (path, name) = (spec.executable(), base_name(spec.executable()));
    let mut inputs = spec.transfer_input.iter().flat_map(|list| &list.items);
    let is_taken = inputs.any(|input| input != path && base_name(input) == name);
    if is_taken
        || output_files::PLAIN.contains(&name)
        || super::output_transfer::is_internal_file(name)
    {
        EXECUTABLE
    } else {
        name
    }
}

/// Builds the task that runs a job on `offer`. `shares_files` is whether the agent shares this
/// machine's files.
pub(super) fn build(
    id: TaskId,
    spec: &JobSpec,
    offer: &Offer,
    shares_files: bool,
    direct: DirectFileAccess,
    context: &LaunchContext<'_>,
    is_resumed: bool,
) -> Task {
    let copies_files = !direct.directory;
    let image = spec.container.as_ref();
    // The host's files are not visible inside an image.
    let in_place = shares_files && file_transfer(spec) == FileTransfer::IfNeeded && image.is_none();
    let executable = spec.executable.as_deref().unwrap_or_default();
    let mut uris = Vec::new();
    let input_uri = |path: &str, executable: bool, name: &str| Uri {
        value: if (shares_files && !context.access.is_in_spool(path)) || path.contains("://") {
            path.to_owned()
        } else {
            format!("{SPOOL_SCHEME}{path}")
        },
        executable,
        // Archives are not extracted, as in HTCondor.
        extract: false,
        cache: false,
        output_file: Some(name.to_owned()),
    };
    let is_on_agent = spec.transfer_executable == Some(false) || !copies_files || in_place;
    let path = if is_on_agent || executable.is_empty() {
        executable.to_owned()
    } else {
        let name = executable_name(spec);
        uris.push(input_uri(executable, true, name));
        match image {
            // An entrypoint may change directory before it runs its arguments.
            Some(image) => format!("{}/{name}", container::scratch(image)),
            None => format!("./{name}"),
        }
    };
    let inputs = spec.transfer_input.iter().flat_map(|list| &list.items);
    let mut has_inputs = false;
    for path in inputs.filter(|path| copies_files || is_proxy(spec, path)) {
        has_inputs = true;
        let relative = path
            .strip_prefix(spec.initial_dir().trim_end_matches('/'))
            .and_then(|rest| rest.strip_prefix('/'));
        match relative
            .filter(|name| spec.preserve_paths() && is_inside_sandbox(name) && !path.ends_with('/'))
        {
            Some(name) if name.contains('/') => uris.push(input_uri(path, false, name)),
            _ if !is_on_agent && path == executable => {}
            Some(name) => uris.push(input_uri(path, false, name)),
            None if plugins::input_plugin(spec, path).is_some() => {}
            None => uris.push(input_uri(path, false, base_name(path))),
        }
    }
    let input = spec.input.as_deref().filter(|path| !path.is_empty());
    let stdin = input.map(|path| {
        if image.is_none() && (!copies_files || in_place) {
            path.to_owned()
        } else {
            uris.push(input_uri(path, false, STDIN));
            STDIN.to_owned()
        }
    });

    let mut env = base_environment(context.size.cpus_milli, image);
    // The input of a job with a project may be only its interrupted run's files.
    let reads_ads = has_inputs && !(is_resumed && crate::internal::project::is_in(spec))
        || spec.job_ad == Some(true)
        || !context.ports.is_empty()
        || !context.hosts.is_empty();
    if !context.hosts.is_empty() {
        env.insert("_CONDOR_PROCNO".to_owned(), context.node.to_string());
        env.insert("_CONDOR_NPROCS".to_owned(), context.hosts.len().to_string());
        env.insert("_CONDOR_PARALLEL_HOSTS".to_owned(), context.hosts.join(","));
    }
    let ads = reads_ads.then(|| {
        [
            ads::job_ad_text(spec, context),
            ads::machine_ad_text(offer, context.size),
        ]
    });
    if ads.is_some() {
        for (name, file) in [
            ("_CONDOR_JOB_AD", JOB_AD),
            ("_CONDOR_MACHINE_AD", MACHINE_AD),
        ] {
            env.insert(name.to_owned(), format!("${{MESOS_SANDBOX}}/{file}"));
        }
    }
    for variable in spec.environment.iter().flat_map(|list| &list.items) {
        env.insert(variable.name.clone(), variable.value.clone());
    }
    if copies_files {
        env.insert(output_files::HIDE_VARIABLE.to_owned(), String::new());
    }
    let arguments = spec.arguments.as_ref().map(|list| list.items.clone());
    let mut program = JobProgram {
        path,
        arguments: arguments.unwrap_or_default(),
        stdin,
        ads,
        working_dir: (!copies_files).then(|| {
            text_attribute(spec, "RemoteIwd").unwrap_or_else(|| spec.initial_dir().to_owned())
        }),
        merges_stderr: !spec.output().is_empty() && spec.output == spec.error,
    };
    if copies_files && spec.plugins.is_some() {
        plugins::wrap(spec, &mut program);
    }
    // An image has its own user names, so numeric ids are used.
    let user = match (&context.access.user, image) {
        (Some(user), Some(_)) => Some(format!("{}:{}", user.uid, user.gid)),
        (Some(user), None) => Some(user.name.clone()),
        (None, _) => image.and(context.user).map(str::to_owned),
    };
    let command = match image {
        Some(image) => {
            let workdir = &job_options::of(spec).container_workdir;
            container::command(image, program, workdir.as_deref(), context.ports)
        }
        None => {
            let setup = shell::ShellSetup {
                has_inputs,
                link: &tmpdir_link(&id, context),
                outputs: [
                    direct.output.then(|| spec.output()),
                    direct.error.then(|| spec.error()),
                ],
                appends: is_resumed && super::checkpoints::continues_output(spec),
            };
            if startup::is_possible(offer, &program) {
                startup::command(program, &setup, chirp::is_enabled(spec), &mut env)
            } else {
                shell::command(program, &setup, &mut env)
            }
        }
    };
    // Startup steps ask for the same delay themselves, in the form that older agents know.
    let is_bare = matches!(command, Command::Exec { .. }) && offer.has_feature(features::STARTUP);
    let mut task = base_task(id, command, context);
    if (image.is_some() || is_bare) && !chirp::is_enabled(spec) {
        (task.labels).insert(policy::SHORT.to_owned(), "true".to_owned());
    }
    Task {
        env,
        uris,
        user,
        // Saving a model takes longer than the agent's default.
        kill_grace: crate::internal::project::is_in(spec).then_some(KILL_WAIT),
        ..task
    }
}

/// A task with a job's name, resources and owner.
pub(super) fn base_task(id: TaskId, command: Command, context: &LaunchContext<'_>) -> Task {
    let name = match &*context.cluster.batch_name {
        "" => context.key.to_string(),
        name => format!("{name} {}", context.key),
    };
    let ports = context.ports.iter().map(|port| u64::from(*port));
    let ports = Ranges::new(ports.map(|port| (port, port)));
    let resources = context
        .size
        .resources()
        .with_ranges(ResourceName::PORTS, ports);
    Task {
        name,
        labels: BTreeMap::from([(OWNER_LABEL.to_owned(), context.cluster.owner.to_string())]),
        ..Task::new(id, resources, command)
    }
}

/// The path of the short symlink for `TMPDIR`, in a directory of the job's user.
fn tmpdir_link(id: &TaskId, context: &LaunchContext<'_>) -> String {
    let queue_uid = || {
        context
            .user
            .and_then(|user| user.split(':').next())
            .unwrap_or_default()
            .to_owned()
    };
    let uid = context
        .access
        .user
        .as_ref()
        .map_or_else(queue_uid, |user| user.uid.to_string());
    format!("/var/tmp/allot-{uid}/{id}")
}

/// The environment variables that every job gets.
fn base_environment(cpus_milli: u64, image: Option<&JobContainer>) -> BTreeMap<String, String> {
    // Only the agent knows the sandbox's path, and substitutes it for this variable.
    let scratch = image.and_then(|image| image.target_dir.as_deref());
    let scratch = scratch.unwrap_or("${MESOS_SANDBOX}");
    let threads = cpus_milli.div_ceil(1000).to_string();
    let mut env: BTreeMap<String, String> = THREAD_COUNT_VARIABLES
        .iter()
        .map(|name| ((*name).to_owned(), threads.clone()))
        .collect();
    for (name, value) in [
        ("BATCH_SYSTEM", "HTCondor"),
        ("TEMP", scratch),
        ("TMP", scratch),
        ("TMPDIR", scratch),
        ("_CONDOR_JOB_IWD", scratch),
        ("_CONDOR_SCRATCH_DIR", scratch),
        ("_CONDOR_SLOT", "slot1"),
    ] {
        env.insert(name.to_owned(), value.to_owned());
    }
    env
}
