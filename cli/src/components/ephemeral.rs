//! The flags of `allot agent` for short-lived agents.

use std::path::Path;
use std::time::Duration;

use allotment_agent::{AgentLifecycle, Attributes, EphemeralDir};
use allotment_client::enroll::EnrollmentError;
use allotment_proto::pools;
use allotment_types::ExponentialBackoff;
use tokio::time::Instant;

use super::{ComponentFlags, duration, usage};
use crate::credentials::ComponentCredentials;
use crate::signals;

/// The first and the longest pause between attempts to enroll.
const RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(200), Duration::from_secs(10));

#[derive(Debug, clap::Args)]
pub(super) struct EphemeralFlags {
    /// Leave nothing behind: on any exit, kill the tasks, leave the cluster and delete the work
    /// directory, which must be new or empty
    #[arg(long)]
    ephemeral: bool,
    /// Leave the cluster after this long, and take no task with a longer declared run time
    /// [default: until shortly before the agent's Slurm or HTCondor job ends, otherwise unlimited]
    #[arg(long, value_parser = positive, value_name = "DURATION")]
    lifetime: Option<Duration>,
    /// Leave the cluster after this long without tasks, output to collect or persistent volumes
    /// [default: never]
    #[arg(long, value_parser = positive, value_name = "DURATION")]
    exit_when_idle: Option<Duration>,
    /// Kill the tasks and exit with 1 after this long without a master [default: never]
    #[arg(long, value_parser = positive, value_name = "DURATION")]
    exit_when_orphaned: Option<Duration>,
    /// Register as this machine of a pool; `allot pools` sets it [default: none]
    #[arg(long, value_parser = pool_machine, value_name = "POOL/MACHINE")]
    pool_machine: Option<(String, String)>,
}

impl EphemeralFlags {
    pub(super) const fn lifecycle(&self) -> AgentLifecycle {
        AgentLifecycle {
            lifetime: self.lifetime,
            exit_when_idle: self.exit_when_idle,
            exit_when_orphaned: self.exit_when_orphaned,
            is_ephemeral: self.ephemeral,
            follows_batch_job: true,
        }
    }

    /// Adds the attributes of a pool's machine.
    pub(super) fn with_pool(&self, mut attributes: Attributes) -> anyhow::Result<Attributes> {
        let names = self.pool_machine.iter();
        for (name, value) in
            names.flat_map(|(pool, machine)| [(pools::POOL, pool), (pools::MACHINE, machine)])
        {
            if attributes.has(name) {
                return Err(usage(format!(
                    "--pool-machine sets the attribute {name}; remove it from --attributes"
                )));
            }
            attributes.push_text(name, value);
        }
        Ok(attributes)
    }

    /// The work directory of an ephemeral agent that is about to start.
    pub(super) fn claim(
        &self,
        work_dir: Option<&Path>,
        common: &ComponentFlags,
    ) -> anyhow::Result<Option<EphemeralDir>> {
        let claims = self.ephemeral && !common.print_config;
        Ok(claims.then(|| EphemeralDir::claim(work_dir)).transpose()?)
    }

    /// Runs `attempt`, and repeats it while the agent may wait for a master. `None`: a signal
    /// stopped an ephemeral agent, which must still delete its directory.
    pub(super) async fn join<F: Future<Output = anyhow::Result<ComponentCredentials>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> anyhow::Result<Option<ComponentCredentials>> {
        let joining = async {
            match self.exit_when_orphaned {
                Some(timeout) => retry(attempt, timeout).await,
                None => attempt().await,
            }
        };
        if !self.ephemeral {
            return joining.await.map(Some);
        }
        let (ended, removed) = (
            signals::shutdown_requested()?,
            signals::removal_requested()?,
        );
        tokio::select! {
            joined = joining => joined.map(Some),
            () = ended => Ok(None),
            () = removed => Ok(None),
        }
    }
}

async fn retry<F: Future<Output = anyhow::Result<ComponentCredentials>>>(
    attempt: impl Fn() -> F,
    timeout: Duration,
) -> anyhow::Result<ComponentCredentials> {
    let (start, mut pause) = (Instant::now(), RETRY.first);
    loop {
        let error = match attempt().await {
            Err(error) if matches!(error.downcast_ref(), Some(EnrollmentError::NoLeader(_))) => {
                error
            }
            done => return done,
        };
        let Some(left) = timeout.checked_sub(start.elapsed()) else {
            anyhow::bail!("the agent had no master for {timeout:?}: {error}");
        };
        tracing::warn!(%error, "cannot join the cluster; retrying");
        tokio::time::sleep(pause.min(left)).await;
        pause = RETRY.after(pause);
    }
}

fn positive(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err("use a duration above zero, such as 5m, or omit the flag".to_owned()),
        duration => Ok(duration),
    }
}

fn pool_machine(text: &str) -> Result<(String, String), &'static str> {
    let is_odd = |c: char| !c.is_alphanumeric() && !matches!(c, '-' | '_' | '.');
    let is_name = |name: &str| (1..=255).contains(&name.len()) && !name.contains(is_odd);
    match text.split_once('/') {
        Some((pool, machine)) if is_name(pool) && is_name(machine) => {
            Ok((pool.to_owned(), machine.to_owned()))
        }
        _ => Err("use two names of letters, digits, `-`, `_` and `.`, such as slurm/slurm-7"),
    }
}
