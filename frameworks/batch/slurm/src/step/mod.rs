//! `srun` inside a job: starts the tasks of a step on the job's nodes, and stays with them.
//!
//! - `running`: their signals, input and exit. `output`: their output. `gpus`: their GPUs.
//! - `pmi`: lets the ranks of MPICH find each other. `open_mpi`: those of Open MPI.

pub(crate) mod gpus;
mod open_mpi;
mod output;
mod pmi;
mod running;

use std::io::Write as _;
use std::time::Duration;

use allotment_batch::internal::job_options::slurm::NodeLaunch;
use anyhow::{Context as _, bail};

use self::gpus::GpuBinding;
pub(crate) use self::running::signal_stream;
use crate::args::Options;
use crate::node::ledger::{StepPlan, StepRequest};
use crate::node::link::{Frame, JobTls, Link};
use crate::node::protocol::{Exit, NodeMessage};
use crate::payload::{Environment, Payload, STEP_DATA};
use crate::step_records::{STEPS_MAX, StepOutcome};
use crate::submit::{self, gpu_count, requested_hosts};
use crate::{SlurmError, container, values};

/// Prints one of `srun`'s own messages.
pub(crate) fn say(text: &str) {
    let _closed = std::io::stderr().write_all(format!("srun: {text}\n").as_bytes());
}

/// The way to the supervisors of a job, from one of its nodes.
#[derive(Debug)]
pub(crate) struct JobAccess {
    pub(crate) launch: NodeLaunch,
    socket: String,
    tls: Option<JobTls>,
}

impl JobAccess {
    /// Asks the supervisor of this node, over a new connection to its socket.
    pub(crate) async fn describe(socket: String, mut link: Link) -> anyhow::Result<Self> {
        link.send(NodeMessage::Describe).await;
        let Some(NodeMessage::Job { launch, key }) = link.receive().await.map(|it| it.message)
        else {
            bail!("the job's supervisor does not respond");
        };
        Ok(Self {
            launch: *launch,
            socket,
            tls: key.as_deref().map(JobTls::new).transpose()?,
        })
    }

    async fn connect(&self, node: usize) -> anyhow::Result<Link> {
        let target = self
            .launch
            .nodes
            .get(node)
            .context("the job has no such node")?;
        let link = match self.tls.as_ref().zip(target.address.as_ref()) {
            Some((tls, address)) if node != self.launch.node as usize => {
                tls.connect(address).await.map_err(Into::into)
            }
            _ => Link::to_local(&self.socket),
        };
        link.with_context(|| format!("cannot reach the job's node {}", target.name))
    }
}

/// What `srun` is to run.
#[derive(Debug)]
pub(crate) struct StepCommand {
    /// Its operands are the program and its arguments.
    pub(crate) options: Options,
    pub(crate) variables: Environment,
    pub(crate) directory: String,
    /// The [resource limits](crate::ulimits) of its tasks.
    pub(crate) limits: String,
    /// The job was submitted for this step.
    pub(crate) owns_job: bool,
}

/// The last component of the program's path.
pub(crate) fn program_name(options: &Options) -> String {
    let program = options.operands.first().map(std::path::Path::new);
    let name = program.and_then(|it| it.file_name()).unwrap_or_default();
    name.to_string_lossy().into_owned()
}

/// The options that decide where the tasks run.
pub(crate) fn request(options: &Options) -> Result<StepRequest, SlurmError> {
    let gpus = |name| {
        let count = options.value(name, "[TYPE:]NUMBER", |text| Some(gpu_count(text)?.1));
        count.map(|count| count.filter(|n| *n > 0))
    };
    let gres = options.list(&["gres"]);
    let has_no_gpus = options.get("gpus") == Some("0")
        || gres
            .iter()
            .any(|it| it.eq_ignore_ascii_case("none") || it == "gpu:0");
    let gres = gres.iter().find_map(|item| item.strip_prefix("gpu"));
    let gres = gres.map(|rest| gpu_count(rest).map_or(1, |(_, count)| count));
    let is_cyclic = options.value("distribution", "block or cyclic", |text| {
        ["cyclic", "block", "*"]
            .iter()
            .position(|it| text.split([':', ',']).next() == Some(it))
    })?;
    Ok(StepRequest {
        tasks: options.count("ntasks")?,
        nodes: options.value("nodes", "a number, or MIN-MAX", values::node_range)?,
        tasks_per_node: options.count("ntasks-per-node")?,
        cpus_per_task: options.count("cpus-per-task")?,
        gpus: gpus("gpus")?,
        gpus_per_node: gpus("gpus-per-node")?.or(gres),
        gpus_per_task: gpus("gpus-per-task")?,
        has_no_gpus,
        hosts: requested_hosts(options, "nodelist")?,
        excluded: requested_hosts(options, "exclude")?,
        relative: options
            .value("relative", "a number", |it| it.parse().ok())?
            .unwrap_or(0),
        overcommits: options.has("overcommit"),
        overlaps: options.has("overlap") || options.has("pty"),
        is_cyclic: is_cyclic == Some(0),
        owns_job: false,
        name: (options.get("job-name").map(str::to_owned)).unwrap_or_else(|| program_name(options)),
    })
}

/// Checks the options that only a step reads, before a job is submitted for it.
pub(crate) fn check(options: &Options) -> Result<(), SlurmError> {
    request(options)?;
    open_mpi::interface(options)?;
    GpuBinding::read(options)?;
    running::StepLimits::read(options).map(drop)
}

/// Runs the step of an `srun` outside the job, which has started this process in its container.
pub(crate) async fn run_from_outside(owns_job: bool) -> anyhow::Result<u8> {
    let (payload, socket) = (
        Payload::from_variables(STEP_DATA, &crate::args::own_variable)?,
        crate::node::own_socket(),
    );
    let link = Link::await_local(&socket).await?;
    let job = JobAccess::describe(socket, link).await?;
    let mut variables = Environment::from_wire(&payload.variables);
    let mut options = submit::options::parse("srun", payload.arguments())?;
    submit::options::add_variables("srun", &mut options, |name| variables.text(name));
    variables.describe_allocation(&job.launch);
    crate::payload::replace_umask(variables.umask());
    if !crate::node::script::is_submitters(&payload.directory, payload.origin.as_ref())
        && std::path::Path::new(&payload.directory).exists()
    {
        say(&format!(
            "warning: {} on the job's node is not the directory that you are in",
            payload.directory
        ));
    }
    if owns_job {
        // The job has been sized by them.
        let of_job = [
            "ntasks",
            "nodes",
            "ntasks-per-node",
            "gpus",
            "gpus-per-node",
            "gres",
            "time",
        ];
        options
            .given
            .retain(|(name, _)| !of_job.contains(name) && *name != "nodelist");
    }
    let command = StepCommand {
        options,
        variables,
        directory: payload.directory,
        limits: payload.limits,
        owns_job,
    };
    run(&job, command).await
}

/// Runs a step, and returns the highest exit code of its tasks.
pub(crate) async fn run(job: &JobAccess, mut command: StepCommand) -> anyhow::Result<u8> {
    let options = &command.options;
    let mut request = request(options)?;
    request.owns_job = command.owns_job;
    if options.has("pty") && request.hosts.is_empty() {
        request.relative = job.launch.node as usize;
    }
    if let Some((tasks, (nodes, _))) = request.tasks.zip(request.nodes).filter(|(n, it)| *n < it.0)
    {
        say(&format!(
            "Warning: can't run {tasks} processes on {nodes} nodes, setting nnodes to {tasks}"
        ));
        request.nodes = Some((tasks, tasks));
    }
    let cpus_per_task = request.cpus_per_task;
    let container = container::options::read(options, &command.directory)?;
    let (mut first_node, plan) = create(job, request, options).await?;
    let (mut variables, _) = command
        .variables
        .export(options.get("export").unwrap_or("ALL"));
    if let Some(cpus) = cpus_per_task {
        variables.set("SLURM_CPUS_PER_TASK", cpus);
    }
    command.variables = variables;
    let gpus = GpuBinding::of_step(options, &job.launch, &plan)?.assign(&job.launch, &plan)?;
    if plan.id == STEPS_MAX {
        say(&format!(
            "warning: sacct lists only the first {STEPS_MAX} steps of a job"
        ));
    }
    let is_contained = container.is_some();
    if let Some(container) = container {
        let operands = &mut command.options.operands;
        *operands = container.step_command(plan.id, std::mem::take(operands));
    }
    let mut outcome: StepOutcome = match open_mpi::launcher(job, &command, &plan, &gpus)? {
        Some(launcher) => Exit::Code(open_mpi::run(launcher, &mut first_node).await?).into(),
        None => running::run(job, &command, (&plan, &gpus), &mut first_node).await?,
    };
    outcome.usage = outcome.usage.filter(|_| !is_contained);
    let exit = outcome.exit.shell_code();
    let (message, data) = (
        NodeMessage::Exited(0, Exit::Code(exit)),
        serde_json::to_vec(&outcome)?,
    );
    first_node.send(Frame { message, data }).await;
    first_node.close().await;
    Ok(exit)
}

/// Asks the first node for room. The step lasts as long as the returned connection.
async fn create(
    job: &JobAccess,
    request: StepRequest,
    options: &Options,
) -> anyhow::Result<(Link, StepPlan)> {
    let (mut link, id) = (job.connect(0).await?, job.launch.job_id);
    link.send(NodeMessage::CreateStep(request)).await;
    let (patience, mut has_waited) = (immediate(options)?.unwrap_or(Duration::MAX), false);
    let unable = |reason: &str| anyhow::anyhow!("Unable to create step for job {id}: {reason}");
    loop {
        let limit = if has_waited { patience } else { Duration::MAX };
        let frame = tokio::time::timeout(limit, link.receive()).await;
        match frame
            .map_err(|_| unable("Requested nodes are busy"))?
            .map(|it| it.message)
        {
            Some(NodeMessage::Step(plan)) => {
                if has_waited && !options.has("quiet") {
                    say(&format!("Step created for job {id}"));
                }
                return Ok((link, plan));
            }
            Some(NodeMessage::Waiting) => has_waited = true,
            Some(NodeMessage::Refused(reason)) => return Err(unable(&reason)),
            _ => return Err(unable("Job/step already completing or completed")),
        }
        if !options.has("quiet") && !options.has("immediate") {
            say(&format!(
                "Job {id} step creation temporarily disabled, retrying (Requested nodes are busy)"
            ));
        }
    }
}

/// How long `--immediate` waits.
pub(crate) fn immediate(options: &Options) -> Result<Option<Duration>, SlurmError> {
    let seconds = options.value("immediate", "a number of seconds", |text| match text {
        "" => Some(1),
        _ => text.parse::<u32>().ok(),
    });
    Ok(seconds?.map(|seconds| Duration::from_secs(seconds.into())))
}
