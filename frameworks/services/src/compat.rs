//! The names that methods had in release 0.1.0. Each one stands for its successor.

use allotment_framework_sdk::proto::mesos;
use allotment_framework_sdk::{TaskId, Timestamp};
use serde_json::Value;

use crate::core::app::{AppDefinition, CheckProtocol, ReadinessCheck};
use crate::core::check::MarathonCheckResult;
use crate::core::constraint::{AppConstraint, ConstraintFields, PeerInstances};
use crate::core::container::PersistentVolumeSpec;
use crate::core::deployment::{Deployment, DeploymentActionKind};
use crate::core::health::{CheckState, HealthProbeOutcome, HealthVerdict};
use crate::core::id::{AppId, GroupId, InstanceId};
use crate::core::instance::{AppInstance, InstanceTask};
use crate::core::json::JsonFieldReader;
use crate::core::options::AppPublishedPort;
use crate::core::pod::PodContainerTask;
use crate::core::ports::InstancePort;
use crate::core::response::{ServicesResponse, ValidationProblems, Warning};
use crate::core::spread::Spread;

#[doc(hidden)]
impl MarathonCheckResult {
    pub fn of(status: &mesos::CheckStatusInfo) -> Option<Self> {
        Self::from_status(status)
    }
}

#[doc(hidden)]
impl CheckState {
    pub fn on_asked(
        &mut self,
        check: &ReadinessCheck,
        now: Timestamp,
        outcome: &HealthProbeOutcome,
    ) -> bool {
        self.on_readiness_outcome(check, now, outcome)
    }

    pub fn on_found(
        &mut self,
        now: Timestamp,
        result: Result<(), &str>,
        is_new: bool,
    ) -> HealthVerdict {
        self.on_agent_result(now, result, is_new)
    }
}

#[doc(hidden)]
impl ServicesResponse {
    pub fn refuse(status: u16, message: impl Into<String>) -> Self {
        Self::error(status, message)
    }

    pub fn warning(self, warnings: &[Warning]) -> Self {
        self.with_warnings(warnings)
    }
}

#[doc(hidden)]
impl ValidationProblems {
    pub fn answer(self) -> ServicesResponse {
        self.into_response()
    }

    pub fn rule(&mut self, path: impl Into<String>, error: impl Into<String>) {
        self.rule_error(path, error);
    }

    pub fn shape(&mut self, path: impl Into<String>, error: impl Into<String>) {
        self.type_error(path, error);
    }
}

#[doc(hidden)]
impl AppDefinition {
    pub fn agents_check(&self) -> Option<usize> {
        self.agent_check_index()
    }

    pub fn is_agents_check(&self, number: usize) -> bool {
        self.is_agent_check(number)
    }

    pub fn kept_volumes(&self) -> impl Iterator<Item = (&str, &PersistentVolumeSpec)> {
        self.persistent_volumes()
    }

    pub fn published(&self) -> impl Iterator<Item = AppPublishedPort> {
        self.published_ports()
    }
}

#[doc(hidden)]
impl CheckProtocol {
    pub const fn is_asked_by_agent(self) -> bool {
        self.is_run_by_agent()
    }
}

#[doc(hidden)]
impl AppConstraint {
    pub fn judge<'a>(
        &'a self,
        agent_fields: &'a ConstraintFields,
        peers: &'a PeerInstances<'_>,
    ) -> Result<(), String> {
        self.evaluate(agent_fields, peers)
            .map_err(|error| error.to_string())
    }
}

#[doc(hidden)]
impl AppId {
    pub fn safe(&self) -> String {
        self.with_underscores()
    }
}

#[doc(hidden)]
impl GroupId {
    pub fn and_above(&self) -> impl Iterator<Item = Self> + use<> {
        self.ancestors()
    }
}

#[doc(hidden)]
impl InstanceId {
    pub fn of_task(task: &str) -> Option<(AppId, Self, u32)> {
        Self::parse_task_id(task)
    }

    pub fn task_of(&self, container: &str, incarnation: u32) -> Option<TaskId> {
        self.container_task(container, incarnation)
    }
}

#[doc(hidden)]
impl<'a> JsonFieldReader<'a> {
    pub fn any(&mut self, key: &'static str) -> Option<&'a Value> {
        self.value(key)
    }

    pub fn at(&self, key: &str) -> String {
        self.field_path(key)
    }

    pub fn each<T>(
        &mut self,
        key: &'static str,
        problems: &mut ValidationProblems,
        read: impl Fn(&mut JsonFieldReader<'_>, &mut ValidationProblems) -> T,
    ) -> Vec<T> {
        self.objects(key, problems, read)
    }

    pub fn inner(
        &mut self,
        key: &'static str,
        problems: &mut ValidationProblems,
    ) -> Option<JsonFieldReader<'a>> {
        self.nested(key, problems)
    }

    pub fn of(
        path: impl Into<String>,
        value: &'a Value,
        problems: &mut ValidationProblems,
    ) -> Option<Self> {
        Self::new(path, value, problems)
    }

    pub fn small<T: TryFrom<u64>>(
        &mut self,
        key: &'static str,
        range: (u64, u64),
        problems: &mut ValidationProblems,
    ) -> Option<T> {
        self.integer_as(key, range, problems)
    }

    pub fn unsupported(
        &mut self,
        key: &'static str,
        harmless: impl Fn(&Value) -> bool,
        message: &str,
        problems: &mut ValidationProblems,
    ) {
        self.reject_unsupported(key, harmless, message, problems)
    }

    pub fn whole(
        &mut self,
        key: &'static str,
        range: (u64, u64),
        problems: &mut ValidationProblems,
    ) -> Option<u64> {
        self.integer(key, range, problems)
    }
}

#[doc(hidden)]
impl PodContainerTask {
    pub fn is_over(&self) -> bool {
        self.is_terminal()
    }
}

#[doc(hidden)]
impl Deployment {
    pub fn doing(&self, app: &AppId) -> Option<DeploymentActionKind> {
        self.current_action(app)
    }
}

#[doc(hidden)]
impl AppInstance {
    pub fn does_something(&self) -> bool {
        self.is_launched_and_reachable()
    }
}

#[doc(hidden)]
impl InstanceTask {
    pub fn is_called(&self, id: &TaskId) -> bool {
        self.has_id(id)
    }
}

#[doc(hidden)]
impl InstancePort<'_> {
    pub fn reached(&self) -> u16 {
        self.reachable_port()
    }
}

#[doc(hidden)]
impl Spread {
    pub fn judge<'a>(
        &'a self,
        field: &'a str,
        value: &'a str,
        n_on_value: u32,
    ) -> Result<(), String> {
        self.evaluate(field, value, n_on_value)
            .map_err(|error| error.to_string())
    }
}
