//! HTCondor's event log ("user log") as the text that `condor_wait`, DAGMan and the `JobEventLog`
//! reader parse. Times are local, as HTCondor writes them by default.

use std::borrow::Cow;

use allotment_types::Timestamp;
use jiff::tz::TimeZone;

use super::job::{JobKey, JobSize, RunExit};
use super::spool::JobFileAccess;
use super::{QueueCore, QueueRecord};

/// Events are joined into records of about this many bytes.
pub const TEXT_MAX: usize = 1024 * 1024 - 4096;

/// One event.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum JobLogEvent<'a> {
    /// 000: a job was submitted.
    Submitted {
        /// The submitting host.
        host: &'a str,
        /// The job's DAG node name, if any.
        node: Option<&'a str>,
    },
    /// 001: a run started.
    Executing {
        /// The agent's host.
        host: &'a str,
        /// The agent's URL.
        url: &'a str,
    },
    /// 004: a run that was lost.
    Evicted {
        /// The reason.
        reason: &'a str,
    },
    /// 004: a run that ended and is retried.
    Requeued {
        /// The exit status.
        exit: RunExit,
        /// The reason.
        reason: &'a str,
        /// Bytes of output transferred.
        sent: u64,
    },
    /// 004: a run that ended with a checkpoint.
    Checkpointed,
    /// 014: a node of a parallel job started.
    NodeExecuting {
        /// The node's index.
        node: u32,
        /// The URL of its agent.
        url: &'a str,
    },
    /// 015: a node of a parallel job terminated.
    NodeTerminated {
        /// The node's index.
        node: u32,
        /// The exit status.
        exit: RunExit,
    },
    /// 005: a job terminated.
    Terminated {
        /// The requested resources.
        size: JobSize,
        /// The exit status.
        exit: RunExit,
        /// Bytes of output transferred.
        sent: u64,
    },
    /// 009: a job was removed.
    Aborted {
        /// The reason.
        reason: &'a str,
    },
    /// 012: a job was held.
    Held {
        /// The reason.
        reason: &'a str,
        /// HTCondor's code.
        code: u32,
        /// HTCondor's subcode.
        subcode: u32,
    },
    /// 013: a job was released.
    Released {
        /// The reason.
        reason: &'a str,
    },
    /// 006: the peak memory of a run has grown.
    Memory {
        /// In bytes.
        peak: u64,
    },
    /// 008: text from the job.
    Generic {
        /// One line.
        text: &'a str,
    },
    /// 033: the job set an attribute.
    AttributeSet {
        /// The attribute's name.
        name: &'a str,
        /// Its expression.
        value: &'a str,
    },
    /// 033: a user changed its priority.
    PriorityChanged {
        /// The old priority.
        from: i32,
        /// The new priority.
        to: i32,
    },
    /// 035: a cluster with late materialization.
    ClusterSubmitted {
        /// The submitting host.
        host: &'a str,
    },
    /// 036: the last job of such a cluster has left the queue.
    ClusterRemoved {
        /// The number of materialized jobs.
        jobs: u32,
        /// Whether all jobs were materialized.
        is_complete: bool,
    },
    /// 037: late materialization was paused.
    FactoryPaused {
        /// The reason.
        reason: &'a str,
    },
    /// 038: late materialization was resumed.
    FactoryResumed {
        /// The reason.
        reason: &'a str,
    },
}

/// Adds a job's notes to the submit event at the end of `text`. A DAG node's name replaces the first.
fn add_notes(text: &mut String, (cluster, proc): (&super::job::JobCluster, u32), is_node: bool) {
    const NOTES: [&str; 2] = ["SubmitEventNotes", "SubmitEventUserNotes"];
    let Some(spec) = cluster.attributes(proc, &NOTES) else {
        return;
    };
    for name in NOTES.iter().skip(is_node.into()) {
        if let Some(note) = super::job::text_attribute(&spec, name) {
            text.insert_str(
                text.len() - "...\n".len(),
                &format!("    {}\n", single_line(&note)),
            );
        }
    }
}

impl QueueCore {
    /// The job's own event log.
    fn own_log(&self, key: JobKey) -> Option<Cow<'_, str>> {
        let edits = self.jobs.get(&key).and_then(|job| job.edits.as_deref());
        match edits.and_then(|edits| edits.log.as_deref()) {
            Some(log) => (!log.is_empty()).then_some(log.into()),
            None => self.clusters.get(&key.cluster)?.log(key.proc),
        }
    }

    /// Adds an event of a whole cluster to the logs of its first job.
    pub(super) fn log_cluster(&mut self, now: Timestamp, cluster: u32, event: JobLogEvent<'_>) {
        self.log(now, JobKey { cluster, proc: 0 }, event);
    }

    pub(super) fn has_log(&self, key: JobKey) -> bool {
        let cluster = self.clusters.get(&key.cluster);
        cluster.is_some_and(|cluster| {
            self.own_log(key).is_some() || cluster.template.dag_log.is_some()
        })
    }

    /// Adds an event to the job's logs. It is persisted with the rest of this step.
    pub(super) fn log(&mut self, now: Timestamp, key: JobKey, event: JobLogEvent<'_>) {
        let mut records = std::mem::take(&mut self.out.persist);
        self.log_to(&mut records, now, key, event);
        self.out.persist = records;
    }

    fn log_to(
        &self,
        records: &mut Vec<QueueRecord>,
        now: Timestamp,
        key: JobKey,
        event: JobLogEvent<'_>,
    ) {
        let Some(cluster) = self.clusters.get(&key.cluster) else {
            return;
        };
        let job_log = self.own_log(key);
        let (template, job_log) = (&cluster.template, job_log.as_deref());
        let spooled = job_log.and(template.spool.as_ref()).map(|_| {
            JobFileAccess::of_cluster(&self.settings.spool_dir, key.cluster, template).log(key)
        });
        let (paths, user) = match template.spool {
            Some(_) => ([spooled.as_deref(), None], None),
            None => (
                [
                    job_log,
                    template
                        .dag_log
                        .as_deref()
                        .filter(|log| Some(*log) != job_log),
                ],
                template.user.as_ref(),
            ),
        };
        let zone = &self.settings.zone;
        let write = |text: &mut String| {
            write(text, now, zone, key, event);
            if let JobLogEvent::Submitted { node, .. } = event {
                add_notes(text, (cluster, key.proc), node.is_some());
            }
        };
        for path in paths.into_iter().flatten() {
            if let Some(QueueRecord::Log {
                path: last,
                text,
                user: last_user,
                machine,
            }) = records.last_mut()
                && text.len() < TEXT_MAX
                && last == path
                && last_user.as_ref() == user
                && *machine == cluster.machine
            {
                write(text);
                continue;
            }
            let (path, user, mut text) = (path.to_owned(), user.cloned(), String::new());
            write(&mut text);
            records.push(QueueRecord::Log {
                path,
                text,
                user,
                machine: cluster.machine.clone(),
            });
        }
    }
}

/// Appends the text of `event`, `...` included.
pub fn write(
    out: &mut String,
    at: Timestamp,
    zone: &TimeZone,
    job: JobKey,
    event: JobLogEvent<'_>,
) {
    use std::fmt::Write as _;
    let number = match event {
        JobLogEvent::Submitted { .. } => 0,
        JobLogEvent::Executing { .. } => 1,
        JobLogEvent::Evicted { .. } | JobLogEvent::Requeued { .. } | JobLogEvent::Checkpointed => 4,
        JobLogEvent::NodeExecuting { .. } => 14,
        JobLogEvent::NodeTerminated { .. } => 15,
        JobLogEvent::Terminated { .. } => 5,
        JobLogEvent::Aborted { .. } => 9,
        JobLogEvent::Held { .. } => 12,
        JobLogEvent::Released { .. } => 13,
        JobLogEvent::Memory { .. } => 6,
        JobLogEvent::Generic { .. } => 8,
        JobLogEvent::AttributeSet { .. } | JobLogEvent::PriorityChanged { .. } => 33,
        JobLogEvent::ClusterSubmitted { .. } => 35,
        JobLogEvent::ClusterRemoved { .. } => 36,
        JobLogEvent::FactoryPaused { .. } => 37,
        JobLogEvent::FactoryResumed { .. } => 38,
    };
    // Events from 035 on are about a whole cluster.
    let proc = if number < 35 { job.proc.into() } else { -1_i64 };
    // Writing to a string does not fail.
    let _infallible = write!(
        out,
        "{number:03} ({:03}.{proc:03}.000) {} ",
        job.cluster,
        format_time(at, zone)
    );
    match event {
        JobLogEvent::Submitted { host, node } => {
            let _infallible = writeln!(out, "Job submitted from host: <{}>", single_line(host));
            if let Some(node) = node {
                let _infallible = writeln!(out, "    DAG Node: {}", single_line(node));
            }
        }
        JobLogEvent::Executing { host, url } => {
            let address = url.strip_prefix("http://").unwrap_or(url);
            let _infallible = writeln!(out, "Job executing on host: <{}>", single_line(address));
            let _infallible = writeln!(out, "\tSlotName: slot1@{}", single_line(host));
        }
        JobLogEvent::Evicted { reason } => {
            out.push_str("Job was evicted.\n\t(0) Job was not checkpointed.\n");
            usage(
                out,
                RunExit::default(),
                &["Run Remote Usage", "Run Local Usage"],
            );
            bytes(
                out,
                0,
                &["Run Bytes Sent By Job", "Run Bytes Received By Job"],
            );
            let _infallible = writeln!(out, "\t{}", single_line(reason));
        }
        JobLogEvent::Requeued { exit, reason, sent } => {
            out.push_str("Job was evicted.\n\t(0) Job terminated and was requeued\n");
            usage(out, exit, &["Run Remote Usage", "Run Local Usage"]);
            bytes(
                out,
                sent,
                &["Run Bytes Sent By Job", "Run Bytes Received By Job"],
            );
            write_termination(out, exit);
            let _infallible = writeln!(out, "\t{}", single_line(reason));
        }
        JobLogEvent::Checkpointed => {
            out.push_str("Job was evicted.\n\t(1) Job was checkpointed.\n");
            usage(
                out,
                RunExit::default(),
                &["Run Remote Usage", "Run Local Usage"],
            );
            bytes(
                out,
                0,
                &["Run Bytes Sent By Job", "Run Bytes Received By Job"],
            );
        }
        JobLogEvent::NodeExecuting { node, url } => {
            let address = single_line(url.strip_prefix("http://").unwrap_or(url));
            let _infallible = writeln!(out, "Node {node} executing on host: <{address}>");
        }
        JobLogEvent::NodeTerminated { node, exit } => {
            let _infallible = writeln!(out, "Node {node} terminated.");
            terminated(out, "Node", exit, 0);
        }
        JobLogEvent::Terminated { size, exit, sent } => {
            out.push_str("Job terminated.\n");
            terminated(out, "Job", exit, sent);
            resources(out, size, exit);
        }
        JobLogEvent::Aborted { reason } => {
            let _infallible = writeln!(out, "Job was aborted.\n\t{}", single_line(reason));
        }
        JobLogEvent::Held {
            reason,
            code,
            subcode,
        } => {
            let _infallible = writeln!(
                out,
                "Job was held.\n\t{}\n\tCode {code} Subcode {subcode}",
                single_line(reason)
            );
        }
        JobLogEvent::Released { reason } => {
            let _infallible = writeln!(out, "Job was released.\n\t{}", single_line(reason));
        }
        JobLogEvent::Memory { peak } => {
            let (kib, mib) = (peak.div_ceil(1024), peak.div_ceil(1 << 20));
            let _infallible = writeln!(
                out,
                "Image size of job updated: {kib}\n\t{mib}  -  MemoryUsage of job (MB)\n\
                 \t{kib}  -  ResidentSetSize of job (KB)"
            );
        }
        JobLogEvent::Generic { text } => {
            let _infallible = writeln!(out, "{}", single_line(text));
        }
        JobLogEvent::AttributeSet { name, value } => {
            let (name, value) = (single_line(name), single_line(value));
            let _infallible = writeln!(out, "Setting job attribute {name} to {value}");
        }
        JobLogEvent::PriorityChanged { from, to } => {
            let _infallible = writeln!(out, "Changing job attribute JobPrio from {from} to {to}");
        }
        JobLogEvent::ClusterSubmitted { host } => {
            let _infallible = writeln!(out, "Cluster submitted from host: <{}>", single_line(host));
        }
        JobLogEvent::ClusterRemoved { jobs, is_complete } => {
            let completion = if is_complete {
                "Complete"
            } else {
                "Incomplete"
            };
            let _infallible = writeln!(
                out,
                "Cluster removed\n\tMaterialized {jobs} jobs from 0 items.\t{completion}"
            );
        }
        JobLogEvent::FactoryPaused { reason } => {
            let _infallible = writeln!(
                out,
                "Job Materialization Paused\n\t{}\n\tPauseCode 1\n\tHoldCode 1",
                single_line(reason)
            );
        }
        JobLogEvent::FactoryResumed { reason } => {
            let _infallible = writeln!(
                out,
                "Job Materialization Resumed\n\t{}",
                single_line(reason)
            );
        }
    }
    out.push_str("...\n");
}

fn terminated(out: &mut String, subject: &str, exit: RunExit, sent: u64) {
    write_termination(out, exit);
    usage(
        out,
        exit,
        &[
            "Run Remote Usage",
            "Run Local Usage",
            "Total Remote Usage",
            "Total Local Usage",
        ],
    );
    for label in [
        "Run Bytes Sent",
        "Run Bytes Received",
        "Total Bytes Sent",
        "Total Bytes Received",
    ] {
        bytes(out, sent, &[&format!("{label} By {subject}")]);
    }
}

/// The table from which users read how much memory to request.
fn resources(out: &mut String, size: JobSize, exit: RunExit) {
    use std::fmt::Write as _;
    out.push_str("\tPartitionable Resources :    Usage  Request Allocated \n");
    let memory = exit.max_rss_bytes.div_ceil(1 << 20).to_string();
    for (name, used, request) in [
        ("Cpus", "", size.cpus_milli.div_ceil(1000)),
        ("Disk (KB)", "", size.disk_mib * 1024),
        ("GPUs", "", size.gpus_milli.div_ceil(1000)),
        ("Memory (MB)", &memory, size.memory_mib),
    ] {
        let _infallible = writeln!(
            out,
            "\t   {name:<20} : {used:>8} {request:>8} {request:>9} "
        );
    }
}

fn format_time(at: Timestamp, zone: &TimeZone) -> impl std::fmt::Display + use<> {
    let seconds = i64::try_from(at.as_millis() / 1000).unwrap_or(0);
    let stamp = jiff::Timestamp::from_second(seconds).unwrap_or_default();
    let local = zone.to_datetime(stamp);
    format!("{} {}", local.date(), local.time())
}

/// Replaces control characters with spaces, so that the text stays on one line.
fn single_line(text: &str) -> String {
    let clean = |c: char| if c.is_control() { ' ' } else { c };
    text.chars().map(clean).collect()
}

fn write_termination(out: &mut String, exit: RunExit) {
    use std::fmt::Write as _;
    let _infallible = match (exit.code, exit.signal) {
        (_, Some(signal)) => write!(
            out,
            "\t(0) Abnormal termination (signal {signal})\n\t(0) No core file\n"
        ),
        (code, None) => writeln!(
            out,
            "\t(1) Normal termination (return value {})",
            code.unwrap_or(0)
        ),
    };
}

/// Writes the usage lines: the CPU time on the "Remote" lines and zero on the local ones.
fn usage(out: &mut String, exit: RunExit, names: &[&str]) {
    use std::fmt::Write as _;
    let format_time = |ns: u64| {
        let seconds = ns / 1_000_000_000;
        format!(
            "{} {:02}:{:02}:{:02}",
            seconds / 86_400,
            seconds / 3600 % 24,
            seconds / 60 % 60,
            seconds % 60
        )
    };
    for name in names {
        let (user, system) = if name.contains("Remote") {
            (exit.user_cpu_ns, exit.system_cpu_ns)
        } else {
            (0, 0)
        };
        let _infallible = writeln!(
            out,
            "\t\tUsr {}, Sys {}  -  {name}",
            format_time(user),
            format_time(system)
        );
    }
}

fn bytes(out: &mut String, sent: u64, names: &[&str]) {
    use std::fmt::Write as _;
    for name in names {
        let count = if name.contains("Sent") { sent } else { 0 };
        let _infallible = writeln!(out, "\t{count}  -  {name}");
    }
}
