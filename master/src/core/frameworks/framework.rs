//! One framework: its registration, connection state, tasks and allocations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use allotment_allocator::{Constraints, FrameworkSpec, MinAllocatable, RoleSpec};
use allotment_proto::mesos::framework_info::capability;
use allotment_proto::{MESSAGE_LEN_MAX, convert, mesos};
use allotment_types::{FrameworkId, Resources, Role, TaskId, Timestamp};
use prost::Message;

use super::super::attempts::ConnectionAttempts;
use super::super::indexed_map::IndexedMap;
use super::super::io::ConnId;
use super::super::offers::events::PendingOfferEvents;
use super::super::offers::expiry::OfferExpiryBackoffs;
use super::super::output::StepOutput;
use super::super::registry::{FrameworkRecord, RegistryRecord};
use super::super::tally::ScalarTotals;
use super::super::tasks::task::{EndedTask, MasterTask, state_for};
use super::backlog::FrameworkBacklog;
use super::requirements;
use super::requirements::OfferRequirementError;

/// How many ended tasks of one framework are remembered (Mesos: 1,000).
const ENDED_TASKS_MAX: usize = 1000;

/// The most roles one framework may have; more is a mistake.
const ROLES_MAX: usize = 1000;

/// A framework's declared capabilities.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(in super::super) struct FrameworkCapabilities {
    pub(in super::super) partition_aware: bool,
    pub(in super::super) task_killing_state: bool,
    pub(in super::super) multi_role: bool,
    /// The capabilities that affect offers.
    pub(in super::super) offers: allotment_allocator::Capabilities,
}

/// A framework's connection state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum FrameworkState {
    /// It has a stream.
    Connected { conn: ConnId, since: Timestamp },
    /// It lost its stream and is removed at `until`.
    Disconnected { since: Timestamp, until: Timestamp },
    /// It is known from the registry or from agents, and has not subscribed since this master
    /// started.
    Recovered { since: Timestamp, until: Timestamp },
    /// It was removed permanently. It stays here until its last task has ended, so that nothing is
    /// offered twice.
    Removed { since: Timestamp },
}

/// A framework's allocated and offered resources in one role, over all agents.
#[derive(Debug, Default)]
pub(in super::super) struct RoleAllocation {
    pub(in super::super) allocated: ScalarTotals,
    pub(in super::super) offered: ScalarTotals,
}

/// The master's record of one framework.
#[derive(Debug)]
pub(in super::super) struct MasterFramework {
    pub(in super::super) id: FrameworkId,
    /// With the id set.
    pub(in super::super) info: mesos::FrameworkInfo,
    pub(in super::super) roles: BTreeSet<Role>,
    pub(in super::super) suppressed: BTreeSet<Role>,
    pub(super) constraints: BTreeMap<Role, Constraints>,
    pub(in super::super) min_allocatable: BTreeMap<Role, MinAllocatable>,
    pub(in super::super) capabilities: FrameworkCapabilities,
    pub(in super::super) failover_timeout: Duration,
    pub(in super::super) state: FrameworkState,
    pub(in super::super) attempts: ConnectionAttempts,
    /// Its subscription set `Call.mesos_semantics`.
    pub(in super::super) has_mesos_semantics: bool,
    /// Mesos' API cannot report a call that was accepted and then dropped, so `allot why` does.
    pub(in super::super) last_dropped_call: Option<(Timestamp, String)>,
    /// Its first subscription with this leader.
    pub(in super::super) subscribed_at: Option<Timestamp>,
    /// `constraints` as it sent them.
    pub(in super::super) offer_constraints: Option<mesos::scheduler::OfferConstraints>,
    /// Whether it is in the registry. A framework known only from an agent's report may still
    /// change its principal.
    pub(in super::super) registered: bool,
    pub(in super::super) tasks: IndexedMap<TaskId, MasterTask>,
    /// How many executors it has on all agents.
    pub(in super::super) n_executors: usize,
    /// Numbers of its outstanding offers.
    pub(in super::super) offers: BTreeSet<u64>,
    pub(in super::super) offer_summary: PendingOfferEvents,
    pub(in super::super) expiry_backoffs: OfferExpiryBackoffs,
    pub(in super::super) backlog: FrameworkBacklog,
    /// It has asked this leader for all its tasks, so it also gets those that agents report later.
    pub(in super::super) has_listed_tasks: bool,
    /// Its last answer to an offer launched a task, so it probably wants more.
    pub(in super::super) used_last_offer: bool,
    /// Its allocated and offered resources, by role.
    pub(in super::super) role_allocations: BTreeMap<Role, RoleAllocation>,
    /// Its most recently completed tasks, oldest first.
    pub(in super::super) ended: VecDeque<EndedTask>,
}

/// The reason why a `FrameworkInfo` is invalid.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(in super::super) enum FrameworkInfoError {
    #[error("the framework has no role; set `roles` (with MULTI_ROLE) or `role`")]
    NoRoles,
    #[error("`failover_timeout` is {0:e} seconds; use at most 9e9, which is 285 years")]
    FailoverTimeoutTooLong(f64),
    #[error(
        "`role` is set together with the MULTI_ROLE capability; list the roles in `roles` instead"
    )]
    RoleWithMultiRole,
    #[error("`roles` is set without the MULTI_ROLE capability; add the capability or use `role`")]
    RolesWithoutMultiRole,
    #[error("the framework has {0} roles; the limit is {ROLES_MAX}")]
    TooManyRoles(usize),
    #[error(transparent)]
    Role(#[from] allotment_types::role::RoleError),
    #[error("role {0} appears twice in `roles`; remove the duplicate")]
    RoleTwice(Role),
    #[error(transparent)]
    Preferences(#[from] OfferRequirementError),
    #[error("suppressed role {0} is not among the framework's roles; suppress only its own roles")]
    SuppressedNotOwn(Role),
    #[error(
        "failover_timeout {0} is not a valid duration; use 0 or more seconds, for example 604800 \
         for a week"
    )]
    FailoverTimeout(String),
    #[error("{field} has {len} bytes; the limit is {max}")]
    TooLong {
        field: &'static str,
        len: usize,
        max: usize,
    },
}

/// The validated contents of a `FrameworkInfo`.
#[derive(Debug)]
pub(in super::super) struct ValidatedFrameworkInfo {
    pub(in super::super) roles: BTreeSet<Role>,
    pub(in super::super) min_allocatable: BTreeMap<Role, MinAllocatable>,
    pub(in super::super) capabilities: FrameworkCapabilities,
    pub(in super::super) failover_timeout: Duration,
}

impl ValidatedFrameworkInfo {
    pub(in super::super) fn new(info: &mesos::FrameworkInfo) -> Result<Self, FrameworkInfoError> {
        for (field, text) in [
            ("name", Some(&info.name)),
            ("user", Some(&info.user)),
            ("hostname", info.hostname.as_ref()),
            ("principal", info.principal.as_ref()),
            ("webui_url", info.webui_url.as_ref()),
        ] {
            let len = text.map_or(0, String::len);
            if len > 1024 {
                let max = 1024;
                return Err(FrameworkInfoError::TooLong { field, len, max });
            }
        }
        let len = info.encoded_len();
        if len > MESSAGE_LEN_MAX {
            return Err(FrameworkInfoError::TooLong {
                field: "framework_info",
                len,
                max: MESSAGE_LEN_MAX,
            });
        }
        let capabilities = capabilities(info);
        let names: Vec<&str> = if capabilities.multi_role {
            if info.role.is_some() {
                return Err(FrameworkInfoError::RoleWithMultiRole);
            }
            info.roles.iter().map(String::as_str).collect()
        } else {
            if !info.roles.is_empty() {
                return Err(FrameworkInfoError::RolesWithoutMultiRole);
            }
            vec![info.role.as_deref().unwrap_or("*")]
        };
        if names.len() > ROLES_MAX {
            return Err(FrameworkInfoError::TooManyRoles(names.len()));
        }
        let mut roles = BTreeSet::new();
        for name in names {
            let role = Role::parse(name)?;
            if !roles.insert(role.clone()) {
                return Err(FrameworkInfoError::RoleTwice(role));
            }
        }
        let seconds = info.failover_timeout();
        if seconds.is_nan() || seconds < 0.0 {
            return Err(FrameworkInfoError::FailoverTimeout(seconds.to_string()));
        }
        // A value too large for a duration means no timeout.
        let failover_timeout = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX);
        Ok(Self {
            min_allocatable: requirements::min_allocatable(&roles, &info.offer_filters)?,
            roles,
            capabilities,
            failover_timeout,
        })
    }

    /// Like [`Self::new`], with the rules in which Mesos and the native API differ. A Mesos framework
    /// may have no roles, and add them later.
    pub(super) fn for_call(
        info: &mesos::FrameworkInfo,
        has_mesos_semantics: bool,
    ) -> Result<Self, FrameworkInfoError> {
        let checked = Self::new(info)?;
        if !has_mesos_semantics && checked.roles.is_empty() {
            return Err(FrameworkInfoError::NoRoles);
        }
        if has_mesos_semantics && i64::try_from(checked.failover_timeout.as_nanos()).is_err() {
            return Err(FrameworkInfoError::FailoverTimeoutTooLong(
                info.failover_timeout(),
            ));
        }
        Ok(checked)
    }

    pub(in super::super) fn suppressed(
        &self,
        names: &[String],
    ) -> Result<BTreeSet<Role>, FrameworkInfoError> {
        parse_subscribed_roles(&self.roles, names)
    }
}

/// The named roles, each of which must be in `roles`.
pub(super) fn parse_subscribed_roles(
    roles: &BTreeSet<Role>,
    names: &[String],
) -> Result<BTreeSet<Role>, FrameworkInfoError> {
    names
        .iter()
        .map(|name| {
            let role = Role::parse(name)?;
            if roles.contains(&role) {
                Ok(role)
            } else {
                Err(FrameworkInfoError::SuppressedNotOwn(role))
            }
        })
        .collect()
}

fn capabilities(info: &mesos::FrameworkInfo) -> FrameworkCapabilities {
    let has_capability = |wanted| info.capabilities.iter().any(|c| c.r#type() == wanted);
    FrameworkCapabilities {
        partition_aware: has_capability(capability::Type::PartitionAware),
        task_killing_state: has_capability(capability::Type::TaskKillingState),
        multi_role: has_capability(capability::Type::MultiRole),
        offers: allotment_allocator::Capabilities {
            revocable: has_capability(capability::Type::RevocableResources),
            shared: has_capability(capability::Type::SharedResources),
            gpu: has_capability(capability::Type::GpuResources),
            region_aware: has_capability(capability::Type::RegionAware),
            reservation_refinement: has_capability(capability::Type::ReservationRefinement),
        },
    }
}

impl MasterFramework {
    pub(in super::super) fn new(
        id: FrameworkId,
        mut info: mesos::FrameworkInfo,
        checked: ValidatedFrameworkInfo,
        state: FrameworkState,
    ) -> Self {
        info.id = Some((&id).into());
        Self {
            id,
            info,
            roles: checked.roles,
            suppressed: BTreeSet::new(),
            constraints: BTreeMap::new(),
            min_allocatable: checked.min_allocatable,
            capabilities: checked.capabilities,
            failover_timeout: checked.failover_timeout,
            state,
            attempts: ConnectionAttempts::default(),
            has_mesos_semantics: false,
            last_dropped_call: None,
            subscribed_at: None,
            offer_constraints: None,
            registered: false,
            tasks: IndexedMap::default(),
            n_executors: 0,
            offers: BTreeSet::new(),
            offer_summary: PendingOfferEvents::default(),
            expiry_backoffs: OfferExpiryBackoffs::default(),
            backlog: FrameworkBacklog::default(),
            has_listed_tasks: false,
            used_last_offer: false,
            role_allocations: BTreeMap::new(),
            ended: VecDeque::new(),
        }
    }

    /// The framework as the allocation module sees it.
    pub(in super::super) fn spec(&self) -> FrameworkSpec {
        let role_spec = |role: &Role| RoleSpec {
            suppressed: self.suppressed.contains(role),
            min_allocatable: self.min_allocatable.get(role).cloned(),
            constraints: self.constraints.get(role).cloned(),
        };
        FrameworkSpec {
            roles: self
                .roles
                .iter()
                .map(|r| (r.clone(), role_spec(r)))
                .collect(),
            capabilities: self.capabilities.offers,
        }
    }

    /// Converts resources allocated to `role` to the wire format that this framework understands.
    pub(in super::super) fn resources_to_wire(
        &self,
        resources: &Resources,
        role: &Role,
    ) -> Vec<mesos::Resource> {
        // As in Mesos, a framework without `MULTI_ROLE` is never sent allocation roles.
        let role = self.capabilities.multi_role.then(|| role.as_str());
        if self.capabilities.offers.reservation_refinement {
            return convert::resources_to_wire(resources, role);
        }
        let mut wire = convert::resources_to_old_wire(resources, role);
        if self.has_mesos_semantics {
            // JSON clients read `role` without knowing its default.
            for resource in &mut wire {
                resource.role.get_or_insert_with(|| "*".to_owned());
            }
        }
        wire
    }

    pub(in super::super) fn conn(&self) -> Option<ConnId> {
        match self.state {
            FrameworkState::Connected { conn, .. } => Some(conn),
            FrameworkState::Disconnected { .. }
            | FrameworkState::Recovered { .. }
            | FrameworkState::Removed { .. } => None,
        }
    }

    pub(in super::super) fn is_removed(&self) -> bool {
        matches!(self.state, FrameworkState::Removed { .. })
    }

    /// Whether it is removed and has no tasks or executors left.
    pub(in super::super) fn is_fully_removed(&self) -> bool {
        self.is_removed() && self.tasks.is_empty() && self.n_executors == 0
    }

    /// Sends a status update if the framework is connected, mapping the state to one that its
    /// capabilities allow.
    pub(in super::super) fn send_update(
        &self,
        out: &mut StepOutput,
        mut status: mesos::TaskStatus,
    ) {
        if let Some(conn) = self.conn() {
            let state = state_for(self.capabilities, status.state());
            status.set_state(state);
            out.send_update(conn, status);
        }
    }

    pub(in super::super) fn push_ended_task(&mut self, task: EndedTask) {
        if self.ended.len() >= ENDED_TASKS_MAX {
            self.ended.pop_front();
        }
        self.ended.push_back(task);
    }

    pub(in super::super) fn record(&self) -> RegistryRecord {
        let (disconnected_since, removed_at) = match self.state {
            FrameworkState::Connected { .. } => (None, None),
            FrameworkState::Disconnected { since, .. }
            | FrameworkState::Recovered { since, .. } => (Some(since.as_nanos()), None),
            FrameworkState::Removed { since } => (None, Some(since.as_nanos())),
        };
        RegistryRecord::Framework(FrameworkRecord {
            info: self.info.clone(),
            disconnected_since,
            removed_at,
        })
    }

    /// Its sums over all roles: allocated, offered.
    pub(in super::super) fn allocated_and_offered(&self) -> (ScalarTotals, ScalarTotals) {
        let (mut allocated, mut offered) = (ScalarTotals::default(), ScalarTotals::default());
        for allocation in self.role_allocations.values() {
            allocated.merge(&allocation.allocated);
            offered.merge(&allocation.offered);
        }
        (allocated, offered)
    }

    pub(in super::super) fn tasks_live(&self) -> usize {
        self.tasks.values().filter(|t| !t.is_terminal()).count()
    }
}
