//! Of several services processes of one name one leads; the life of this one between the two.
//!
//! Leading begins by taking the fence over and reading the state, and ends by dropping both with
//! everything that was under way. The process itself goes on.

use allotment_framework_sdk::default_role::{self, DefaultRole};
use allotment_framework_sdk::{Config, Election, Scheduler, Standing, Store, Terms};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

use super::Message;
use super::driver::{Channels, Driver, End, Outside};
use super::http::Phase;
use super::state::State;
use crate::core::answer::Answer;
use crate::core::{Core, Record, Settings};

/// What this process begins with whenever it leads.
pub(super) struct Process {
    pub(super) settings: Settings,
    pub(super) role: DefaultRole,
    pub(super) store: Store,
    pub(super) subscription: Config,
    pub(super) outside: Outside,
}

impl Process {
    /// Leads when it may and follows when it may not, until it is told to stop.
    ///
    /// # Errors
    /// Why no process of this name can go on.
    pub(super) async fn run(
        self,
        terms: Terms,
        mut channels: Channels,
        mut stop: watch::Receiver<bool>,
    ) -> anyhow::Result<()> {
        let mut election = Election::start(self.store.clone(), terms);
        let ended = loop {
            match election.standing() {
                Standing::Leads => match self.lead(&mut election, &mut channels, &stop).await {
                    Ok(End::Stopped) => break Ok(()),
                    Ok(End::Lost(reason)) => {
                        warn!(reason, "this process leads no more");
                        channels.phase.send_replace(Phase::Waiting(reason));
                        // Another may have taken over without having been elected.
                        election.abdicate().await;
                    }
                    Ok(End::Abdicated(asked)) => {
                        let reason = "leadership was given up".to_owned();
                        channels.phase.send_replace(Phase::Waiting(reason));
                        election.abdicate().await;
                        let done = json!({ "message": "Leadership abdicated" });
                        let _ = asked.send(Answer::ok(done));
                    }
                    Err(error) => break Err(error),
                },
                Standing::Follows(leader) => {
                    self.learn_role().await;
                    let standby = Phase::Standby(leader.url);
                    if channels.phase.send_replace(standby.clone()) != standby
                        && let Phase::Standby(leader) = standby
                    {
                        info!(leader, "another process leads; this one stands by");
                    }
                }
                Standing::Unknown(reason) => {
                    let waiting = Phase::Waiting(reason.clone());
                    if channels.phase.send_replace(waiting.clone()) != waiting {
                        warn!(reason, "waiting for a master to say who leads");
                    }
                }
            }
            let stopped = tokio::select! {
                _ = stop.wait_for(|stop| *stop) => true,
                _ = election.changed() => false,
                () = refuse(&mut channels.messages) => false,
            };
            if stopped {
                break Ok(());
            }
        };
        election.leave().await;
        ended
    }

    /// A standby reports the framework's role, too.
    async fn learn_role(&self) {
        if let Ok(entries) = self.store.list(default_role::KEY).await
            && let Some(entry) = entries.first()
        {
            self.role.choose(Some(&entry.value), false);
        }
    }

    /// Leads, until it does no more.
    async fn lead(
        &self,
        election: &mut Election,
        channels: &mut Channels,
        stop: &watch::Receiver<bool>,
    ) -> anyhow::Result<End> {
        let taking_over = "this process is taking over".to_owned();
        channels.phase.send_replace(Phase::Waiting(taking_over));
        let on_wait = |reason: &str| {
            let waiting = Phase::Waiting(reason.to_owned());
            if channels.phase.send_replace(waiting.clone()) != waiting {
                warn!(reason, "waiting for a master");
            }
        };
        let mut stopped = stop.clone();
        let opened = tokio::select! {
            opened = State::open(self.store.clone(), on_wait) => opened,
            reason = election.lost() => return Ok(End::Lost(reason)),
            _ = stopped.wait_for(|stop| *stop) => return Ok(End::Stopped),
        };
        // From before it led, too: the first that is let in comes after the subscription.
        while channels.messages.try_recv().is_ok() {}
        let (mut state, mut entries) = opened?;
        if let Some(name) = self.role.choose_from(&mut entries) {
            let record = Record {
                key: default_role::KEY.to_owned(),
                value: Some(name),
            };
            state = tokio::select! {
                written = state.write(vec![record]) => written?,
                reason = election.lost() => return Ok(End::Lost(reason)),
                _ = stopped.wait_for(|stop| *stop) => return Ok(End::Stopped),
            };
        }
        let role = self.role.get().clone();
        let as_new = Config {
            roles: vec![role.clone()],
            ..self.subscription.clone()
        };
        let n_entries = entries.len();
        let (seed, _) = uuid::Uuid::new_v4().as_u64_pair();
        let core = Core::load(
            Settings {
                role,
                ..self.settings.clone()
            },
            seed,
            entries,
        )?;
        info!(n_entries, framework = ?core.framework(), "this process leads; state loaded");
        let subscription = Config {
            framework_id: core.framework().cloned(),
            ..as_new.clone()
        };
        // Where its state is, and nowhere else.
        let scheduler = Scheduler::within(self.store.cluster(), subscription)?;
        let subscribed = (scheduler, as_new);
        let driver = Driver::new(core, subscribed, state, self.outside.clone(), channels);
        driver.run(stop.clone(), election).await
    }
}

/// Drops what was meant for a core when it went: its absence is the answer. Nothing may wait here
/// for the next time that this process leads, when nobody expects it any more.
async fn refuse(messages: &mut mpsc::Receiver<Message>) {
    while messages.recv().await.is_some() {}
    std::future::pending().await
}
