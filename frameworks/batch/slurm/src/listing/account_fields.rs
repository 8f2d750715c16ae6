//! The fields of `sacct`.

use allotment_batch::summary::JobPhase;

use super::format::{Column, Field};
use super::jobs::JobRecord;
use crate::times::{format_time, long_duration};
use crate::{SlurmError, values};

/// A job, or the step that is its batch script.
#[derive(Debug)]
pub(crate) struct AccountingRecord {
    pub(crate) job: JobRecord,
    pub(crate) is_step: bool,
    /// The unit of `--units`.
    pub(crate) unit: Option<char>,
}

impl AccountingRecord {
    fn of_job(&self, text: impl ToString) -> String {
        if self.is_step {
            String::new()
        } else {
            text.to_string()
        }
    }

    fn of_step(&self, text: impl ToString) -> String {
        if self.is_step {
            text.to_string()
        } else {
            String::new()
        }
    }

    fn id(&self, id: String) -> String {
        id + &self.of_step(".batch")
    }

    fn nodes(&self) -> u32 {
        if self.is_step {
            1
        } else {
            self.job.cluster().nodes
        }
    }

    fn cpus(&self) -> u32 {
        self.job
            .row
            .cpus
            .div_ceil(self.job.cluster().nodes.max(1) / self.nodes().max(1))
    }

    fn state(&self) -> String {
        let row = &self.job.row;
        match row.phase() {
            JobPhase::Stopping => "RUNNING".into(),
            JobPhase::OutOfMemory => self.job.state().0.into(),
            _ if self.is_step && self.step_signal() != 0 => "CANCELLED".into(),
            JobPhase::Cancelled => format!("CANCELLED by {}", row.cancelled_by.unwrap_or(0)),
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
        let (code, signal) = self.job.exit();
        format!(
            "{code}:{}",
            if self.is_step {
                self.step_signal()
            } else {
                signal
            }
        )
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
        let even =
            self.job.row.memory / u64::from(self.job.cluster().nodes.max(1) / self.nodes().max(1));
        let size = self.job.settings().mem_per_cpu.map_or(even, |_| total);
        self.size(size << 10, values::format_mebibytes(size))
    }

    fn resources(&self) -> String {
        let billing = self.of_job(format!("billing={},", self.cpus()));
        let gpus = Some(self.job.row.gpus)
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
        let size = self
            .job
            .row
            .exit
            .as_ref()
            .filter(|_| self.is_step)
            .map(|it| it.max_rss_bytes >> 10);
        size.map(|size| self.size(size, format!("{size}K")))
            .unwrap_or_default()
    }

    /// The user or system time, or their sum.
    fn cpu_time(&self, user: u64, system: u64) -> String {
        let used = self.job.row.exit.as_ref();
        let millis =
            used.map_or(0, |it| it.user_cpu_ns * user + it.system_cpu_ns * system) / 1_000_000;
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
        long_duration(it.job.elapsed() * u64::from(it.cpus()))
    }),
    ("CPUTimeRAW", 10, |it| {
        (it.job.elapsed() * u64::from(it.cpus())).to_string()
    }),
    ("DerivedExitCode", 15, |it| it.of_job("0:0")),
    ("Elapsed", 10, |it| long_duration(it.job.elapsed())),
    ("ElapsedRaw", 10, |it| it.job.elapsed().to_string()),
    ("Eligible", 19, |it| time(it.job.eligible())),
    ("End", 19, |it| time(it.job.row.end)),
    ("ExitCode", 8, AccountingRecord::exit),
    ("GID", 6, |it| it.of_job(&it.job.unix_account()[1])),
    ("Group", 9, |it| it.of_job(&it.job.unix_account()[2])),
    ("JobID", -12, |it| it.id(it.job.id())),
    ("JobIDRaw", -12, |it| it.id(it.job.raw_id().to_string())),
    ("JobName", 10, |it| {
        if it.is_step {
            "batch"
        } else {
            &it.job.cluster().name
        }
        .into()
    }),
    ("MaxRSS", 10, AccountingRecord::max_rss),
    ("NCPUS", 10, |it| it.cpus().to_string()),
    ("NNodes", 8, |it| it.nodes().to_string()),
    ("NodeList", 15, |it| {
        match (it.job.row.hosts.first(), it.is_step) {
            (None, _) => "None assigned".into(),
            (Some(first), true) => first.clone(),
            (Some(_), false) => it.job.node_list(),
        }
    }),
    ("NTasks", 8, |it| it.of_step(1)),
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
    ("Start", 19, |it| match (it.job.started(), it.job.row.end) {
        (None, Some(_)) => "None".into(),
        (start, _) => time(start),
    }),
    ("State", 10, AccountingRecord::state),
    ("Submit", 19, |it| format_time(it.job.cluster().submitted)),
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
