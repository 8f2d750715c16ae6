//! `/v1/why`: clusters with held, waiting or recently failed jobs, or one job.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_framework_sdk::runtime::{self, Explanation, Query, RECENT};
use allotment_proto::internal::allot::{
    JobSelection, JobView, ListHistoryRequest, ListJobsRequest, WhyJobResponse,
};
use tonic::{Code, Status};

use super::serve::QueueServer;
use super::why::{self, JobDiagnosis};
use crate::internal::core::QueueCore;
use crate::internal::core::framework::{about_cluster, count_jobs};
use crate::internal::core::job::JobKey;
use crate::internal::core::submit_machine::SubmitMachine;

/// How many held and how many waiting clusters get their reason. Each is compared with all agents.
const EXPLAINED_MAX: usize = 10;
/// How many of the latest finished jobs are searched for failures.
const HISTORY_MAX: usize = 500;

impl QueueServer {
    /// Why a job is in its state.
    pub(super) async fn why(&self, key: JobKey) -> Result<WhyJobResponse, Status> {
        let (mut job, unfinished) = self.find_job(key).await?;
        job.spec = None;
        if !unfinished {
            let lines = vec![why::explain_finished(&job)];
            return Ok(WhyJobResponse { job, lines });
        }
        if let Some(line) = self.inspect(move |core| core.explain_deferral(key)).await? {
            let lines = vec![line];
            return Ok(WhyJobResponse { job, lines });
        }
        let awaited = self.inspect(move |core| {
            let (machine, job) = core.awaited_machine(key).zip(core.job(key))?;
            let is_stuck = job.running().is_none() && !core.could_start(runtime::now(), job.size);
            Some((Arc::clone(machine), is_stuck))
        });
        if let Some((machine, is_stuck)) = awaited.await? {
            let mut lines = self.explain_wait(&job, &machine);
            let diagnose = move |core: &QueueCore| JobDiagnosis::for_job(core, key);
            if is_stuck && let Some(facts) = self.inspect(diagnose).await? {
                let mut idle = job.clone();
                idle.reason = None;
                lines.extend(facts.explain(&idle, &self.agents.cluster).await);
            }
            return Ok(WhyJobResponse { job, lines });
        }
        let lines = match self
            .inspect(move |core| JobDiagnosis::for_job(core, key))
            .await?
        {
            Some(facts) => facts.explain(&job, &self.agents.cluster).await,
            None => {
                vec![(job.reason.clone()).unwrap_or_else(|| "it has just finished".to_owned())]
            }
        };
        Ok(WhyJobResponse { job, lines })
    }

    /// Explains a job that waits for the machine with its files.
    fn explain_wait(&self, job: &JobView, machine: &SubmitMachine) -> Vec<String> {
        let (host, here) = (&machine.host, &self.local.machine.host);
        let cause = match job.state.as_str() {
            "idle" => format!("its files are on machine {host}"),
            _ => format!("it has run, and its output is kept for machine {host}"),
        };
        vec![
            format!("{cause}; the queue runs on {here} and has no connection to that machine"),
            format!(
                "it continues by itself when the queue's replica on {host} is back \
                 (see `allot status`), or when {here} mounts the same directories"
            ),
            format!(
                "if {host} is lost permanently, recreate {} and the job's files on {here} and \
                 run `allot job relocate {} --to {here}`, or remove the job",
                job.initial_dir, job.cluster
            ),
        ]
    }

    pub(super) async fn explain(&self, query: Query) -> Result<Vec<Explanation>, Status> {
        if let Some(key) = query.subject.as_deref().and_then(job_key) {
            return Ok(Vec::from_iter(
                self.why_if_known(key).await?.map(job_explanation),
            ));
        }
        let lists_all = query.subject.is_none();
        let mut clusters = self.handle.explain(query).await?;
        for state in ["held", "waiting", "undelivered"] {
            let in_state = clusters.iter_mut();
            let in_state = in_state.filter(|it| it.kind == "cluster" && it.state == state);
            for cluster in in_state.take(EXPLAINED_MAX).collect::<Vec<_>>() {
                self.add_reason(cluster, state).await?;
            }
        }
        if lists_all {
            let latest = |reader: &crate::internal::store::HistoryReader| {
                reader.history(&ListHistoryRequest::default(), HISTORY_MAX)
            };
            let (history, _) = self.read_history(latest).await?;
            let jobs: Vec<JobView> = history
                .iter()
                .map(|history| self.history_view(history))
                .collect();
            clusters.extend(failures(&jobs));
        }
        Ok(clusters)
    }

    async fn why_if_known(&self, key: JobKey) -> Result<Option<WhyJobResponse>, Status> {
        match self.why(key).await {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// Explains a cluster by its first job in this state.
    async fn add_reason(&self, cluster: &mut Explanation, state: &str) -> Result<(), Status> {
        let request = ListJobsRequest {
            selection: Some(JobSelection {
                clusters: Vec::from_iter(cluster.id.parse::<u32>().ok()),
                ..JobSelection::default()
            }),
            states: vec![if state == "held" { state } else { "idle" }.to_owned()],
            ..ListJobsRequest::default()
        };
        let undelivered_in = cluster
            .id
            .parse::<u32>()
            .ok()
            .filter(|_| state == "undelivered");
        let first = self
            .inspect(move |core| match undelivered_in {
                Some(id) => core.show(core.undelivered().find(|key| key.cluster == id)?),
                None => core.list(&request, 1).0.pop(),
            })
            .await?;
        let Some(JobView {
            cluster: id, proc, ..
        }) = first
        else {
            return Ok(());
        };
        if let Some(reason) = self.why_if_known(JobKey { cluster: id, proc }).await? {
            let job = job_explanation(reason);
            (cluster.headline, cluster.next) = (job.headline, job.next);
            (cluster.since, cluster.lines) = (job.since, job.lines);
        }
        Ok(())
    }
}

fn job_key(subject: &str) -> Option<JobKey> {
    let (cluster, proc) = crate::internal::client::parse(subject).ok()?;
    let proc = proc?;
    Some(JobKey { cluster, proc })
}

fn job_explanation(WhyJobResponse { job, lines }: WhyJobResponse) -> Explanation {
    let id = format!("{}.{}", job.cluster, job.proc);
    Explanation {
        kind: "job".to_owned(),
        name: format!("job {id}"),
        id,
        state: job.state,
        headline: lines.first().cloned().unwrap_or_default(),
        next: lines.get(1).cloned().unwrap_or_default(),
        since: Some(job.since),
        lines,
        ..Explanation::default()
    }
}

/// One entry for each cluster with recent failures. `ended` starts with the latest job.
fn failures(ended: &[JobView]) -> Vec<Explanation> {
    let now = runtime::now().as_secs_f64();
    let mut failed: BTreeMap<u32, (&JobView, u32)> = BTreeMap::new();
    for job in ended {
        let is_recent = now - job.since < RECENT.as_secs_f64();
        if is_recent && job.state == "completed" && job.success == Some(false) {
            failed.entry(job.cluster).or_insert((job, 0)).1 += 1;
        }
    }
    let explained = failed.into_values().map(|(job, n)| Explanation {
        extent: count_jobs(n),
        headline: match job.exit_signal {
            Some(signal) => format!("The latest job was killed by signal {signal}."),
            None => format!("The latest job exited with code {}.", job.exit_code()),
        },
        next: format!("Open job {}.{} to see its output.", job.cluster, job.proc),
        since: Some(job.since),
        ..about_cluster(job.cluster, &job.batch_name, "failed")
    });
    explained.collect()
}
