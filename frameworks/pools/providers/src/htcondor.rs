//! Agents as HTCondor jobs (glide-ins), through `condor_submit`, `condor_q` and `condor_rm`.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

use allotment_types::shell::quote;
use anyhow::{Context as _, ensure};
use serde::Deserialize;

use crate::contract::{ListedMachine, ProviderMachine, ProviderRequest};
use crate::options::ProviderOptions;
use crate::records::{self, LOG, ProviderRecord};
use crate::site::{ProviderSite, SiteJob, SiteJobPhase};
use crate::{client, script};

const OPTIONS: [&str; 5] = [
    "requirements",
    "accounting-group",
    "submit.KEY",
    "allot",
    "setup",
];
/// The submit commands that `submit.KEY` cannot replace, and their values.
const FIXED: [(&str, &str); 10] = [
    ("executable", "agent.sh"),
    ("transfer_executable", "true"),
    ("should_transfer_files", "YES"),
    ("when_to_transfer_output", "ON_EXIT"),
    ("transfer_output_files", "\"\""),
    ("initialdir", "."),
    ("output", LOG),
    ("error", "/dev/null"),
    ("getenv", "false"),
    // An evicted job would find its token used.
    ("periodic_remove", "JobStatus == 1 && NumJobStarts > 0"),
];
/// Other names that `submit.KEY` cannot have.
const RESERVED: [&str; 8] = [
    "queue",
    "arguments",
    "requirements",
    "transfer_input_files",
    "+allotowner",
    "my.allotowner",
    "+allotmachine",
    "my.allotmachine",
];
/// The scratch space of a pool that sets no `disk`. HTCondor's default is the size of the input.
const DEFAULT_DISK_MIB: u64 = 1024;

#[derive(Debug)]
pub(crate) struct HtCondor<'a> {
    request: &'a ProviderRequest,
    options: ProviderOptions<'a>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct GlideInJobAd {
    cluster_id: u64,
    job_status: u8,
    allot_machine: String,
    #[serde(default)]
    num_job_starts: u64,
    hold_reason: Option<String>,
    last_rej_match_reason: Option<String>,
}

impl<'a> HtCondor<'a> {
    pub(crate) fn new(request: &'a ProviderRequest) -> anyhow::Result<Self> {
        let options = ProviderOptions::new(request, &OPTIONS)?;
        for (key, _) in options.with_prefix("submit.") {
            let name = key.strip_prefix('+').unwrap_or(key);
            let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '.';
            ensure!(
                !name.is_empty() && name.chars().all(is_plain),
                "invalid option \"submit.{key}\"; use the name of a submit command, or +ATTRIBUTE"
            );
            let mut reserved_names = FIXED.iter().map(|(name, _)| name).chain(&RESERVED);
            ensure!(
                !reserved_names.any(|name| name.eq_ignore_ascii_case(key)),
                "option submit.{key} conflicts with the provider's own submit commands; remove it"
            );
        }
        Ok(Self { request, options })
    }

    fn description(
        &self,
        machine: &ProviderMachine,
        binary_mib: Option<u64>,
    ) -> anyhow::Result<String> {
        let disk_mib = match machine.disk_mib {
            0 => DEFAULT_DISK_MIB,
            disk_mib => disk_mib,
        };
        let disk_mib = disk_mib.saturating_add(binary_mib.unwrap_or_default());
        let mut commands = vec![
            ("batch_name", self.request.owner.clone()),
            ("+AllotOwner", format!("\"{}\"", self.request.owner)),
            ("+AllotMachine", format!("\"{}\"", machine.name)),
            ("request_cpus", machine.cpus.max(1).to_string()),
            ("request_memory", format!("{}M", machine.mem_mib.max(1))),
            ("request_disk", format!("{disk_mib}M")),
        ];
        if machine.gpus > 0 {
            commands.push(("request_gpus", machine.gpus.to_string()));
        }
        if let Some(limit) = script::time_limit(machine) {
            commands.push(("allowed_execute_duration", limit.to_string()));
            commands.push(("+MaxRuntime", limit.to_string()));
        }
        if binary_mib.is_some() {
            commands.push(("transfer_input_files", "allot".to_owned()));
        }
        let mut submit_options = self.options.with_prefix("submit.");
        let group = self.options.get("accounting-group");
        submit_options.extend(group.map(|group| ("accounting_group", group)));
        let requirements = self.options.get("requirements");
        submit_options.extend(requirements.map(|expression| ("requirements", expression)));
        for (name, value) in submit_options {
            ensure!(
                !value.trim_end().ends_with('\\'),
                "invalid value {value:?} for {name}; remove the final backslash"
            );
            commands.push((name, value.replace('$', "$(DOLLAR)")));
        }
        commands.extend(FIXED.map(|(name, value)| (name, value.to_owned())));
        let lines = commands.iter().map(|(k, v)| format!("{k} = {v}\n"));
        Ok(lines.collect::<String>() + "queue\n")
    }

    /// Writes the job's files. Their names are relative, because submit files cannot quote paths.
    fn condor_submit(
        &self,
        machine: &ProviderMachine,
        directory: &Path,
    ) -> anyhow::Result<Command> {
        let mut script = "#!/bin/sh\nexec 2>&1\ndir=$PWD\n".to_owned();
        let mut binary_mib = None;
        if let Some(allot) = self.options.path("allot")? {
            script += &script::agent(self.options, &quote(allot), machine)?;
        } else {
            let allot = &self.request.allot;
            let size = fs::metadata(allot).map(|binary| binary.len());
            let size = size.with_context(|| format!("cannot read {}", allot.display()))?;
            binary_mib = Some(size.div_ceil(1 << 20));
            symlink(allot, directory.join("allot"))?;
            script += "chmod 755 allot\n";
            script += &script::agent(self.options, "\"$dir/allot\"", machine)?;
        }
        let mut private = File::options();
        private.write(true).create_new(true).mode(0o700);
        let mut file = private.open(directory.join("agent.sh"))?;
        file.write_all(script.as_bytes())?;
        let description = self.description(machine, binary_mib)?;
        fs::write(directory.join("agent.sub"), description)?;
        let mut command = Command::new("condor_submit");
        command.current_dir(directory).arg("agent.sub");
        Ok(command)
    }
}

impl ProviderSite for HtCondor<'_> {
    fn check(&self, machine: &ProviderMachine) -> anyhow::Result<()> {
        let directory = tempfile::tempdir_in(&self.request.directory)?;
        let mut submit = self.condor_submit(machine, directory.path())?;
        client::run(submit.args(["-dry-run", "/dev/null"]), "")?;
        self.jobs().map(drop)
    }

    fn submit(&self, machine: &ProviderMachine, record: &ProviderRecord) -> anyhow::Result<String> {
        let mut submit = self.condor_submit(machine, &record.path)?;
        let printed = client::run(submit.arg("-terse"), "")?;
        // It prints `CLUSTER.0 - CLUSTER.0`.
        let mut ids = printed.lines().filter_map(|line| line.split_once(".0 - "));
        let id = ids.find(|(id, _)| id.parse::<u64>().is_ok());
        let (id, _) = id.with_context(|| client::unexpected("condor_submit", &printed))?;
        Ok(id.to_owned())
    }

    fn jobs(&self) -> anyhow::Result<Vec<SiteJob>> {
        let constraint = format!("AllotOwner == \"{}\"", self.request.owner);
        let attributes = "ClusterId,JobStatus,AllotMachine,NumJobStarts,HoldReason,\
                          LastRejMatchReason";
        let mut query = Command::new("condor_q");
        query.args(["-json", "-attributes", attributes]);
        let printed = client::run(query.args(["-constraint", &constraint]), "")?;
        if printed.trim().is_empty() {
            return Ok(Vec::new());
        }
        let ads: Vec<GlideInJobAd> = client::json("condor_q", &printed)?;
        Ok(ads.into_iter().map(job).collect())
    }

    fn cancel(&self, id: &str) -> anyhow::Result<()> {
        let Err(error) = client::run(Command::new("condor_rm").arg(id), "") else {
            return Ok(());
        };
        // It also fails for a job that has just left the queue.
        let is_left = |job: &SiteJob| job.id == id && job.phase != SiteJobPhase::Ended;
        if self.jobs()?.iter().any(is_left) {
            return Err(error);
        }
        Ok(())
    }

    fn log(&self, _machine: &ListedMachine, record: Option<&ProviderRecord>) -> Option<String> {
        records::tail(&record?.path.join(LOG))
    }
}

fn job(ad: GlideInJobAd) -> SiteJob {
    let id = ad.cluster_id;
    let (phase, reason) = match ad.job_status {
        1 if ad.num_job_starts > 0 => (SiteJobPhase::Stuck, Some(format!("job {id} was evicted"))),
        1 => (SiteJobPhase::Queued, ad.last_rej_match_reason),
        3 => (SiteJobPhase::Ended, Some(format!("job {id} was removed"))),
        4 => (SiteJobPhase::Ended, Some(format!("job {id} completed"))),
        5 => {
            let cause = ad.hold_reason.unwrap_or_default();
            (
                SiteJobPhase::Stuck,
                Some(format!("job {id} is held: {cause}")),
            )
        }
        _ => (SiteJobPhase::Running, None),
    };
    SiteJob {
        id: id.to_string(),
        name: ad.allot_machine,
        phase,
        reason: reason.map(|reason| reason.trim().to_owned()),
    }
}
