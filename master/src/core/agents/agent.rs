//! One agent: its registration, connection state, tasks and offers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_proto::mesos::value;
use allotment_proto::{allot, convert, mesos};
use allotment_types::{
    AgentId, Attribute, FaultDomain, FrameworkId, Resources, Role, TaskId, Timestamp,
};

use super::super::attempts::ConnectionAttempts;
use super::super::io::ConnId;
use super::super::offers::inverse::InverseOfferResponse;
use super::super::operator::maintenance::MaintenanceState;
use super::super::registry::{AgentRecord, RegistryRecord};
use super::executors::{MasterExecutor, MasterExecutorKey};
use super::revocable::RevocableCpus;

/// An agent's connection state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum AgentState {
    /// It has a session.
    Registered { session: ConnId, since: Timestamp },
    /// It lost its session and becomes unreachable at `until`.
    Disconnected { since: Timestamp, until: Timestamp },
    /// It was recovered from the registry and has not re-registered since this master started.
    Recovering { since: Timestamp, until: Timestamp },
    /// It timed out and stays unreachable until it re-registers. Its tasks may still be running.
    Unreachable { since: Timestamp },
}

#[derive(Debug)]
pub(in super::super) struct MasterAgent {
    pub(in super::super) id: AgentId,
    /// With the id set.
    pub(in super::super) info: mesos::AgentInfo,
    pub(in super::super) hostname: Arc<str>,
    pub(in super::super) url: Arc<str>,
    pub(in super::super) wire_url: Option<mesos::Url>,
    pub(in super::super) version: String,
    pub(in super::super) total: Resources,
    pub(super) revocable: RevocableCpus,
    pub(in super::super) state: AgentState,
    pub(in super::super) tasks: BTreeSet<(FrameworkId, TaskId)>,
    /// The executors that tasks share.
    pub(in super::super) executors: BTreeMap<MasterExecutorKey, MasterExecutor>,
    /// Numbers of the outstanding offers of its resources.
    pub(in super::super) offers: BTreeSet<u64>,
    /// The total of its tasks and executors. Shared volumes count once per holder.
    pub(in super::super) allocated: Resources,
    /// The total of its outstanding offers. Shared volumes count once per holder.
    pub(in super::super) offered: Resources,
    pub(in super::super) gpus: super::gpus::AgentGpus,
    /// Copies of shared volumes that tasks hold beyond those that the allocation module handed
    /// out: an offer brings one copy, and any number of tasks may use it.
    pub(in super::super) extra_shared_copies: BTreeMap<(FrameworkId, Role), Resources>,
    /// The maintenance settings made by operators.
    pub(in super::super) maintenance: MaintenanceState,
    /// The frameworks' responses to inverse offers.
    pub(in super::super) inverse_responses: BTreeMap<FrameworkId, InverseOfferResponse>,
    pub(in super::super) attempts: ConnectionAttempts,
    pub(super) machine: super::duplicates::MachineIdentity,
    /// Whether it is registered but not responding.
    pub(in super::super) unresponsive: bool,
    /// Its latest report about its machine.
    pub(in super::super) host: Option<Box<allot::HostReport>>,
    /// Its first registration with this leader, or its recovery from the registry.
    pub(in super::super) registered_at: Option<Timestamp>,
    /// The last time that it had a task or an executor, or its first registration with this leader.
    pub(in super::super) idle_since: Timestamp,
    /// Those of its tasks that have the label value `DRAIN_LAST`.
    pub(in super::super) last_tasks: BTreeSet<(FrameworkId, TaskId)>,
    /// As `idle_since`, but without those tasks.
    pub(in super::super) without_work_since: Timestamp,
    /// Operations whose status is not acknowledged, oldest first.
    pub(in super::super) operations: Vec<mesos::Operation>,
}

impl MasterAgent {
    /// Records that a task or an executor has come or gone. `is_work`: it does not drain last.
    pub(in super::super) const fn note_activity(&mut self, now: Timestamp, is_work: bool) {
        self.idle_since = now;
        if is_work {
            self.without_work_since = now;
        }
    }

    pub(in super::super) fn add_task(
        &mut self,
        now: Timestamp,
        key: (FrameworkId, TaskId),
        drains_last: bool,
    ) {
        self.note_activity(now, !drains_last);
        if drains_last {
            self.last_tasks.insert(key.clone());
        }
        self.tasks.insert(key);
    }

    /// The number of its tasks and executors, without the tasks that drain last and the executors of
    /// their frameworks.
    pub(in super::super) fn n_workloads(&self) -> usize {
        let is_work = |(framework, _): &&MasterExecutorKey| {
            self.last_tasks.iter().all(|(other, _)| other != framework)
        };
        self.tasks.len() - self.last_tasks.len() + self.executors.keys().filter(is_work).count()
    }

    pub(in super::super) fn new(
        id: AgentId,
        info: mesos::AgentInfo,
        url: String,
        state: AgentState,
    ) -> Self {
        let total = convert::resources_from_wire(&info.resources).unwrap_or_default();
        Self {
            id,
            hostname: info.hostname.as_str().into(),
            wire_url: parse_url(&url),
            url: url.into(),
            version: String::new(),
            info,
            total,
            revocable: RevocableCpus::default(),
            state,
            tasks: BTreeSet::new(),
            executors: BTreeMap::new(),
            offers: BTreeSet::new(),
            allocated: Resources::EMPTY,
            offered: Resources::EMPTY,
            gpus: super::gpus::AgentGpus::default(),
            extra_shared_copies: BTreeMap::new(),
            maintenance: MaintenanceState::default(),
            inverse_responses: BTreeMap::new(),
            attempts: ConnectionAttempts::default(),
            machine: super::duplicates::MachineIdentity::default(),
            unresponsive: false,
            host: None,
            registered_at: None,
            idle_since: Timestamp::ZERO,
            last_tasks: BTreeSet::new(),
            without_work_since: Timestamp::ZERO,
            operations: Vec::new(),
        }
    }

    pub(in super::super) fn session(&self) -> Option<ConnId> {
        match self.state {
            AgentState::Registered { session, .. } => Some(session),
            AgentState::Disconnected { .. }
            | AgentState::Recovering { .. }
            | AgentState::Unreachable { .. } => None,
        }
    }

    pub(in super::super) fn can_resize_volumes(&self) -> bool {
        let mut features = self.info.features();
        features.any(|feature| feature == mesos::agent_info::Feature::ResizeVolume)
    }

    /// Whether the allocation module counts its resources.
    pub(in super::super) fn is_allocatable(&self) -> bool {
        match self.state {
            AgentState::Registered { .. } | AgentState::Disconnected { .. } => true,
            AgentState::Recovering { .. } | AgentState::Unreachable { .. } => false,
        }
    }

    /// The unallocated resources. Shared volumes are always included.
    pub(in super::super) fn free(&self) -> Resources {
        let mut free = self.capacity();
        free.subtract(&self.allocated.unshared());
        free.subtract(&self.offered.unshared());
        free
    }

    /// The given resources with each shared volume counted once, however many copies they contain.
    pub(in super::super) fn dedup_shared(&self, held: &Resources) -> Resources {
        let shared = held.shared();
        let once = self.total.filter(|name, lot| {
            lot.is_shared() && shared.iter().any(|(n, l, _)| n == name && l == lot)
        });
        held.unshared().plus(&once)
    }

    /// Replaces `from` with `to`, which has the same amounts, in the agent's total.
    pub(in super::super) fn convert(&mut self, from: &Resources, to: &Resources) {
        self.total.subtract(from);
        self.total.add(to);
        self.info.resources = convert::resources_to_wire(&self.total, None);
    }

    /// Deducts the extra copies of shared volumes from released resources, and returns the part to
    /// recover in the allocation module.
    pub(in super::super) fn release_extra_shared_copies(
        &mut self,
        framework: &FrameworkId,
        role: &Role,
        released: &Resources,
    ) -> Resources {
        let key = (framework.clone(), role.clone());
        let Some(extra_copies) = self.extra_shared_copies.get_mut(&key) else {
            return released.clone();
        };
        let mut recoverable = released.clone();
        recoverable.subtract(&extra_copies.clone());
        extra_copies.subtract(released);
        if extra_copies.is_empty() {
            self.extra_shared_copies.remove(&key);
        }
        recoverable
    }

    /// Its attributes. Malformed ones were rejected at registration.
    pub(in super::super) fn attributes(&self) -> Vec<Attribute> {
        let parsed = self
            .info
            .attributes
            .iter()
            .map(convert::attribute_from_wire);
        parsed.filter_map(Result::ok).collect()
    }

    pub(in super::super) fn domain(&self) -> Option<FaultDomain> {
        convert::domain_from_wire(self.info.domain.as_ref()?)
    }

    pub(in super::super) fn record(&self) -> RegistryRecord {
        let unreachable_since = match self.state {
            AgentState::Unreachable { since } => Some(since.as_nanos()),
            AgentState::Registered { .. }
            | AgentState::Disconnected { .. }
            | AgentState::Recovering { .. } => None,
        };
        RegistryRecord::Agent(AgentRecord {
            info: self.info.clone(),
            url: self.url.to_string(),
            version: self.version.clone(),
            unreachable_since,
            gone_since: None,
            operations: self.operations.clone(),
            is_banned: None,
        })
    }
}

/// Parses the agent's `http://host:port` into a Mesos URL. `None` if it has another form.
pub(super) fn parse_url(url: &str) -> Option<mesos::Url> {
    let rest = url.strip_prefix("http://")?;
    let authority = rest.trim_end_matches('/');
    let (host, port) = authority.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    if bare.is_empty()
        || bare.contains(['/', '?', '#', '@'])
        || bare.chars().any(char::is_whitespace)
    {
        return None;
    }
    let is_ip = bare.parse::<std::net::IpAddr>().is_ok();
    if host.contains(':') && !(is_ip && host.starts_with('[') && host.ends_with(']')) {
        return None;
    }
    Some(mesos::Url {
        scheme: "http".to_owned(),
        address: mesos::Address {
            hostname: Some(host.to_owned()),
            ip: is_ip.then(|| bare.to_owned()),
            port: port.into(),
        },
        ..Default::default()
    })
}

/// `name:value`, as an agent declares it.
pub(in super::super) fn print_attribute(attribute: &mesos::Attribute) -> String {
    let name = &attribute.name;
    let value = match attribute.r#type() {
        value::Type::Scalar => attribute.scalar.as_ref().map(|s| s.value.to_string()),
        value::Type::Text => attribute.text.as_ref().map(|t| t.value.clone()),
        value::Type::Ranges => attribute.ranges.as_ref().map(|r| {
            let ranges: Vec<String> = r
                .range
                .iter()
                .map(|r| format!("{}-{}", r.begin, r.end))
                .collect();
            format!("[{}]", ranges.join(", "))
        }),
        value::Type::Set => attribute
            .set
            .as_ref()
            .map(|s| format!("{{{}}}", s.item.join(","))),
    };
    format!("{name}:{}", value.unwrap_or_default())
}

/// The reason why an attribute is invalid; `None` if it is valid.
pub(super) fn attribute_error(attribute: &mesos::Attribute) -> Option<&'static str> {
    if attribute.name.is_empty() {
        return Some("has no name");
    }
    if attribute.name.len() > 1024 {
        return Some("has a name longer than 1024 bytes");
    }
    match attribute.r#type() {
        value::Type::Scalar => match &attribute.scalar {
            Some(scalar) if scalar.value.is_finite() => None,
            Some(_) => Some("is not a finite number"),
            None => Some("has type SCALAR but no scalar value"),
        },
        value::Type::Text => match &attribute.text {
            Some(text) if text.value.len() <= 4096 => None,
            Some(_) => Some("has a text value longer than 4096 bytes"),
            None => Some("has type TEXT but no text value"),
        },
        value::Type::Ranges => match &attribute.ranges {
            Some(ranges) if ranges.range.iter().all(|r| r.begin <= r.end) => None,
            Some(_) => Some("has a range whose end is less than its start"),
            None => Some("has type RANGES but no ranges value"),
        },
        value::Type::Set => {
            if attribute.set.is_some() {
                None
            } else {
                Some("has type SET but no set value")
            }
        }
    }
}
