//! Holds back outgoing messages until the records that they depend on would survive a power loss.
//!
//! A disk sync takes milliseconds, or tens of milliseconds next to busy tasks. The event loop does
//! not block meanwhile: it handles inputs, appends records and performs the effects that need no
//! sync. Syncs run one after another, and each covers everything written before it.

use std::collections::VecDeque;
use std::io;

use tokio::task::{JoinHandle, spawn_blocking};

use super::checkpoint::CheckpointLog;
use crate::internal::core::{AgentEffect, is_externally_visible};

/// With this many effects waiting, the event loop should accept no more inputs.
const LEN_MAX: usize = 4096;

/// A queue of outgoing messages and replies that wait for a sync.
///
/// Launches and kills bypass it: they only need their records written, because nothing has been
/// reported about them.
#[derive(Debug, Default)]
pub(super) struct SyncBarrier {
    effects: VecDeque<AgentEffect>,
    /// Some queued effects create or destroy volumes, on which later effects may depend.
    has_volume_effects: bool,
    /// A record that must survive a power loss was written since the latest sync started.
    unsynced: bool,
    sync: Option<PendingSync>,
}

/// A sync of the checkpoint that is in progress.
#[derive(Debug)]
struct PendingSync {
    done: JoinHandle<io::Result<()>>,
    /// How many of the queued effects need no later sync.
    n_effects: usize,
}

impl SyncBarrier {
    /// Notes that a record was written that must be synced before later messages are sent.
    pub(super) fn require_sync(&mut self) {
        self.unsynced = true;
    }

    /// Returns the effect if it may be performed now; otherwise queues it.
    pub(super) fn admit(&mut self, effect: AgentEffect) -> Option<AgentEffect> {
        let waits = self.unsynced || self.sync.is_some() || !self.effects.is_empty();
        if !(waits && (self.has_volume_effects || is_externally_visible(&effect))) {
            return Some(effect);
        }
        self.has_volume_effects |= is_volume_effect(&effect);
        self.effects.push_back(effect);
        None
    }

    /// Whether the creation of this volume's directory is still waiting.
    pub(super) fn creates_volume(&self, directory: &str) -> bool {
        let mut effects = self.effects.iter();
        effects.any(|effect| matches!(effect, AgentEffect::MakeVolume { directory: dir } if dir == directory))
    }

    pub(super) fn is_full(&self) -> bool {
        self.effects.len() >= LEN_MAX
    }

    /// Starts a sync if one is needed and none is in progress.
    pub(super) fn begin_sync(&mut self, log: &CheckpointLog) {
        if self.unsynced && self.sync.is_none() {
            let file = log.file();
            self.unsynced = false;
            self.sync = Some(PendingSync {
                done: spawn_blocking(move || file.sync_data()),
                n_effects: self.effects.len(),
            });
        }
    }

    /// Waits for the sync in progress, or forever if there is none. Cancel-safe. After it has
    /// returned, [`Self::release`] must be called.
    pub(super) async fn synced(&mut self) -> io::Result<()> {
        match &mut self.sync {
            Some(sync) => (&mut sync.done).await.map_err(io::Error::other)?,
            None => std::future::pending().await,
        }
    }

    /// Returns the effects that may be performed now that the sync has succeeded.
    pub(super) fn release(&mut self) -> VecDeque<AgentEffect> {
        let n = match self.sync.take() {
            Some(sync) if self.unsynced => sync.n_effects.min(self.effects.len()),
            _ => self.effects.len(),
        };
        let later = self.effects.split_off(n);
        self.has_volume_effects = later.iter().any(is_volume_effect);
        std::mem::replace(&mut self.effects, later)
    }
}

const fn is_volume_effect(effect: &AgentEffect) -> bool {
    matches!(
        effect,
        AgentEffect::MakeVolume { .. } | AgentEffect::DestroyVolume { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::super::checkpoint::RecoveredCheckpoint;
    use super::*;
    use crate::internal::core::ContainerId;

    fn container() -> ContainerId {
        ContainerId::parse("5b6ac9f2-5f3e-4e3a-9a3e-1a2b3c4d5e6f").unwrap()
    }

    fn message_effect() -> AgentEffect {
        AgentEffect::Release(container())
    }

    fn local_effect() -> AgentEffect {
        AgentEffect::Destroy(container())
    }

    fn volume() -> AgentEffect {
        AgentEffect::MakeVolume {
            directory: "v".to_owned(),
        }
    }

    fn log() -> (tempfile::TempDir, CheckpointLog) {
        let directory = tempfile::tempdir().unwrap();
        let log =
            CheckpointLog::create(directory.path(), &RecoveredCheckpoint::default(), &[]).unwrap();
        (directory, log)
    }

    #[tokio::test]
    async fn messages_wait_for_the_sync_and_local_effects_do_not() {
        let (_directory, log) = log();
        let mut held = SyncBarrier::default();
        assert_eq!(
            held.admit(message_effect()),
            Some(message_effect()),
            "nothing to wait for"
        );
        held.require_sync();
        assert_eq!(held.admit(message_effect()), None);
        assert_eq!(held.admit(local_effect()), Some(local_effect()));
        held.begin_sync(&log);
        assert_eq!(
            held.admit(message_effect()),
            None,
            "the sync is still under way"
        );
        held.synced().await.unwrap();
        assert_eq!(held.release().len(), 2);
        assert_eq!(held.admit(message_effect()), Some(message_effect()));
    }

    #[tokio::test]
    async fn writes_during_a_sync_wait_for_the_next() {
        let (_directory, log) = log();
        let mut held = SyncBarrier::default();
        held.require_sync();
        assert_eq!(held.admit(message_effect()), None);
        held.begin_sync(&log);
        held.require_sync();
        assert_eq!(held.admit(volume()), None);
        held.begin_sync(&log);
        held.synced().await.unwrap();
        assert_eq!(held.release(), [message_effect()]);
        held.begin_sync(&log);
        held.synced().await.unwrap();
        assert_eq!(held.release(), [volume()]);
    }

    #[tokio::test]
    async fn no_effect_overtakes_a_volume_creation() {
        let (_directory, log) = log();
        let mut held = SyncBarrier::default();
        held.require_sync();
        assert_eq!(held.admit(volume()), None);
        assert_eq!(held.admit(local_effect()), None);
        held.begin_sync(&log);
        held.synced().await.unwrap();
        assert_eq!(held.release(), [volume(), local_effect()]);
        assert_eq!(held.admit(local_effect()), Some(local_effect()));
    }
}
