//! The cluster that a framework belongs to: the configured one, or else the first one that it
//! reached. A framework never switches to another cluster by itself.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_proto::allot::GetLeaderResponse;

/// A master belongs to an unexpected cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ClusterMismatch {
    #[error(
        "master {address} belongs to cluster {master_cluster}, and this framework to cluster {framework_cluster}; check \
         the masters' addresses. If the registry of the framework's own cluster is permanently \
         lost, restore a backup, or start the new master with --succeeds {framework_cluster}"
    )]
    OtherCluster {
        address: String,
        master_cluster: String,
        framework_cluster: String,
    },
    /// Each master with its cluster.
    #[error(
        "the masters belong to different clusters: {}; list the masters of one cluster only. A \
         master that lost its data directory may have started a new cluster: check its log",
        .0.join(", ")
    )]
    MixedMasters(Vec<String>),
}

/// The cluster id, shared by all related connections of one process.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterBinding(Arc<Mutex<Option<String>>>);

impl ClusterBinding {
    pub(crate) fn new(cluster: Option<String>) -> Self {
        Self(Arc::new(Mutex::new(cluster)))
    }

    fn lock(&self) -> MutexGuard<'_, Option<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The cluster's id, once it is known.
    pub(crate) fn cluster(&self) -> Option<String> {
        self.lock().clone()
    }

    /// Checks that the master at `address`, which sent this response, belongs to this cluster.
    ///
    /// # Errors
    /// `ClusterMismatch::OtherCluster` if it belongs to another cluster.
    pub(crate) fn check_master(
        &self,
        address: &str,
        answer: &GetLeaderResponse,
    ) -> Result<(), ClusterMismatch> {
        let master_cluster = &answer.cluster_id;
        match &*self.lock() {
            Some(framework_cluster) if !answer.serves(framework_cluster) => {
                Err(ClusterMismatch::OtherCluster {
                    address: address.to_owned(),
                    master_cluster: master_cluster.clone(),
                    framework_cluster: framework_cluster.clone(),
                })
            }
            _ => Ok(()),
        }
    }

    /// Binds to the cluster of a master that was reached.
    pub(crate) fn bind(&self, cluster: String) {
        *self.lock() = Some(cluster);
    }
}

/// Checks that all listed masters that responded belong to the same cluster.
///
/// # Errors
/// `ClusterMismatch::MixedMasters` if they belong to different clusters.
pub(crate) fn check_same_cluster(answers: &[(&str, String)]) -> Result<(), ClusterMismatch> {
    let Some((_, first)) = answers.first() else {
        return Ok(());
    };
    if answers.iter().all(|(_, cluster)| cluster == first) {
        return Ok(());
    }
    let descriptions = answers.iter().map(|(url, cluster)| {
        format!(
            "{} to {cluster}",
            url.strip_prefix("http://").unwrap_or(url)
        )
    });
    Err(ClusterMismatch::MixedMasters(descriptions.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_framework_stays_in_its_cluster_and_follows_its_registry() {
        let of = |cluster: &str, succeeds: &[&str]| GetLeaderResponse {
            cluster_id: cluster.to_owned(),
            succeeds: succeeds.iter().map(|&id| id.to_owned()).collect(),
            ..Default::default()
        };
        let home = ClusterBinding::default();
        assert_eq!(home.check_master("m:1", &of("a", &[])), Ok(()));
        home.bind("a".to_owned());
        let refused = home
            .check_master("m:1", &of("b", &[]))
            .unwrap_err()
            .to_string();
        assert!(
            refused.contains("m:1 belongs to cluster b") && refused.contains("cluster a"),
            "{refused}"
        );
        assert_eq!(home.check_master("m:1", &of("b", &["a"])), Ok(()));
    }

    #[test]
    fn masters_of_two_clusters_in_one_list_are_named() {
        let (one, two) = ("http://one:1", "http://two:1");
        assert_eq!(
            check_same_cluster(&[(one, "a".to_owned()), (two, "a".to_owned())]),
            Ok(())
        );
        let refused = check_same_cluster(&[(one, "b".to_owned()), (two, "a".to_owned())])
            .unwrap_err()
            .to_string();
        assert!(refused.contains("one:1 to b, two:1 to a"), "{refused}");
    }
}
