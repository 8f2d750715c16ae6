//! Runs the real admission rules, [`TermStart`] and [`SyncTracker`] under seeded crashes, partitions,
//! lost and sick disks, and delayed writes to the masters. Any replica may be elected at any time, so
//! safety is checked without any help from leases, or from the position that the masters store.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use allotment_types::Timestamp;

use super::group::{Admission, GroupMember, LocalReplica, ReplicaGroup, StartPolicy};
use super::position::{FollowerCopy, FollowerVerdict, Position, TermStart};
use super::tracker::SyncTracker;

const POLICY: StartPolicy = StartPolicy {
    joins: true,
    has_database: true,
};

/// A deliberate mistake, which the checks must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InjectedBug {
    StaleReplicaLeads,
    ProposalCountsAsRecorded,
    TermIsNotChecked,
    /// As in release 0.2.0.
    PositionsAreIgnored,
    /// A replica that is not in sync may confirm a new leader.
    AnyFollowerConfirms,
}

#[derive(Default)]
enum Activity {
    #[default]
    Idle,
    /// It has read this record, and is about to connect.
    Connecting(ReplicaGroup),
    Following,
    /// It is writing this record over this version.
    Claiming(ReplicaGroup, u64),
    Leading(Box<Leadership>),
}

struct Leadership {
    tracker: SyncTracker,
    start: TermStart,
    /// Whether the in-sync replicas have its copy, so that it may write.
    is_serving: bool,
    /// The writes that were acknowledged before the term.
    inherited: BTreeSet<u64>,
    version: u64,
    proposal: Option<ReplicaGroup>,
    /// Writes that are answered when their barrier is committed.
    waiting: Vec<(u64, u64)>,
}

#[derive(Default)]
struct Machine {
    local: LocalReplica,
    disk: Vec<u64>,
    /// The length of `disk` that survives a crash.
    synced: usize,
    activity: Activity,
    is_cut_off: bool,
    /// The last position that its process has acknowledged.
    remembered: Option<Position>,
    /// An earlier state of its disk.
    image: Option<(LocalReplica, Vec<u64>)>,
    /// Its disk lacks writes that it had synced, until it takes a leader's copy.
    is_sick: bool,
    /// It knows that, and does not lead.
    is_damaged: bool,
    /// For how many more steps its disk is stalled, full or failing, so that it does nothing.
    unwritable_for: u32,
}

enum Shipment {
    Copy(Vec<u64>),
    Write(u64),
    Barrier(u64),
}

/// Each end closes by itself, without the other noticing.
struct Link {
    leader: Option<usize>,
    follower: Option<usize>,
    replica: String,
    group: ReplicaGroup,
    changes: VecDeque<Shipment>,
    acknowledgements: VecDeque<u64>,
}

struct World {
    rng: fastrand::Rng,
    bug: Option<InjectedBug>,
    now: Timestamp,
    record: ReplicaGroup,
    version: u64,
    /// Compare-and-swap requests on their way to the masters.
    requests: Vec<(u64, ReplicaGroup)>,
    machines: Vec<Machine>,
    links: Vec<Link>,
    acknowledged: BTreeSet<u64>,
    /// The term of each write.
    terms: BTreeMap<u64, u64>,
    next_number: u64,
    was_replicated: bool,
}

fn member(machine: usize) -> GroupMember {
    let (url, host) = (format!("http://m{machine}"), format!("m{machine}"));
    GroupMember {
        url,
        host,
        in_sync: true,
    }
}

impl World {
    fn new(seed: u64, bug: Option<InjectedBug>) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut machines: Vec<Machine> =
            (0..rng.usize(2..=5)).map(|_| Machine::default()).collect();
        for (index, machine) in machines.iter_mut().enumerate() {
            machine.local.id = format!("r{index}");
        }
        Self {
            rng,
            bug,
            now: Timestamp::ZERO,
            record: ReplicaGroup::founded_by("r0", member(0), "leader"),
            version: 1,
            requests: Vec::new(),
            machines,
            links: Vec::new(),
            acknowledged: BTreeSet::new(),
            terms: BTreeMap::new(),
            next_number: 0,
            was_replicated: false,
        }
    }

    fn position(&self, at: usize) -> Position {
        let disk = &self.machines[at].disk;
        Position {
            term: disk.last().map_or(0, |write| self.terms[write]),
            sequence: disk.len() as u64,
        }
    }

    fn leadership(&mut self, at: usize) -> Option<&mut Leadership> {
        match &mut self.machines[at].activity {
            Activity::Leading(leadership) => Some(leadership),
            _ => None,
        }
    }

    /// Ends whatever the machine does, and closes its ends of all links.
    fn stop(&mut self, at: usize) {
        self.machines[at].activity = Activity::Idle;
        for link in &mut self.links {
            link.leader = link.leader.filter(|leader| *leader != at);
            link.follower = link.follower.filter(|follower| *follower != at);
        }
        self.links
            .retain(|link| link.leader.is_some() || link.follower.is_some());
    }

    fn disconnect(&mut self, at: usize, replica: &str) {
        for link in self
            .links
            .iter_mut()
            .filter(|it| it.leader == Some(at) && it.replica == replica)
        {
            link.leader = None;
        }
        self.leadership(at)
            .unwrap()
            .tracker
            .on_disconnected(replica);
    }

    fn ship(&mut self, at: usize, shipment: impl Fn() -> Shipment) {
        for link in self.links.iter_mut().filter(|link| link.leader == Some(at)) {
            link.changes.push_back(shipment());
        }
    }

    fn barrier(&mut self, at: usize) -> u64 {
        let barrier = self.leadership(at).unwrap().tracker.next_barrier();
        self.ship(at, || Shipment::Barrier(barrier));
        self.machines[at].synced = self.machines[at].disk.len();
        barrier
    }

    fn save(&mut self, at: usize, group: &ReplicaGroup) {
        let local = &mut self.machines[at].local;
        (local.group, local.term) = (Some(group.id.clone()), group.term);
        (local.has_peers, local.has_data) =
            (group.members.len() > 1 || group.leader != local.id, true);
    }

    fn elect(&mut self, at: usize) {
        let local = self.machines[at].local.clone();
        let is_candidate = local.admission(Some(&self.record), POLICY) == Admission::Candidate;
        let machine = &self.machines[at];
        if machine.is_damaged || machine.unwritable_for > 0 {
            return;
        }
        if is_candidate || (self.bug == Some(InjectedBug::StaleReplicaLeads) && local.has_data) {
            self.stop(at);
            let group = self.record.clone().claimed_by(&local, member(at));
            self.machines[at].activity = Activity::Claiming(group, self.version);
        }
    }

    /// One step of a machine's own work.
    fn work(&mut self, at: usize) {
        let id = self.machines[at].local.id.clone();
        match &self.machines[at].activity {
            Activity::Idle if self.record.leader != id => {
                self.machines[at].activity = Activity::Connecting(self.record.clone());
            }
            Activity::Idle => {}
            Activity::Connecting(group) => self.connect(at, &group.clone()),
            Activity::Following => {
                let link = self.links.iter().find(|link| link.follower == Some(at));
                let is_over =
                    link.is_none_or(|it| it.leader.is_none() || it.group.term != self.record.term);
                if is_over && self.rng.u8(..3) == 0 {
                    self.stop(at);
                }
            }
            Activity::Claiming(group, version) if *version == self.version => {
                self.requests.push((*version, group.clone()));
            }
            Activity::Claiming(group, _) if *group == self.record => self.begin_term(at),
            Activity::Claiming(..) => self.stop(at),
            Activity::Leading(_) => self.supervise(at),
        }
    }

    fn begin_term(&mut self, at: usize) {
        self.save(at, &self.record.clone());
        self.machines[at].activity = Activity::Leading(Box::new(Leadership {
            tracker: SyncTracker::new(self.record.clone()),
            start: TermStart::new(self.position(at), self.machines[at].remembered),
            is_serving: false,
            inherited: self.acknowledged.clone(),
            version: self.version,
            proposal: None,
            waiting: Vec::new(),
        }));
        // Clients can read everything that the new leader has, once the first barrier is committed.
        let (barrier, disk) = (self.barrier(at), self.machines[at].disk.clone());
        self.leadership(at).unwrap().waiting = disk.into_iter().map(|it| (barrier, it)).collect();
    }

    fn connect(&mut self, at: usize, expected: &ReplicaGroup) {
        self.stop(at);
        let checks_term = self.bug != Some(InjectedBug::TermIsNotChecked);
        let leads = |machine: &Machine| match &machine.activity {
            Activity::Leading(it) => !checks_term || it.tracker.group().term == expected.term,
            _ => false,
        };
        let Some(leader) = self.machines.iter().position(leads) else {
            return;
        };
        let (replica, GroupMember { url, host, .. }) =
            (self.machines[at].local.id.clone(), member(at));
        let copy = FollowerCopy {
            position: self.position(at),
            is_damaged: self.machines[at].is_damaged,
        };
        let bug = self.bug;
        let Leadership { start, tracker, .. } = self.leadership(leader).unwrap();
        match (start.judge(tracker.group(), (&replica, &url), copy), bug) {
            (FollowerVerdict::Admit, _)
            | (
                _,
                Some(
                    InjectedBug::PositionsAreIgnored
                    | InjectedBug::StaleReplicaLeads
                    | InjectedBug::TermIsNotChecked,
                ),
            )
            | (FollowerVerdict::Wait, Some(InjectedBug::AnyFollowerConfirms)) => {}
            (FollowerVerdict::Wait, _) => return,
            (FollowerVerdict::Ahead | FollowerVerdict::LeaderIsReverted, _) => {
                return self.stop(leader);
            }
        }
        self.disconnect(leader, &replica);
        self.leadership(leader)
            .unwrap()
            .tracker
            .on_connected(replica.clone(), url, host);
        self.links.push(Link {
            leader: Some(leader),
            follower: Some(at),
            replica,
            group: expected.clone(),
            changes: VecDeque::from([Shipment::Copy(self.machines[leader].disk.clone())]),
            acknowledgements: VecDeque::new(),
        });
        self.machines[at].activity = Activity::Following;
        self.barrier(leader);
    }

    fn supervise(&mut self, at: usize) {
        let (now, record, version, bug) = (self.now, self.record.clone(), self.version, self.bug);
        for replica in self.leadership(at).unwrap().tracker.lagging(now) {
            self.disconnect(at, &replica);
        }
        self.barrier(at);
        let leadership = self.leadership(at).unwrap();
        if leadership.version != version {
            if record.term != leadership.tracker.group().term {
                return self.stop(at);
            }
            (leadership.version, leadership.proposal) = (version, None);
            leadership.tracker.on_recorded(record.clone());
            self.save(at, &record);
        }
        let leadership = self.leadership(at).unwrap();
        leadership.proposal = leadership
            .proposal
            .take()
            .or_else(|| leadership.tracker.propose());
        if let Some(proposal) = leadership.proposal.clone() {
            if bug == Some(InjectedBug::ProposalCountsAsRecorded) {
                leadership.tracker.on_recorded(proposal.clone());
            }
            self.machines[at].local.has_peers |= proposal.members.len() > 1;
            self.requests.push((version, proposal));
        }
    }

    fn write(&mut self, at: usize) {
        let ready = self
            .leadership(at)
            .filter(|it| it.is_serving && it.waiting.is_empty());
        if let Some(term) = ready.map(|it| it.tracker.group().term) {
            self.next_number += 1;
            let write = self.next_number;
            self.terms.insert(write, term);
            self.machines[at].disk.push(write);
            self.ship(at, || Shipment::Write(write));
            let barrier = self.barrier(at);
            self.leadership(at).unwrap().waiting.push((barrier, write));
        }
    }

    fn deliver(&mut self, index: usize) {
        let Link {
            leader, follower, ..
        } = self.links[index];
        if [leader, follower]
            .iter()
            .flatten()
            .any(|at| self.machines[*at].is_cut_off)
        {
            return;
        }
        if let Some(at) = follower {
            for _ in 0..self.rng.u8(..8) {
                match self.links[index].changes.pop_front() {
                    Some(Shipment::Copy(disk)) => {
                        self.machines[at].synced = disk.len();
                        self.machines[at].disk = disk;
                        (self.machines[at].is_sick, self.machines[at].is_damaged) = (false, false);
                        self.save(at, &self.links[index].group.clone());
                    }
                    Some(Shipment::Write(write)) => self.machines[at].disk.push(write),
                    Some(Shipment::Barrier(barrier)) => {
                        self.machines[at].synced = self.machines[at].disk.len();
                        self.machines[at].remembered = Some(self.position(at));
                        self.links[index].acknowledgements.push_back(barrier);
                    }
                    None => {}
                }
            }
        }
        let Some(at) = leader.filter(|_| self.rng.bool()) else {
            return;
        };
        let replica = self.links[index].replica.clone();
        for barrier in std::mem::take(&mut self.links[index].acknowledgements) {
            self.leadership(at)
                .unwrap()
                .tracker
                .on_acknowledged(&replica, barrier);
        }
        if follower.is_none() && self.rng.bool() {
            self.disconnect(at, &replica);
        }
    }

    fn apply_request(&mut self) {
        if !self.requests.is_empty() {
            let (version, group) = self
                .requests
                .swap_remove(self.rng.usize(..self.requests.len()));
            if version == self.version {
                (self.record, self.version) = (group, version + 1);
            }
        }
    }

    fn inject_fault(&mut self, at: usize) {
        match self.rng.u8(..15) {
            0..3 => self.elect(at),
            3..6 => self.machines[at].is_cut_off ^= true,
            6 => self
                .machines
                .iter_mut()
                .for_each(|it| it.is_cut_off = false),
            7 | 8 => {
                self.stop(at);
                let machine = &mut self.machines[at];
                machine.synced = self.rng.usize(machine.synced..=machine.disk.len());
                machine.disk.truncate(machine.synced);
                machine.remembered = None;
            }
            9 => {
                let machine = &mut self.machines[at];
                machine.image = Some((machine.local.clone(), machine.disk.clone()));
            }
            10 => {
                self.stop(at);
                self.machines[at].unwritable_for = self.rng.u32(..300);
            }
            kind => {
                // One machine at a time: no earlier loss may still be in any record.
                let records = self
                    .requests
                    .iter()
                    .filter(|it| it.0 == self.version)
                    .map(|it| &it.1);
                let records: Vec<_> = records.chain([&self.record]).collect();
                let exists = |id: &String| self.machines.iter().any(|it| it.local.id == *id);
                let is_whole = records.iter().all(|it| it.members.keys().all(exists));
                if self.was_replicated && is_whole && !self.machines.iter().any(|it| it.is_sick) {
                    self.stop(at);
                    self.harm_disk(at, kind);
                }
            }
        }
    }

    fn harm_disk(&mut self, at: usize, kind: u8) {
        let machine = &mut self.machines[at];
        match (kind, machine.image.clone()) {
            (11, _) => {
                self.next_number += 1;
                *machine = Machine::default();
                machine.local.id = format!("n{}", self.next_number);
                return;
            }
            // The scrubber or a read finds the damage.
            (12, _) => machine.is_damaged = true,
            (13, Some(image)) => {
                ((machine.local, machine.disk), machine.remembered) = (image, None)
            }
            // Damage to the last commit looks like a torn write, also to a process that still runs.
            _ => drop(machine.disk.pop()),
        }
        (machine.synced, machine.is_sick) = (machine.disk.len(), true);
    }

    fn step(&mut self, has_faults: bool) -> Result<(), String> {
        self.now = self.now + Duration::from_millis(self.rng.u64(..100));
        let at = self.rng.usize(..self.machines.len());
        for machine in &mut self.machines {
            machine.unwritable_for = machine.unwritable_for.saturating_sub(1);
        }
        let can_work = !self.machines[at].is_cut_off && self.machines[at].unwritable_for == 0;
        match self.rng.u8(..100) {
            0..4 if has_faults => self.inject_fault(at),
            4 if !self
                .machines
                .iter()
                .any(|it| matches!(it.activity, Activity::Leading(_))) =>
            {
                self.elect(at)
            }
            5..15 => self.write(at),
            15..25 => self.apply_request(),
            25..50 if can_work => self.work(at),
            50.. if !self.links.is_empty() => {
                let index = self.rng.usize(..self.links.len());
                self.deliver(index);
            }
            _ => {}
        }
        self.links
            .retain(|link| link.leader.is_some() || link.follower.is_some());
        for at in 0..self.machines.len() {
            let (position, machine) = (self.position(at), &mut self.machines[at]);
            let Activity::Leading(it) = &mut machine.activity else {
                continue;
            };
            let committed = it.tracker.committed();
            let answered = (it.waiting).extract_if(.., |(barrier, _)| *barrier <= committed);
            self.acknowledged.extend(answered.map(|(_, write)| write));
            if !it.is_serving && committed > 0 {
                if let Some(lost) = it.inherited.iter().find(|it| !machine.disk.contains(it)) {
                    return Err(format!("leader {} lacks write {lost}", machine.local.id));
                }
                (it.is_serving, machine.is_sick) = (true, false);
            }
            if it.is_serving && it.waiting.is_empty() {
                machine.remembered = Some(position);
            }
        }
        self.check()
    }

    fn check(&mut self) -> Result<(), String> {
        self.was_replicated |= self.record.n_in_sync() > 1;
        if self.was_replicated && self.record.n_in_sync() < 2 {
            return Err(format!("only one replica is in sync: {:?}", self.record));
        }
        for machine in self
            .machines
            .iter()
            .filter(|it| self.record.is_in_sync(&it.local.id) && !it.is_sick)
        {
            // Writes have increasing numbers, so one pass finds them all.
            let mut durable = machine.disk[..machine.synced].iter();
            if let Some(lost) = self
                .acknowledged
                .iter()
                .find(|write| !durable.any(|it| it == *write))
            {
                return Err(format!(
                    "in-sync replica {} lacks write {lost}",
                    machine.local.id
                ));
            }
        }
        Ok(())
    }

    fn run(mut self) -> Result<(), String> {
        (0..3000).try_for_each(|_| self.step(true))?;
        self.machines
            .iter_mut()
            .for_each(|it| it.is_cut_off = false);
        let healed_at = self.next_number;
        for _ in 0..20_000 {
            self.step(false)?;
            let is_whole = self.record.n_in_sync() == self.machines.len()
                && self.record.members.len() == self.machines.len();
            if is_whole && self.acknowledged.last() > Some(&healed_at) {
                return Ok(());
            }
        }
        Err(format!("no progress after the faults: {:?}", self.record))
    }
}

#[test]
fn no_acknowledged_write_is_lost_and_the_group_recovers() {
    let seeds = std::env::var("ALLOT_REPLICATION_SEEDS").map_or(100, |it| it.parse().unwrap());
    for seed in 0..seeds {
        assert_eq!(World::new(seed, None).run(), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_checks_find_injected_bugs() {
    use InjectedBug::*;
    for bug in [
        StaleReplicaLeads,
        ProposalCountsAsRecorded,
        TermIsNotChecked,
        PositionsAreIgnored,
        AnyFollowerConfirms,
    ] {
        let loses_write = |seed| {
            World::new(seed, Some(bug))
                .run()
                .is_err_and(|it| it.contains("lacks"))
        };
        assert!((0..300).any(loses_write), "{bug:?}");
    }
}
