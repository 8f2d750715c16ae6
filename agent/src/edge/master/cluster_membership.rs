//! The cluster that this agent belongs to: the one that it first registered with.
//!
//! The id is stored next to the agent's own id in the work directory, in a file that earlier
//! versions ignore.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_files::internal::{repair_id, replace_with_spare};
use allotment_proto::allot::GetLeaderResponse;

const FILE: &str = "meta/cluster";

/// A master belongs to another cluster than this agent.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "it belongs to cluster {master_cluster}, and this agent to cluster {agent_cluster}; set --master \
     to the masters of the agent's cluster. To move this machine, stop the agent \
     with SIGUSR1 and start it with an empty --work-dir. If the registry of its own \
     cluster is permanently lost, start the new master with --succeeds {agent_cluster}: the \
     agent then joins it and keeps its tasks"
)]
pub(in super::super) struct OtherClusterError {
    agent_cluster: String,
    master_cluster: String,
}

/// The id of this agent's cluster, shared by all its connections.
#[derive(Debug, Clone)]
pub(in super::super) struct ClusterMembership {
    file: Arc<PathBuf>,
    cluster: Arc<Mutex<Option<String>>>,
}

fn is_valid(id: &[u8]) -> bool {
    !id.is_empty() && id.iter().all(u8::is_ascii_graphic)
}

impl ClusterMembership {
    /// Reads the id that an earlier run persisted in the work directory.
    pub(in super::super) fn read(work_dir: &Path) -> Self {
        let file = work_dir.join(FILE);
        repair_id(&file);
        let cluster = match fs::read_to_string(&file) {
            Ok(text) => Some(text.trim().to_owned()).filter(|id| is_valid(id.as_bytes())),
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    let file = file.display();
                    tracing::error!(%file, %error, "cannot read this agent's cluster id");
                }
                None
            }
        };
        Self {
            file: Arc::new(file),
            cluster: Arc::new(Mutex::new(cluster)),
        }
    }

    fn cluster(&self) -> MutexGuard<'_, Option<String>> {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks that the master that sent this answer belongs to this agent's cluster.
    ///
    /// # Errors
    /// It does not. The message names both ids and the ways to migrate.
    pub(super) fn check_master(&self, answer: &GetLeaderResponse) -> Result<(), OtherClusterError> {
        let master_cluster = &answer.cluster_id;
        match &*self.cluster() {
            Some(own_cluster) if !answer.serves(own_cluster) => Err(OtherClusterError {
                agent_cluster: own_cluster.clone(),
                master_cluster: master_cluster.clone(),
            }),
            _ => Ok(()),
        }
    }

    /// Records that this agent is registered in `cluster`. Blocks for one small write if the id has
    /// changed.
    pub(super) fn record(&self, cluster: &str) {
        let mut known = self.cluster();
        if known.as_deref() == Some(cluster) {
            return;
        }
        let line = format!("{cluster}\n");
        if let Err(error) = replace_with_spare(&self.file, line.as_bytes()) {
            // This process still knows the id; the next one learns it from a master again.
            tracing::warn!(%error, "cannot store this agent's cluster id");
        }
        *known = Some(cluster.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(cluster: &str, succeeds: &[&str]) -> GetLeaderResponse {
        GetLeaderResponse {
            cluster_id: cluster.to_owned(),
            succeeds: succeeds.iter().map(|&id| id.to_owned()).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_damaged_id_is_restored() {
        for damaged in [&b"abd\n"[..], b"ab", b"", b"\xff\0\0\n"] {
            let directory = tempfile::tempdir().unwrap();
            fs::create_dir(directory.path().join("meta")).unwrap();
            ClusterMembership::read(directory.path()).record("abc");
            let path = directory.path().join(FILE);
            let written = fs::metadata(&path).unwrap().modified().unwrap();
            fs::write(&path, damaged).unwrap();
            let file = fs::File::open(&path).unwrap();
            file.set_modified(written).unwrap();
            let home = ClusterMembership::read(directory.path());
            assert_eq!(home.check_master(&of("abc", &[])), Ok(()));
            assert!(home.check_master(&of("abd", &[])).is_err());
        }
    }

    #[test]
    fn an_agent_remembers_its_cluster_and_follows_its_registry_alone() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("meta")).unwrap();
        let home = ClusterMembership::read(directory.path());
        assert_eq!(home.check_master(&of("a", &[])), Ok(()));
        home.record("a");
        let home = ClusterMembership::read(directory.path());
        assert_eq!(home.check_master(&of("a", &[])), Ok(()));
        let refused = home.check_master(&of("b", &["c"])).unwrap_err().to_string();
        assert!(
            refused.contains("cluster b") && refused.contains("cluster a"),
            "{refused}"
        );
        // A cluster that was restored from a backup of this one.
        assert_eq!(home.check_master(&of("b", &["c", "a"])), Ok(()));
        home.record("b");
        assert!(
            ClusterMembership::read(directory.path())
                .check_master(&of("a", &[]))
                .is_err()
        );
    }
}
