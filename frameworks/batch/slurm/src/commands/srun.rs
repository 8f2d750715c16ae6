//! `srun`. Inside a job it runs the step itself. Otherwise it starts a copy of itself in the job's
//! container, after it has requested a job if there is none.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use allotment_batch::condor::TaskCommand;
use allotment_batch::internal::client::failover::describe_machine;
use allotment_proto::internal::allot::ClusterSubmission;

use super::allocation;
use crate::args::{Options, own_variable};
use crate::hostlist::is_same_host;
use crate::listing::jobs::{self, JobRecord};
use crate::node::link::Link;
use crate::payload::{Environment, Payload, STEP_DATA};
use crate::starter::host::SOCKET_VARIABLE;
use crate::step::{self, JobAccess, StepCommand};
use crate::submit::{self, options};
use crate::{Invocation, SlurmError, ulimits};

pub(super) async fn run(
    invocation: &Invocation<'_>,
    arguments: Vec<OsString>,
) -> anyhow::Result<u8> {
    let mut options = options::parse("srun", arguments.clone())?;
    if invocation.answers_itself(&options, &options::supported("srun"))? {
        return Ok(0);
    }
    if options.get("mpi") == Some("list") {
        return invocation
            .output
            .line("MPI plugin types are...\n\tnone\n\tpmi2\n\tpmix")
            .map(|()| 0);
    }
    options::add_variables("srun", &mut options, own_variable);
    for warning in options::check(&options)?
        .iter()
        .filter(|_| !options.has("quiet"))
    {
        invocation.say(&format!("warning: {warning}"));
    }
    step::check(&options)?;
    if options.operands.is_empty() {
        return Err(SlurmError::Rejected("No command given to execute.".to_owned()).into());
    }
    if options.has("test-only") {
        invocation.say("the options are valid, and nothing was started");
        return Ok(0);
    }
    let directory =
        Path::new(&submit::current_directory()?).join(options.get("chdir").unwrap_or_default());
    let directory = directory
        .components()
        .collect::<PathBuf>()
        .to_string_lossy()
        .into_owned();
    let job_id = options
        .get("jobid")
        .map(str::to_owned)
        .or_else(|| own_variable("SLURM_JOB_ID"));
    let socket = own_variable(SOCKET_VARIABLE).filter(|_| job_id.is_some());
    if let Some((link, socket)) = socket.and_then(|it| Some((Link::to_local(&it).ok()?, it))) {
        let job = JobAccess::describe(socket, link).await?;
        let is_elsewhere = options.has("jobid") && options.has("pty");
        if job_id == Some(job.launch.job_id.to_string()) && !is_elsewhere {
            warn_of_job_options(invocation, &options);
            let command = StepCommand {
                limits: ulimits::own(&options, "ALL")?,
                options,
                variables: Environment::of_srun(),
                directory,
                owns_job: false,
            };
            return step::run(&job, command).await;
        }
    }
    let mut payload = Payload::new(&arguments, &Environment::of_srun());
    let mut submission = ClusterSubmission::default();
    submission.template.initial_dir = Some(directory.clone());
    payload.origin = (!options.has("chdir")).then(|| describe_machine(&[submission]));
    payload.directory = directory;
    payload.limits = ulimits::own(&options, "NONE")?;
    run_from_outside(invocation, &options, job_id.as_deref(), &payload).await
}

/// Warns of the options that only an `srun` with a job of its own can follow.
fn warn_of_job_options(invocation: &Invocation<'_>, options: &Options) {
    let is_fraction = |it: &String| it.starts_with("shard") || it.starts_with("mps");
    if options.list(&["gres"]).iter().any(is_fraction) && !options.has("quiet") {
        invocation
            .say("warning: shard and mps have no effect on a step, which shares its job's GPU");
    }
}

async fn run_from_outside(
    invocation: &Invocation<'_>,
    options: &Options,
    job_id: Option<&str>,
    payload: &Payload,
) -> anyhow::Result<u8> {
    let (pool, variables) = (invocation.pool()?, payload.to_variables(STEP_DATA)?);
    let mut batch = pool.connect_for_retries().await?;
    let job = match jobs::parse_ids(job_id.into_iter())?.first() {
        Some(job) => {
            warn_of_job_options(invocation, options);
            allocation::find(&*pool, &mut batch, *job).await?
        }
        None => {
            let name = step::program_name(options);
            allocation::request(invocation, &*pool, &mut batch, options, name).await?
        }
    };
    let words = ["step", "own"].map(str::to_owned);
    let words = &words[..if job_id.is_some() { 1 } else { 2 }];
    let command = TaskCommand {
        variables,
        reads_stdin: options.get("input") != Some("none"),
        has_terminal: options.has("pty") && std::io::stdin().is_terminal(),
        ..allocation::node_command(&job, terminal_node(options, &job)?, words)?
    };
    let result = pool.exec(command).await;
    // A job that was killed has ended the step, and the queue knows why.
    if !matches!(result, Ok(0..128)) {
        let (id, index) = (job.raw_id(), None);
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        let now = allocation::find(
            &*pool,
            &mut batch,
            allotment_batch::summary::JobReference { id, index },
        )
        .await;
        if let Some(ended) = now
            .ok()
            .filter(|now| now.row.end.is_some() && now.row.reason.is_some())
        {
            invocation.say(&format!("error: {}", allocation::ending(&ended)));
            return Ok(result.unwrap_or(1));
        }
    }
    if job_id.is_none() {
        allocation::release(&*pool, &job, *result.as_ref().unwrap_or(&1)).await?;
    }
    result
}

/// The node to enter: the one that gets the terminal, or else the first.
fn terminal_node(options: &Options, job: &JobRecord) -> Result<usize, SlurmError> {
    let request = step::request(options)?;
    let is_named = |agent: &String| request.hosts.iter().any(|host| is_same_host(host, agent));
    let node = job
        .row
        .hosts
        .iter()
        .position(is_named)
        .unwrap_or(request.relative);
    Ok(if options.has("pty") { node } else { 0 })
}
