//! Agents as Slurm jobs, through `sbatch`, `squeue` and `scancel`.

use std::path::{Path, PathBuf};
use std::process::Command;

use allotment_files::internal::{FileMode, replace_unsynced};
use allotment_types::shell::quote;
use anyhow::{Context as _, ensure};

use crate::contract::{
    ListedMachine, POLL_INTERVAL, ProviderMachine, ProviderRequest, poll_interval,
};
use crate::failed_nodes::FailedNodes;
use crate::options::ProviderOptions;
use crate::records::{self, LOG, ProviderRecord, unless_missing};
use crate::site::{ProviderSite, SiteJob, SiteJobPhase, is_owned};
use crate::{client, script};

const OPTIONS: [&str; 12] = [
    "partition",
    "account",
    "qos",
    "constraint",
    "reservation",
    "gpu-type",
    "flags",
    "allot",
    "work-dir",
    "log-dir",
    "setup",
    POLL_INTERVAL,
];
/// The options that are flags of `sbatch`.
const PASSED_ON: [&str; 5] = ["partition", "account", "qos", "constraint", "reservation"];
/// Flags of `sbatch` that the provider sets, or that would hide a job from it.
const RESERVED: [&str; 12] = [
    "array",
    "chdir",
    "clusters",
    "error",
    "export",
    "job-name",
    "output",
    "quiet",
    "requeue",
    "test-only",
    "wait",
    "wrap",
];
/// The variables that tell the clients how to reach Slurm.
const CONNECTION: [&str; 3] = ["SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT"];
/// The key of the log's path in a record, if the log is elsewhere.
const LOG_PATH: &str = "log-path";
/// The file in the pool's directory with the last output of `squeue`.
const LAST_LISTING: &str = "squeue";

#[derive(Debug)]
pub(crate) struct SlurmSite<'a> {
    request: &'a ProviderRequest,
    options: ProviderOptions<'a>,
    flags: Vec<String>,
}

impl<'a> SlurmSite<'a> {
    pub(crate) fn new(request: &'a ProviderRequest) -> anyhow::Result<Self> {
        let options = ProviderOptions::new(request, &OPTIONS)?;
        Ok(Self {
            request,
            options,
            flags: options.flags(&RESERVED)?,
        })
    }

    fn arguments(&self, machine: &ProviderMachine, log: &Path) -> Vec<String> {
        // `flags` may state a resource in another way, which sbatch would reject as a conflict.
        let is_unset = |names: &[&str]| {
            let mut flag_names = self.flags.iter().filter_map(|flag| flag.split('=').next());
            !flag_names.any(|flag| names.contains(&flag))
        };
        let mut arguments = vec!["--nodes=1".to_owned(), "--ntasks=1".to_owned()];
        if is_unset(&["--cpus-per-gpu"]) {
            arguments.push(format!("--cpus-per-task={}", machine.cpus.max(1)));
        }
        if machine.mem_mib > 0 && is_unset(&["--mem-per-cpu", "--mem-per-gpu"]) {
            arguments.push(format!("--mem={}M", machine.mem_mib));
        }
        if machine.gpus > 0 && is_unset(&["--gres", "--gpus", "--gpus-per-node", "--gpus-per-task"])
        {
            let kind = self.options.get("gpu-type");
            let kind = kind.map(|kind| format!("{kind}:")).unwrap_or_default();
            arguments.push(format!("--gres=gpu:{kind}{}", machine.gpus));
        }
        let minutes = script::time_limit(machine).map(|limit| limit.div_ceil(60));
        arguments.extend(minutes.map(|minutes| format!("--time={minutes}")));
        arguments.extend(self.options.as_flags(&PASSED_ON));
        arguments.extend(self.flags.iter().cloned());
        let log = log.to_string_lossy().replace('%', "%%");
        arguments.extend([
            format!("--job-name={}", machine.name),
            format!("--output={log}"),
            format!("--error={log}"),
        ]);
        // A requeued job would find its token used.
        arguments.extend(["--chdir=/", "--export=NONE", "--no-requeue"].map(String::from));
        arguments
    }

    /// The flag that avoids as many of the failed nodes as still lets the job run.
    fn exclusion(&self, machine: &ProviderMachine) -> anyhow::Result<Option<String>> {
        let user_excluded = self
            .flags
            .iter()
            .rev()
            .find_map(|it| it.strip_prefix("--exclude="));
        let mut failed = FailedNodes::of(self.request).recent()?;
        while !failed.is_empty() {
            let nodes: Vec<&str> = failed
                .iter()
                .map(String::as_str)
                .chain(user_excluded)
                .collect();
            let flag = format!("--exclude={}", nodes.join(","));
            let mut sbatch = command("sbatch");
            sbatch.args(self.arguments(machine, Path::new("/dev/null")));
            if client::run(sbatch.args([&flag, "--test-only"]), "#!/bin/sh\n").is_ok() {
                return Ok(Some(flag));
            }
            failed.truncate(failed.len() / 2);
        }
        Ok(None)
    }

    fn script(&self, machine: &ProviderMachine) -> anyhow::Result<String> {
        let allot_path = self.request.allot.to_string_lossy();
        let allot = quote(self.options.path("allot")?.unwrap_or(&allot_path));
        // The shell stays, to clean up after the agent. With `proctrack/cgroup` only the shell gets
        // Slurm's signal, which interrupts `wait`. The signal can also come while the directory is being
        // created or removed.
        Ok(format!(
            "#!/bin/sh\ndir= stop=\n\
             trap 'trap \"\" TERM INT; [ -z \"$dir\" ] || {{ chmod -R u+rwX \"$dir\"; rm -rf \"$dir\"; }}' EXIT\n\
             trap stop=1 TERM INT\n{}trap 'stop=1; kill $! 2> /dev/null' TERM INT\n(\n{}) &\n\
             [ -z \"$stop\" ] || kill $!\n\
             while wait $!; status=$?; kill -0 $! 2> /dev/null; do :; done\n\
             exit $status\n",
            script::scratch(self.options, "\"${TMPDIR:-/tmp}\"", machine)?,
            script::agent(self.options, &allot, machine)?
        ))
    }
}

impl ProviderSite for SlurmSite<'_> {
    fn check(&self, machine: &ProviderMachine) -> anyhow::Result<()> {
        poll_interval(&self.request.options)?;
        ensure!(
            machine.gpus > 0 || self.options.get("gpu-type").is_none(),
            "option gpu-type needs GPUs; add gpus:N to the pool's resources"
        );
        if let Some(directory) = self.options.path("log-dir")? {
            ensure!(
                Path::new(directory).is_dir(),
                "{directory}, the value of option log-dir, is not a directory; create it"
            );
        }
        let mut sbatch = command("sbatch");
        sbatch.args(self.arguments(machine, Path::new("/dev/null")));
        client::run(sbatch.arg("--test-only"), &self.script(machine)?).map(drop)
    }

    fn submit(&self, machine: &ProviderMachine, record: &ProviderRecord) -> anyhow::Result<String> {
        if let Some(directory) = self.options.path("log-dir")? {
            record.set(LOG_PATH, &format!("{directory}/{}.log", machine.name))?;
        }
        let mut sbatch = command("sbatch");
        sbatch.args(self.arguments(machine, &log_path(record)?));
        sbatch.args(self.exclusion(machine)?);
        let printed = client::run(sbatch.arg("--parsable"), &self.script(machine)?)?;
        // A site's wrapper may print other lines first. The id may be followed by `;CLUSTER`.
        let mut ids = printed.lines().filter_map(|line| line.split(';').next());
        let id = ids.rfind(|id| id.parse::<u64>().is_ok());
        let id = id.with_context(|| client::unexpected("sbatch", &printed))?;
        Ok(id.to_owned())
    }

    fn jobs(&self) -> anyhow::Result<Vec<SiteJob>> {
        let mut squeue = command("squeue");
        squeue.arg(format!("--user={}", nix::unistd::getuid()));
        squeue.args(["--all", "--noheader", "--states=all"]);
        let printed = client::run(squeue.arg("--format=%i|%T|%N|%j|%r"), "")?;
        let listing = self.request.directory.join(LAST_LISTING);
        replace_unsynced(&listing, printed.as_bytes(), FileMode::Private)?;
        let mut jobs = Vec::new();
        for (job, failed_node) in printed.lines().filter_map(job) {
            if let Some(node) = failed_node.filter(|_| is_owned(&job.name, &self.request.owner)) {
                FailedNodes::of(self.request).add(&job.name, node)?;
            }
            jobs.push(job);
        }
        Ok(jobs)
    }

    /// Sites limit how often `squeue` may run, so this uses the last listing.
    fn jobs_to_stop(
        &self,
        id: &str,
        record: Option<&ProviderRecord>,
    ) -> anyhow::Result<Vec<SiteJob>> {
        let listing = unless_missing(std::fs::read_to_string(
            self.request.directory.join(LAST_LISTING),
        ))?;
        let listed = listing.iter().flat_map(|it| it.lines()).filter_map(job);
        match (listed.map(|(job, _)| job).find(|job| job.id == id), record) {
            (Some(job), _) => Ok(vec![job]),
            (None, Some(record)) if record.name != id => Ok(vec![SiteJob {
                id: id.to_owned(),
                name: record.name.clone(),
                phase: SiteJobPhase::Queued,
                reason: None,
            }]),
            (None, _) => self.jobs(),
        }
    }

    fn cancel_job(&self, job: &SiteJob) -> anyhow::Result<()> {
        // The id may have been reused since the last listing.
        let name = format!("--name={}", job.name);
        client::run(command("scancel").args(["--quiet", &name, &job.id]), "").map(drop)
    }

    fn cancel(&self, id: &str) -> anyhow::Result<()> {
        client::run(command("scancel").args(["--quiet", id]), "").map(drop)
    }

    fn log(&self, _machine: &ListedMachine, record: Option<&ProviderRecord>) -> Option<String> {
        let path = log_path(record?).ok()?;
        if path.exists() {
            return records::tail(&path);
        }
        Some(format!(
            "no log at {}; if compute nodes cannot write there, set option log-dir",
            path.display()
        ))
    }

    fn clean(&self, record: &ProviderRecord) -> anyhow::Result<()> {
        let path = log_path(record)?;
        unless_missing(std::fs::remove_file(&path))
            .map(drop)
            .with_context(|| format!("cannot delete {}", path.display()))
    }
}

fn log_path(record: &ProviderRecord) -> anyhow::Result<PathBuf> {
    let path = record.get(LOG_PATH)?;
    let path = path.map_or_else(|| record.path.join(LOG), PathBuf::from);
    Ok(std::path::absolute(path)?)
}

/// The site's own client, without the variables that filter its jobs or describe the controller's own job.
fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        let prefixes = [
            "SLURM_",
            "SQUEUE_",
            "SCANCEL_",
            "SBATCH_WAIT",
            "SBATCH_ARRAY",
        ];
        if prefixes.iter().any(|prefix| text.starts_with(prefix)) && !CONNECTION.contains(&&*text) {
            command.env_remove(&name);
        }
    }
    command.env_remove("SBATCH_CLUSTERS");
    command.env(allotment_proto::pools::SITE_SLURM_VARIABLE, "1");
    command
}

/// One line of `squeue`, and the node on which the job failed. The user's other jobs may have names
/// that break a line.
fn job(line: &str) -> Option<(SiteJob, Option<&str>)> {
    let mut fields = line.trim().splitn(5, '|');
    let (id, state, node, name) = (
        fields.next()?,
        fields.next()?,
        fields.next()?,
        fields.next()?,
    );
    let has_failed = ["BOOT_FAIL", "FAILED", "NODE_FAIL"].contains(&state) && !node.is_empty();
    let failed_node = has_failed.then_some(node);
    let cause = fields.next().filter(|cause| *cause != "None");
    let (phase, reason) = match state {
        "PENDING" | "CONFIGURING" | "REQUEUED" | "REQUEUE_FED" | "REQUEUE_HOLD"
        | "RESV_DEL_HOLD" => (SiteJobPhase::Queued, cause.map(str::to_owned)),
        "BOOT_FAIL" | "CANCELLED" | "COMPLETED" | "DEADLINE" | "FAILED" | "NODE_FAIL"
        | "OUT_OF_MEMORY" | "PREEMPTED" | "REVOKED" | "TIMEOUT" => {
            let cause = cause.map(|cause| format!(" ({cause})")).unwrap_or_default();
            let node_suffix =
                failed_node.map(|node| format!(" on node {node}, which new jobs avoid"));
            let node_suffix = node_suffix.unwrap_or_default();
            (
                SiteJobPhase::Ended,
                Some(format!("job {id} is {state}{cause}{node_suffix}")),
            )
        }
        "RUNNING" => (SiteJobPhase::Running, None),
        _ => (SiteJobPhase::Running, Some(state.to_owned())),
    };
    let (id, name) = (id.to_owned(), name.to_owned());
    Some((
        SiteJob {
            id,
            name,
            phase,
            reason,
        },
        failed_node,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments(options: &[(&str, &str)]) -> String {
        let request = ProviderRequest {
            options: options.iter().map(|&(k, v)| (k.into(), v.into())).collect(),
            ..ProviderRequest::default()
        };
        let machine = ProviderMachine {
            cpus: 4,
            mem_mib: 8192,
            gpus: 2,
            lifetime_secs: Some(3601),
            ..ProviderMachine::default()
        };
        let slurm = SlurmSite::new(&request).unwrap();
        slurm.arguments(&machine, Path::new("/100%j")).join(" ")
    }

    #[test]
    fn the_job_requests_the_agents_shape_and_outlasts_its_lifetime() {
        let arguments = arguments(&[("gpu-type", "a100")]);
        let shape = "--cpus-per-task=4 --mem=8192M --gres=gpu:a100:2 --time=66 ";
        assert!(arguments.contains(shape), "{arguments}");
        assert!(arguments.contains("--output=/100%%j "), "{arguments}");
    }

    #[test]
    fn flags_replace_the_requests_that_they_conflict_with() {
        let arguments = arguments(&[("flags", "--mem-per-cpu=2G --gpus=2")]);
        let shape = "--cpus-per-task=4 --time=66 --mem-per-cpu=2G --gpus=2 ";
        assert!(arguments.contains(shape), "{arguments}");
    }

    #[test]
    fn a_job_in_an_unknown_state_counts_as_running() {
        assert_eq!(
            job("7|NEW_STATE|n1|p-1|None").unwrap().0.phase,
            SiteJobPhase::Running
        );
        assert_eq!(job("the rest of a name"), None);
    }
}
