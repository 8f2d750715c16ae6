//! Adapts a backup's registry to a cluster whose processes are all new. Pure.

use std::collections::BTreeMap;

use allotment_master::internal::core::registry::MasterRegistry;

/// What became of the agents in a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldAgents {
    /// They are lost. They are marked as gone, as by `allot node rm`, so frameworks replace
    /// their tasks at once. Otherwise the master would take their silence for a network partition,
    /// and wait.
    Gone,
    /// They still run, and will register with their tasks.
    Running,
}

/// Returns the number of agents that it marked as gone. `now` is in nanoseconds since the Unix
/// epoch, and `principals` has the new principal of frameworks by name.
pub(crate) fn adapt(
    registry: &mut MasterRegistry,
    old_agents: OldAgents,
    principals: &BTreeMap<String, String>,
    now: u64,
) -> usize {
    // The leases of the old leaders would start again, and delay their successors.
    registry.store.retain(|_, entries| {
        entries.retain(|_, entry| entry.lease_ms.is_none());
        !entries.is_empty()
    });
    for framework in registry.frameworks.values_mut() {
        let successor = principals.get(&framework.info.name);
        if let Some((principal, successor)) = framework.info.principal.as_mut().zip(successor) {
            principal.clone_from(successor);
        }
    }
    if old_agents == OldAgents::Running {
        return 0;
    }
    registry.maintenance.clear();
    let mut n_marked = 0;
    for agent in (registry.agents.values_mut()).filter(|agent| agent.gone_since.is_none()) {
        (agent.gone_since, agent.unreachable_since) = (Some(now), Some(now));
        agent.operations.clear();
        n_marked += 1;
    }
    n_marked
}

#[cfg(test)]
mod tests {
    use allotment_master::internal::core::registry::{
        AgentRecord, RegistryRecord, StoreChange, StoreRecord,
    };
    use allotment_proto::mesos;

    use super::*;

    fn registry() -> MasterRegistry {
        let mut registry = MasterRegistry::default();
        let mut agent = AgentRecord::default();
        let value = "a-S0".to_owned();
        agent.info.id = Some(mesos::AgentId { value });
        registry.apply(RegistryRecord::Agent(agent));
        let change = |key: &str, lease_ms| StoreChange {
            key: key.to_owned(),
            value: Some(vec![1].into()),
            lease_ms,
        };
        registry.apply(RegistryRecord::Store(StoreRecord {
            namespace: "services".to_owned(),
            version: 1,
            changes: vec![change("leader", Some(10_000)), change("app", None)],
        }));
        registry
    }

    #[test]
    fn leases_end_and_only_lost_agents_are_gone() {
        for (old_agents, gone_since) in [(OldAgents::Gone, Some(7)), (OldAgents::Running, None)] {
            let mut registry = registry();
            adapt(&mut registry, old_agents, &BTreeMap::new(), 7);
            let agent = registry.agents.values().next().unwrap();
            assert_eq!(agent.gone_since, gone_since);
            let keys: Vec<&str> = registry.store["services"].keys().map(|it| &**it).collect();
            assert_eq!(keys, ["app"]);
        }
    }
}
