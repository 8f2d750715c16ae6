//! One term of a replicated directory's leader: claiming it, and keeping the group's record true.

use std::sync::Arc;
use std::time::Duration;

use allotment_types::Timestamp;
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::directory::{ProcessMembership, ReplicatedDirectory};
use super::error::{ReplicationError, blocking};
use super::group::{Admission, GroupMember, LocalReplica, ReplicaGroup};
use super::local::FORCE_START_FILE;
use super::lock;
use super::log::ChangeLog;
use super::registry::{GroupRecord, RETRY_PAUSE};
use super::tracker::SyncTracker;
use crate::StoreError;
use crate::clock::SdkClock;

/// How often followers are checked. Each check sends a barrier, so an idle leader notices a lost
/// follower too.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After a commit has waited this long, requests are rejected with the reason instead of waiting.
const STALL_AFTER: Duration = Duration::from_secs(5);

/// Why a process must not lead, or no longer.
#[derive(Debug)]
pub(in crate::runtime) enum TermRefusal {
    /// Another process should, for this reason.
    Yield(String),
    Fatal(ReplicationError),
}

impl From<ReplicationError> for TermRefusal {
    fn from(error: ReplicationError) -> Self {
        Self::Fatal(error)
    }
}

/// Dropping it ends the term: waiting commits fail, and the process follows again.
#[derive(Debug)]
pub(in crate::runtime) struct ReplicationTerm {
    directory: ReplicatedDirectory,
    log: Arc<ChangeLog>,
    supervisor: JoinSet<TermRefusal>,
    _write_permit: Option<OwnedMutexGuard<()>>,
}

impl ReplicatedDirectory {
    /// Stops following, so that the storage can be opened, if this replica may lead.
    pub(in crate::runtime) async fn begin_term(
        &self,
        is_elected: bool,
    ) -> Result<ReplicationTerm, TermRefusal> {
        let membership = self.0.membership.get().ok_or(ReplicationError::NotLeader)?;
        if let Some(damage) = lock(&self.0.damage).clone() {
            return Err(TermRefusal::Yield(damage));
        }
        let local = self.load().await?;
        // A replica that has always been alone leads under its lock, even without the masters.
        let needs_record =
            local.has_peers || (!local.has_data && self.0.policy.joins && local.group.is_none());
        if is_elected {
            match membership.registry.record().await {
                Ok(record) => self.admit(membership, &local, &record).map(drop)?,
                Err(error) if needs_record => return Err(TermRefusal::Yield(error.to_string())),
                Err(_) => {}
            }
        } else if needs_record {
            return Err(TermRefusal::Yield(
                "this replica has not been elected".to_owned(),
            ));
        }
        let log = Arc::new(ChangeLog::new(self.0.tree.clone()));
        self.0.term.send_replace(Some(Arc::clone(&log)));
        let mut term = ReplicationTerm {
            directory: self.clone(),
            log,
            supervisor: JoinSet::new(),
            _write_permit: None,
        };
        term._write_permit = Some(Arc::clone(&self.0.write_permit).lock_owned().await);
        let tree = self.0.tree.clone();
        if !blocking(move || tree.complete_journal()).await? {
            return Err(TermRefusal::Yield(
                "another process writes to the data directory".to_owned(),
            ));
        }
        Ok(term)
    }

    /// The group that this replica would lead.
    fn admit(
        &self,
        membership: &ProcessMembership,
        local: &LocalReplica,
        record: &GroupRecord,
    ) -> Result<ReplicaGroup, TermRefusal> {
        let group = record.group.as_ref();
        match (local.admission(group, self.0.policy), group) {
            (Admission::Refuse, _) => Err(self.refusal(&membership.framework, local, group).into()),
            (Admission::Found, _) | (_, None) => {
                let member = membership.member.clone();
                Ok(ReplicaGroup::founded_by(
                    &local.id,
                    member,
                    &membership.election_key,
                ))
            }
            (Admission::Follow, Some(group)) => Err(TermRefusal::Yield(format!(
                "this replica lacks acknowledged writes, so it waits for one that is in sync: {}. \
                 If they are all lost, run `touch {}` and restart it to continue with what it has",
                group.describe_in_sync(),
                self.root().join(FORCE_START_FILE).display()
            ))),
            (Admission::Candidate, Some(group)) => {
                let is_other = |id: &&String| **id != local.id && group.is_in_sync(id);
                match record.successor.as_ref().filter(is_other) {
                    Some(id) => Err(TermRefusal::Yield(format!("replica {id} is taking over"))),
                    None => Ok(group.clone()),
                }
            }
        }
    }
}

impl ReplicationTerm {
    /// The storage cannot be opened. Returns true if another replica can lead instead.
    pub(in crate::runtime) fn report_damage(&self, error: &anyhow::Error) -> bool {
        let has_substitute = self
            .directory
            .group()
            .is_some_and(|group| group.n_in_sync() > 1);
        if has_substitute {
            let reason = format!("this replica waits for a new copy from another one: {error:#}");
            *lock(&self.directory.0.damage) = Some(reason);
        }
        has_substitute
    }

    /// Claims the term once the state is loaded, and waits until the in-sync replicas have exactly
    /// that state. It may include writes that were never acknowledged.
    pub(in crate::runtime) async fn activate(
        &mut self,
        on_wait: &(dyn Fn(&str) + Sync),
    ) -> Result<(), TermRefusal> {
        self.log.lock().is_loaded = true;
        let (claimed, is_claimed) = tokio::sync::oneshot::channel();
        let (directory, log) = (self.directory.clone(), Arc::clone(&self.log));
        let has_peers = directory.has_peers();
        self.supervisor.spawn(async move {
            let supervise = async {
                let mut supervisor = TermSupervisor::claim(&directory, &log).await?;
                let _gone = claimed.send(());
                supervisor.run().await
            };
            let Err(refusal) = supervise.await;
            refusal
        });
        if !has_peers {
            return Ok(());
        }
        let (directory, log) = (self.directory.clone(), Arc::clone(&self.log));
        let replicated = async {
            if is_claimed.await.is_err() {
                return std::future::pending().await;
            }
            blocking(move || log.mirror(&[])).await
        };
        let explain = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                directory.stall().inspect(|reason| on_wait(reason));
            }
        };
        tokio::select! {
            result = replicated => Ok(result?),
            refusal = self.ended() => Err(refusal),
            never = explain => never,
        }
    }

    /// Waits until this process must step down.
    pub(in crate::runtime) async fn ended(&mut self) -> TermRefusal {
        match self.supervisor.join_next().await {
            Some(Ok(refusal)) => refusal,
            Some(Err(error)) => TermRefusal::Yield(format!("replication failed: {error}")),
            None => std::future::pending().await,
        }
    }
}

impl Drop for ReplicationTerm {
    fn drop(&mut self) {
        self.log.close();
        *lock(&self.directory.0.stall) = None;
        self.directory.0.term.send_replace(None);
    }
}

/// Carries out the decisions of the [`SyncTracker`].
struct TermSupervisor<'a> {
    directory: &'a ReplicatedDirectory,
    membership: &'a ProcessMembership,
    log: &'a ChangeLog,
    group: ReplicaGroup,
    version: u64,
    clock: SdkClock,
    /// The oldest barrier that a commit waits for, and since when.
    oldest_wait: Option<(u64, Timestamp)>,
}

impl<'a> TermSupervisor<'a> {
    /// Writes the new term to the masters, which fences the previous leader.
    async fn claim(
        directory: &'a ReplicatedDirectory,
        log: &'a ChangeLog,
    ) -> Result<Self, TermRefusal> {
        let membership = directory
            .0
            .membership
            .get()
            .ok_or(ReplicationError::NotLeader)?;
        let mut pause = RETRY_PAUSE;
        let (group, version) = loop {
            if let Ok(record) = membership.registry.record().await {
                let local = directory.load().await?;
                let group = directory.admit(membership, &local, &record)?;
                let group = group.claimed_by(&local, membership.member.clone());
                match membership.registry.replace(record.version, &group).await {
                    Ok(version) => break (group, version),
                    Err(StoreError::Conflict { .. }) => continue,
                    Err(error) => warn!(%error, "cannot record this leader's term"),
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_secs(2));
        };
        let supervisor = Self {
            directory,
            membership,
            log,
            group: group.clone(),
            version,
            clock: SdkClock::start(),
            oldest_wait: None,
        };
        // Without peers nothing depends on the saved term, and a full disk must not stop reads.
        if let Err(error) = supervisor.save(&group).await {
            if group.members.len() > 1 {
                return Err(error.into());
            }
            warn!(%error, "cannot save this leader's term");
        }
        log.update(|state| state.tracker = Some(SyncTracker::new(group)));
        Ok(supervisor)
    }

    async fn save(&self, group: &ReplicaGroup) -> Result<(), ReplicationError> {
        self.directory
            .save(&group.id, group.term, group.members.len() > 1)
            .await
    }

    fn with_tracker<T: Default>(&self, work: impl FnOnce(&mut SyncTracker) -> T) -> T {
        self.log
            .update(|state| state.tracker.as_mut().map(work).unwrap_or_default())
    }

    async fn run(&mut self) -> Result<std::convert::Infallible, TermRefusal> {
        let mut record = self.directory.0.record.subscribe();
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let is_alone = self.with_tracker(|tracker| tracker.is_alone());
            if is_alone {
                *lock(&self.directory.0.stall) = None;
            }
            let mut is_record_new = false;
            tokio::select! {
                () = self.log.membership_changed.notified() => {}
                _ = checks.tick(), if !is_alone => self.check_followers(),
                _ = record.changed() => is_record_new = true,
            }
            let GroupRecord {
                version, successor, ..
            } = record.borrow().clone();
            // It is lower, or missing, if the registry was restored.
            if is_record_new && version != Some(self.version) {
                self.reread().await?;
            }
            if let Some(id) = successor.filter(|id| self.with_tracker(|it| it.is_current(id))) {
                return Err(TermRefusal::Yield(format!("handing over to replica {id}")));
            }
            while let Some(proposal) = self.with_tracker(SyncTracker::propose) {
                self.write(proposal).await?;
            }
        }
    }

    fn check_followers(&mut self) {
        let now = self.clock.now();
        let (oldest, awaited) = self.log.update(|state| {
            for replica in state
                .tracker
                .as_mut()
                .map(|it| it.lagging(now))
                .unwrap_or_default()
            {
                warn!(replica, "a replica holds up commits; disconnecting it");
                state.disconnect(&replica);
            }
            state.push_barrier();
            let oldest = state.awaited.iter().min().copied();
            let awaited = state
                .tracker
                .as_ref()
                .zip(oldest)
                .map(|(it, oldest)| it.awaited(oldest));
            let awaited: Vec<String> = awaited
                .into_iter()
                .flatten()
                .map(GroupMember::describe)
                .collect();
            (oldest, awaited)
        });
        let unchanged = self
            .oldest_wait
            .filter(|(barrier, _)| Some(*barrier) == oldest);
        self.oldest_wait = unchanged.or_else(|| Some((oldest?, now)));
        let is_stalled = self
            .oldest_wait
            .is_some_and(|(_, since)| now.since(since) >= STALL_AFTER);
        *lock(&self.directory.0.stall) = (is_stalled && !awaited.is_empty()).then(|| {
            format!(
                "{0} accepts a change only when two replicas have it, and is waiting for {1}; \
                 start a replica, or continue without a lost one with `allot replica rm {0} \
                 HOST`",
                self.membership.framework,
                awaited.join(", ")
            )
        });
    }

    /// Repeats a compare-and-swap until its outcome is known.
    async fn write(&mut self, proposal: ReplicaGroup) -> Result<(), TermRefusal> {
        if proposal.members.len() > 1 {
            // From here on, a restart must not lead without asking the masters.
            self.save(&proposal).await?;
        }
        loop {
            match self
                .membership
                .registry
                .replace(Some(self.version), &proposal)
                .await
            {
                Ok(version) => return self.adopt(proposal, version).await,
                Err(StoreError::Conflict { .. }) => return self.reread().await,
                Err(error) => warn!(%error, "cannot record which replicas are in sync"),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Reads a record that differs from the known one.
    async fn reread(&mut self) -> Result<(), TermRefusal> {
        let record = loop {
            match self.membership.registry.record().await {
                Ok(record) => break record,
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        };
        let is_own = |group: &ReplicaGroup| {
            (&group.id, group.term, &group.leader)
                == (&self.group.id, self.group.term, &self.group.leader)
        };
        match record.group.filter(is_own).zip(record.version) {
            Some((group, version)) => self.adopt(group, version).await,
            None => Err(TermRefusal::Yield(
                "another replica has taken over".to_owned(),
            )),
        }
    }

    async fn adopt(&mut self, group: ReplicaGroup, version: u64) -> Result<(), TermRefusal> {
        if group.describe_in_sync() != self.group.describe_in_sync() {
            info!(
                replicas = group.describe_in_sync(),
                "the in-sync replicas have changed"
            );
        }
        self.with_tracker(|tracker| tracker.on_recorded(group.clone()));
        self.save(&group).await?;
        (self.group, self.version) = (group, version);
        Ok(())
    }
}
