//! `salloc`: runs a command on this machine while it holds an allocation.

use std::ffi::OsString;
use std::time::Duration;

use allotment_batch::condor::CondorPool;
use allotment_batch::internal::client::BatchConnection;
use allotment_batch::internal::client::interactive::{InterruptSignals, user_shell};
use allotment_batch::internal::job_options::slurm::{AllocatedNode, NODE_CPUS_LABEL, NodeLaunch};
use allotment_batch::summary::JobReference;
use anyhow::Context as _;
use nix::sys::signal::Signal;

use super::allocation;
use crate::Invocation;
use crate::args::own_variable;
use crate::listing::jobs::JobRecord;
use crate::node::protocol::{Exit, NodeMessage};
use crate::payload::Environment;
use crate::submit::options;

const RECONNECT_DELAY: Duration = Duration::from_secs(1);

pub(super) async fn run(
    invocation: &Invocation<'_>,
    arguments: Vec<OsString>,
) -> anyhow::Result<u8> {
    let mut options = options::parse("salloc", arguments)?;
    if invocation.answers_itself(&options, &options::supported("salloc"))? {
        return Ok(0);
    }
    options::add_variables("salloc", &mut options, own_variable);
    for warning in options::check(&options)? {
        invocation.say(&format!("warning: {warning}"));
    }
    let say = |text: &str| {
        if !options.has("quiet") {
            invocation.say(text);
        }
    };
    let pool = invocation.pool()?;
    let mut batch = pool.connect_for_retries().await?;
    let job = allocation::request(
        invocation,
        &*pool,
        &mut batch,
        &options,
        "interactive".into(),
    )
    .await?;
    let id = job.cluster().id;
    say(&format!("Granted job allocation {id}"));
    if options.has("no-shell") {
        return Ok(0);
    }
    let shell = [user_shell().into()];
    let words = if options.operands.is_empty() {
        &shell[..]
    } else {
        &options.operands
    };
    let mut command = tokio::process::Command::new(&words[0]);
    command
        .args(&words[1..])
        .env_clear()
        .envs(variables(&job).0)
        .current_dir(&job.cluster().directory);
    let result = async {
        let mut signals = InterruptSignals::listen()?;
        let mut child = command
            .spawn()
            .with_context(|| format!("cannot run {}", words[0].display()))?;
        let holding = async {
            let ended = hold(&*pool, &mut batch, &job).await;
            invocation.say(&format!(
                "Job allocation {id} has been revoked; {}",
                allocation::ending(&ended)
            ));
            std::future::pending::<()>().await;
        };
        tokio::pin!(holding);
        loop {
            tokio::select! {
                status = child.wait() => return anyhow::Ok(Exit::from(status?).shell_code()),
                () = &mut holding => {}
                // The terminal sends SIGINT to the command itself.
                signal = signals.next() => {
                    if let Some(pid) = child.id().filter(|_| signal != Signal::SIGINT as u8) {
                        crate::node::children::send(pid.cast_signed(), Signal::SIGHUP as i32);
                    }
                }
            }
        }
    };
    let result = result.await;
    say(&format!("Relinquishing job allocation {id}"));
    allocation::release(&*pool, &job, *result.as_ref().unwrap_or(&1)).await?;
    result
}

/// Tells the job that its client is present, until it ends.
async fn hold(pool: &dyn CondorPool, batch: &mut BatchConnection, job: &JobRecord) -> JobRecord {
    let (id, index) = (job.cluster().id, None);
    loop {
        let _agent_is_restarting = allocation::send(pool, job, &NodeMessage::Hold).await;
        tokio::time::sleep(RECONNECT_DELAY).await;
        match allocation::find(pool, batch, JobReference { id, index }).await {
            Ok(now) if now.row.end.is_some() => return now,
            Ok(_) => {}
            Err(_) => drop(pool.connect().await.map(|new| *batch = new)),
        }
    }
}

/// The caller's variables, with those of the job.
fn variables(job: &JobRecord) -> Environment {
    let (cluster, settings) = (job.cluster(), job.settings());
    let n_tasks = job.n_tasks();
    let chosen = settings.labels.get(NODE_CPUS_LABEL).into_iter();
    let mut chosen = chosen
        .flat_map(|list| list.split(','))
        .filter_map(|it| it.parse().ok());
    let nodes = job
        .row
        .hosts
        .iter()
        .zip(&settings.tasks_per_node)
        .map(|(name, tasks)| AllocatedNode {
            name: name.clone(),
            cpus: chosen
                .next()
                .unwrap_or_else(|| match job.row.cpus % cluster.nodes.max(1) {
                    0 if settings.labels.contains_key("exclusive") => {
                        job.row.cpus / cluster.nodes.max(1)
                    }
                    _ => (u64::from(job.row.cpus) * u64::from(*tasks) / u64::from(n_tasks))
                        .try_into()
                        .unwrap_or(1),
                }),
            memory: job.row.memory / u64::from(cluster.nodes.max(1)),
            ..AllocatedNode::default()
        });
    let mut variables = Environment::own();
    variables.describe_allocation(&NodeLaunch {
        job_id: cluster.id,
        name: cluster.name.clone(),
        account: cluster.account.clone(),
        nodes: nodes.collect(),
        job: settings.clone(),
        ..NodeLaunch::default()
    });
    variables
}
