//! The nodes of a site on which a pool's agents failed recently: one file for each failed machine.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use crate::contract::ProviderRequest;
use crate::records::unless_missing;

/// A node gets another chance after this long.
const AVOIDED_FOR: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub(crate) struct FailedNodes(PathBuf);

impl FailedNodes {
    pub(crate) fn of(request: &ProviderRequest) -> Self {
        Self(request.directory.join("failed-nodes"))
    }

    /// The site lists a failed job for a while, but it counts only once.
    pub(crate) fn add(&self, machine: &str, node: &str) -> io::Result<()> {
        let file = self.0.join(machine.rsplit('-').next().unwrap_or(machine));
        if file.exists() {
            return Ok(());
        }
        fs::create_dir_all(&self.0)?;
        fs::write(file, node)
    }

    /// The latest failure comes first. Deletes the old ones.
    pub(crate) fn recent(&self) -> io::Result<Vec<String>> {
        let mut failures = Vec::new();
        for entry in unless_missing(fs::read_dir(&self.0))?.into_iter().flatten() {
            let file = entry?.path();
            let modified = unless_missing(file.metadata().and_then(|it| it.modified()))?;
            match modified.map(|at| at.elapsed().unwrap_or_default()) {
                Some(age) if age < AVOIDED_FOR => failures.push((age, fs::read_to_string(file)?)),
                _ => drop(unless_missing(fs::remove_file(file))?),
            }
        }
        failures.sort();
        let (nodes, mut seen) = (failures.into_iter().map(|(_, node)| node), BTreeSet::new());
        Ok(nodes
            .filter(|node| !node.is_empty() && seen.insert(node.clone()))
            .collect())
    }
}
