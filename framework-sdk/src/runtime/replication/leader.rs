//! One term of a replicated directory's leader: claiming it, and keeping the group's record true.

use std::sync::Arc;
use std::time::Duration;

use allotment_client::disk::DiskFaultKind;
use allotment_types::Timestamp;
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinSet;
use tracing::{debug, info, warn};

use super::directory::{ProcessMembership, ReplicatedDirectory};
use super::error::ReplicationError;
use super::group::{Admission, GroupMember, LocalReplica, ReplicaGroup};
use super::health::LACKS_CHANGES;
use super::local::FORCE_START_FILE;
use super::lock;
use super::log::ChangeLog;
use super::position::{AcknowledgedPosition, FollowerVerdict, Position, TermStart};
use super::registry::{GroupRecord, RETRY_PAUSE};
use super::tracker::SyncTracker;
use super::tree::DataTree;
use crate::StoreError;
use crate::clock::SdkClock;

/// How often followers are checked. Each check sends a barrier, so an idle leader notices a lost
/// follower too.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After a commit has waited this long, requests are rejected with the reason instead of waiting.
const STALL_AFTER: Duration = Duration::from_secs(5);
/// How long a leader that has restarted waits for an in-sync replica to confirm its copy. After
/// that, the position that the masters store is the only check.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(10);
/// The shortest time between two writes of the acknowledged position to the masters.
const POSITION_INTERVAL: Duration = Duration::from_secs(1);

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
    /// The record at the start of the term, if the masters were available.
    record: Option<GroupRecord>,
    _write_permit: Option<OwnedMutexGuard<()>>,
}

impl ReplicatedDirectory {
    /// Stops following, so that the storage can be opened, if this replica may lead.
    pub(in crate::runtime) async fn begin_term(
        &self,
        is_elected: bool,
    ) -> Result<ReplicationTerm, TermRefusal> {
        let membership = self.0.membership.get().ok_or(ReplicationError::NotLeader)?;
        if let Some(reason) = self.abandon_if_sick() {
            return Err(TermRefusal::Yield(reason));
        }
        let local = self.load().await?;
        // A replica that has always been alone leads under its lock, even without the masters.
        // An image from before the others joined believes that too, so the record overrules it.
        let needs_record = local.has_peers
            || self.has_substitute()
            || (!local.has_data && self.0.policy.joins && local.group.is_none());
        let mut known_record = None;
        if is_elected {
            match membership.registry.record().await {
                Ok(record) => self
                    .admit(membership, &local, known_record.insert(record))
                    .map(drop)?,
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
            record: known_record,
            _write_permit: None,
        };
        term._write_permit = Some(Arc::clone(&self.0.write_permit).lock_owned().await);
        let log = Arc::clone(&term.log);
        let group = term.record.as_ref().and_then(|it| it.group.as_ref());
        let has_followed = group.is_some_and(|it| it.leader != local.id && it.term == local.term);
        let prepare = move |tree: &DataTree| {
            tree.reload_checksums();
            let is_complete = tree.complete_journal()?;
            if is_complete && local.has_peers {
                tree.check_before_leading(has_followed);
            }
            // A database replaces it with the position of the commit that it has verified.
            log.position.send_replace(tree.hint());
            Ok(is_complete)
        };
        if !self.0.tree.run(prepare).await? {
            return Err(TermRefusal::Yield(
                "another process writes to the data directory".to_owned(),
            ));
        }
        (self.abandon_if_sick()).map_or(Ok(term), |reason| Err(TermRefusal::Yield(reason)))
    }

    /// Fails if the masters know of an acknowledged change that this copy lacks.
    fn check_position(&self, record: &GroupRecord, position: Position) -> Result<(), TermRefusal> {
        let is_own = |it: &&ReplicaGroup| {
            self.local().admission(Some(it), self.0.policy) == Admission::Candidate
        };
        let known = record
            .group
            .as_ref()
            .filter(is_own)
            .zip(record.acknowledged.as_ref());
        match known.is_some_and(|(group, it)| it.is_beyond(group, position)) {
            true => Err(self.on_reverted()),
            false => Ok(()),
        }
    }

    fn on_reverted(&self) -> TermRefusal {
        let disk = &self.0.tree.disk;
        disk.report(DiskFaultKind::Reverted, LACKS_CHANGES);
        match (self.abandon_if_sick(), disk.content_fault()) {
            (None, Some(fault)) => {
                let advice = format!(
                    "mount the current disk, restore a backup, or run `touch {}` to continue \
                     without those changes",
                    self.root().join(FORCE_START_FILE).display()
                );
                ReplicationError::NoIntactCopy { fault, advice }.into()
            }
            (reason, _) => TermRefusal::Yield(reason.unwrap_or_default()),
        }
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
    pub(in crate::runtime) async fn report_damage(&self, error: &anyhow::Error) -> bool {
        if !self.directory.has_substitute() {
            return false;
        }
        warn!(
            error = format!("{error:#}"),
            "cannot load this replica's copy"
        );
        // A disk that cannot be written explains the error, and its data needs no repair.
        let explain = |tree: &DataTree| {
            if tree.disk.fault().is_none() {
                tree.disk.probe();
            }
            if tree.disk.fault().is_none() {
                let detail = "its copy cannot be loaded; the log has the reason";
                tree.disk.report(DiskFaultKind::Damaged, detail);
            }
            Ok(true)
        };
        self.log.tree.run(explain).await.unwrap_or(true)
    }

    /// Claims the term once the state is loaded, and waits until the in-sync replicas have exactly
    /// that state. It may include writes that were never acknowledged.
    pub(in crate::runtime) async fn activate(
        &mut self,
        on_wait: &(dyn Fn(&str) + Sync),
    ) -> Result<(), TermRefusal> {
        let position = *self.log.position.borrow();
        (self.record.take()).map_or(Ok(()), |it| self.directory.check_position(&it, position))?;
        let log = Arc::clone(&self.log);
        let open = move |tree: &DataTree| {
            let file = log
                .file()
                .map_err(ReplicationError::io("open", &tree.main_file()))?;
            Ok(Arc::downgrade(file))
        };
        let file = self.log.tree.run(open).await?;
        *lock(&self.directory.0.scrubbed) = file;
        let start = TermStart::new(position, *lock(&self.directory.0.acknowledged));
        self.log
            .update(|state| (state.is_loaded, state.start) = (true, start));
        let (claimed, is_claimed) = tokio::sync::oneshot::channel();
        let (directory, log) = (self.directory.clone(), Arc::clone(&self.log));
        let has_peers = directory.has_peers();
        self.supervisor.spawn(async move {
            let supervise = async {
                let mut supervisor = TermSupervisor::claim(&directory, &log).await?;
                let _gone = claimed.send(());
                let (membership, group) = (supervisor.membership, supervisor.group.id.clone());
                tokio::select! {
                    ended = supervisor.run() => ended,
                    never = record_positions(membership, &log, group) => Ok(never),
                }
            };
            let Err(refusal) = supervise.await;
            refusal
        });
        if !has_peers {
            self.log.lock().is_serving = true;
            return Ok(());
        }
        let (directory, log) = (self.directory.clone(), Arc::clone(&self.log));
        let replicated = async {
            if is_claimed.await.is_err() {
                return std::future::pending().await;
            }
            let tree = log.tree.clone();
            tree.run(move |_| log.mirror(&[]).map(|()| log.lock().is_serving = true))
                .await
        };
        let explain = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                directory.stall().inspect(|reason| on_wait(reason));
            }
        };
        tokio::select! {
            biased;
            refusal = self.ended() => Err(refusal),
            result = replicated => Ok(result?),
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
        if self.log.lock().is_serving {
            *lock(&self.directory.0.acknowledged) = Some(*self.log.position.borrow());
        }
        if self.log.tree.database.is_none() {
            self.log.opened_file().inspect(|it| it.close());
        }
        self.log.close();
        *lock(&self.directory.0.stall) = None;
        self.directory.0.term.send_replace(None);
    }
}

/// Tells the masters how far the acknowledged changes go, so that even a copy without a living peer
/// can be recognized as an older one.
async fn record_positions(
    membership: &ProcessMembership,
    log: &ChangeLog,
    group: String,
) -> std::convert::Infallible {
    let mut positions = log.position.subscribe();
    // The loaded position may include a change that was never acknowledged.
    let loaded = log.lock().start.position;
    let mut recorded = AcknowledgedPosition {
        group,
        position: loaded,
    };
    loop {
        let Ok(position) = positions
            .wait_for(|it| *it > recorded.position)
            .await
            .map(|it| *it)
        else {
            return std::future::pending().await;
        };
        let next = AcknowledgedPosition {
            position,
            ..recorded.clone()
        };
        match membership.registry.put_position(&next).await {
            Ok(_) => recorded = next,
            Err(error) => debug!(%error, "cannot record the acknowledged position"),
        }
        tokio::time::sleep(POSITION_INTERVAL).await;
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
    claimed_at: Timestamp,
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
                let loaded = log.lock().start.position;
                directory.check_position(&record, loaded)?;
                log.lock().set_retired(record.retired);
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
        let clock = SdkClock::start();
        let supervisor = Self {
            directory,
            membership,
            log,
            group: group.clone(),
            version,
            clock,
            claimed_at: clock.now(),
            oldest_wait: None,
        };
        // Without peers nothing depends on the saved term, and a full disk must not stop reads.
        if let Err(error) = supervisor.save(&group).await {
            if group.members.len() > 1 {
                return Err(error.into());
            }
            warn!(%error, "cannot save this leader's term");
        }
        log.update(|state| {
            // A single copy serves before its claim, so followers are compared with all of that.
            state.start.position = *log.position.borrow();
            state.tracker = Some(SyncTracker::new(group));
        });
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
            let overtaken_by = self.log.lock().overtaken_by.clone();
            if let Some((id, verdict)) = overtaken_by {
                let _another_wins = self.membership.registry.hand_over(&id).await;
                return Err(match verdict {
                    FollowerVerdict::LeaderIsReverted => self.directory.on_reverted(),
                    _ => TermRefusal::Yield(format!("replica {id} has one more change")),
                });
            }
            let (version, successor) = {
                let record = record.borrow();
                (record.version, record.successor.clone())
            };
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
            state.start.is_confirmed |= now.since(self.claimed_at) >= CONFIRMATION_WAIT;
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
        self.log.update(|state| state.set_retired(record.retired));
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
