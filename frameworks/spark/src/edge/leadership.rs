//! Of several processes of one name one leads. Leading begins by taking the fence over and reading the
//! state, and ends by dropping both, at any point: what was not durable was not answered.

use allotment_framework_sdk::default_role::{self, DefaultRole};
use allotment_framework_sdk::store::fence::{Fence, FenceError, LEADER};
use allotment_framework_sdk::{Cluster, Election, Standing, Store, Terms};
use tokio::sync::watch;
use tracing::{info, warn};

use super::driver::{Driver, Leader};
use super::token::{self, Signer};
use crate::clock;
use crate::config::Config;
use crate::core::Core;

/// How far the process is.
#[derive(Debug, Clone)]
pub(super) enum Phase {
    /// Nobody is known to lead, and why.
    Waiting(String),
    /// Another process leads, at this URL.
    Standby(String),
    Leading(Leader),
}

pub(super) struct Process {
    pub(super) config: Config,
    pub(super) role: DefaultRole,
    pub(super) store: Store,
    pub(super) cluster: Cluster,
    pub(super) phase: watch::Sender<Phase>,
}

/// Returns when the process is to stop.
pub(super) async fn told(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

impl Process {
    /// Leads when it may, until it is told to stop or no process of this name could go on.
    pub(super) async fn run(self, stop: watch::Receiver<bool>) -> anyhow::Result<()> {
        let terms = Terms {
            key: LEADER.to_owned(),
            lease: self.config.leader_lease,
            url: self.config.advertised_url.clone().unwrap_or_default(),
            alone: self.config.alone,
        };
        let mut election = Election::start(self.store.clone(), terms);
        let ended = tokio::select! {
            ended = self.take_part(&mut election) => ended,
            () = told(stop) => Ok(()),
        };
        election.leave().await;
        ended
    }

    async fn take_part(&self, election: &mut Election) -> anyhow::Result<()> {
        loop {
            match election.standing() {
                Standing::Leads => {
                    let reason = tokio::select! {
                        reason = election.lost() => reason,
                        ended = self.lead() => match ended {
                            Err(error) if matches!(error.downcast_ref(), Some(FenceError::Replaced)) => error.to_string(),
                            other => other?,
                        },
                    };
                    warn!(reason, "this process leads no more");
                    self.phase.send_replace(Phase::Waiting(reason));
                    election.abdicate().await;
                }
                Standing::Follows(leader) => {
                    drop(self.phase.send_replace(Phase::Standby(leader.url)))
                }
                Standing::Unknown(reason) => self.wait(&reason),
            }
            election.changed().await;
        }
    }

    fn wait(&self, reason: &str) {
        let before = self.phase.send_replace(Phase::Waiting(reason.to_owned()));
        if !matches!(before, Phase::Waiting(same) if same == reason) {
            warn!(reason, "waiting for a master");
        }
    }

    /// Leads; returns why it does no more.
    async fn lead(&self) -> anyhow::Result<String> {
        self.phase
            .send_replace(Phase::Waiting("this process is taking over".to_owned()));
        let (mut fence, mut entries) =
            Fence::open(self.store.clone(), |reason| self.wait(reason)).await?;
        // None is made in the clear, where anybody could read it and use it later.
        let mut secret = entries
            .extract_if(.., |(key, _)| key == token::KEY)
            .last()
            .map(|(_, secret)| secret);
        if secret.is_none() && self.config.credentials.are_there() {
            secret = Some(token::secret()?);
            fence = fence
                .write(vec![(token::KEY.to_owned(), secret.clone())])
                .await?;
        }
        if let Some(name) = self.role.choose_from(&mut entries) {
            fence = fence
                .write(vec![(default_role::KEY.to_owned(), Some(name))])
                .await?;
        }
        let (seed, _) = uuid::Uuid::new_v4().as_u64_pair();
        let core = Core::load(self.role.get().clone(), seed, clock::now(), entries)?;
        info!(framework = ?core.framework(), "this process leads; state loaded");
        Driver::new(self, core, secret.as_deref().map(Signer::new))?
            .run(fence)
            .await
    }
}
