//! A service arrives on a cluster that is full of short jobs, and starts while jobs still wait.
//!
//! The jobs only sleep and the demo's agents have fixed sizes, so the machine's size is irrelevant.

use allotment_batch::internal::client::QueueCalls as _;
use allotment_proto::allot::{AgentView, ListAgentsRequest, ListJobsRequest};
use anyhow::{Context as _, ensure};

use super::batch::cluster_of;
use super::service;
use super::story::{DemoRun, pause};
use crate::view;

const JOB_CPUS: f64 = 0.5;
/// More than one job frees, so the master has to collect cores for the service.
const SERVICE_CPUS: f64 = 1.0;
/// The number of jobs of each run time. The queue outlasts every timeout of the demo.
const JOBS_EACH: usize = 400;

/// Fills the cluster, starts the service, checks the queue and removes the jobs.
pub(crate) async fn demonstrate(demo: &mut DemoRun) {
    demo.screen.begin_act(
        "Full cluster",
        "a service arrives behind a long queue of jobs",
    );
    demo.shows_task_events = false;
    let result = run(demo).await;
    demo.screen.end_act(result);
    demo.shows_task_events = true;
}

async fn run(demo: &mut DemoRun) -> anyhow::Result<String> {
    write_files(demo)?;
    let printed = demo.command(&["job", "submit", "backlog.sub"]).await?;
    let cluster = cluster_of(&printed)
        .with_context(|| format!("no cluster number in the output {printed:?}"))?;
    let outcome = start_service(demo).await;
    demo.command(&["job", "rm", &cluster.to_string()]).await?;
    outcome
}

async fn start_service(demo: &mut DemoRun) -> anyhow::Result<String> {
    let mut operator = demo.ctx.operator().await?;
    let filling = async {
        loop {
            let listed = operator.list_agents(ListAgentsRequest {}).await?;
            if listed.get_ref().agents.iter().all(is_full) {
                return Ok(());
            }
            pause().await;
        }
    };
    demo.wait_for("the jobs to fill the cluster", filling)
        .await?;
    let waiting = count_waiting(demo).await?;
    demo.screen.check(Ok(format!(
        "no agent has room for another job, and {waiting} jobs are waiting"
    )));
    service::deploy_and_check(demo, "api", 1).await?;
    let waiting = count_waiting(demo).await?;
    ensure!(waiting > 0, "the service started only after the last job");
    demo.screen
        .check(Ok(format!("{waiting} jobs are still waiting")));
    Ok(format!(
        "a service started ahead of {waiting} waiting jobs, without preemption"
    ))
}

fn is_full(agent: &AgentView) -> bool {
    view::scalar(&agent.total, "cpus") - view::scalar(&agent.allocated, "cpus") < JOB_CPUS
}

async fn count_waiting(demo: &DemoRun) -> anyhow::Result<usize> {
    let request = ListJobsRequest {
        states: vec!["idle".to_owned()],
        ..Default::default()
    };
    let batch = crate::queue::connect(&demo.ctx).await?;
    Ok(batch.queue().list_jobs(request).await?.get_ref().jobs.len())
}

fn write_files(demo: &DemoRun) -> anyhow::Result<()> {
    let jobs = format!(
        "executable = /bin/sleep\n\
         transfer_executable = false\n\
         arguments = $(seconds)\n\
         batch_name = backlog\n\
         request_cpus = {JOB_CPUS}\n\
         request_memory = 32 MB\n\
         queue seconds in ({})\n",
        ["2 3"; JOBS_EACH].join(" ")
    );
    let app = serde_json::json!({
        "id": "/api",
        "cmd": "mkdir site && echo ok > site/index.html && exec allot serve --port $PORT0 --dir site",
        "cpus": SERVICE_CPUS,
        "mem": 32,
        "portDefinitions": [{"port": 0, "name": "http"}],
    });
    for (name, text) in [("backlog.sub", jobs), ("api.json", format!("{app:#}"))] {
        let path = demo.directory().join(name);
        std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}
