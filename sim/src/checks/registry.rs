//! Tracks the registry writes that the masters acknowledged, independently of all masters.
//!
//! The current leader's proposals and the number acknowledged determine exactly which registries
//! the next leader may start with: the acknowledged one, plus any prefix of the later proposals.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use allotment_master::core::registry::{Record, Registry};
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
    promised: Registry,
    /// The latest leader's unacknowledged proposals, oldest first.
    proposed: VecDeque<Vec<Record>>,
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
    pub(crate) fn promised(&self) -> &Registry {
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
        place: usize,
        term: u64,
        registry: &Registry,
    ) -> Result<(), BrokenInvariant> {
        if let Some(other) = self.leaders.insert(term, place) {
            return Err(broken!(
                "a term has one leader, elected once: master {other} was the leader in term \
                 {term}, and now master {place} becomes its leader"
            ));
        }
        if self.is_superseded(term) {
            return Ok(());
        }
        let lacks = difference(&self.promised, registry);
        while self.promised != *registry {
            let Some(records) = self.proposed.pop_front() else {
                return Err(broken!(
                    "an acknowledged registry write survives: master {place} starts term {term} \
                     with a registry that matches no acknowledged or proposed state; compared \
                     with the acknowledged state, {lacks}"
                ));
            };
            for record in records {
                self.promised.apply(record);
            }
        }
        let known = |id: &&FrameworkId| self.promised.frameworks.contains_key(*id);
        if let Some(lost) = self.subscribed.iter().find(|id| !known(id)) {
            return Err(broken!(
                "an acknowledged registry write survives: master {place} starts term {term} \
                 without framework {lost}, whose subscription was acknowledged"
            ));
        }
        self.term = term;
        self.proposed.clear();
        self.acknowledged = 0;
        Ok(())
    }

    /// Records a proposal by the leader of `term`.
    pub(crate) fn on_proposed(&mut self, term: u64, records: &[Record]) {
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
    pub(crate) fn check_copy(
        &self,
        now: Timestamp,
        place: usize,
        copy: &Registry,
    ) -> Result<(), BrokenInvariant> {
        if *copy == self.promised || now.since(self.acknowledged_at) < LAG_MAX {
            return Ok(());
        }
        Err(broken!(
            "views converge: the registry on master {place} differs from the acknowledged one; {}",
            difference(&self.promised, copy)
        ))
    }
}

/// Briefly describes a difference between two registries.
fn difference(promised: &Registry, found: &Registry) -> String {
    fn of<K: Ord + std::fmt::Debug, V: PartialEq>(
        what: &str,
        promised: &BTreeMap<K, V>,
        found: &BTreeMap<K, V>,
    ) -> Option<String> {
        let missing = promised.iter().find(|(key, _)| !found.contains_key(key));
        let beyond = found.iter().find(|(key, _)| !promised.contains_key(key));
        let other = found
            .iter()
            .find(|(key, value)| promised.get(key).is_some_and(|v| v != *value));
        let told = missing.map(|(key, _)| format!("{what} {key:?} is missing"));
        let told = told.or_else(|| beyond.map(|(key, _)| format!("{what} {key:?} is unexpected")));
        told.or_else(|| other.map(|(key, _)| format!("{what} {key:?} differs")))
    }
    of("agent", &promised.agents, &found.agents)
        .or_else(|| of("framework", &promised.frameworks, &found.frameworks))
        .or_else(|| of("namespace", &promised.store, &found.store))
        .or_else(|| of("the weight of", &promised.weights, &found.weights))
        .or_else(|| of("the quota of", &promised.quotas, &found.quotas))
        .or_else(|| {
            of(
                "the maintenance state of",
                &promised.maintenance,
                &found.maintenance,
            )
        })
        .unwrap_or_else(|| {
            format!(
                "the store is at version {}, not {}",
                found.store_version, promised.store_version
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use allotment_master::core::registry::WeightRecord;

    fn weight(thousandths: u64) -> Vec<Record> {
        let role = "web".to_owned();
        vec![Record::Weight(WeightRecord { role, thousandths })]
    }

    fn after(weights: &[u64]) -> Registry {
        let mut registry = Registry::default();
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
    fn the_next_leader_may_know_what_was_not_acknowledged_but_must_know_what_was() {
        for known in [vec![1500], vec![1500, 2000]] {
            assert_eq!(registry_checks().on_lead(1, 3, &after(&known)), Ok(()));
        }
        for wrong in [vec![], vec![700]] {
            assert!(registry_checks().on_lead(1, 3, &after(&wrong)).is_err());
        }
    }

    #[test]
    fn a_framework_that_was_told_that_it_is_subscribed_is_known_to_the_next_leader() {
        let mut registry_checks = registry_checks();
        registry_checks.on_subscribed(FrameworkId::parse("F1").unwrap());
        let lost = registry_checks.on_lead(1, 3, &after(&[1500])).unwrap_err();
        assert!(lost.description.contains("F1"), "{lost}");
    }

    #[test]
    fn nobody_leads_in_the_term_of_another_or_twice_in_its_own() {
        for (place, term) in [(1, 2), (0, 2)] {
            assert!(
                registry_checks()
                    .on_lead(place, term, &after(&[1500]))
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
    fn what_an_old_leader_still_hopes_for_counts_for_nothing() {
        let mut registry_checks = registry_checks();
        registry_checks.on_lead(1, 3, &after(&[1500])).unwrap();
        registry_checks.on_proposed(2, &weight(2000));
        registry_checks.on_committed(Timestamp::ZERO, 2, 3);
        let later = Timestamp::from_secs(60);
        assert_eq!(
            registry_checks.check_copy(later, 1, &after(&[1500])),
            Ok(())
        );
        assert!(
            registry_checks
                .check_copy(later, 0, &after(&[2000]))
                .is_err()
        );
    }
}
