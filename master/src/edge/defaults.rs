//! The defaults that a cluster was created with, which an upgrade must not change.
//!
//! They are keys in a namespace of the store that frameworks cannot reach, so older masters
//! replicate them and backups include them.

use crate::access::NAMESPACE;
use crate::config::{Config, FailureDetection};
use crate::core::CoreConfig;
use crate::core::registry::{Record, Registry, StoreChange, StoreRecord};

const FAST_DETECTION: &str = "defaults/fast-failure-detection";

/// The initial registry of a cluster that is created with these settings.
pub(super) fn first_registry(config: &Config) -> Registry {
    let mut registry = Registry::default();
    // A successor takes over the agents of an existing cluster.
    if config.failure_detection != FailureDetection::Slow && config.succeeds.is_none() {
        registry.apply(Record::Store(StoreRecord {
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
pub(super) fn apply(core: &mut CoreConfig, detection: FailureDetection, registry: &Registry) {
    let keys = registry.store.get(NAMESPACE);
    let is_fast = keys.is_some_and(|keys| keys.contains_key(FAST_DETECTION));
    if detection == FailureDetection::OfCluster && is_fast {
        let mut fast = Config::default();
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
        let config = Config {
            failure_detection: FailureDetection::OfCluster,
            ..Config::default()
        };
        let timeout = |detection, registry: &Registry| {
            let mut core = super::super::core_config(&config, "host", config.listen);
            apply(&mut core, detection, registry);
            core.agent_timeout.as_secs()
        };
        let (new, existing) = (first_registry(&config), Registry::default());
        assert_eq!(timeout(FailureDetection::OfCluster, &new), 15);
        assert_eq!(timeout(FailureDetection::OfCluster, &existing), 75);
        assert_eq!(timeout(FailureDetection::Slow, &new), 75);
    }
}
