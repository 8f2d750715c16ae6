//! Resolves conflicts over a name that is one service's primary name and an alias of others.

use std::collections::{BTreeMap, BTreeSet};

/// The services that request each name.
#[derive(Debug, Default)]
pub(super) struct ServiceNameIndex(BTreeMap<String, BTreeSet<(ServiceNameRank, String)>>);

/// The services with the lowest rank share a name. A deleted service keeps its virtual IP for a day,
/// and must not hide a live service's alias meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ServiceNameRank {
    pub(super) is_unused: bool,
    pub(super) is_alias: bool,
}

impl ServiceNameIndex {
    /// Replaces a service's requested names, and returns the other services that gain or lose a
    /// name.
    pub(super) fn replace(
        &mut self,
        service: &str,
        old: &BTreeMap<String, ServiceNameRank>,
        new: &BTreeMap<String, ServiceNameRank>,
    ) -> BTreeSet<String> {
        let mut affected = BTreeSet::new();
        for name in BTreeSet::from_iter(old.keys().chain(new.keys())) {
            let before = self.best_rank(name);
            let candidates = self.0.entry(name.clone()).or_default();
            if let Some(rank) = old.get(name) {
                candidates.remove(&(*rank, service.to_owned()));
            }
            candidates.extend(new.get(name).map(|rank| (*rank, service.to_owned())));
            match candidates.first() {
                None => drop(self.0.remove(name)),
                Some((best, _)) if Some(*best) == before => {}
                Some(_) => {
                    let others = candidates.iter().filter(|(_, other)| other != service);
                    affected.extend(others.map(|(_, other)| other.clone()));
                }
            }
        }
        affected
    }

    /// The requested names that a service is granted.
    pub(super) fn granted(&self, requested: &BTreeMap<String, ServiceNameRank>) -> Vec<String> {
        let granted = requested
            .iter()
            .filter(|(name, rank)| self.best_rank(name) == Some(**rank));
        granted.map(|(name, _)| name.clone()).collect()
    }

    fn best_rank(&self, name: &str) -> Option<ServiceNameRank> {
        self.0.get(name)?.first().map(|(rank, _)| *rank)
    }
}
