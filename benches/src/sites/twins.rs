//! The same site of three nodes, run by Slurm or by Allotment, with Slurm's commands in `PATH`.
//!
//! Every node has 8 GiB. `n1` has the feature `fast`, and the other two are also in the partition
//! `big`.

use std::path::Path;

use anyhow::Context as _;

use super::{LoginHost, ROOT, slurm};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Starts Slurm. Only `sacct` needs accounting, which needs slurmdbd and mariadb-server.
pub fn with_slurm(cores_each: usize, has_accounting: bool) -> anyhow::Result<LoginHost> {
    let host = LoginHost::boot()?;
    let mut config = slurm::config(NODES.len(), cores_each, "linuxproc")
        .replace("ClusterName=site", "ClusterName=allotment")
        .replace("PartitionName=all", "PartitionName=batch")
        .replace("NodeName=n1 ", "NodeName=n1 Feature=fast ");
    config += &format!(
        "PartitionName=big Nodes=n[2-3] State=UP\nDefMemPerCPU={}\nFirstJobId=7001\n\
         MaxArraySize=200001\nMaxJobCount=300000\n",
        8192 / cores_each
    );
    slurm::start_munge(&host)?;
    host.write(
        "home/.profile",
        &format!("export SLURM_CONF={ROOT}/slurm.conf\n"),
    )?;
    if has_accounting {
        config += &format!(
            "AccountingStorageType=accounting_storage/slurmdbd\nAccountingStorageHost=127.0.0.1\n\
             AccountingStoragePass={ROOT}/munge.socket\nAccountingStoreFlags=job_comment\n"
        );
        host.write("slurm.conf", &config)?;
        start_accounting(&host).context("install slurmdbd and mariadb-server")?;
    }
    slurm::start_daemons(&host, &config, NODES.len())?;
    Ok(host)
}

fn start_accounting(host: &LoginHost) -> anyhow::Result<()> {
    host.write(
        "slurmdbd.conf",
        &format!(
            "AuthInfo=socket={ROOT}/munge.socket\nDbdHost=login\nDbdAddr=127.0.0.1\nSlurmUser=root\n\
             PidFile={ROOT}/slurmdbd.pid\nStorageType=accounting_storage/mysql\n\
             StorageHost=127.0.0.1\nStorageUser=root\n"
        ),
    )?;
    host.root("chmod 600 slurmdbd.conf; mariadb-install-db --no-defaults --datadir=$PWD/db --tmpdir=$PWD/tmp")?;
    host.daemon(
        "mariadb",
        "mariadbd --no-defaults --user=root --datadir=$PWD/db --socket=$PWD/db.socket --tmpdir=$PWD/tmp \
         --bind-address=127.0.0.1 --skip-grant-tables",
    )?;
    host.until(&format!("test -S {ROOT}/db.socket"))?;
    host.daemon(
        "slurmdbd",
        &format!("env SLURM_CONF={ROOT}/slurm.conf slurmdbd -D"),
    )?;
    host.until("sacctmgr -n list cluster").map(drop)
}

/// Starts a master, the queue and three agents, with default settings. Tasks see only the earlier
/// mounts of `host`.
pub fn with_allotment(
    host: LoginHost,
    allot: &Path,
    cores_each: usize,
) -> anyhow::Result<LoginHost> {
    host.mount(allot, "bin/allot")?;
    host.root("allot install-slurm bin; allot install-condor bin")?;
    host.daemon("master", "allot master --data master")?;
    host.until("allot node list")?;
    host.daemon("batch", "allot batch --data batch")?;
    for (number, node) in (1..).zip(NODES) {
        let attributes = if number == 1 {
            "features:fast"
        } else {
            "partition:big"
        };
        // The ports are below 32768, from where the kernel gives them to outgoing connections.
        let agent = format!(
            "allot agent --port 1700{number} --work-dir {node} --attributes {attributes} --resources \
             \"cpus:{cores_each};mem:8192;ports:[2{number}000-2{number}499]\""
        );
        host.root(&format!("echo 127.0.0.1 {node} >> hosts"))?;
        host.daemon(
            node,
            &format!("unshare --uts sh -c 'hostname {node}; exec {agent}'"),
        )?;
    }
    let idle = "[ $(sinfo --noheader --Node -p batch --format=%t | grep -cx idle) = 3 ]";
    host.until(idle).with_context(|| host.logs())?;
    Ok(host)
}
