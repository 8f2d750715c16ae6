//! Usage limits: their changes, and the longest run time of launched tasks. The batch queue enforces
//! the limits of users.
//!
//! They are one value in a reserved namespace of the store, because an older master exits on an
//! unknown registry record.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_proto::limits::{RunTimeExceeded, UsageLimits, UserLimit, time_text};
use allotment_proto::policy::{self, RunTime, TaskPolicy};
use allotment_proto::{allot, convert, mesos};
use allotment_types::role::RoleError;
use allotment_types::{FrameworkId, Role};
use bytes::Bytes;
use prost::Message as _;

use crate::internal::core::frameworks::accept::AcceptedResources;
use crate::internal::core::output::EventSubject;
use crate::internal::core::store::RegistryKvStore;
use crate::internal::core::text::truncated;
use crate::internal::core::{MasterCore, MasterReply, MasterRequest, MasterRequestError};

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

/// The usage limits as they are in the store. To change them, send [`Self::read`] to the master, and
/// then the commit that a setter returns. It conflicts if the limits have changed in between.
#[derive(Debug, Default)]
pub struct StoredLimits {
    limits: UsageLimits,
    version: u64,
}

impl StoredLimits {
    /// The request whose reply [`Self::from_reply`] takes.
    pub fn read() -> MasterRequest {
        MasterRequest::StoreList(allot::StoreListRequest {
            namespace: NAMESPACE.to_owned(),
            prefix: KEY.to_owned(),
        })
    }

    /// `None` if the reply belongs to another request.
    pub fn from_reply(reply: &MasterReply) -> Option<Self> {
        let MasterReply::Entries(entries) = reply else {
            return None;
        };
        let stored = entries.first().map(|(_, entry)| Self {
            limits: decode(Some(&entry.value)),
            version: entry.version,
        });
        Some(stored.unwrap_or_default())
    }

    /// The limits, with the changes of the setters.
    pub fn into_limits(self) -> UsageLimits {
        self.limits
    }

    /// Sets or removes a role's longest run time.
    ///
    /// # Errors
    /// The role or the time is invalid, or there would be too many limits.
    pub fn set_max_run_time(
        &mut self,
        request: &allot::SetMaxRunTimeRequest,
    ) -> Result<MasterRequest, MasterRequestError> {
        let role = Role::parse(&request.role).map_err(SetLimitError::from)?;
        match request.seconds {
            Some(0) => return Err(SetLimitError::ZeroTime.into()),
            Some(seconds) => (self.limits.max_run_seconds).insert(role.to_string(), seconds),
            None => self.limits.max_run_seconds.remove(role.as_str()),
        };
        self.commit()
    }

    /// Changes or removes a user's limit.
    ///
    /// # Errors
    /// The user's name is invalid, the limit is empty, or there would be too many limits.
    pub fn set_user_limit(
        &mut self,
        request: &allot::SetUserLimitRequest,
    ) -> Result<MasterRequest, MasterRequestError> {
        let user = &request.user;
        let is_plain = user.trim() == user && !user.contains(char::is_control);
        if !is_plain || !(1..=USER_LEN_MAX).contains(&user.len()) {
            return Err(SetLimitError::User(truncated(user)).into());
        }
        if request.limit == Some(UserLimit::default()) {
            return Err(SetLimitError::NoAmounts.into());
        }
        let previous = self.limits.users.remove(user).unwrap_or_default();
        if let Some(limit) = request.limit {
            self.limits.users.insert(user.clone(), limit.or(previous));
        }
        self.commit()
    }

    fn commit(&self) -> Result<MasterRequest, MasterRequestError> {
        let value = self.limits.encode_to_vec();
        if value.len() > ENCODED_LEN_MAX {
            return Err(SetLimitError::TooMany.into());
        }
        Ok(MasterRequest::StoreCommit(allot::StoreCommitRequest {
            namespace: NAMESPACE.to_owned(),
            operations: vec![allot::StoreOperation {
                key: KEY.to_owned(),
                value: (!value.is_empty()).then(|| value.into()),
                expected_version: Some(self.version),
                lease_ms: None,
            }],
        }))
    }
}

fn decode(value: Option<&Bytes>) -> UsageLimits {
    let limits = value.and_then(|value| UsageLimits::decode(&**value).ok());
    limits.unwrap_or_default()
}

pub(in crate::internal::core) fn restore(store: &RegistryKvStore) -> UsageLimits {
    decode(store.entries(NAMESPACE).get(KEY).map(|it| &it.value))
}

/// The names whose values differ, each with its new value.
fn changes<'a, T: PartialEq>(
    old: &'a BTreeMap<String, T>,
    new: &'a BTreeMap<String, T>,
) -> impl Iterator<Item = (&'a String, Option<&'a T>)> {
    let added = new.keys().filter(|name| !old.contains_key(*name));
    let names = old.keys().chain(added);
    (names.map(|name| (name, new.get(name)))).filter(|(name, value)| old.get(*name) != *value)
}

impl MasterCore {
    /// Performs a commit of [`StoredLimits`].
    pub(in crate::internal::core) fn commit_limits(
        &mut self,
        request: allot::StoreCommitRequest,
    ) -> Result<u64, MasterRequestError> {
        let new = decode(request.operations.first().and_then(|it| it.value.as_ref()));
        let times = changes(&self.limits.max_run_seconds, &new.max_run_seconds);
        let times = times.map(|(role, seconds)| {
            let time = seconds.map(|seconds| time_text(Duration::from_secs((*seconds).into())));
            let time = time.as_deref().unwrap_or("removed");
            let event = format!("the longest run time of role {role} is {time}");
            (event, seconds.is_some())
        });
        let users = changes(&self.limits.users, &new.users).map(|(user, limit)| {
            let event = format!("the limit of user {user} has changed");
            (event, limit.is_some())
        });
        let events = Vec::from_iter(times.chain(users));
        if self.allocator.plan_settings().is_none() && events.iter().any(|(_, is_set)| *is_set) {
            return Err(SetLimitError::NoPlanner.into());
        }
        let version = self.on_store_commit(request)?;
        self.limits = new;
        for (event, _) in events {
            self.out
                .publish("limit-changed", EventSubject::default(), event);
        }
        self.demand.on_roles_changed();
        self.offers.request_round();
        Ok(version)
    }

    /// Makes a task, or the tasks of a group, end at their role's longest run time. The limit thus
    /// also holds for frameworks that do not know of it.
    pub(in crate::internal::core) fn limit_run_time(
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
