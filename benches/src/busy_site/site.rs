//! The site's processes and its fleet.

use std::sync::Arc;
use std::time::Duration;

use allotment_client::apps::AppsRequest;
use allotment_framework_sdk::security::Incoming;
use allotment_operator::http;
use allotment_operator::rpc::PeerComponent;
use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

use super::agents::SiteAgents;
use super::teams::{JobWidths, Teams};
use super::wait_for;
use crate::cluster::BenchProcess;
use crate::cpu;
use crate::masters::MastersBenchContext;
use crate::masters::fleet::Fleet;
use crate::masters::observer::FleetObserver;
use crate::masters::processes::MasterTrio;

/// The most jobs of one submission, and by default of the queue.
const SUBMISSION_MAX: usize = 1_000_000;
/// An agent's response when the queue asks for a job's usage.
const USAGE_HISTORY: &str = r#"{"samples":[{"cpu_seconds":1.0,"memory_bytes":1048576}]}"#;

/// The size of a site.
#[derive(Debug, Clone, Copy)]
pub(super) struct SiteSize {
    pub(super) n_agents: usize,
    pub(super) cores_per_agent: usize,
    pub(super) n_jobs: usize,
    pub(super) n_apps: usize,
    /// Whether some teams have a limit below an equal share.
    pub(super) do_limits_bind: bool,
}

pub(super) struct Site<'a> {
    context: &'a MastersBenchContext<'a>,
    pub(super) size: SiteSize,
    pub(super) teams: Teams,
    pub(super) agents: Arc<SiteAgents>,
    // Dropped in this order, so that no process reacts to the loss of another.
    services: Option<BenchProcess>,
    queue: Option<BenchProcess>,
    pub(super) masters: MasterTrio,
    pub(super) fleet: Fleet,
    directory: tempfile::TempDir,
}

/// What a process, or a group of them, has used.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProcessUsage {
    pub(super) name: &'static str,
    pub(super) cpu: Duration,
    pub(super) resident_kib: u64,
}

impl<'a> Site<'a> {
    /// Starts the processes and the agents, sets the quotas, and waits until every agent has the
    /// endpoint table.
    pub(super) fn start(
        context: &'a MastersBenchContext<'a>,
        size: SiteSize,
    ) -> anyhow::Result<Self> {
        let masters = MasterTrio::start(context)?;
        let teams = Teams::new(context.shrink, size.n_agents * size.cores_per_agent);
        let limits = Vec::from_iter((0..teams.len).map(|it| teams.limit(it, size.do_limits_bind)));
        for (team, limit) in limits.iter().enumerate() {
            masters.run_allot(&[
                "role",
                "quota",
                "set",
                &Teams::name(team),
                &format!("--guarantee=cpus={}", teams.guarantee()),
                &format!("--limit=cpus={limit}"),
            ])?;
        }
        let directory = tempfile::Builder::new()
            .prefix("busy-site-")
            .tempdir_in(context.directory)?;
        let addresses = masters.addresses().join(",");
        let framework = |name: &str, flags: &[&str]| {
            let token = masters.token(&["program", name])?;
            let credentials = format!("--credentials={}/{name}.pem", directory.path().display());
            let common = [
                name,
                "--port=0",
                "--master",
                &addresses,
                "--join",
                &token,
                &credentials,
            ];
            BenchProcess::start(context.allot, &[&common, flags].concat(), 1)
        };
        let data = format!("--data={}/queue", directory.path().display());
        let services = framework("services", &[])?;
        let limit = format!("--queue-max={}", 2 * size.n_jobs);
        let is_limit_needed = size.n_jobs > SUBMISSION_MAX / 2;
        let flags = Vec::from_iter(
            [&*data]
                .into_iter()
                .chain(is_limit_needed.then_some(&*limit)),
        );
        let queue = framework("batch", &flags)?;

        let url = serve_usage(context, &masters)?;
        let mut agents = SiteAgents::new(url, size.n_agents, size.cores_per_agent, &limits);
        agents.interests = super::table::interests(teams, size.n_agents, size.n_apps);
        let agents = Arc::new(agents);
        let (cores, memory) = (size.cores_per_agent, size.cores_per_agent * 4096);
        let resources = format!("cpus:{cores};mem:{memory};disk:1000000;ports:[31000-32000]");
        let observer: Arc<dyn FleetObserver> = agents.clone();
        let fleet = Fleet::start_with(
            &masters,
            size.n_agents,
            &resources.parse()?,
            Some(&observer),
        );
        let site = Self {
            context,
            size,
            teams,
            agents,
            services: Some(services),
            queue: Some(queue),
            masters,
            fleet,
            directory,
        };
        site.wait_for_tables(0)?;
        Ok(site)
    }

    /// Waits until the table has every agent and a backend for each of `n_apps` virtual IPs, and
    /// every agent has applied it.
    pub(super) fn wait_for_tables(&self, n_apps: usize) -> anyhow::Result<()> {
        let n_agents = self.size.n_agents;
        wait_for(
            "agents and virtual IPs in the table",
            n_agents + n_apps,
            || {
                let books = self.agents.books();
                Ok(books.table().map_or(0, |it| it.n_peers() + it.n_served()))
            },
        )?;
        wait_for("agents with a current table", n_agents, || {
            Ok(self.agents.books().n_current(n_apps))
        })
    }

    /// Submits the site's jobs, rounded up to equally many of each shape. Returns the size of each cluster, and
    /// the number of clusters.
    pub(super) fn submit(&self, widths: JobWidths) -> anyhow::Result<(usize, usize)> {
        let n_jobs = self.size.n_jobs;
        let n_files = n_jobs.div_ceil(SUBMISSION_MAX);
        let n_clusters = n_files * self.teams.n_shapes();
        let cluster_len = n_jobs.div_ceil(n_clusters);
        let file = self.directory.path().join("jobs.sub");
        std::fs::write(&file, self.teams.submit_file(widths, cluster_len))?;
        for _ in 0..n_files {
            (self.masters).run_allot(&["job", "submit", &file.to_string_lossy()])?;
        }
        Ok((cluster_len, n_clusters))
    }

    /// Sends a request to the services framework, and returns the body of a successful response.
    pub(super) fn ask_services(&self, request: AppsRequest, body: &Value) -> anyhow::Result<Value> {
        let (method, target) = request.into_parts();
        self.call_services(method, &target, Some(body))
    }

    pub(super) fn n_deployments(&self) -> anyhow::Result<usize> {
        let listed = self.call_services(::http::Method::GET, "/v2/deployments", None)?;
        Ok(listed.as_array().context("a list of deployments")?.len())
    }

    fn call_services(
        &self,
        method: ::http::Method,
        target: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Value> {
        let services = self.services.as_ref().context("services runs")?;
        let url = format!("{}{target}", services.url("services")?);
        let body = body.map(|body| body.to_string().into());
        let response = http::request(PeerComponent::Services, method, &url, body);
        let response = self.context.runtime.block_on(response)?.ok();
        response
            .with_context(|| format!("the request to {target} failed"))?
            .json()
    }

    /// The CPU time so far and the memory of every process.
    pub(super) fn usage(&self, leader: u32) -> anyhow::Result<Vec<ProcessUsage>> {
        let followers = self.masters.cpu()?.into_keys().filter(|pid| *pid != leader);
        let pid = |process: &Option<BenchProcess>| {
            Vec::from_iter(process.as_ref().map(BenchProcess::pid))
        };
        let groups = [
            ("leader", vec![leader]),
            ("two followers", followers.collect()),
            ("services", pid(&self.services)),
            ("queue", pid(&self.queue)),
            ("simulated agents", vec![std::process::id()]),
        ];
        let mut all = Vec::new();
        for (name, pids) in groups {
            let (mut cpu, mut resident_kib) = (Duration::ZERO, 0);
            for pid in pids {
                cpu += cpu::times(pid)?.own;
                resident_kib += resident_kib_of(pid)?;
            }
            all.push(ProcessUsage {
                name,
                cpu,
                resident_kib,
            });
        }
        Ok(all)
    }

    /// Fails if the agents have seen a wrong decision.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        match &self.agents.books().violation {
            Some(violation) => bail!("{violation}"),
            None => Ok(()),
        }
    }

    /// Fails unless the masters' accounting has exactly the starts that agents have reported.
    pub(super) fn check_accounting(&self) -> anyhow::Result<()> {
        let mut n_reported = None;
        wait_for("usage recorded", 1, || {
            n_reported = self.agents.books().n_starts_recorded();
            Ok(n_reported.iter().len())
        })?;
        let usage: Value = self
            .masters
            .run_allot(&["usage", "--output=json"])?
            .parse()?;
        let n_recorded = usage["total"]["tasks_started"].as_u64();
        ensure!(
            n_recorded == n_reported,
            "agents reported {n_reported:?} task starts, but `allot usage` has {}",
            usage["total"]
        );
        Ok(())
    }
}

impl Drop for Site<'_> {
    /// A clean shutdown would first finish the work that is queued.
    fn drop(&mut self) {
        for process in [self.services.take(), self.queue.take()]
            .into_iter()
            .flatten()
        {
            // It may have exited already.
            let _ = process.kill_9();
        }
    }
}

/// Starts the one server that answers for every agent when the queue measures a job. Returns its URL.
fn serve_usage(context: &MastersBenchContext<'_>, masters: &MasterTrio) -> anyhow::Result<String> {
    let listener = (context.runtime).block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))?;
    let url = format!("http://{}", listener.local_addr()?);
    let history = axum::routing::get(async || USAGE_HISTORY);
    let router = axum::Router::new().route("/usage/{framework}/{task}/history", history);
    tokio::spawn(Incoming::new(listener, masters.agent()).serve_until_dropped(router));
    Ok(url)
}

fn resident_kib_of(pid: u32) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "VmRSS:");
    Ok(words.nth(1).context("no VmRSS")?.parse()?)
}
