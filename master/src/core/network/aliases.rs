//! Resolves conflicts over a name that is one service's primary name and an alias of others.

use std::collections::{BTreeMap, BTreeSet};

/// The services that request each name.
#[derive(Debug, Default)]
pub(super) struct Names(BTreeMap<String, BTreeSet<(Rank, String)>>);

/// The services with the lowest rank share a name. A deleted service keeps its virtual IP for a day,
/// and must not hide a live service's alias meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) is_unused: bool,
    pub(super) is_alias: bool,
}

impl Names {
    /// Replaces a service's requested names, and returns the other services that gain or lose a
    /// name.
    pub(super) fn replace(
        &mut self,
        service: &str,
        old: &BTreeMap<String, Rank>,
        new: &BTreeMap<String, Rank>,
    ) -> BTreeSet<String> {
        let mut affected = BTreeSet::new();
        for name in BTreeSet::from_iter(old.keys().chain(new.keys())) {
            let before = self.best(name);
            let wanting = self.0.entry(name.clone()).or_default();
            if let Some(rank) = old.get(name) {
                wanting.remove(&(*rank, service.to_owned()));
            }
            wanting.extend(new.get(name).map(|rank| (*rank, service.to_owned())));
            match wanting.first() {
                None => drop(self.0.remove(name)),
                Some((best, _)) if Some(*best) == before => {}
                Some(_) => {
                    let others = wanting.iter().filter(|(_, other)| other != service);
                    affected.extend(others.map(|(_, other)| other.clone()));
                }
            }
        }
        affected
    }

    /// The requested names that a service is granted.
    pub(super) fn won(&self, wanted: &BTreeMap<String, Rank>) -> Vec<String> {
        let won = wanted
            .iter()
            .filter(|(name, rank)| self.best(name) == Some(**rank));
        won.map(|(name, _)| name.clone()).collect()
    }

    fn best(&self, name: &str) -> Option<Rank> {
        self.0.get(name)?.first().map(|(rank, _)| *rank)
    }
}
