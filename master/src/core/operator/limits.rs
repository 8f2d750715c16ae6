//! Usage limits: their changes, and the longest run time of launched tasks. The batch queue enforces
//! the limits of users.
//!
//! They are one value in a reserved namespace of the store, because an older master exits on an
//! unknown registry record.

use std::time::Duration;

use allotment_proto::limits::{RunTimeExceeded, UsageLimits, UserLimit, time_text};
use allotment_proto::policy::{self, RunTime, TaskPolicy};
use allotment_proto::{allot, convert, mesos};
use allotment_types::role::RoleError;
use allotment_types::{FrameworkId, Role};
use prost::Message as _;

use crate::core::frameworks::accept::AcceptedResources;
use crate::core::output::EventSubject;
use crate::core::store::RegistryKvStore;
use crate::core::text::truncated;
use crate::core::{MasterCore, MasterRequestError};

pub(crate) const NAMESPACE: &str = "allotment/limits";
const KEY: &str = "all";
/// Every framework receives all limits when it subscribes. This is enough for 10,000 users.
const ENCODED_LEN_MAX: usize = 256 * 1024;
const USER_LEN_MAX: usize = 256;

#[derive(Debug, thiserror::Error)]
enum SetLimitError {
    #[error(transparent)]
    Role(#[from] RoleError),
    #[error("the longest run time is 0; use 1s or more")]
    ZeroTime,
    #[error("invalid user {0:?}; use the owner that `allot job list` shows")]
    User(String),
    #[error("the limit has no amounts; give cores, GPUs or both")]
    NoAmounts,
    #[error("the limits would exceed {ENCODED_LEN_MAX} bytes; remove some, and use the default")]
    TooMany,
    #[error(
        "this allocator module does not plan, so frameworks would not learn of the limit; start \
         the masters with `--allocator drf`"
    )]
    NoPlanner,
}

impl From<SetLimitError> for MasterRequestError {
    fn from(error: SetLimitError) -> Self {
        Self::Invalid(error.to_string())
    }
}

pub(in crate::core) fn restore(store: &RegistryKvStore) -> UsageLimits {
    let stored = store.entries(NAMESPACE).get(KEY);
    stored
        .and_then(|it| UsageLimits::decode(&*it.value).ok())
        .unwrap_or_default()
}

impl MasterCore {
    pub(in crate::core) fn operator_set_max_run_time(
        &mut self,
        request: &allot::SetMaxRunTimeRequest,
    ) -> Result<UsageLimits, MasterRequestError> {
        let role = Role::parse(&request.role).map_err(SetLimitError::from)?;
        let mut limits = self.limits.clone();
        let time = match request.seconds {
            Some(0) => return Err(SetLimitError::ZeroTime.into()),
            Some(seconds) => {
                self.require_planner()?;
                limits.max_run_seconds.insert(role.to_string(), seconds);
                time_text(Duration::from_secs(seconds.into()))
            }
            None => {
                limits.max_run_seconds.remove(role.as_str());
                "removed".to_owned()
            }
        };
        self.replace_limits(
            limits,
            format!("the longest run time of role {role} is {time}"),
        )
    }

    pub(in crate::core) fn operator_set_user_limit(
        &mut self,
        request: &allot::SetUserLimitRequest,
    ) -> Result<UsageLimits, MasterRequestError> {
        let user = &request.user;
        let is_plain = user.trim() == user && !user.contains(char::is_control);
        if !is_plain || !(1..=USER_LEN_MAX).contains(&user.len()) {
            return Err(SetLimitError::User(truncated(user)).into());
        }
        let mut limits = self.limits.clone();
        let previous = limits.users.remove(user).unwrap_or_default();
        if let Some(limit) = request.limit {
            if limit == UserLimit::default() {
                return Err(SetLimitError::NoAmounts.into());
            }
            self.require_planner()?;
            limits.users.insert(user.clone(), limit.or(previous));
        }
        self.replace_limits(limits, format!("the limit of user {user} has changed"))
    }

    fn require_planner(&self) -> Result<(), SetLimitError> {
        (self.allocator.plan_settings().map(|_| ())).ok_or(SetLimitError::NoPlanner)
    }

    fn replace_limits(
        &mut self,
        limits: UsageLimits,
        event: String,
    ) -> Result<UsageLimits, MasterRequestError> {
        let value = limits.encode_to_vec();
        if value.len() > ENCODED_LEN_MAX {
            return Err(SetLimitError::TooMany.into());
        }
        self.on_store_commit(allot::StoreCommitRequest {
            namespace: NAMESPACE.to_owned(),
            operations: vec![allot::StoreOperation {
                key: KEY.to_owned(),
                value: (!value.is_empty()).then(|| value.into()),
                ..Default::default()
            }],
        })?;
        self.limits.clone_from(&limits);
        self.out
            .publish("limit-changed", EventSubject::default(), event);
        self.demand.on_roles_changed();
        self.offers.request_round();
        Ok(limits)
    }

    /// Makes a task, or the tasks of a group, end at their role's longest run time. The limit thus
    /// also holds for frameworks that do not know of it.
    pub(in crate::core) fn limit_run_time(
        &self,
        framework: &FrameworkId,
        accepted: &AcceptedResources,
        tasks: &mut [mesos::TaskInfo],
    ) -> Result<(), RunTimeExceeded> {
        let Some(limit) = self.limits.max_run_time(&accepted.role) else {
            return Ok(());
        };
        let is_exempt = |task: &mesos::TaskInfo| {
            policy::is_movable(task) || run_time(task) == Some(RunTime::Unlimited)
        };
        let is_protected = self.demand.protects_unlabelled(framework)
            && tasks.iter().all(|task| run_time(task).is_none());
        if is_protected || tasks.iter().any(is_exempt) {
            return Ok(());
        }
        for task in tasks {
            let kill_after = task
                .max_completion_time
                .get_or_insert_with(|| convert::duration_to_wire(limit.time));
            let kill_after = Duration::from_nanos(kill_after.nanoseconds.try_into().unwrap_or(0));
            limit.check(kill_after)?;
            let implied = TaskPolicy {
                run_time: RunTime::AtMost(kill_after),
                ..TaskPolicy::default()
            };
            if let Some(RunTime::AtMost(declared)) = run_time(task) {
                limit.check(declared)?;
            } else if self.check_lifetime(&accepted.agent, Some(&implied)).is_ok() {
                // On an agent that leaves sooner, the label would get the task dropped. The last
                // label with a key is the one that counts.
                task.labels
                    .get_or_insert_default()
                    .labels
                    .push(mesos::Label {
                        key: policy::RUN_TIME.to_owned(),
                        value: Some(implied.run_time.text()),
                    });
            }
        }
        Ok(())
    }
}

/// The run time in a task's policy, if it has a valid one.
fn run_time(task: &mesos::TaskInfo) -> Option<RunTime> {
    Some(TaskPolicy::read(task).ok()??.run_time)
}
