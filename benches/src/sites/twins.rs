//! The same site of three nodes, run by Slurm or by Allotment, with Slurm's commands in `PATH`.
//!
//! Every node has 8 GiB. `n1` has the feature `fast`, and the other two are also in the partition
//! `big`. A second site has [`UNEQUAL`] nodes.

use std::path::Path;

use anyhow::Context as _;

use super::{LoginHost, ROOT, slurm};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The cores and GPUs of each unequal node. Each core has 256 MiB.
pub const UNEQUAL: [(usize, usize); 3] = [(32, 4), (48, 4), (64, 8)];

/// Lists each mail in `logs/mail`. As sendmail(8) says, the recipients are its arguments, and a line
/// with only a dot ends the mail unless it has `-i`.
const SENDMAIL: &str = r#"#!/bin/sh
[ "$1 $2" = '-i --' ] && [ $# -gt 2 ] || exit 64
shift 2
echo "$*: $(sed -n '/^$/q; s/^Subject: //p')" >> /run/site/logs/mail
"#;

/// Starts Slurm. Only `sacct` needs accounting, which needs slurmdbd and mariadb-server.
pub fn with_slurm(cores_each: usize, has_accounting: bool) -> anyhow::Result<LoginHost> {
    let host = LoginHost::boot()?;
    let mut config = slurm::config(NODES.len(), cores_each, "linuxproc")
        .replace("ClusterName=site", "ClusterName=allotment")
        .replace("PartitionName=all", "PartitionName=batch")
        .replace("NodeName=n1 ", "NodeName=n1 Feature=fast ");
    config += &format!(
        "PartitionName=big Nodes=n[2-3] State=UP\nDefMemPerCPU={}\nFirstJobId=7001\n\
         MaxArraySize=200001\nMaxJobCount=300000\nMailProg={ROOT}/bin/mail\n",
        8192 / cores_each
    );
    host.write(
        "bin/mail",
        &format!("#!/bin/sh\necho \"$3: $2\" >> {ROOT}/logs/mail\n"),
    )?;
    host.root("touch logs/mail")?;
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

/// Starts Slurm on the [`UNEQUAL`] nodes, whose GPUs are copies of `/dev/null`.
pub fn with_unequal_slurm() -> anyhow::Result<LoginHost> {
    let host = LoginHost::boot()?;
    let mut config = slurm::config(NODES.len(), 1, "linuxproc")
        .replace("PartitionName=all", "PartitionName=batch");
    let mut gres = String::new();
    for (node, (cores, gpus)) in NODES.iter().zip(UNEQUAL) {
        let size = format!(
            "CPUs={cores} Sockets=1 CoresPerSocket={cores} RealMemory={} Gres=gpu:{gpus}",
            cores * 256
        );
        config = config.replacen("CPUs=1 RealMemory=8192", &size, 1);
        gres += &format!(
            "NodeName={node} Name=gpu File={ROOT}/gpu/[0-{}]\n",
            gpus - 1
        );
    }
    host.root("mkdir gpu; mount -t tmpfs gpu gpu; for n in $(seq 0 7); do mknod -m 666 gpu/$n c 1 3; done")?;
    // The PMIx servers of the nodes would otherwise use the same directory.
    host.root("mkdir -m 1777 tmp/n1 tmp/n2 tmp/n3")?;
    host.write("gres.conf", &gres)?;
    host.write(
        "home/.profile",
        &format!("export SLURM_CONF={ROOT}/slurm.conf\n"),
    )?;
    slurm::start_munge(&host)?;
    let config =
        format!("TmpFS={ROOT}/tmp/%n\nGresTypes=gpu\nDefMemPerCPU=256\nFirstJobId=7001\n{config}");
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
    let attributes = ["features:fast", "partition:big", "partition:big"];
    let agents = attributes.map(|it| {
        (
            format!("cpus:{cores_each};mem:8192"),
            format!("--attributes {it}"),
        )
    });
    with_agents(host, allot, &agents)
}

/// As [`with_allotment`], on the [`UNEQUAL`] nodes.
pub fn with_unequal_allotment(host: LoginHost, allot: &Path) -> anyhow::Result<LoginHost> {
    let resources = |(cores, gpus)| format!("cpus:{cores};mem:{};gpus:{gpus}", cores * 256);
    with_agents(
        host,
        allot,
        &UNEQUAL.map(|it| (resources(it), String::new())),
    )
}

/// As [`with_allotment`], with the resources and further flags of up to three agents.
pub fn with_agents(
    host: LoginHost,
    allot: &Path,
    agents: &[(String, String)],
) -> anyhow::Result<LoginHost> {
    host.mount(allot, "bin/allot")?;
    host.write("bin/sendmail", SENDMAIL)?;
    host.root("allot install-slurm bin; allot install-condor bin; touch logs/mail")?;
    host.daemon("master", "allot master --data master")?;
    host.until("allot node list")?;
    host.daemon("batch", "allot batch --data batch")?;
    for ((number, node), (resources, flags)) in (1..).zip(NODES).zip(agents) {
        // The ports are below 32768, from where the kernel gives them to outgoing connections.
        let agent = format!(
            "allot agent --port 1700{number} --work-dir {node} {flags} --resources \
             \"{resources};ports:[2{number}000-2{number}499]\""
        );
        host.root(&format!("echo 127.0.0.1 {node} >> hosts"))?;
        host.daemon(
            node,
            &format!("unshare --uts sh -c 'hostname {node}; exec {agent}'"),
        )?;
    }
    let idle = format!(
        "[ $(sinfo --noheader --Node -p batch --format=%t | grep -cx idle) = {} ]",
        agents.len()
    );
    host.until(&idle).with_context(|| host.logs())?;
    Ok(host)
}
