//! Converts a [`JobView`] to a ClassAd with HTCondor's attribute names. Policies are evaluated
//! against it, and the `condor_` commands print it.

use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd};
use allotment_proto::internal::allot::{FileTransfer, JobSpec, JobVariables, JobView};

use super::ads::quote;
use super::job::{file_transfer, n_nodes};

/// HTCondor's `JobStatus`.
pub fn status(state: &str) -> i64 {
    match state {
        "idle" => 1,
        "running" => 2,
        "removed" => 3,
        "completed" => 4,
        _ => 5,
    }
}
use crate::internal::job_options::attributes::OPTION_ATTRIBUTES;

/// Frequently queried attributes that need no [`JobView::spec`].
pub const SUMMARY_ATTRIBUTES: [&str; 20] = [
    "ClusterId",
    "Cmd",
    "EnteredCurrentStatus",
    "ExitBySignal",
    "ExitCode",
    "ExitStatus",
    "HoldReason",
    "HoldReasonCode",
    "Iwd",
    "JobBatchName",
    "JobStatus",
    "MemoryUsage",
    "NumJobStarts",
    "Owner",
    "ProcId",
    "QDate",
    "RemoteHost",
    "RemoteWallClockTime",
    "RemoveReason",
    "UserLog",
];
/// HTCondor's default for spooled jobs: they stay in the queue for ten days so that their output
/// can be fetched.
const SPOOLED_LEAVE_IN_QUEUE: &str = "JobStatus == 4 && time() - CompletionDate < 864000";
/// A job with a project also has files after its removal.
const PROJECT_LEAVE_IN_QUEUE: &str =
    "(JobStatus == 3 || JobStatus == 4) && time() - EnteredCurrentStatus < 864000";

/// An ad under construction.
struct JobAdBuilder<'a> {
    class_ad: ClassAd,
    /// The only attributes to include. `None` means all.
    only: Option<&'a [String]>,
}

impl JobAdBuilder<'_> {
    fn wants(&self, name: &str) -> bool {
        self.only
            .is_none_or(|only| only.iter().any(|wanted| wanted.eq_ignore_ascii_case(name)))
    }

    fn put(&mut self, name: &str, value: AdValue) {
        if self.wants(name) {
            self.class_ad.insert(name, AdExpression::Literal(value));
        }
    }

    fn text(&mut self, name: &str, text: &str) {
        if self.wants(name) {
            self.put(name, AdValue::Text(text.into()));
        }
    }

    fn expression(&mut self, name: &str, text: &str) {
        if self.wants(name)
            && let Ok(expression) = text.parse()
        {
            self.class_ad.insert(name, expression);
        }
    }

    fn integer(&mut self, name: &str, number: impl TryInto<i64>) {
        self.put(name, AdValue::Int(number.try_into().unwrap_or(i64::MAX)));
    }

    #[expect(
        clippy::cast_possible_truncation,
        reason = "seconds stay far below 2^53"
    )]
    fn time(&mut self, name: &str, seconds: Option<f64>) {
        if let Some(seconds) = seconds {
            self.put(name, AdValue::Int(seconds as i64));
        }
    }

    fn expressions(&mut self, list: Option<&JobVariables>) {
        for variable in list.into_iter().flat_map(|list| &list.items) {
            self.expression(&variable.name, &variable.value);
        }
    }
}

/// The ad of a job at `now`, in seconds since 1970. Attributes that come only from the job's
/// description need [`JobView::spec`].
pub fn from_view(view: &JobView, now: f64) -> ClassAd {
    build(view, now, None)
}

/// The part of a job's ad that is needed to evaluate these attributes.
pub fn partial_from_view(view: &JobView, now: f64, names: &[String]) -> ClassAd {
    let ad = build(view, now, Some(names));
    let is_closed = ad
        .iter()
        .all(|(_, expression)| matches!(expression, AdExpression::Literal(_)));
    if is_closed { ad } else { from_view(view, now) }
}

/// Whether a completed job is still left in the queue.
pub fn is_left_in_queue(view: &JobView, now: f64) -> bool {
    let ad = from_view(view, now);
    #[expect(clippy::cast_possible_truncation, reason = "seconds")]
    let environment = AdEnvironment {
        now: now as i64,
        ..AdEnvironment::default()
    };
    ad.get("LeaveJobInQueue")
        .is_some_and(|stays| stays.evaluate(&ad, None, &environment).as_bool() == Some(true))
}

fn build(view: &JobView, now: f64, only: Option<&[String]>) -> ClassAd {
    let mut ad = JobAdBuilder {
        class_ad: ClassAd::default(),
        only,
    };
    ad.text("MyType", "Job");
    ad.text("TargetType", "Machine");
    ad.integer("ClusterId", view.cluster);
    ad.integer("ProcId", view.proc);
    #[expect(clippy::cast_possible_truncation, reason = "seconds")]
    let submitted = view.submitted_at as i64;
    if ad.wants("GlobalJobId") {
        ad.text(
            "GlobalJobId",
            &format!("allot#{}.{}#{submitted}", view.cluster, view.proc),
        );
    }
    ad.text("Owner", &view.owner);
    ad.text("User", &view.owner);
    ad.integer("JobPrio", view.priority);
    ad.integer("JobStatus", status(&view.state));
    ad.integer("JobUniverse", 5);
    ad.time("QDate", Some(view.submitted_at));
    ad.time("EnteredCurrentStatus", Some(view.since));
    let name = if view.batch_name.is_empty() {
        None
    } else {
        Some(view.batch_name.as_str())
    };
    for (name, value) in [
        ("JobBatchName", name),
        ("Cmd", Some(view.executable.as_str())),
        ("Iwd", Some(view.initial_dir.as_str())),
        ("In", Some(or_null(&view.input))),
        ("Out", Some(or_null(&view.output))),
        ("Err", Some(or_null(&view.error))),
        (
            "UserLog",
            Some(view.log.as_str()).filter(|log| !log.is_empty()),
        ),
        ("DockerImage", view.image.as_deref()),
    ] {
        if let Some(value) = value {
            ad.text(name, value);
        }
    }
    if ad.wants("Arguments") || ad.wants("Args") {
        let arguments: Vec<String> = view
            .arguments
            .iter()
            .map(|argument| quote(argument))
            .collect();
        ad.text("Arguments", &arguments.join(" "));
        // The old syntax, which scripts still look for, has no quotes.
        if arguments == view.arguments {
            ad.text("Args", &arguments.join(" "));
        }
    }
    #[expect(clippy::cast_possible_truncation, reason = "cores")]
    ad.integer("RequestCpus", view.cpus.ceil() as i64);
    ad.integer("RequestMemory", view.memory_mib);
    ad.integer("RequestDisk", view.disk_kib.unwrap_or(0));
    add_run_attributes(&mut ad, view, now);
    add_exit_attributes(&mut ad, view);
    for attribute in &view.attributes {
        ad.expression(&attribute.name, &attribute.value);
    }
    if let Some(spec) = view.spec.as_deref() {
        add_spec_attributes(&mut ad, spec);
    }
    ad.class_ad
}

/// The view of a job as it would be submitted.
pub fn view_as_submitted(spec: &JobSpec) -> JobView {
    const DEFAULT_MEMORY_MIB: u64 = 128;
    let spec = spec.clone();
    #[expect(clippy::cast_precision_loss, reason = "cores")]
    let cpus = spec.cpus_milli.unwrap_or(1000) as f64 / 1000.0;
    JobView {
        state: "idle".to_owned(),
        priority: spec.priority.unwrap_or(0),
        executable: spec.executable.clone().unwrap_or_default(),
        arguments: spec.arguments.clone().unwrap_or_default().items,
        initial_dir: spec.initial_dir.clone().unwrap_or_default(),
        input: spec.input.clone().unwrap_or_default(),
        output: spec.output.clone().unwrap_or_default(),
        error: spec.error.clone().unwrap_or_default(),
        log: spec.log.clone().unwrap_or_default(),
        cpus,
        memory_mib: spec.memory_mib.unwrap_or(DEFAULT_MEMORY_MIB),
        disk_kib: spec.disk_kib,
        attributes: spec.attributes.clone().unwrap_or_default().items,
        image: spec
            .container
            .as_ref()
            .map(|container| container.image.clone()),
        spec: Some(Box::new(spec)),
        ..JobView::default()
    }
}

fn or_null(path: &str) -> &str {
    if path.is_empty() { "/dev/null" } else { path }
}

/// Adds the attributes for run counts, run time and resource usage.
fn add_run_attributes(ad: &mut JobAdBuilder<'_>, view: &JobView, now: f64) {
    ad.integer("NumJobStarts", view.starts);
    ad.integer("NumShadowStarts", view.starts);
    ad.integer("JobRunCount", view.starts);
    ad.time("ServerTime", Some(now));
    ad.time("JobCurrentStartExecutingDate", view.started_at);
    ad.integer("NumJobCompletions", view.completions);
    ad.integer("CumulativeSuspensionTime", 0);
    ad.time("JobStartDate", view.started_at);
    ad.time("JobCurrentStartDate", view.started_at);
    let until = match view.state.as_str() {
        "running" => now,
        _ => view.ended_at.unwrap_or(view.since),
    };
    let run_seconds = view
        .started_at
        .map_or(0.0, |started| (until - started).max(0.0));
    ad.put("RemoteWallClockTime", AdValue::Real(run_seconds.floor()));
    if let Some(host) = &view.host {
        let name = if view.state == "running" {
            "RemoteHost"
        } else {
            "LastRemoteHost"
        };
        ad.text(name, &format!("slot1@{host}"));
    }
    ad.put(
        "RemoteUserCpu",
        AdValue::Real(view.user_cpu_seconds.unwrap_or(0.0)),
    );
    ad.put(
        "RemoteSysCpu",
        AdValue::Real(view.system_cpu_seconds.unwrap_or(0.0)),
    );
    let exceeded = (view.hold_code, view.hold_subcode) == (Some(34), Some(102));
    let used = view.max_rss_bytes.filter(|bytes| *bytes > 0);
    let used = used.or_else(|| exceeded.then_some(view.memory_mib.saturating_mul(1 << 20)));
    ad.integer("ImageSize", used.unwrap_or(0).div_ceil(1024));
    if let Some(used) = used {
        ad.integer("ResidentSetSize", used.div_ceil(1024));
        ad.integer("MemoryUsage", used.div_ceil(1 << 20));
    }
}

/// Adds the attributes for the latest exit status and for the hold or removal reason.
fn add_exit_attributes(ad: &mut JobAdBuilder<'_>, view: &JobView) {
    let signal = view.exit_signal;
    if signal.is_some() || view.exit_code.is_some() {
        ad.put("ExitBySignal", AdValue::Bool(signal.is_some()));
        match (signal, view.exit_code) {
            (Some(signal), _) => ad.integer("ExitSignal", signal),
            (None, code) => ad.integer("ExitCode", code.unwrap_or(0)),
        }
    }
    ad.integer("ExitStatus", view.exit_code.unwrap_or(0));
    ad.time(
        "CompletionDate",
        view.ended_at.filter(|_| view.state == "completed"),
    );
    let reason = view.reason.as_deref().unwrap_or_default();
    match view.state.as_str() {
        "held" => {
            ad.text("HoldReason", reason);
            ad.integer("HoldReasonCode", view.hold_code.unwrap_or(0));
            ad.integer("HoldReasonSubCode", view.hold_subcode.unwrap_or(0));
        }
        "removed" => ad.text("RemoveReason", reason),
        // Nothing else in the ad shows that a job was stopped at its time limit.
        "completed"
            if view.success == Some(false) && view.exit_code == Some(0) && !reason.is_empty() =>
        {
            ad.text("ExitReason", reason);
        }
        _ => {}
    }
}

/// Adds the remaining attributes from the job's description.
fn add_spec_attributes(ad: &mut JobAdBuilder<'_>, spec: &JobSpec) {
    let joined = |list: &allotment_proto::internal::allot::StringList| list.items.join(",");
    let environment = spec.environment.iter().flat_map(|list| &list.items);
    let environment = environment.map(|v| quote(&format!("{}={}", v.name, v.value)));
    ad.text("Environment", &environment.collect::<Vec<_>>().join(" "));
    for (name, value) in [
        ("TransferInput", spec.transfer_input.as_ref().map(joined)),
        ("TransferOutput", spec.transfer_output.as_ref().map(joined)),
        (
            "TransferCheckpoint",
            spec.checkpoint_files.as_ref().map(joined),
        ),
        ("OutputDestination", spec.output_destination.clone()),
        ("DAGManNodesLog", spec.dag_log.clone()),
        ("AccountingGroup", spec.accounting_group.clone()),
    ] {
        if let Some(value) = value {
            ad.text(name, &value);
        }
    }
    let mode = match file_transfer(spec) {
        FileTransfer::IfNeeded => "IF_NEEDED",
        FileTransfer::Yes => "YES",
        FileTransfer::No => "NO",
    };
    ad.text("ShouldTransferFiles", mode);
    ad.text(
        "WhenToTransferOutput",
        if spec.output_on_success() {
            "ON_SUCCESS"
        } else if spec.output_on_evict() {
            "ON_EXIT_OR_EVICT"
        } else {
            "ON_EXIT"
        },
    );
    for (name, list, between) in [
        ("TransferOutputRemaps", &spec.output_remaps, ("=", ";")),
        ("ConcurrencyLimits", &spec.limits, (":", ",")),
    ] {
        if let Some(list) = list {
            let pairs = list.items.iter();
            let pairs = pairs.map(|v| format!("{}{}{}", v.name, between.0, v.value));
            ad.text(name, &pairs.collect::<Vec<_>>().join(between.1));
        }
    }
    let gpus = crate::internal::submit::spec::gpus(spec);
    if spec.gpus.is_some() || !gpus.is_zero() {
        ad.put("RequestGPUs", super::autoclusters::gpus(gpus));
    }
    if let Some(max) = spec.max_retries {
        ad.integer("JobMaxRetries", max);
    }
    if let Some(code) = spec.success_exit_code {
        ad.integer("JobSuccessExitCode", code);
    }
    for (name, number) in [
        ("JobUniverse", spec.universe.map(u64::from)),
        ("MinHosts", n_nodes(spec)),
        ("MaxHosts", n_nodes(spec)),
        ("JobMaterializeLimit", spec.max_running.map(u64::from)),
        ("JobMaterializeMaxIdle", spec.max_idle.map(u64::from)),
    ] {
        if let Some(number) = number {
            ad.integer(name, number);
        }
    }
    if let Some(code) = spec.checkpoint_exit_code {
        ad.integer("SuccessCheckpointExitCode", code);
    }
    if let Some((group, user)) = spec.accounting_group().rsplit_once('.') {
        ad.text("AcctGroup", group);
        ad.text("AcctGroupUser", user);
    }
    for request in crate::internal::submit::spec::custom_resources(spec) {
        ad.expression(&format!("Request{}", request.name), &request.value);
    }
    if spec.spool.is_some() {
        let has_files = crate::internal::project::is_in(spec);
        let expression = if has_files {
            PROJECT_LEAVE_IN_QUEUE
        } else {
            SPOOLED_LEAVE_IN_QUEUE
        };
        ad.expression("LeaveJobInQueue", expression);
    }
    ad.expressions(spec.policies.as_ref());
    if let Some(options) = &spec.options {
        for option in &OPTION_ATTRIBUTES {
            if ad.wants(option.name)
                && let Some(literal) = option.literal(options)
            {
                ad.expression(option.name, &literal);
            }
        }
    }
    ad.expression(
        "Requirements",
        spec.requirements.as_deref().unwrap_or("true"),
    );
    ad.expression("Rank", spec.rank.as_deref().unwrap_or("0.0"));
}
