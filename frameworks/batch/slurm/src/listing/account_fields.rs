//! The fields of `sacct`.

use std::rc::Rc;

use allotment_batch::summary::JobPhase;

use super::format::{Column, Field};
use super::jobs::JobRecord;
use crate::node::protocol::Exit;
use crate::step_records::{StepRecord, TaskUsage};
use crate::times::{format_time, long_duration};
use crate::{SlurmError, hostlist, values};

/// A job or one of its steps.
#[derive(Debug)]
pub(crate) struct AccountingRecord {
    pub(crate) job: JobRecord,
    /// All numbered steps of the job.
    pub(crate) steps: Rc<[StepRecord]>,
    pub(crate) part: JobPart,
    /// The unit of `--units`.
    pub(crate) unit: Option<char>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobPart {
    Whole,
    /// The step that is its batch script.
    Script,
    /// The step at this index.
    Step(usize),
}

/// The user and system time of a whole job in milliseconds: all of the first node's, and that of the
/// steps on the others.
pub(crate) fn job_cpu_millis(job: &JobRecord, steps: &[StepRecord]) -> [u64; 2] {
    let first = job.row.exit.as_ref();
    let mut total = TaskUsage {
        cpu: first.map_or([0; 2], |it| {
            [it.user_cpu_ns, it.system_cpu_ns].map(|ns| ns / 1_000_000)
        }),
        rss: 0,
    };
    (steps.iter().filter_map(StepRecord::usage)).for_each(|[_, others]| total.add(others));
    total.cpu
}

impl AccountingRecord {
    fn step(&self) -> Option<&StepRecord> {
        match self.part {
            JobPart::Step(index) => self.steps.get(index),
            JobPart::Whole | JobPart::Script => None,
        }
    }

    fn of_job(&self, text: impl ToString) -> String {
        match self.part {
            JobPart::Whole => text.to_string(),
            _ => String::new(),
        }
    }

    /// What follows the job's id and a dot.
    pub(crate) fn step_id(&self) -> Option<String> {
        let script = (self.part == JobPart::Script).then(|| "batch".to_owned());
        script.or_else(|| Some(self.step()?.id.to_string()))
    }

    fn id(&self, id: String) -> String {
        id + &self
            .step_id()
            .map(|it| format!(".{it}"))
            .unwrap_or_default()
    }

    fn hosts(&self) -> Vec<&String> {
        let hosts = &self.job.row.hosts;
        match (self.step(), self.part) {
            (Some(step), _) => step.node_numbers().filter_map(|it| hosts.get(it)).collect(),
            (None, JobPart::Script) => hosts.iter().take(1).collect(),
            (None, _) => hosts.iter().collect(),
        }
    }

    fn nodes(&self) -> u32 {
        match self.part {
            JobPart::Whole => self.job.cluster().nodes,
            _ => u32::try_from(self.hosts().len()).unwrap_or(u32::MAX),
        }
    }

    fn cpus(&self) -> u32 {
        let all = self.job.row.cpus;
        match (self.step(), self.part) {
            (Some(step), _) => step.cpus,
            (None, JobPart::Script) => all.div_ceil(self.job.cluster().nodes.max(1)),
            (None, _) => all,
        }
    }

    fn start(&self) -> Option<u64> {
        self.step()
            .map(|it| it.start)
            .or_else(|| self.job.started())
    }

    fn end(&self) -> Option<u64> {
        self.step()
            .and_then(|it| Some(it.end?.0))
            .or(self.job.row.end)
    }

    fn elapsed(&self) -> u64 {
        let end = self.end().unwrap_or(self.job.submission.now);
        self.start().map_or(0, |start| end.saturating_sub(start))
    }

    /// The exit of a numbered step, unless its supervisor has ended before it could report that.
    fn step_exit(&self) -> Option<Exit> {
        Some(self.step()?.end?.1.exit)
    }

    fn state(&self) -> String {
        let row = &self.job.row;
        match (self.step_exit(), row.phase()) {
            (Some(Exit::Code(0)), _) => "COMPLETED".into(),
            (Some(Exit::Code(_)), _) => "FAILED".into(),
            (Some(Exit::Signal(_)), _) => "CANCELLED".into(),
            (_, JobPhase::Stopping) => "RUNNING".into(),
            (_, JobPhase::OutOfMemory) => self.job.state().0.into(),
            _ if self.part != JobPart::Whole && self.step_signal() != 0 => "CANCELLED".into(),
            (_, JobPhase::Cancelled) => format!("CANCELLED by {}", row.cancelled_by.unwrap_or(0)),
            _ => self.job.state().0.into(),
        }
    }

    /// The signal that ended the script. The queue ends a job with SIGTERM.
    fn step_signal(&self) -> i32 {
        match self.job.row.phase() {
            JobPhase::Cancelled | JobPhase::TimedOut | JobPhase::NodeFailed => 15,
            _ => self.job.exit().1,
        }
    }

    fn exit(&self) -> String {
        match (self.step_exit(), self.part) {
            (Some(exit), _) => exit_text(exit),
            (None, JobPart::Whole) => self.job.exit_text(),
            (None, _) => format!("{}:{}", self.job.exit().0, self.step_signal()),
        }
    }

    fn derived_exit(&self) -> String {
        let exits = self.steps.iter().filter_map(|step| Some(step.end?.1.exit));
        // Slurm compares wait statuses, in which any code exceeds any signal.
        let highest = exits.max_by_key(|exit| match *exit {
            Exit::Code(code) => i32::from(code) << 8,
            Exit::Signal(signal) => signal,
        });
        self.of_job(exit_text(highest.unwrap_or(Exit::Code(0))))
    }

    #[expect(clippy::cast_precision_loss, reason = "two decimals")]
    fn size(&self, kibibytes: u64, default: String) -> String {
        let Some((power, unit)) = self.unit.and_then(|unit| Some(("KMGTP".find(unit)?, unit)))
        else {
            return default;
        };
        match 1u64 << (10 * power) {
            size if kibibytes.is_multiple_of(size) => format!("{}{unit}", kibibytes / size),
            size => format!("{:.2}{unit}", kibibytes as f64 / size as f64),
        }
    }

    fn memory(&self) -> String {
        let total =
            self.job.row.memory * u64::from(self.cpus()) / u64::from(self.job.row.cpus.max(1));
        let even = self.job.row.memory * u64::from(self.nodes())
            / u64::from(self.job.cluster().nodes.max(1));
        let size = self.job.settings().mem_per_cpu.map_or(even, |_| total);
        self.size(size << 10, values::format_mebibytes(size))
    }

    fn resources(&self) -> String {
        let billing = self.of_job(format!("billing={},", self.cpus()));
        let own = self.step().map(|it| it.gpus).filter(|n| *n > 0);
        let gpus = own
            .or(Some(self.job.row.gpus))
            .filter(|n| *n > 0)
            .map(|n| format!("gres/gpu={n},"));
        let (cpus, gpus) = (self.cpus(), gpus.unwrap_or_default());
        format!(
            "{billing}cpu={cpus},{gpus}mem={},node={}",
            self.memory(),
            self.nodes()
        )
    }

    fn max_rss(&self) -> String {
        let of_script = self.job.row.exit.as_ref().map(|it| it.max_rss_bytes >> 10);
        let size = match self.step() {
            Some(step) => step.total_usage().map(|it| it.rss),
            None => of_script.filter(|_| self.part == JobPart::Script),
        };
        size.map(|size| self.size(size, format!("{size}K")))
            .unwrap_or_default()
    }

    /// The user or system time, or their sum.
    fn cpu_time(&self, user: u64, system: u64) -> String {
        let mut used = job_cpu_millis(&self.job, &self.steps);
        if let Some(step) = self.step() {
            used = step.total_usage().unwrap_or_default().cpu;
        } else if self.part == JobPart::Script {
            for of_step in self.steps.iter().filter_map(StepRecord::total_usage) {
                used = [0, 1].map(|kind| used[kind].saturating_sub(of_step.cpu[kind]));
            }
        }
        let millis = (used[0] * user).saturating_add(used[1] * system);
        match millis {
            1..3_600_000 => format!(
                "{:02}:{:02}.{:03}",
                millis / 60_000,
                millis / 1000 % 60,
                millis % 1000
            ),
            _ => long_duration(millis / 1000),
        }
    }

    fn limit(&self, format: fn(u64) -> String) -> String {
        let limit = self.job.cluster().time_limit;
        self.of_job(limit.map_or_else(|| "UNLIMITED".into(), |seconds| format(seconds.into())))
    }

    fn waited(&self) -> String {
        let end = self
            .job
            .started()
            .or(self.job.row.end)
            .unwrap_or(self.job.submission.now);
        self.of_job(long_duration(
            self.job
                .eligible()
                .map_or(0, |from| end.saturating_sub(from)),
        ))
    }
}

fn exit_text(exit: Exit) -> String {
    match exit {
        Exit::Code(code) => format!("{code}:0"),
        Exit::Signal(signal) => format!("0:{signal}"),
    }
}

fn time(time: Option<u64>) -> String {
    time.map_or_else(|| "Unknown".to_owned(), format_time)
}

/// The name, the default width (negative: left-aligned) and the value, in the order in which a prefix
/// is looked up.
type AccountField = (&'static str, i16, fn(&AccountingRecord) -> String);

const FIELDS: &[AccountField] = &[
    ("Account", 10, |it| {
        it.job.cluster().account.clone().unwrap_or_default()
    }),
    ("AllocCPUS", 10, |it| it.cpus().to_string()),
    ("AllocNodes", 10, |it| {
        it.job.started().map_or(0, |_| it.nodes()).to_string()
    }),
    ("AllocTRES", 10, |it| {
        it.job.started().map(|_| it.resources()).unwrap_or_default()
    }),
    ("Cluster", 10, |_| crate::CLUSTER_NAME.into()),
    ("Comment", 14, |it| it.of_job(it.job.label("comment", ""))),
    ("Constraints", 19, |it| {
        it.of_job(it.job.label("constraint", ""))
    }),
    ("CPUTime", 10, |it| {
        long_duration(it.elapsed() * u64::from(it.cpus()))
    }),
    ("CPUTimeRAW", 10, |it| {
        (it.elapsed() * u64::from(it.cpus())).to_string()
    }),
    ("DerivedExitCode", 15, AccountingRecord::derived_exit),
    ("Elapsed", 10, |it| long_duration(it.elapsed())),
    ("ElapsedRaw", 10, |it| it.elapsed().to_string()),
    ("Eligible", 19, |it| time(it.job.eligible())),
    ("End", 19, |it| time(it.end())),
    ("ExitCode", 8, AccountingRecord::exit),
    ("GID", 6, |it| it.of_job(&it.job.unix_account()[1])),
    ("Group", 9, |it| it.of_job(&it.job.unix_account()[2])),
    ("JobID", -12, |it| it.id(it.job.id())),
    ("JobIDRaw", -12, |it| it.id(it.job.raw_id().to_string())),
    ("JobName", 10, |it| {
        let name = it.step().map(|step| step.name.clone());
        (name.or_else(|| it.step_id())).unwrap_or_else(|| it.job.cluster().name.clone())
    }),
    ("MaxRSS", 10, AccountingRecord::max_rss),
    ("NCPUS", 10, |it| it.cpus().to_string()),
    ("NNodes", 8, |it| it.nodes().to_string()),
    ("NodeList", 15, |it| match &it.hosts()[..] {
        [] => "None assigned".into(),
        hosts => hostlist::compress(hosts),
    }),
    ("NTasks", 8, |it| match (it.step(), it.part) {
        (_, JobPart::Whole) => String::new(),
        (step, _) => step.map_or(1, |step| step.tasks).to_string(),
    }),
    ("Partition", 10, |it| it.of_job(it.job.partition())),
    ("Planned", 10, AccountingRecord::waited),
    ("Priority", 10, |it| it.of_job(it.job.priority())),
    ("QOS", 10, |it| it.of_job(it.job.label("qos", "normal"))),
    ("Reason", 22, |it| {
        it.of_job(it.job.row.end.map_or_else(|| it.job.reason(), |_| "None"))
    }),
    ("ReqCPUS", 8, |it| it.cpus().to_string()),
    ("ReqMem", 10, |it| it.of_job(it.memory())),
    ("ReqNodes", 8, |it| it.nodes().to_string()),
    ("ReqTRES", 10, |it| it.of_job(it.resources())),
    ("Reserved", 10, AccountingRecord::waited),
    ("Start", 19, |it| match (it.start(), it.job.row.end) {
        (None, Some(_)) => "None".into(),
        (start, _) => time(start),
    }),
    ("State", 10, AccountingRecord::state),
    ("Submit", 19, |it| {
        format_time(
            it.step()
                .map_or_else(|| it.job.cluster().submitted, |step| step.start),
        )
    }),
    ("Suspended", 10, |_| long_duration(0)),
    ("SystemComment", 15, |it| {
        it.of_job(it.job.row.reason.clone().unwrap_or_default())
    }),
    ("SystemCPU", 10, |it| it.cpu_time(0, 1)),
    ("Timelimit", 10, |it| it.limit(long_duration)),
    ("TimelimitRaw", 10, |it| {
        it.limit(|seconds| (seconds / 60).to_string())
    }),
    ("TotalCPU", 10, |it| it.cpu_time(1, 1)),
    ("UID", 6, |it| it.of_job(&it.job.unix_account()[0])),
    ("User", 9, |it| it.of_job(&it.job.cluster().owner)),
    ("UserCPU", 10, |it| it.cpu_time(1, 0)),
    ("WCKey", 10, |it| it.of_job(it.job.label("wckey", ""))),
    ("WorkDir", 20, |it| it.of_job(&it.job.cluster().directory)),
];

/// Slurm's other fields. They are empty, as where Slurm gathers no such data.
const NOT_RECORDED: &str = "AdminComment AssocID AveCPU AveCPUFreq AveDiskRead AveDiskWrite AvePages \
    AveRSS AveVMSize BlockID ConsumedEnergy ConsumedEnergyRaw Container DBIndex Flags Layout \
    MaxDiskRead MaxDiskReadNode MaxDiskReadTask MaxDiskWrite MaxDiskWriteNode MaxDiskWriteTask \
    MaxPages MaxPagesNode MaxPagesTask MaxRSSNode MaxRSSTask MaxVMSize MaxVMSizeNode MaxVMSizeTask \
    McsLabel MinCPU MinCPUNode MinCPUTask QOSRAW ReqCPUFreq ReqCPUFreqGov ReqCPUFreqMax \
    ReqCPUFreqMin Reservation ReservationId ResvCPU ResvCPURAW SubmitLine TRESUsageInAve \
    TRESUsageInMax TRESUsageInMin TRESUsageInTot TRESUsageOutAve TRESUsageOutMax TRESUsageOutMin \
    TRESUsageOutTot WCKeyID";

fn all() -> impl Iterator<Item = AccountField> {
    let empty = NOT_RECORDED
        .split_whitespace()
        .map(|name| -> AccountField { (name, 10, |_| String::new()) });
    FIELDS.iter().copied().chain(empty)
}

pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    all().map(|(name, ..)| name)
}

/// The columns of `Name`, `Name%20`, `Name%-20` or `ALL`. A name may be cut short.
pub(crate) fn columns(item: &str) -> Result<Vec<Column<AccountingRecord>>, SlurmError> {
    let (name, width) = item
        .split_once('%')
        .map_or((item, None), |it| (it.0, it.1.parse().ok()));
    let is_prefix = |it: &AccountField| {
        it.0.get(..name.len())
            .is_some_and(|it| it.eq_ignore_ascii_case(name))
    };
    let fields = match name.eq_ignore_ascii_case("all") {
        true => all().collect(),
        false => Vec::from_iter(all().find(is_prefix)),
    };
    if fields.is_empty() {
        return Err(SlurmError::Rejected(format!(
            "Invalid field requested: {name:?}; see `sacct -e`"
        )));
    }
    let columns = fields.into_iter().map(|(name, default, value)| {
        let (width, field): (i16, Field<_>) = (width.unwrap_or(default), (' ', name, name, value));
        Column {
            field,
            width: width.unsigned_abs().into(),
            is_right_aligned: width > 0,
            suffix: " ".to_owned(),
        }
    });
    Ok(columns.collect())
}
