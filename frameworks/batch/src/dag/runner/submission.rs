//! The job that runs a DAG, for `condor_submit_dag` and for sub-DAGs.

use std::path::Path;

use allotment_classads::AdValue;
use allotment_proto::internal::allot::JobSpec;
use allotment_proto::pools::SUBMIT_HOST;

use super::{DagRunOptions, INTERRUPTED};
use crate::internal::client::BatchClientError;
use crate::internal::client::files::base_name;
use crate::internal::core::sharing::is_temporary;

/// Whether this is the job that runs a DAG.
pub(crate) fn is_runner(spec: &JobSpec) -> bool {
    let mut attributes = spec.attributes.iter().flat_map(|list| &list.items);
    attributes.any(|it| it.name.eq_ignore_ascii_case("DAGManJob"))
}

/// The condition for the agents that see a directory of this host. A login node has no agent.
fn agents_that_see(directory: &Path) -> String {
    let host = nix::unistd::gethostname().unwrap_or_default();
    let host = host.to_string_lossy();
    let short_name = AdValue::Text(host.split('.').next().unwrap_or_default().into());
    if is_temporary(directory) {
        "SharesFiles".to_owned()
    } else {
        format!(
            "SharesFiles || (TARGET.FileSystemDomain == MY.FileSystemDomain) =?= true || \
             split(TARGET.'{SUBMIT_HOST}', \".\")[0] =?= {short_name}"
        )
    }
}

/// The submit file of a job that runs a DAG in `directory`. The job runs where that directory is
/// available. If it is interrupted, it runs again and recovers its progress.
pub(crate) fn dag_submit_file(
    args: &DagRunOptions,
    directory: &Path,
    inherited: &[String],
) -> anyhow::Result<String> {
    const VARIABLES: &str = "ALLOT_BATCH, ALLOT_MASTER, ALLOT_CREDENTIALS, XDG_CONFIG_HOME, PATH, HOME, USER, \
                             PYTHONPATH, PERL*, PEGASUS_*, TZ, LANG, LC_ALL, _CONDOR_DAGMAN_*";
    let file = args.file.to_string_lossy();
    for name in [
        Some(&*file),
        args.settings.as_deref(),
        args.load_save.as_deref(),
        args.log_dir.as_deref(),
    ]
    .into_iter()
    .flatten()
    .chain(args.also.iter().map(String::as_str))
    {
        if name.contains(['\'', '"']) || name.contains(char::is_whitespace) {
            return Err(BatchClientError::Usage(format!(
                "{name:?} has spaces or quotes in its name; rename it"
            ))
            .into());
        }
    }
    let program = std::env::current_exe()?;
    let numbers = [
        ("max-jobs", args.max_jobs),
        ("max-idle", args.max_idle),
        ("max-pre", args.max_pre),
        ("max-post", args.max_post),
        ("rescue", args.rescue.map(|n| n as usize)),
    ];
    let numbers = numbers.map(|(name, number)| (name, number.map(|n| n.to_string())));
    let options = numbers.into_iter().chain([
        ("settings", args.settings.clone()),
        ("load-save", args.load_save.clone()),
        ("log-dir", args.log_dir.clone()),
    ]);
    let mut flags: String = options
        .chain(args.also.iter().map(|file| ("also", Some(file.clone()))))
        .filter_map(|(name, value)| Some(format!(" --{name} {}", value?)))
        .collect();
    if args.always_run_post {
        flags += " --always-run-post";
    }
    if args.dont_always_run_post {
        flags += " --dont-always-run-post";
    }
    Ok(format!(
        "# Runs {file}; made by condor_submit_dag.\n\
         executable = {}\n\
         transfer_executable = false\n\
         universe = scheduler\n\
         initialdir = {}\n\
         arguments = \"job dag {file} --id $(ClusterId){flags}\"\n\
         getenv = {}\n\
         output = {file}.lib.out\n\
         error = {file}.lib.err\n\
         log = {file}.dagman.log\n\
         request_memory = 256\n\
         on_exit_remove = ExitBySignal =!= true && ExitCode =!= {INTERRUPTED}\n\
         batch_name = {}+$(ClusterId)\n\
         requirements = {}\n\
         rank = SharesFiles\n\
         +DAGManJob = true\n\
         queue\n",
        program.display(),
        directory.display(),
        inherited
            .iter()
            .fold(VARIABLES.to_owned(), |all, name| format!("{all}, {name}")),
        base_name(&file),
        agents_that_see(directory),
    ))
}
