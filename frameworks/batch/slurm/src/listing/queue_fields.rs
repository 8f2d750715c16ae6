//! The fields of `squeue`.

use allotment_batch::summary::JobPhase;

use super::format::Field;
use super::jobs::JobRecord;
use crate::times::{format_time, short_duration};

/// The letters of the fields that need no details.
pub(crate) const WITHOUT_DETAILS: &str = "aABCDeEFgGiKjlLMNpPQrRStTuUVy";
const NULL: &str = "(null)";

fn time(time: Option<u64>) -> String {
    time.map_or_else(|| "N/A".to_owned(), format_time)
}

/// The time limit, less some seconds.
fn limit(job: &JobRecord, used: u64) -> String {
    let left = job
        .cluster()
        .time_limit
        .map(|limit| u64::from(limit).saturating_sub(used));
    left.map_or_else(|| "UNLIMITED".to_owned(), short_duration)
}

fn nodes_or_reason(job: &JobRecord) -> String {
    match job.row.phase() {
        JobPhase::Running | JobPhase::Stopping | JobPhase::Completed | JobPhase::Cancelled => {
            job.node_list()
        }
        _ => format!("({})", job.reason()),
    }
}

fn or_null(text: Option<&String>) -> String {
    text.map_or(NULL, String::as_str).to_owned()
}

pub(crate) fn command(job: &JobRecord) -> String {
    let cluster = job.cluster();
    or_null(
        cluster
            .slurm
            .as_ref()
            .map_or(Some(&cluster.command), |_| job.settings().script.as_ref()),
    )
}

fn gres_per_node(job: &JobRecord) -> String {
    match (job.settings().labels.get("gres"), job.row.gpus) {
        (Some(gres), _) => format!("gres:{gres}"),
        (None, 0) => "N/A".to_owned(),
        (None, gpus) => format!("gres:gpu:{}", gpus.div_ceil(job.cluster().nodes.max(1))),
    }
}

fn stream(job: &JobRecord, number: usize) -> String {
    job.streams()
        .map_or_else(|| "N/A".to_owned(), |streams| streams[number].clone())
}

#[expect(clippy::cast_precision_loss, reason = "it has 33 bits")]
fn normalized_priority(job: &JobRecord) -> String {
    format!("{:.14}", job.priority() as f64 / f64::from(u32::MAX))
}

pub(crate) const FIELDS: &[Field<JobRecord>] = &[
    ('a', "Account", "ACCOUNT", |job| {
        or_null(job.cluster().account.as_ref())
    }),
    ('A', "JobID", "JOBID", |job| job.raw_id().to_string()),
    ('b', "tres-per-node|gres", "TRES_PER_NODE", gres_per_node),
    ('B', "BatchHost", "EXEC_HOST", |job| {
        job.row.hosts.first().map_or("n/a", String::as_str).into()
    }),
    ('c', "MinCpus", "MIN_CPUS", |job| {
        job.settings().cpus_per_task.unwrap_or(1).to_string()
    }),
    ('C', "NumCPUs", "CPUS", |job| job.row.cpus.to_string()),
    ('d', "MinTmpDisk", "MIN_TMP_DISK", |job| {
        job.label("tmp", "0")
    }),
    ('D', "NumNodes", "NODES", |job| {
        job.cluster().nodes.to_string()
    }),
    ('e', "EndTime", "END_TIME", |job| time(job.end())),
    ('E', "Dependency", "DEPENDENCY", |job| {
        or_null(job.cluster().dependencies.as_ref())
    }),
    ('f', "Feature", "FEATURES", |job| {
        job.label("constraint", NULL)
    }),
    ('F', "ArrayJobID", "ARRAY_JOB_ID", |job| {
        job.cluster().id.to_string()
    }),
    ('g', "GroupName", "GROUP", |job| {
        job.unix_account()[2].clone()
    }),
    ('G', "GroupID", "GROUP", |job| job.unix_account()[1].clone()),
    ('h', "OverSubscribe", "OVER_SUBSCRIBE", |job| {
        if job.settings().labels.contains_key("exclusive") {
            "NO"
        } else {
            "OK"
        }
        .into()
    }),
    ('H', "Sockets", "SOCKETS_PER_NODE", |_| "*".into()),
    ('i', "JobArrayID", "JOBID", JobRecord::id),
    ('I', "Cores", "CORES_PER_SOCKET", |_| "*".into()),
    ('j', "Name", "NAME", |job| job.cluster().name.clone()),
    ('J', "Threads", "THREADS_PER_CORE", |_| "*".into()),
    ('k', "Comment", "COMMENT", |job| job.label("comment", NULL)),
    ('K', "ArrayTaskID", "ARRAY_TASK_ID", |job| {
        job.array_tasks().unwrap_or_else(|| "N/A".into())
    }),
    ('l', "TimeLimit", "TIME_LIMIT", |job| limit(job, 0)),
    ('L', "TimeLeft", "TIME_LEFT", |job| {
        limit(job, job.elapsed())
    }),
    ('m', "MinMemory", "MIN_MEMORY", JobRecord::min_memory),
    ('M', "TimeUsed", "TIME", |job| short_duration(job.elapsed())),
    ('n', "ReqNodes", "REQ_NODES", |job| {
        job.label("nodelist", "")
    }),
    ('N', "NodeList", "NODELIST", JobRecord::node_list),
    ('o', "Command", "COMMAND", command),
    ('O', "Contiguous", "CONTIGUOUS", |_| "0".into()),
    ('p', "Priority", "PRIORITY", normalized_priority),
    ('P', "Partition", "PARTITION", |job| job.partition().into()),
    ('q', "QOS", "QOS", |job| job.label("qos", "normal")),
    ('Q', "PriorityLong", "PRIORITY", |job| {
        job.priority().to_string()
    }),
    ('r', "Reason", "REASON", |job| job.reason().into()),
    ('R', "ReasonList", "NODELIST(REASON)", nodes_or_reason),
    ('S', "StartTime", "START_TIME", |job| time(job.row.start)),
    ('t', "StateCompact", "ST", |job| job.state().1.into()),
    ('T', "State", "STATE", |job| job.state().0.into()),
    ('u', "UserName", "USER", |job| job.cluster().owner.clone()),
    ('U', "UserID", "UID", |job| job.unix_account()[0].clone()),
    ('v', "Reservation", "RESERVATION", |_| NULL.into()),
    ('V', "SubmitTime", "SUBMIT_TIME", |job| {
        format_time(job.cluster().submitted)
    }),
    ('w', "WCKey", "WCKEY", |job| job.label("wckey", NULL)),
    ('W', "Licenses", "LICENSES", |job| {
        job.label("licenses", NULL)
    }),
    ('x', "ExcNodes", "EXC_NODES", |job| job.label("exclude", "")),
    ('X', "CoreSpec", "CORE_SPEC", |_| "N/A".into()),
    ('y', "Nice", "NICE", |job| {
        (-i64::from(job.row.priority)).to_string()
    }),
    ('Y', "SchedNodes", "SCHEDNODES", |job| {
        match &job.expected_hosts[..] {
            [] => NULL.into(),
            hosts => crate::hostlist::compress(hosts),
        }
    }),
    ('z', "sct", "S:C:T", |_| "*:*:*".into()),
    ('Z', "WorkDir", "WORK_DIR", |job| {
        job.cluster().directory.clone()
    }),
    (' ', "AccrueTime", "ACCRUE_TIME", |job| time(job.eligible())),
    (' ', "AllocNodes", "ALLOC_NODES", |job| {
        job.settings().submit_host.clone()
    }),
    (' ', "BatchFlag", "BATCH_FLAG", |job| {
        u8::from(!job.settings().is_allocation).to_string()
    }),
    (' ', "Cluster", "CLUSTER", |_| crate::CLUSTER_NAME.into()),
    (' ', "cpus-per-task", "CPUS_PER_TASK", |job| {
        job.settings().cpus_per_task.unwrap_or(1).to_string()
    }),
    (' ', "Deadline", "DEADLINE", |_| "N/A".into()),
    (' ', "EligibleTime", "ELIGIBLE_TIME", |job| {
        time(job.eligible())
    }),
    (' ', "exit_code", "EXIT_CODE", |job| {
        (job.exit().0 << 8 | job.exit().1).to_string()
    }),
    (' ', "MaxCPUs", "MAX_CPUS", |job| job.row.cpus.to_string()),
    (' ', "MaxNodes", "MAX_NODES", |job| {
        job.cluster().nodes.to_string()
    }),
    (' ', "NTPerNode", "NTASKS_PER_NODE", |job| {
        job.settings().ntasks_per_node.unwrap_or(0).to_string()
    }),
    (' ', "NumTasks", "TASKS", |job| job.n_tasks().to_string()),
    (' ', "PendingTime", "PENDING_TIME", |job| {
        let end = job.started().or(job.row.end).unwrap_or(job.submission.now);
        end.saturating_sub(job.cluster().submitted).to_string()
    }),
    (' ', "Requeue", "REQUEUE", |job| {
        u8::from(job.settings().requeues).to_string()
    }),
    (' ', "RestartCnt", "RESTART_COUNT", |job| {
        restarts(job).to_string()
    }),
    (' ', "STDERR", "STDERR", |job| stream(job, 2)),
    (' ', "STDIN", "STDIN", |job| stream(job, 0)),
    (' ', "STDOUT", "STDOUT", |job| stream(job, 1)),
    (' ', "system_comment", "SYSTEM_COMMENT", |job| {
        or_null(job.row.reason.as_ref())
    }),
    (' ', "tres-alloc", "TRES_ALLOC", JobRecord::resources),
    (' ', "tres-per-job", "TRES_PER_JOB", |job| {
        job.settings()
            .labels
            .get("gpus")
            .map_or_else(|| "N/A".into(), |it| format!("gres:gpu:{it}"))
    }),
];

/// How often a job was requeued.
pub(crate) fn restarts(job: &JobRecord) -> u32 {
    job.row
        .starts
        .saturating_sub((job.row.phase() != JobPhase::Pending).into())
}
