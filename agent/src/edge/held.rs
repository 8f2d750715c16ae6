//! Holds back outgoing messages until the records that they depend on would survive a power loss.
//!
//! A disk sync takes milliseconds, or tens of milliseconds next to busy tasks. The event loop does
//! not block meanwhile: it handles inputs, appends records and performs the effects that need no
//! sync. Syncs run one after another, and each covers everything written before it.

use std::collections::VecDeque;
use std::io;

use tokio::task::{JoinHandle, spawn_blocking};

use super::checkpoint::Log;
use crate::core::{Effect, tells};

/// With this many effects waiting, the event loop should accept no more inputs.
const LEN_MAX: usize = 4096;

/// A queue of outgoing messages and replies that wait for a sync.
///
/// Launches and kills bypass it: they only need their records written, because nothing has been
/// reported about them.
#[derive(Debug, Default)]
pub(super) struct Held {
    effects: VecDeque<Effect>,
    /// Some queued effects create or destroy volumes, on which later effects may depend.
    volumes: bool,
    /// A record that must survive a power loss was written since the latest sync started.
    unsynced: bool,
    sync: Option<Sync>,
}

/// A sync of the checkpoint that is in progress.
#[derive(Debug)]
struct Sync {
    done: JoinHandle<io::Result<()>>,
    /// How many of the queued effects need no later sync.
    n_effects: usize,
}

impl Held {
    /// Notes that a record was written that must be synced before later messages are sent.
    pub(super) fn needs_sync(&mut self) {
        self.unsynced = true;
    }

    /// Returns the effect if it may be performed now; otherwise queues it.
    pub(super) fn pass(&mut self, effect: Effect) -> Option<Effect> {
        let waits = self.unsynced || self.sync.is_some() || !self.effects.is_empty();
        if !(waits && (self.volumes || tells(&effect))) {
            return Some(effect);
        }
        self.volumes |= is_of_volume(&effect);
        self.effects.push_back(effect);
        None
    }

    /// Whether the creation of this volume's directory is still waiting.
    pub(super) fn creates_volume(&self, directory: &str) -> bool {
        let mut effects = self.effects.iter();
        effects.any(|effect| matches!(effect, Effect::MakeVolume { folder } if folder == directory))
    }

    pub(super) fn is_full(&self) -> bool {
        self.effects.len() >= LEN_MAX
    }

    /// Starts a sync if one is needed and none is in progress.
    pub(super) fn begin_sync(&mut self, log: &Log) {
        if self.unsynced && self.sync.is_none() {
            let file = log.file();
            self.unsynced = false;
            self.sync = Some(Sync {
                done: spawn_blocking(move || file.sync_data()),
                n_effects: self.effects.len(),
            });
        }
    }

    /// Waits for the sync in progress, or forever if there is none. Cancel-safe. After it has
    /// returned, [`Self::let_go`] must be called.
    pub(super) async fn synced(&mut self) -> io::Result<()> {
        match &mut self.sync {
            Some(sync) => (&mut sync.done).await.map_err(io::Error::other)?,
            None => std::future::pending().await,
        }
    }

    /// Returns the effects that may be performed now that the sync has succeeded.
    pub(super) fn let_go(&mut self) -> VecDeque<Effect> {
        let n = match self.sync.take() {
            Some(sync) if self.unsynced => sync.n_effects.min(self.effects.len()),
            _ => self.effects.len(),
        };
        let later = self.effects.split_off(n);
        self.volumes = later.iter().any(is_of_volume);
        std::mem::replace(&mut self.effects, later)
    }
}

const fn is_of_volume(effect: &Effect) -> bool {
    matches!(
        effect,
        Effect::MakeVolume { .. } | Effect::DestroyVolume { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::super::checkpoint::Found;
    use super::*;
    use crate::core::ContainerId;

    fn container() -> ContainerId {
        ContainerId::parse("5b6ac9f2-5f3e-4e3a-9a3e-1a2b3c4d5e6f").unwrap()
    }

    fn told() -> Effect {
        Effect::Release(container())
    }

    fn done() -> Effect {
        Effect::Destroy(container())
    }

    fn volume() -> Effect {
        Effect::MakeVolume {
            folder: "v".to_owned(),
        }
    }

    fn log() -> (tempfile::TempDir, Log) {
        let folder = tempfile::tempdir().unwrap();
        let log = Log::begin(folder.path(), &Found::default(), &[]).unwrap();
        (folder, log)
    }

    #[tokio::test]
    async fn what_is_told_waits_for_the_sync_and_what_is_done_does_not() {
        let (_folder, log) = log();
        let mut held = Held::default();
        assert_eq!(held.pass(told()), Some(told()), "nothing to wait for");
        held.needs_sync();
        assert_eq!(held.pass(told()), None);
        assert_eq!(held.pass(done()), Some(done()));
        held.begin_sync(&log);
        assert_eq!(held.pass(told()), None, "the sync is still under way");
        held.synced().await.unwrap();
        assert_eq!(held.let_go().len(), 2);
        assert_eq!(held.pass(told()), Some(told()));
    }

    #[tokio::test]
    async fn what_was_written_during_a_sync_waits_for_the_next() {
        let (_folder, log) = log();
        let mut held = Held::default();
        held.needs_sync();
        assert_eq!(held.pass(told()), None);
        held.begin_sync(&log);
        held.needs_sync();
        assert_eq!(held.pass(volume()), None);
        held.begin_sync(&log);
        held.synced().await.unwrap();
        assert_eq!(held.let_go(), [told()]);
        held.begin_sync(&log);
        held.synced().await.unwrap();
        assert_eq!(held.let_go(), [volume()]);
    }

    #[tokio::test]
    async fn nothing_passes_the_making_of_a_volume() {
        let (_folder, log) = log();
        let mut held = Held::default();
        held.needs_sync();
        assert_eq!(held.pass(volume()), None);
        assert_eq!(held.pass(done()), None);
        held.begin_sync(&log);
        held.synced().await.unwrap();
        assert_eq!(held.let_go(), [volume(), done()]);
        assert_eq!(held.pass(done()), Some(done()));
    }
}
