//! The defaults that a cluster was created with, which an upgrade must not change.
//!
//! They are keys in a namespace of the store that frameworks cannot reach, so older masters
//! replicate them and backups include them.

use crate::access::NAMESPACE;
use crate::config::{FailureDetection, MasterConfig};
use crate::internal::core::CoreConfig;
use crate::internal::core::registry::{MasterRegistry, RegistryRecord, StoreChange, StoreRecord};

const FAST_DETECTION: &str = "defaults/fast-failure-detection";

/// The initial registry of a cluster that is created with these settings.
pub(super) fn initial_registry(config: &MasterConfig) -> MasterRegistry {
    let mut registry = MasterRegistry::default();
    // A successor takes over the agents of an existing cluster.
    if config.failure_detection != FailureDetection::Slow && config.succeeds.is_none() {
        registry.apply(RegistryRecord::Store(StoreRecord {
            namespace: NAMESPACE.to_owned(),
            version: 1,
            changes: vec![StoreChange {
                key: FAST_DETECTION.to_owned(),
                value: Some("on".into()),
                lease_ms: None,
            }],
        }));
    }
    registry
}

/// Applies the cluster's defaults to the settings of a new leader's core.
pub(super) fn apply(core: &mut CoreConfig, detection: FailureDetection, registry: &MasterRegistry) {
    let keys = registry.store.get(NAMESPACE);
    let is_fast = keys.is_some_and(|keys| keys.contains_key(FAST_DETECTION));
    if detection == FailureDetection::OfCluster && is_fast {
        let mut fast = MasterConfig::default();
        fast.detect_fast();
        core.agent_ping_interval = fast.agent_ping_interval;
        core.agent_ping_misses = fast.agent_ping_misses;
        core.agent_timeout = fast.agent_timeout;
        core.detection.is_fast = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_cluster_without_explicit_timeouts_detects_fast() {
        let config = MasterConfig {
            failure_detection: FailureDetection::OfCluster,
            ..MasterConfig::default()
        };
        let timeout = |detection, registry: &MasterRegistry| {
            let mut core = super::super::core_config(&config, "host", config.listen);
            apply(&mut core, detection, registry);
            core.agent_timeout.as_secs()
        };
        let (new, existing) = (initial_registry(&config), MasterRegistry::default());
        assert_eq!(timeout(FailureDetection::OfCluster, &new), 15);
        assert_eq!(timeout(FailureDetection::OfCluster, &existing), 75);
        assert_eq!(timeout(FailureDetection::Slow, &new), 75);
    }
}
