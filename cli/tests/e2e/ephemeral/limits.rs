//! An agent offers no more than its cgroup or batch job has.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::EphemeralTestCluster;
use crate::common::{ComponentProcess, require_root};

/// Cgroups with half a core and 500 MiB. They are removed when this is dropped.
struct LimitedCgroups(Vec<PathBuf>);

impl LimitedCgroups {
    fn new() -> Self {
        let (root, name) = (
            Path::new("/sys/fs/cgroup"),
            format!("allot-e2e-{}", std::process::id()),
        );
        let memberships = fs::read_to_string("/proc/self/cgroup").unwrap();
        let v1 = |controller: &str| {
            let own = memberships.lines().find_map(|line| {
                let (names, path) = line.split_once(':')?.1.split_once(":/")?;
                names
                    .split(',')
                    .any(|name| name == controller)
                    .then_some(path)
            });
            root.join(controller).join(own.unwrap()).join(&name)
        };
        let limits = if root.join("cgroup.controllers").exists() {
            fs::write(root.join("cgroup.subtree_control"), "+cpu +memory").unwrap();
            [
                (root.join(&name), "cpu.max", "50000"),
                (root.join(&name), "memory.max", "500M"),
            ]
        } else {
            [
                (v1("cpu"), "cpu.cfs_quota_us", "50000"),
                (v1("memory"), "memory.limit_in_bytes", "500M"),
            ]
        };
        let limited = Self(limits.iter().map(|(group, ..)| group.clone()).collect());
        for (group, file, value) in limits {
            // The agent is one level down, as in a step of a job.
            fs::create_dir_all(group.join("step")).unwrap();
            fs::write(group.join(file), value).unwrap();
        }
        limited
    }

    fn start(&self, command: &Command) -> ComponentProcess {
        let enter = self
            .0
            .iter()
            .map(|group| format!("echo $$ > {}/step/cgroup.procs; ", group.display()));
        let mut shell = Command::new("sh");
        shell.args([
            "-ec",
            &format!("{}exec \"$@\"", String::from_iter(enter)),
            "sh",
        ]);
        shell.arg(command.get_program()).args(command.get_args());
        ComponentProcess::start_command(shell)
    }
}

impl Drop for LimitedCgroups {
    fn drop(&mut self) {
        for group in &self.0 {
            let _absent = [fs::remove_dir(group.join("step")), fs::remove_dir(group)];
        }
    }
}

#[track_caller]
fn assert_offers(site: &EphemeralTestCluster, name: &str, expected: &str) {
    site.node(name);
    let shown = site.cluster.allot(&["node", "show", name]).ok();
    let total = shown
        .lines()
        .find(|line| line.to_lowercase().starts_with("total"));
    let total = total.unwrap_or_else(|| panic!("{shown}"));
    for amount in expected.split(';') {
        assert!(total.contains(amount), "{amount} is not in: {total}");
    }
}

#[test]
#[ignore = "needs root"]
fn an_agent_in_a_cgroup_offers_what_the_cgroup_has() {
    require_root();
    let (limited, site) = (LimitedCgroups::new(), EphemeralTestCluster::start());
    let agent = limited.start(&site.agent_command("detects", &[]));
    assert_offers(&site, "detects", "cpus 0.5;mem 450");
    let said = agent.stderr();
    assert!(
        said.contains("limited to mem:500 by the cgroup /sys/fs/cgroup/"),
        "{said}"
    );
    assert_eq!(agent.terminate(), 0);

    let agent = limited.start(&site.agent_command("declares", &["--resources=mem:900"]));
    assert_offers(&site, "declares", "mem 900");
    let said = agent.stderr();
    assert!(said.contains("offers mem:900, but the cgroup"), "{said}");
    assert_eq!(agent.terminate(), 0);
}

#[test]
fn an_agent_in_a_slurm_job_has_its_size_gpus_and_end() {
    let site = EphemeralTestCluster::start();
    let squeue = site.path("squeue");
    fs::write(
        &squeue,
        "#!/bin/sh\n[ \"$3\" = --jobs=42 ] && echo 1:00:00\n",
    )
    .unwrap();
    fs::set_permissions(squeue, fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = site.agent_command("job", &["--resources=gpus:auto"]);
    command.env("PATH", format!("{}:/usr/bin:/bin", site.path("").display()));
    command.envs([
        ("SLURM_JOB_ID", "42"),
        ("SLURM_CPUS_ON_NODE", "1"),
        ("SLURM_MEM_PER_NODE", "400"),
        ("CUDA_VISIBLE_DEVICES", "2,3"),
    ]);
    let agent = ComponentProcess::start_command(command);
    assert_offers(&site, "job", "cpus 1;mem 360;gpus 2");
    let why = site.cluster.allot(&["why", "job"]).stdout;
    assert!(why.contains("its lifetime ends in 5"), "{why}");
    let said = agent.stderr();
    assert!(said.contains("the time limit of its Slurm job"), "{said}");
    assert_eq!(agent.terminate(), 0);
}
