//! Injects faults into messages, disks and processes.

use std::time::Duration;

use allotment_raft::RaftMemberInput;

use super::{RaftFaultRates, RaftTestGroup, TICK};

impl RaftTestGroup {
    pub(super) fn recover_member(&mut self, id: u64) {
        if self.stopped.contains(&id) {
            self.wake(id);
        } else if !self.running.contains_key(&id) {
            self.restart(id);
        }
    }

    pub(super) fn inject_faults(&mut self, faults: RaftFaultRates) {
        let back: Vec<u64> = self
            .absent_until
            .iter()
            .filter(|(_, until)| **until <= self.now)
            .map(|(id, _)| *id)
            .collect();
        for id in back {
            self.absent_until.remove(&id);
            self.recover_member(id);
        }
        let ids: Vec<u64> = self.directories.keys().copied().collect();
        for id in &ids {
            if self.absent_until.contains_key(id) || !self.running.contains_key(id) {
                continue;
            }
            let away = Duration::from_millis(20 + self.draw(3000));
            if self.chance(faults.crash) && self.chance(100) {
                let (keep, torn) = (self.draw_bytes(3000), self.chance(500));
                self.crash(*id, keep, torn);
                self.absent_until.insert(*id, self.now + away);
            } else if self.chance(faults.stop) && self.chance(100) {
                self.stop(*id);
                self.absent_until.insert(*id, self.now + away);
            }
        }
        if self.chance(faults.resign)
            && let Some(leader) = self.leader()
            && !self.stopped.contains(&leader)
        {
            self.input(leader, RaftMemberInput::Resign);
        }
        if self.chance(faults.partition) {
            if self.chance(400) {
                self.cut.clear();
            } else {
                // Cuts one direction, and sometimes both.
                let (a, b) = (
                    self.draw_bytes(ids.len() as u64),
                    self.draw_bytes(ids.len() as u64),
                );
                self.cut.insert((ids[a], ids[b]));
                if self.chance(500) {
                    self.cut.insert((ids[b], ids[a]));
                }
            }
        }
    }

    pub(super) fn deliver(&mut self, faults: RaftFaultRates) {
        let later = self.network.split_off(&(self.now, 0));
        let due = std::mem::replace(&mut self.network, later);
        for ((at, _), message) in due {
            let (from, to) = (message.from, message.to);
            if self.cut.contains(&(from, to)) || self.chance(faults.lose) {
                if message.snapshot.is_some() {
                    self.report_snapshot(from, to, false);
                }
                continue;
            }
            let fresh = self.now.since(at) <= TICK / 10;
            if fresh && self.chance(300) {
                // Delayed, and so reordered behind other messages.
                let delay = Duration::from_millis(self.draw(faults.delay_max));
                self.sent += 1;
                self.network.insert((self.now + delay, self.sent), message);
                continue;
            }
            if self.chance(faults.repeat) {
                self.sent += 1;
                let again = self.now + Duration::from_millis(self.draw(2000));
                self.network.insert((again, self.sent), message.clone());
            }
            if self.stopped.contains(&to) {
                // The message waits in the recipient's socket.
                self.sent += 1;
                self.network.insert((self.now + TICK, self.sent), message);
            } else if self.running.contains_key(&to) {
                let snapshot = message.snapshot.is_some();
                self.input(to, RaftMemberInput::Message(Box::new(message)));
                if snapshot {
                    self.report_snapshot(from, to, true);
                }
            } else if message.snapshot.is_some() {
                self.report_snapshot(from, to, false);
            }
        }
    }

    pub(super) fn report_snapshot(&mut self, from: u64, to: u64, delivered: bool) {
        if self.stopped.contains(&from) {
            self.unreported_snapshots.push((from, to, delivered));
        } else if self.running.contains_key(&from) {
            self.input(from, RaftMemberInput::SnapshotSent { to, delivered });
        }
    }

    pub(super) fn complete_writes(&mut self, faults: RaftFaultRates) {
        let ids: Vec<u64> = self.running.keys().copied().collect();
        for id in ids {
            let process = &self.running[&id];
            if process.writes.is_empty() || process.written_at > self.now {
                continue;
            }
            let delay = if self.chance(faults.slow_disk) {
                self.draw(400)
            } else {
                self.draw(5)
            };
            let now = self.now;
            let stopped = self.stopped.contains(&id);
            let process = self.running.get_mut(&id).unwrap();
            process.written_at = now + Duration::from_millis(delay);
            if stopped {
                continue;
            }
            let writes = std::mem::take(&mut process.writes);
            process.store.write(&writes).unwrap();
            let number = writes.last().unwrap().number;
            self.input(id, RaftMemberInput::Persisted(number));
        }
    }
}
