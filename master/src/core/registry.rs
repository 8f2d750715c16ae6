//! The master's durable state: its records, and the registry that results from applying them.
//!
//! Records are protobuf messages so that they can be stored and replicated; fields are only ever
//! added. Tasks and offers are not stored: agents and frameworks restore them.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_proto::mesos;
use allotment_types::{AgentId, FrameworkId};
use bytes::Bytes;

/// The format version of the records. A registry with a later version is rejected.
pub const FORMAT: u64 = 1;

/// A change of the registry. Applying a record is idempotent.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum RegistryRecord {
    /// An agent was admitted or changed.
    #[prost(message, tag = "1")]
    Agent(AgentRecord),
    /// An agent is no longer a member.
    #[prost(string, tag = "2")]
    AgentRemoved(String),
    /// A framework registered, changed, or was removed permanently.
    #[prost(message, tag = "3")]
    Framework(FrameworkRecord),
    /// The tombstone of a removed framework was dropped.
    #[prost(string, tag = "4")]
    FrameworkForgotten(String),
    /// A commit to the key-value store.
    #[prost(message, tag = "5")]
    Store(StoreRecord),
    /// The weight of a role changed.
    #[prost(message, tag = "6")]
    Weight(WeightRecord),
    /// The quota of a role changed; without amounts it is removed.
    #[prost(message, tag = "7")]
    Quota(QuotaRecord),
    /// An agent's maintenance settings changed.
    #[prost(message, tag = "8")]
    Maintenance(MaintenanceRecord),
    /// An operator turned preemption on or off.
    #[prost(message, tag = "9")]
    Preemption(PreemptionRecord),
    /// The maintenance schedule of the Mesos API changed.
    #[prost(message, tag = "10")]
    Machines(MachinesRecord),
}

/// The maintenance schedule, by machine. It also applies to agents that register later.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MachinesRecord {
    /// As the operator gave them. Host names are compared without case.
    #[prost(message, repeated, tag = "1")]
    pub windows: Vec<mesos::maintenance::Window>,
    /// The scheduled machines that are down.
    #[prost(message, repeated, tag = "2")]
    pub down: Vec<mesos::MachineId>,
}

/// The preemption setting.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PreemptionRecord {
    /// The delay in milliseconds; absent: preemption is off.
    #[prost(uint64, optional, tag = "1")]
    pub after_ms: Option<u64>,
}

/// A role's weight.
#[derive(Clone, PartialEq, prost::Message)]
pub struct WeightRecord {
    /// The role.
    #[prost(string, required, tag = "1")]
    pub role: String,
    /// 1000 unless set.
    #[prost(uint64, required, tag = "2")]
    pub thousandths: u64,
}

/// A role's guarantees and limits.
#[derive(Clone, PartialEq, prost::Message)]
pub struct QuotaRecord {
    /// The role.
    #[prost(string, required, tag = "1")]
    pub role: String,
    /// In thousandths, by name.
    #[prost(btree_map = "string, uint64", tag = "2")]
    pub guarantees: BTreeMap<String, u64>,
    /// In thousandths, by name.
    #[prost(btree_map = "string, uint64", tag = "3")]
    pub limits: BTreeMap<String, u64>,
}

/// The maintenance settings that operators made for an agent.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MaintenanceRecord {
    /// The agent.
    #[prost(string, required, tag = "1")]
    pub agent: String,
    /// Whether it is excluded from offers.
    #[prost(bool, required, tag = "2")]
    pub deactivated: bool,
    /// Whether it is being drained.
    #[prost(bool, required, tag = "3")]
    pub draining: bool,
    /// For a drain: the nanoseconds between SIGTERM and SIGKILL. If absent, each task's own grace
    /// period applies.
    #[prost(uint64, optional, tag = "4")]
    pub grace: Option<u64>,
    /// The start of its maintenance window, in nanoseconds since the Unix epoch.
    #[prost(uint64, optional, tag = "5")]
    pub unavailable_from: Option<u64>,
    /// The length of the window in nanoseconds; absent means indefinitely.
    #[prost(uint64, optional, tag = "6")]
    pub unavailable_for: Option<u64>,
    /// For a drain: `grace` is an upper limit, and a task's shorter period applies.
    #[prost(bool, optional, tag = "7")]
    pub is_grace_a_limit: Option<bool>,
    /// For a drain: mark the agent as gone afterwards.
    #[prost(bool, optional, tag = "8")]
    pub mark_gone: Option<bool>,
    /// For a drain: its start, in nanoseconds since the Unix epoch.
    #[prost(uint64, optional, tag = "9")]
    pub draining_since: Option<u64>,
    /// For a drain: when it kills the tasks that migrate, in nanoseconds since the Unix epoch.
    #[prost(uint64, optional, tag = "10")]
    pub drain_deadline: Option<u64>,
}

/// An admitted agent.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AgentRecord {
    /// As it registered, with its id.
    #[prost(message, required, tag = "1")]
    pub info: mesos::AgentInfo,
    /// The URL of its HTTP server.
    #[prost(string, required, tag = "2")]
    pub url: String,
    /// Its software version.
    #[prost(string, required, tag = "3")]
    pub version: String,
    /// Nanoseconds since the Unix epoch; absent while it is reachable.
    #[prost(uint64, optional, tag = "4")]
    pub unreachable_since: Option<u64>,
    /// When an operator removed it, in nanoseconds since the Unix epoch. If it re-registers, its
    /// tasks are killed.
    #[prost(uint64, optional, tag = "5")]
    pub gone_since: Option<u64>,
    /// Operations on its resources whose status the framework has not acknowledged.
    #[prost(message, repeated, tag = "6")]
    pub operations: Vec<mesos::Operation>,
    /// With `gone_since`: its id cannot register again.
    #[prost(bool, optional, tag = "7")]
    pub is_banned: Option<bool>,
}

/// A registered framework.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FrameworkRecord {
    /// As it subscribed, with its id.
    #[prost(message, required, tag = "1")]
    pub info: mesos::FrameworkInfo,
    /// Nanoseconds since the Unix epoch; absent while it is connected.
    #[prost(uint64, optional, tag = "2")]
    pub disconnected_since: Option<u64>,
    /// Nanoseconds since the Unix epoch; set: its id must never subscribe again.
    #[prost(uint64, optional, tag = "3")]
    pub removed_at: Option<u64>,
}

/// One commit to the key-value store.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoreRecord {
    /// The namespace of the keys.
    #[prost(string, required, tag = "1")]
    pub namespace: String,
    /// The version of every key written here.
    #[prost(uint64, required, tag = "2")]
    pub version: u64,
    /// In any order, each key once.
    #[prost(message, repeated, tag = "3")]
    pub changes: Vec<StoreChange>,
}

/// One key of a commit.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoreChange {
    /// The key.
    #[prost(string, required, tag = "1")]
    pub key: String,
    /// Absent: the key is deleted.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub value: Option<Bytes>,
    /// For a value: its lease in milliseconds, after which it expires unless it is written again.
    #[prost(uint64, optional, tag = "3")]
    pub lease_ms: Option<u64>,
}

/// A value of the store and the commit that wrote it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredEntry {
    /// The commit.
    #[prost(uint64, required, tag = "1")]
    pub version: u64,
    /// The value.
    #[prost(bytes = "bytes", required, tag = "2")]
    pub value: Bytes,
    /// The lease in milliseconds, after which it expires unless it is written again. Absent means
    /// no expiry.
    #[prost(uint64, optional, tag = "3")]
    pub lease_ms: Option<u64>,
}

/// The keys of one namespace.
pub type StoreNamespace = BTreeMap<Arc<str>, StoredEntry>;

/// The state that results from applying all records so far.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct MasterRegistry {
    /// Admitted agents.
    pub agents: BTreeMap<AgentId, AgentRecord>,
    /// Registered and recently removed frameworks.
    pub frameworks: BTreeMap<FrameworkId, FrameworkRecord>,
    /// The key-value store.
    pub store: BTreeMap<Arc<str>, StoreNamespace>,
    /// The version of the latest commit to the store.
    pub store_version: u64,
    /// Weights other than 1, in thousandths.
    pub weights: BTreeMap<String, u64>,
    /// Quotas, by role.
    pub quotas: BTreeMap<String, QuotaRecord>,
    /// The preemption setting, once an operator has changed it.
    pub preemption: Option<PreemptionRecord>,
    /// The agents with non-default maintenance settings.
    pub maintenance: BTreeMap<AgentId, MaintenanceRecord>,
    /// The maintenance schedule by machine, unless it is empty.
    pub machines: Option<MachinesRecord>,
}

impl MasterRegistry {
    /// Applies a record. A record with malformed ids is ignored; the core never writes one.
    pub fn apply(&mut self, record: RegistryRecord) {
        match record {
            RegistryRecord::Agent(agent) => {
                let id = agent.info.id.as_ref().map(AgentId::try_from);
                if let Some(Ok(id)) = id {
                    self.agents.insert(id, agent);
                }
            }
            RegistryRecord::AgentRemoved(id) => {
                if let Ok(id) = AgentId::parse(&id) {
                    self.agents.remove(&id);
                    self.maintenance.remove(&id);
                }
            }
            RegistryRecord::Framework(framework) => {
                let id = framework.info.id.as_ref().map(FrameworkId::try_from);
                if let Some(Ok(id)) = id {
                    self.frameworks.insert(id, framework);
                }
            }
            RegistryRecord::FrameworkForgotten(id) => {
                if let Ok(id) = FrameworkId::parse(&id) {
                    self.frameworks.remove(&id);
                }
            }
            RegistryRecord::Weight(weight) => {
                if weight.thousandths == 1000 {
                    self.weights.remove(&weight.role);
                } else {
                    self.weights.insert(weight.role, weight.thousandths);
                }
            }
            RegistryRecord::Preemption(record) => self.preemption = Some(record),
            RegistryRecord::Machines(record) => {
                self.machines = Some(record).filter(|record| !record.windows.is_empty());
            }
            RegistryRecord::Quota(quota) => {
                if quota.guarantees.is_empty() && quota.limits.is_empty() {
                    self.quotas.remove(&quota.role);
                } else {
                    self.quotas.insert(quota.role.clone(), quota);
                }
            }
            RegistryRecord::Maintenance(record) => {
                if let Ok(id) = AgentId::parse(&record.agent) {
                    let is_default = !record.deactivated
                        && !record.draining
                        && record.unavailable_from.is_none();
                    if is_default {
                        self.maintenance.remove(&id);
                    } else {
                        self.maintenance.insert(id, record);
                    }
                }
            }
            RegistryRecord::Store(commit) => {
                let version = commit.version;
                self.store_version = self.store_version.max(version);
                let namespace = self
                    .store
                    .entry(commit.namespace.as_str().into())
                    .or_default();
                for change in commit.changes {
                    match change.value {
                        Some(value) => {
                            let entry = StoredEntry {
                                version,
                                value,
                                lease_ms: change.lease_ms,
                            };
                            namespace.insert(change.key.as_str().into(), entry);
                        }
                        None => {
                            namespace.remove(change.key.as_str());
                        }
                    }
                }
                if namespace.is_empty() {
                    self.store.remove(commit.namespace.as_str());
                }
            }
        }
    }

    /// Records that reproduce this registry when applied.
    pub fn into_records(self) -> Vec<RegistryRecord> {
        // By name, so that a new field cannot be forgotten here.
        let Self {
            agents,
            frameworks,
            store,
            store_version,
            weights,
            quotas,
            preemption,
            maintenance,
            machines,
        } = self;
        let mut records = Vec::new();
        records.extend(agents.into_values().map(RegistryRecord::Agent));
        records.extend(frameworks.into_values().map(RegistryRecord::Framework));
        for (namespace, entries) in store {
            records.extend(entries.into_iter().map(|(key, entry)| {
                RegistryRecord::Store(StoreRecord {
                    namespace: namespace.to_string(),
                    version: entry.version,
                    changes: vec![StoreChange {
                        key: key.to_string(),
                        value: Some(entry.value),
                        lease_ms: entry.lease_ms,
                    }],
                })
            }));
        }
        let weight =
            |(role, thousandths)| RegistryRecord::Weight(WeightRecord { role, thousandths });
        records.extend(weights.into_iter().map(weight));
        records.extend(preemption.map(RegistryRecord::Preemption));
        records.extend(quotas.into_values().map(RegistryRecord::Quota));
        records.extend(maintenance.into_values().map(RegistryRecord::Maintenance));
        records.extend(machines.map(RegistryRecord::Machines));
        // The latest commit may have deleted its keys, and its version must not be reused.
        records.push(RegistryRecord::Store(StoreRecord {
            namespace: String::new(),
            version: store_version,
            changes: Vec::new(),
        }));
        records
    }
}
