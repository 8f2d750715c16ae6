//! `scontrol show`.

use std::rc::Rc;

use super::squeue::{MIN_JOB_AGE, print_json};
use crate::args::{Options, own_variable};
use crate::listing::jobs::{self, JobRecord};
use crate::listing::nodes::{self, ClusterNode, NodeState};
use crate::listing::queue_fields::{command, restarts};
use crate::submit::site::DEFAULT_PARTITION;
use crate::times::{self, format_time, long_duration};
use crate::{Invocation, SlurmError, hostlist, values};

pub(super) async fn run(
    invocation: &Invocation<'_>,
    options: &Options,
    words: &[String],
) -> anyhow::Result<()> {
    let words = words.join(" ");
    let (entity, name) = words.split_once([' ', '=']).unwrap_or((&words, ""));
    let (entity, output) = (entity.to_lowercase(), invocation.output);
    let is = |full: &str, least: usize| entity.len() >= least && full.starts_with(&entity);
    let invalid = || SlurmError::Verbatim(format!("Invalid hostlist: {name}"));
    let records: Vec<Vec<String>> = if is("hostnames", 5) {
        let list = Some(name.to_owned()).filter(|it| !it.is_empty());
        let list = list
            .or_else(|| own_variable("SLURM_JOB_NODELIST"))
            .ok_or_else(invalid)?;
        return output.line(&hostlist::expand(&list).ok_or_else(invalid)?.join("\n"));
    } else if is("hostlistsorted", 5) {
        let mut hosts = hostlist::expand(name).ok_or_else(invalid)?;
        if entity.len() > "hostlist".len() {
            hosts.sort_by_cached_key(|host| hostlist::sort_key(host));
        }
        return output.line(&hostlist::compress(&hosts));
    } else if is("config", 1) {
        return output.text(&config());
    } else if is("jobs", 1) || is("jobid", 1) {
        let jobs = list_jobs(invocation, name).await?;
        if options.has("json") {
            return print_json(invocation, &jobs);
        } else if jobs.is_empty() {
            return output.line("No jobs in the system");
        }
        jobs.iter().map(job_lines).collect()
    } else if is("partitions", 1) || is("partitionname", 1) {
        let (mut partitions, nodes) = nodes::list(&*invocation.pool()?).await?;
        partitions.retain(|it| name.is_empty() || it == name);
        found(
            partitions
                .iter()
                .map(|it| partition_lines(it, &nodes))
                .collect(),
            "Partition",
            name,
        )?
    } else if is("nodes", 1) || is("nodename", 1) {
        let (hosts, (_, mut nodes)) = (
            hostlist::expand(name).ok_or_else(invalid)?,
            nodes::list(&*invocation.pool()?).await?,
        );
        nodes.retain(|node| {
            hosts.is_empty()
                || hosts
                    .iter()
                    .any(|it| hostlist::is_same_host(it, &node.name))
        });
        found(
            nodes.iter().map(|node| node_lines(node)).collect(),
            "Node",
            name,
        )?
    } else {
        let known = "job, node, partition, config, hostnames or hostlist";
        return Err(SlurmError::Verbatim(format!(
            "invalid entity:{entity} for keyword:show; use {known}"
        ))
        .into());
    };
    let (separator, end) = if options.has("oneliner") {
        (" ", "\n")
    } else {
        ("\n   ", "\n\n")
    };
    let texts = records.iter().map(|lines| {
        Vec::from_iter(lines.iter().map(|line| line.replace(char::is_control, "?"))).join(separator)
            + end
    });
    output.text(&texts.collect::<String>())
}

fn found(
    records: Vec<Vec<String>>,
    kind: &str,
    name: &str,
) -> Result<Vec<Vec<String>>, SlurmError> {
    match records.is_empty() && !name.is_empty() {
        true => Err(SlurmError::Verbatim(format!("{kind} {name} not found"))),
        false => Ok(records),
    }
}

async fn list_jobs(invocation: &Invocation<'_>, ids: &str) -> anyhow::Result<Vec<JobRecord>> {
    let mut request = jobs::named(jobs::parse_ids([ids].into_iter())?);
    if ids.is_empty() {
        request.ended_since = Some(times::now() - MIN_JOB_AGE);
    }
    let pool = invocation.pool()?;
    let jobs = jobs::list(&*pool, &mut pool.connect_for_retries().await?, request).await?;
    if jobs.is_empty() && !ids.is_empty() {
        return Err(
            SlurmError::Verbatim("slurm_load_jobs error: Invalid job id specified".into()).into(),
        );
    }
    Ok(jobs)
}

fn config() -> String {
    use allotment_batch::internal::job_options::{array, slurm};
    let settings = [
        ("ClusterName", crate::CLUSTER_NAME.to_owned()),
        ("JobRequeue", "1".to_owned()),
        ("KillWait", format!("{} sec", slurm::KILL_WAIT.as_secs())),
        ("MaxArraySize", array::ARRAY_LEN_MAX.to_string()),
        ("MinJobAge", format!("{MIN_JOB_AGE} sec")),
        ("MpiDefault", "pmi2".to_owned()),
        ("SelectType", "select/cons_tres".to_owned()),
        ("SelectTypeParameters", "CR_CPU_MEMORY".to_owned()),
        ("SLURM_VERSION", crate::VERSION.to_owned()),
    ];
    let lines = settings.map(|(name, value)| format!("{name:<23} = {value}\n"));
    format!(
        "Configuration data as of {}\n{}",
        format_time(times::now()),
        lines.concat()
    )
}

fn job_lines(job: &JobRecord) -> Vec<String> {
    let (cluster, settings, null) = (job.cluster(), job.settings(), "(null)");
    let time = |time: Option<u64>| time.map_or_else(|| "Unknown".to_owned(), format_time);
    let array = job.array_tasks().map(|tasks| {
        let throttle = cluster.throttle.map(|n| format!(" ArrayTaskThrottle={n}"));
        format!(
            " ArrayJobId={} ArrayTaskId={tasks}{}",
            cluster.id,
            throttle.unwrap_or_default()
        )
    });
    let ([uid, gid, group], cpus_per_task) =
        (job.unix_account(), settings.cpus_per_task.unwrap_or(1));
    let mut lines = vec![
        format!(
            "JobId={}{} JobName={}",
            job.raw_id(),
            array.unwrap_or_default(),
            cluster.name
        ),
        format!(
            "UserId={}({uid}) GroupId={group}({gid}) MCS_label=N/A",
            cluster.owner
        ),
        format!(
            "Priority={} Nice={} Account={} QOS={}",
            job.priority(),
            -i64::from(job.row.priority),
            cluster.account.as_deref().unwrap_or(null),
            job.label("qos", "normal")
        ),
        format!(
            "JobState={} Reason={} Dependency={}",
            job.state().0,
            job.reason(),
            cluster.dependencies.as_deref().unwrap_or(null)
        ),
        format!(
            "Requeue={} Restarts={} BatchFlag={} Reboot=0 ExitCode={}",
            u8::from(settings.requeues),
            restarts(job),
            u8::from(!settings.is_allocation),
            job.exit_text()
        ),
        format!(
            "RunTime={} TimeLimit={} TimeMin=N/A",
            long_duration(job.elapsed()),
            cluster
                .time_limit
                .map_or_else(|| "UNLIMITED".to_owned(), |it| long_duration(it.into()))
        ),
        format!(
            "SubmitTime={} EligibleTime={}",
            format_time(cluster.submitted),
            time(job.eligible())
        ),
        format!(
            "StartTime={} EndTime={} Deadline=N/A",
            time(job.row.start),
            time(job.end())
        ),
        format!(
            "Partition={} AllocNode:Sid={}:0",
            job.partition(),
            settings.submit_host
        ),
        format!(
            "ReqNodeList={} ExcNodeList={}",
            job.label("nodelist", null),
            job.label("exclude", null)
        ),
        format!("NodeList={}", job.node_list()),
    ];
    lines.extend(
        job.row
            .hosts
            .first()
            .map(|host| format!("BatchHost={host}")),
    );
    lines.extend([
        format!(
            "NumNodes={} NumCPUs={} NumTasks={} CPUs/Task={cpus_per_task} ReqB:S:C:T=0:0:*:*",
            cluster.nodes,
            job.row.cpus,
            job.n_tasks()
        ),
        format!("TRES={}", job.resources()),
        format!(
            "MinCPUsNode={} MinMemory{}={} MinTmpDiskNode={}",
            cpus_per_task * settings.ntasks_per_node.unwrap_or(1),
            settings.mem_per_cpu.map_or("Node", |_| "CPU"),
            job.min_memory(),
            job.label("tmp", "0")
        ),
        format!(
            "Features={} DelayBoot=00:00:00",
            job.label("constraint", null)
        ),
        format!("Command={}", command(job)),
        format!("WorkDir={}", cluster.directory),
    ]);
    lines.extend(
        job.row
            .reason
            .as_ref()
            .map(|reason| format!("SystemComment={}", reason.replace('=', " "))),
    );
    lines.extend(
        settings
            .labels
            .get("comment")
            .map(|comment| format!("Comment={comment} ")),
    );
    if let Some([input, output, error]) = job.streams() {
        lines.extend([
            format!("StdErr={error}"),
            format!("StdIn={input}"),
            format!("StdOut={output}"),
        ]);
    }
    lines.extend(settings.labels.get("mail-type").map(|types| {
        let to = job.label("mail-user", &cluster.owner);
        format!("MailUser={to} MailType={}", types.to_ascii_uppercase())
    }));
    lines
}

fn partition_lines(name: &str, all: &[Rc<ClusterNode>]) -> Vec<String> {
    let nodes = Vec::from_iter(
        all.iter()
            .filter(|node| node.partitions.iter().any(|it| it == name)),
    );
    let sum = |resource| {
        nodes
            .iter()
            .map(|node| node.kind.amount(resource))
            .sum::<u64>()
    };
    let (cpus, memory, n) = (
        sum("cpus"),
        values::format_mebibytes(sum("mem")),
        nodes.len(),
    );
    let gpus = Some(sum("gpus"))
        .filter(|n| *n > 0)
        .map(|n| format!(",gres/gpu={n}"));
    vec![
        format!("PartitionName={name}"),
        "AllowGroups=ALL AllowAccounts=ALL AllowQos=ALL".to_owned(),
        format!(
            "AllocNodes=ALL Default={} QoS=N/A",
            if name == DEFAULT_PARTITION {
                "YES"
            } else {
                "NO"
            }
        ),
        "DefaultTime=NONE DisableRootJobs=NO ExclusiveUser=NO GraceTime=0 Hidden=NO".to_owned(),
        "MaxNodes=UNLIMITED MaxTime=UNLIMITED MinNodes=0 LLN=NO MaxCPUsPerNode=UNLIMITED"
            .to_owned(),
        format!(
            "Nodes={}",
            hostlist::compress(&Vec::from_iter(nodes.iter().map(|node| &node.name)))
        ),
        format!("State=UP TotalCPUs={cpus} TotalNodes={n} SelectTypeParameters=NONE"),
        "DefMemPerNode=UNLIMITED MaxMemPerNode=UNLIMITED".to_owned(),
        format!(
            "TRES=cpu={cpus},mem={memory},node={n},billing={cpus}{}",
            gpus.unwrap_or_default()
        ),
    ]
}

fn node_lines(node: &ClusterNode) -> Vec<String> {
    let (name, cpus, memory) = (
        &node.name,
        node.kind.amount("cpus"),
        node.kind.amount("mem"),
    );
    let state = match node.state {
        NodeState::Down => "DOWN+NOT_RESPONDING".to_owned(),
        NodeState::Draining => "MIXED+DRAIN".to_owned(),
        NodeState::Drained => "IDLE+DRAIN".to_owned(),
        NodeState::PoweredDown => "IDLE+CLOUD+POWERED_DOWN".to_owned(),
        state => state.names().0.to_uppercase(),
    };
    let mut lines = vec![
        format!("NodeName={name} CoresPerSocket=1"),
        format!(
            "CPUAlloc={} CPUEfctv={cpus} CPUTot={cpus}",
            node.allocated("cpus")
        ),
        format!("AvailableFeatures={}", node.features()),
        format!("ActiveFeatures={}", node.features()),
        format!("Gres={}", node.gres(|name| node.kind.amount(name))),
        format!("NodeAddr={name} NodeHostName={name}"),
        format!(
            "RealMemory={memory} AllocMem={} Sockets={cpus} Boards=1",
            node.allocated("mem")
        ),
        format!(
            "State={state} ThreadsPerCore=1 TmpDisk={} Weight=1",
            node.kind.amount("disk")
        ),
        format!("Partitions={} ", node.partitions.join(",")),
        format!(
            "CfgTRES=cpu={cpus},mem={},billing={cpus}",
            values::format_mebibytes(memory)
        ),
    ];
    lines.extend(
        node.reason
            .as_ref()
            .map(|(reason, _)| format!("Reason={reason}")),
    );
    lines
}
