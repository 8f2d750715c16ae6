//! Tracks the registry writes that the masters acknowledged, independently of all masters.
//!
//! The current leader's proposals and the number acknowledged determine exactly which registries
//! the next leader may start with: the acknowledged one, plus any prefix of the later proposals.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use allotment_master::internal::core::registry::{MasterRegistry, RegistryRecord};
use allotment_types::{FrameworkId, Timestamp};

use crate::error::{BrokenInvariant, broken};

/// The leader of each term, and the acknowledged registry.
#[derive(Debug, Default)]
pub(crate) struct RegistryChecks {
    /// The index of the master that led each term.
    leaders: BTreeMap<u64, usize>,
    /// The term of the latest leadership.
    term: u64,
    /// The registry with all acknowledged writes applied.
    promised: MasterRegistry,
    /// The latest leader's unacknowledged proposals, oldest first.
    proposed: VecDeque<Vec<RegistryRecord>>,
    /// The number of the latest leader's proposals that were acknowledged.
    acknowledged: u64,
    /// The time of the latest acknowledgement.
    acknowledged_at: Timestamp,
    /// The frameworks whose subscription was acknowledged.
    subscribed: BTreeSet<FrameworkId>,
}

/// How long a replica may lag behind the acknowledged writes. A follower learns of a commit with
/// the next heartbeat.
const LAG_MAX: Duration = Duration::from_secs(5);

impl RegistryChecks {
    /// The number of leaderships so far.
    pub(crate) fn n_leaderships(&self) -> usize {
        self.leaders.len()
    }

    /// The registry with all acknowledged writes applied.
    pub(crate) fn acknowledged_registry(&self) -> &MasterRegistry {
        &self.promised
    }

    /// Records an acknowledged subscription. Every later leader must know the framework and its
    /// failover timeout, or that it was removed.
    pub(crate) fn on_subscribed(&mut self, framework: FrameworkId) {
        self.subscribed.insert(framework);
    }

    /// Whether a later term has had a leader. A master that was paused during its election learns
    /// of its victory that late. It has no lease then, and must never act.
    pub(crate) const fn is_superseded(&self, term: u64) -> bool {
        term < self.term
    }

    /// A master begins to lead with this registry.
    ///
    /// # Errors
    /// When the term already had a leader, when the registry matches no acknowledged or proposed
    /// state, or when it lacks a framework whose subscription was acknowledged.
    pub(crate) fn on_lead(
        &mut self,
        index: usize,
        term: u64,
        registry: &MasterRegistry,
    ) -> Result<(), BrokenInvariant> {
        if let Some(other) = self.leaders.insert(term, index) {
            return Err(broken!(
                "a term has one leader, elected once: master {other} was the leader in term \
                 {term}, and now master {index} becomes its leader"
            ));
        }
        if self.is_superseded(term) {
            return Ok(());
        }
        let mismatch = difference(&self.promised, registry);
        while self.promised != *registry {
            let Some(records) = self.proposed.pop_front() else {
                return Err(broken!(
                    "an acknowledged registry write survives: master {index} starts term {term} \
                     with a registry that matches no acknowledged or proposed state; compared \
                     with the acknowledged state, {mismatch}"
                ));
            };
            for record in records {
                self.promised.apply(record);
            }
        }
        let known = |id: &&FrameworkId| self.promised.frameworks.contains_key(*id);
        if let Some(lost) = self.subscribed.iter().find(|id| !known(id)) {
            return Err(broken!(
                "an acknowledged registry write survives: master {index} starts term {term} \
                 without framework {lost}, whose subscription was acknowledged"
            ));
        }
        self.term = term;
        self.proposed.clear();
        self.acknowledged = 0;
        Ok(())
    }

    /// Records a proposal by the leader of `term`.
    pub(crate) fn on_proposed(&mut self, term: u64, records: &[RegistryRecord]) {
        if term == self.term {
            self.proposed.push_back(records.to_vec());
        }
    }

    /// Records that the proposals of `term` up to `sequence` are committed, and may be
    /// acknowledged.
    pub(crate) fn on_committed(&mut self, now: Timestamp, term: u64, sequence: u64) {
        if term != self.term {
            return;
        }
        self.acknowledged_at = now;
        while self.acknowledged < sequence
            && let Some(records) = self.proposed.pop_front()
        {
            self.acknowledged += 1;
            for record in records {
                self.promised.apply(record);
            }
        }
    }

    /// After the cluster has settled, checks that this master's replica equals the acknowledged
    /// registry, unless that changed very recently.
    ///
    /// # Errors
    /// Fails if they differ.
    pub(crate) fn check_replica(
        &self,
        now: Timestamp,
        index: usize,
        copy: &MasterRegistry,
    ) -> Result<(), BrokenInvariant> {
        if *copy == self.promised || now.since(self.acknowledged_at) < LAG_MAX {
            return Ok(());
        }
        Err(broken!(
            "views converge: the registry on master {index} differs from the acknowledged one; {}",
            difference(&self.promised, copy)
        ))
    }
}

/// Briefly describes a difference between two registries.
fn difference(expected: &MasterRegistry, found: &MasterRegistry) -> String {
    fn of<K: Ord + std::fmt::Debug, V: PartialEq>(
        label: &str,
        expected: &BTreeMap<K, V>,
        found: &BTreeMap<K, V>,
    ) -> Option<String> {
        let missing = expected.iter().find(|(key, _)| !found.contains_key(key));
        let beyond = found.iter().find(|(key, _)| !expected.contains_key(key));
        let other = found
            .iter()
            .find(|(key, value)| expected.get(key).is_some_and(|v| v != *value));
        let text = missing.map(|(key, _)| format!("{label} {key:?} is missing"));
        let text = text.or_else(|| beyond.map(|(key, _)| format!("{label} {key:?} is unexpected")));
        text.or_else(|| other.map(|(key, _)| format!("{label} {key:?} differs")))
    }
    of("agent", &expected.agents, &found.agents)
        .or_else(|| of("framework", &expected.frameworks, &found.frameworks))
        .or_else(|| of("namespace", &expected.store, &found.store))
        .or_else(|| of("the weight of", &expected.weights, &found.weights))
        .or_else(|| of("the quota of", &expected.quotas, &found.quotas))
        .or_else(|| {
            of(
                "the maintenance state of",
                &expected.maintenance,
                &found.maintenance,
            )
        })
        .unwrap_or_else(|| {
            format!(
                "the store is at version {}, not {}",
                found.store_version, expected.store_version
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use allotment_master::internal::core::registry::WeightRecord;

    fn weight(thousandths: u64) -> Vec<RegistryRecord> {
        let role = "web".to_owned();
        vec![RegistryRecord::Weight(WeightRecord { role, thousandths })]
    }

    fn after(weights: &[u64]) -> MasterRegistry {
        let mut registry = MasterRegistry::default();
        for thousandths in weights {
            for record in weight(*thousandths) {
                registry.apply(record);
            }
        }
        registry
    }

    /// Two proposals, the first acknowledged.
    fn registry_checks() -> RegistryChecks {
        let mut registry_checks = RegistryChecks::default();
        registry_checks.on_lead(0, 2, &after(&[])).unwrap();
        registry_checks.on_proposed(2, &weight(1500));
        registry_checks.on_proposed(2, &weight(2000));
        registry_checks.on_committed(Timestamp::ZERO, 2, 1);
        registry_checks
    }

    #[test]
    fn the_next_leader_must_have_acknowledged_writes_and_may_have_others() {
        for known in [vec![1500], vec![1500, 2000]] {
            assert_eq!(registry_checks().on_lead(1, 3, &after(&known)), Ok(()));
        }
        for wrong in [vec![], vec![700]] {
            assert!(registry_checks().on_lead(1, 3, &after(&wrong)).is_err());
        }
    }

    #[test]
    fn the_next_leader_knows_every_acknowledged_subscription() {
        let mut registry_checks = registry_checks();
        registry_checks.on_subscribed(FrameworkId::parse("F1").unwrap());
        let lost = registry_checks.on_lead(1, 3, &after(&[1500])).unwrap_err();
        assert!(lost.description.contains("F1"), "{lost}");
    }

    #[test]
    fn a_term_has_one_leader_elected_once() {
        for (index, term) in [(1, 2), (0, 2)] {
            assert!(
                registry_checks()
                    .on_lead(index, term, &after(&[1500]))
                    .is_err()
            );
        }
    }

    #[test]
    fn a_victory_in_an_earlier_term_changes_nothing() {
        let mut registry_checks = registry_checks();
        registry_checks.on_lead(1, 1, &after(&[])).unwrap();
        assert!(registry_checks.is_superseded(1) && !registry_checks.is_superseded(2));
        assert!(registry_checks.on_lead(1, 3, &after(&[])).is_err());
    }

    #[test]
    fn proposals_of_a_former_leader_are_ignored() {
        let mut registry_checks = registry_checks();
        registry_checks.on_lead(1, 3, &after(&[1500])).unwrap();
        registry_checks.on_proposed(2, &weight(2000));
        registry_checks.on_committed(Timestamp::ZERO, 2, 3);
        let later = Timestamp::from_secs(60);
        assert_eq!(
            registry_checks.check_replica(later, 1, &after(&[1500])),
            Ok(())
        );
        assert!(
            registry_checks
                .check_replica(later, 0, &after(&[2000]))
                .is_err()
        );
    }
}
