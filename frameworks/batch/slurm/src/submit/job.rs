//! Builds the submission of a job from its options.

use std::ffi::OsString;
use std::path::Path;

use allotment_batch::internal::client::failover::describe_machine;
use allotment_batch::internal::job_options;
use allotment_batch::internal::job_options::array::ArrayRequest;
use allotment_batch::internal::job_options::dependency::Dependencies;
use allotment_batch::internal::job_options::mail::MailRequest;
use allotment_batch::internal::job_options::nodes::{SIZED_AT_START, set_nodes};
use allotment_batch::internal::job_options::slurm::{SlurmJob, WarningSignal};
use allotment_proto::internal::allot::{
    ClusterSubmission, FileTransfer, JobSpec, JobVariable, JobVariables, ProcRun,
};
use allotment_security::accounts::current_user;

use super::layout::{JobLayout, ResourceRequest, requested_hosts};
use super::site::{self, DEFAULT_PARTITION, GPU_TYPE, NodeKind, Site, has_item, quoted};
use crate::args::Options;
use crate::payload::{Environment, JOB_DATA, Payload};
use crate::step::gpus::GpuBinding;
use crate::times::{self, Tense};
use crate::{SlurmError, container, ulimits, values};

/// The options that listings or variables show, or that steps inherit.
const LABELS: &str = "comment constraint cpus-per-gpu dependency distribution exclude exclusive gpus \
    gpu-bind gpus-per-node gpus-per-task gres licenses mail-type mail-user mem-per-gpu no-shell nodelist ntasks-per-gpu \
    overcommit qos tmp wckey";

/// What a job runs.
#[derive(Debug, Default)]
pub(crate) struct JobProgram {
    /// The default name of the job.
    pub(crate) name: String,
    /// `None` for an allocation.
    pub(crate) script: Option<Vec<u8>>,
    /// The script's path.
    pub(crate) path: Option<String>,
    pub(crate) arguments: Vec<OsString>,
}

fn rejected(text: impl ToString) -> SlurmError {
    SlurmError::Rejected(text.to_string())
}

fn variables(pairs: impl IntoIterator<Item = (String, String)>) -> Option<JobVariables> {
    let items = Vec::from_iter(
        pairs
            .into_iter()
            .map(|(name, value)| JobVariable { name, value }),
    );
    (!items.is_empty()).then_some(JobVariables { items })
}

/// The submission, and warnings about it.
pub(super) fn build(
    options: &Options,
    program: &JobProgram,
    site: &Site,
) -> anyhow::Result<(ClusterSubmission, Vec<String>)> {
    let (owner, submit_dir) = (current_user(), super::current_directory()?);
    let directory = Path::new(&submit_dir).join(options.get("chdir").unwrap_or_default());
    let directory: std::path::PathBuf = directory.components().collect();
    let named = requested_hosts(options, "nodelist")?;
    let mut request = ResourceRequest::read(options, named.len())?;
    GpuBinding::read(options)?;
    let partition = options.get("partition").unwrap_or(DEFAULT_PARTITION);
    let (mut conditions, kinds) = select_nodes(options, &request, site, (partition, &named))?;
    request.read_gpu_fraction(&kinds)?;
    let layout = request.lay_out(&kinds)?;
    // A queue of release 0.2.0 keeps the submitted sizes, which fill only such agents.
    let whole = layout.nodes.first().filter(|_| request.nodes.is_exclusive);
    conditions.extend(whole.map(|it| {
        format!(
            "MY.{SIZED_AT_START} =?= true || TARGET.TotalCpus == {}",
            it.size.cpus
        )
    }));
    let conditions = Vec::from_iter(conditions.iter().map(|it| format!("({it})")));
    let custom = request
        .custom
        .iter()
        .map(|(name, n)| (name.clone(), n.to_string()));
    let scratch = options.value("tmp", "a whole number with K, M, G or T", values::mebibytes)?;
    let name = options.get("job-name").unwrap_or(&program.name);
    let mut template = JobSpec {
        executable: Some(program.path.as_ref().unwrap_or(&program.name).clone()),
        transfer_executable: Some(false),
        file_transfer: Some(FileTransfer::No.into()),
        initial_dir: Some(directory.to_string_lossy().into_owned()),
        requirements: Some(conditions.join(" && ")).filter(|it| !it.is_empty()),
        resources: variables(custom),
        disk_kib: scratch.filter(|size| *size > 0).map(|size| size << 10),
        limits: licenses(options, site)?,
        hold: options.has("hold").then_some(true),
        priority: priority(options)?,
        accounting_group: (options.get("account")).map(|account| {
            allotment_batch::internal::command_job::accounting_group(account, &owner)
        }),
        ..JobSpec::default()
    };
    if let Some(request) = &layout.at_start {
        job_options::of_mut(&mut template).node_sizing = Some(request.clone().into());
    }
    set_nodes(&mut template, &layout.nodes);
    if let Some(fraction) = request.gpu_fraction {
        allotment_batch::internal::submit::spec::set_gpus(&mut template, fraction);
    }
    set_times(&mut template, options)?;
    let recipients = options.get("mail-user").filter(|it| !it.is_empty());
    let mail = MailRequest::new(&options.list(&["mail-type"]), recipients.unwrap_or(&owner));
    if let Some(mail) = mail.map_err(|it| SlurmError::Usage(it.to_string()))? {
        job_options::of_mut(&mut template).mail = Some(mail.into());
    }
    let settings = settings(options, program, &request, &layout)?;
    let settings = SlurmJob {
        partition: partition.to_owned(),
        submit_dir,
        ..settings
    };
    job_options::of_mut(&mut template).slurm = Some(settings.into());
    let mut submission = ClusterSubmission {
        owner,
        batch_name: name.to_owned(),
        template,
        procs: vec![ProcRun {
            count: 1,
            changes: None,
        }],
        ..ClusterSubmission::default()
    };
    if let Some(array) = options.get("array") {
        let array = array.parse::<ArrayRequest>();
        let array = array.map_err(|it| rejected(format!("Invalid job array specification: {it}")));
        job_options::array::apply(&array?, &mut submission);
    }
    let mut payload = payload(options, program, &directory.to_string_lossy())?;
    payload.origin =
        (!options.has("chdir")).then(|| describe_machine(std::slice::from_ref(&submission)));
    payload.limits = ulimits::own(options, "NONE")?;
    payload.key = (layout.at_start.is_some_and(|it| it.nodes.1 > 1))
        .then(crate::node::link::generate_key)
        .transpose()?;
    submission.template.environment = variables(payload.to_variables(JOB_DATA)?);
    Ok((submission, Vec::from_iter(layout.warning)))
}

/// The conditions on a job's agents, and the kinds that meet them.
fn select_nodes(
    options: &Options,
    request: &ResourceRequest,
    site: &Site,
    (partition, named): (&str, &[String]),
) -> Result<(Vec<String>, Vec<NodeKind>), SlurmError> {
    let mut conditions = Vec::from_iter(site.partition_condition(partition)?);
    if let Some(constraint) = options.get("constraint").filter(|it| !it.is_empty()) {
        let condition = site::feature_condition(constraint);
        conditions.push(condition.filter(|it| !site.meeting(it).is_empty()).ok_or_else(|| {
            rejected(format!(
                "Invalid feature specification {constraint:?}; combine features that `sinfo -o %f` \
                 lists with & and |"
            ))
        })?);
    }
    conditions.extend(
        request
            .gpu_type
            .as_deref()
            .map(|kind| has_item(GPU_TYPE, kind)),
    );
    let all = conditions
        .iter()
        .map(|it| format!("({it})"))
        .chain(["true".to_owned()]);
    let mut kinds = site.meeting(&Vec::from_iter(all).join(" && "));
    let wanted = site
        .hosts(named)
        .into_iter()
        .zip(named)
        .map(|(host, name)| {
            host.ok_or_else(|| {
                rejected(format!(
                    "Invalid node name specified: {name}; see `sinfo -N`"
                ))
            })
        });
    let wanted: Vec<String> = wanted.collect::<Result<_, _>>()?;
    // An excluded host may be one that a pool has already stopped.
    let excluded = requested_hosts(options, "exclude")?;
    let known = site.hosts(&excluded).into_iter().zip(excluded);
    let excluded = Vec::from_iter(known.map(|(host, name)| host.unwrap_or(name)));
    for (hosts, is_wanted) in [(&wanted, true), (&excluded, false)] {
        if !hosts.is_empty() {
            let list = quoted(&hosts.join(","));
            conditions.push(format!(
                "stringListMember(TARGET.Machine, {list}) == {is_wanted}"
            ));
            let hosts = std::collections::BTreeSet::from_iter(hosts);
            kinds.retain_mut(|kind| {
                let is_pool = kind.hosts.is_empty();
                kind.hosts.retain(|host| hosts.contains(host) == is_wanted);
                !kind.hosts.is_empty() || (is_pool && !is_wanted)
            });
        }
    }
    if kinds.is_empty() && !site.kinds.is_empty() {
        return Err(rejected(
            "Requested node configuration is not available: no agent has the requested partition, \
             features, GPU type and name; see `sinfo -N -o '%N %P %f %G'`",
        ));
    }
    Ok((conditions, kinds))
}

/// Sets the time limit, and what the job waits for.
fn set_times(template: &mut JobSpec, options: &Options) -> Result<(), SlurmError> {
    let limit = options.value(
        "time",
        "MINUTES, HOURS:MM:SS or DAYS-HH:MM:SS",
        times::parse_limit,
    )?;
    if let Some(seconds) = limit.filter(|seconds| *seconds > 0) {
        template.runtime_seconds = Some(seconds.into());
        job_options::of_mut(template).time_limit_seconds = Some(seconds);
    }
    let now = times::now();
    let begin = options.value(
        "begin",
        "a time such as 16:00, now+1hour or 2027-01-31T08:00",
        |it| u32::try_from(times::parse_time(it, now, Tense::Future)?).ok(),
    )?;
    if let Some(time) = begin.filter(|time| u64::from(*time) > now) {
        job_options::set_policy(template, "DeferralTime", time);
        job_options::set_policy(template, "DeferralWindow", i32::MAX);
    }
    if let Some(text) = options.get("dependency").filter(|it| !it.is_empty()) {
        let all = text.parse::<Dependencies>();
        let all = all.map_err(|error| rejected(format!("Job dependency problem: {error}")))?;
        job_options::of_mut(template).dependencies = Some(all.to_string());
    }
    let yes_or_no = |text: &str| {
        ["no", "yes"]
            .iter()
            .position(|it| it.eq_ignore_ascii_case(text))
    };
    if options.value("kill-on-invalid-dep", "yes or no", yes_or_no)? == Some(1) {
        job_options::of_mut(template).remove_if_unsatisfiable = Some(true);
    }
    Ok(())
}

fn priority(options: &Options) -> Result<Option<i32>, SlurmError> {
    let nice = options.value("nice", "a whole number", |text| match text {
        "" => Some(-100),
        _ => text.parse::<i32>().ok()?.checked_neg(),
    })?;
    Ok(options
        .value("priority", "a whole number", |it| it.parse().ok())?
        .or(nice))
}

/// `--licenses`, which are the queue's concurrency limits.
fn licenses(options: &Options, site: &Site) -> Result<Option<JobVariables>, SlurmError> {
    let items = options
        .get("licenses")
        .into_iter()
        .flat_map(|list| list.split(','));
    let limits = items.map(|item| {
        let (name, count) = item.split_once([':', '*']).unwrap_or((item, "1"));
        let name = name.to_ascii_lowercase();
        match values::count(count).filter(|_| site.limits.contains(&name)) {
            Some(count) => Ok((name, count.to_string())),
            None => Err(rejected(format!(
                "Invalid license specification {item:?}; define it with `allot batch --limit {name}=N`"
            ))),
        }
    });
    Ok(variables(limits.collect::<Result<Vec<_>, _>>()?))
}

/// `[{R|B}:]SIGNAL[@SECONDS]`.
fn warning_signal(text: &str) -> Option<WarningSignal> {
    let (flags, rest) = text.split_once(':').unwrap_or(("", text));
    let (signal, seconds) = rest.split_once('@').unwrap_or((rest, "60"));
    flags
        .chars()
        .all(|flag| "BRbr".contains(flag))
        .then_some(WarningSignal {
            signal: values::signal(signal)?,
            seconds: seconds.parse::<u16>().ok()?.into(),
            is_for_script: flags.contains(['B', 'b']),
        })
}

/// Whether `--open-mode` appends.
pub(crate) fn appends(options: &Options) -> Result<bool, SlurmError> {
    let mode = options.value("open-mode", "append or truncate", |text| {
        ["truncate", "append"]
            .iter()
            .position(|it| !text.is_empty() && it.starts_with(text))
    });
    Ok(mode? == Some(1))
}

fn settings(
    options: &Options,
    program: &JobProgram,
    request: &ResourceRequest,
    layout: &JobLayout,
) -> Result<SlurmJob, SlurmError> {
    let has_script = program.script.is_some();
    let file = |name| options.get(name).filter(|_| has_script).map(str::to_owned);
    let labels = LABELS.split_whitespace();
    let labels = labels.filter_map(|name| Some((name.to_owned(), options.get(name)?.to_owned())));
    Ok(SlurmJob {
        is_allocation: !has_script,
        requeues: has_script && options.last_of(&["requeue", "no-requeue"]) != Some("no-requeue"),
        appends: appends(options)?,
        tasks_per_node: layout.nodes.iter().map(|node| node.tasks).collect(),
        has_task_count: request.has_task_count(),
        ntasks_per_node: request.nodes.tasks_per_node,
        cpus_per_task: request.nodes.cpus_per_task,
        gpus_per_task: request.nodes.gpus_per_task,
        mem_per_cpu: layout.mem_per_cpu,
        input: file("input"),
        output: file("output"),
        error: file("error"),
        warning: options.value("signal", "[B:]SIGNAL[@SECONDS]", warning_signal)?,
        script: program.path.clone(),
        submit_host: nix::unistd::gethostname()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
        labels: labels.collect(),
        ..SlurmJob::default()
    })
}

fn payload(
    options: &Options,
    program: &JobProgram,
    directory: &str,
) -> Result<Payload, SlurmError> {
    let mut payload = Payload::default();
    if let Some(script) = &program.script {
        let list = options.get("export").unwrap_or("ALL");
        let (mut variables, is_all) = Environment::own().export(list);
        variables.set_or_remove("SLURM_EXPORT_ENV", Some(list).filter(|_| !is_all));
        let (mut script, mut arguments) = (script.clone(), program.arguments.clone());
        if let Some(container) = container::options::read(options, directory)? {
            container.wrap_script(&mut script, &mut arguments);
        }
        payload = Payload::new(&arguments, &variables);
        payload.script = script;
        payload.logs_in = options.has("get-user-env") || !(is_all || list == "NIL");
    }
    payload.umask = crate::payload::own_umask();
    Ok(payload)
}
