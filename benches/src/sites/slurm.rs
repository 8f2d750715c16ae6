//! A Slurm cluster whose nodes have their own host names, and share everything else with the login host.

use anyhow::Context as _;

use super::{LoginHost, ROOT};

/// Slurm's defaults suit jobs that run for hours. These make it react within a second.
pub const SCHEDULER_PARAMETERS: &str = "bf_interval=1,bf_resolution=1,bf_window=60,\
    bf_continue,sched_interval=1,sched_min_interval=0,batch_sched_delay=0";

/// Starts Slurm with nodes of 8 GiB in the partition `all`, and waits until they are idle.
pub fn start(host: &LoginHost, n_nodes: usize, cores_each: usize) -> anyhow::Result<()> {
    start_with_tracking(host, n_nodes, cores_each, "linuxproc")
}

/// As [`start`], with the plugin `proctrack/TRACKING`.
pub fn start_with_tracking(
    host: &LoginHost,
    n_nodes: usize,
    cores_each: usize,
    tracking: &str,
) -> anyhow::Result<()> {
    let env = format!("env SLURM_CONF={ROOT}/slurm.conf");
    for client in ["sbatch", "scancel", "scontrol", "sdiag", "sinfo", "squeue"] {
        host.client(client, &format!("{env} /usr/bin/{client}"))?;
    }
    start_munge(host)?;
    start_daemons(host, &config(n_nodes, cores_each, tracking), n_nodes)
}

pub(super) fn start_munge(host: &LoginHost) -> anyhow::Result<()> {
    host.root("command -v slurmctld; command -v slurmd; command -v munged; command -v sbatch")
        .context("install slurmctld, slurmd, slurm-client and munge")?;
    host.root("mungekey --create --keyfile=$PWD/munge.key")?;
    host.daemon(
        "munged",
        "munged --foreground --key-file=$PWD/munge.key --socket=$PWD/munge.socket \
         --pid-file=$PWD/munge.pid --seed-file=$PWD/munge.seed",
    )?;
    host.until(&format!("test -S {ROOT}/munge.socket"))
        .map(drop)
        .with_context(|| host.logs())
}

pub(super) fn start_daemons(host: &LoginHost, config: &str, n_nodes: usize) -> anyhow::Result<()> {
    host.write("slurm.conf", config)?;
    // The v2 plugin would require systemd.
    host.write("cgroup.conf", "CgroupPlugin=cgroup/v1\n")?;
    let env = format!("env SLURM_CONF={ROOT}/slurm.conf");
    host.daemon("slurmctld", &format!("{env} slurmctld -D"))?;
    for node in 1..=n_nodes {
        host.root(&format!("echo 127.0.0.1 n{node} >> hosts"))?;
        let slurmd = format!("hostname n{node}; exec {env} slurmd -D -N n{node}");
        host.daemon("slurmd", &format!("unshare --uts sh -c '{slurmd}'"))?;
    }
    let idle = format!(
        "[ $(sinfo --noheader --Node --format=%N/%t | sort -u | grep -c /idle$) = {n_nodes} ]"
    );
    host.until(&idle).map(drop).with_context(|| host.logs())
}

pub(super) fn config(n_nodes: usize, cores_each: usize, tracking: &str) -> String {
    let mut config = format!(
        "ClusterName=site\n\
         SlurmctldHost=login(127.0.0.1)\n\
         SlurmUser=root\n\
         AuthInfo=socket={ROOT}/munge.socket\n\
         StateSaveLocation={ROOT}/state\n\
         SlurmctldPidFile={ROOT}/slurmctld.pid\n\
         SlurmdSpoolDir={ROOT}/spool-%n\n\
         SlurmdPidFile={ROOT}/%n.pid\n\
         SlurmdParameters=config_overrides\n\
         ProctrackType=proctrack/{tracking}\n\
         TaskPlugin=task/none\n\
         SelectType=select/cons_tres\n\
         SelectTypeParameters=CR_Core_Memory\n\
         SchedulerType=sched/backfill\n\
         SchedulerParameters={SCHEDULER_PARAMETERS}\n"
    );
    config.extend((1..=n_nodes).map(|node| {
        format!(
            "NodeName=n{node} NodeHostname=n{node} NodeAddr=127.0.0.1 Port={} \
             CPUs={cores_each} RealMemory=8192\n",
            17_000 + node
        )
    }));
    config + "PartitionName=all Nodes=ALL Default=YES State=UP\n"
}
