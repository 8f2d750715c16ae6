//! Authorization of the calls that frameworks and agents send on their streams.
//!
//! The caller's identity is attached to the stream. What it may launch, and as which user, is
//! checked for each call. A call that lacks a permission is forwarded with the denial message in
//! it, and the core rejects it. A stream ends when its caller loses access.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};

use allotment_proto::mesos::offer::operation::Type as Operation;
use allotment_proto::mesos::{ExecutorInfo, FrameworkInfo, TaskInfo};
use allotment_proto::scheduler;
use allotment_proto::scheduler::call::RejectedTask;
use allotment_security::{Caller, Denied, Object, PrincipalKind, Right};

use super::gate::AuthenticatedCall;

/// Checks a call against the caller's current permissions, and returns it as the core should
/// receive it.
///
/// Changes and denials go to the audit log. With `per_task`, a task that is denied does not affect
/// the others of its call.
pub(in super::super) fn admit(
    stream: &AuthenticatedCall,
    call: scheduler::Call,
    per_task: bool,
) -> scheduler::Call {
    stream.with_current(|caller| {
        let mut call = with_denials(caller, call);
        let is_denied = call.denied.is_some();
        if per_task && !call.rejected_tasks.is_empty() {
            call.denied = None;
        }
        // The launches of a shared framework follow from requests that it has audited itself.
        let is_shared =
            caller.kind() != Some(PrincipalKind::User) && caller.can(Right::Run, Object::Cluster);
        let is_audited = is_denied || !is_shared || call.subscribe.is_some();
        if caller.is_limited() && is_audited {
            let rejected = call.rejected_tasks.iter();
            let rejected: BTreeMap<String, &String> = rejected
                .map(|task| (format!("task {}", task.task_id), &task.message))
                .collect();
            for object in audited_objects(&call) {
                let reason = call
                    .denied
                    .as_ref()
                    .or_else(|| rejected.get(&object).copied());
                let outcome = reason.map(|reason| format!("denied: {reason}"));
                let name = format!("Scheduler/{}", call.r#type().as_str_name());
                stream.record(name, object, outcome.unwrap_or_else(|| "ok".to_owned()));
            }
        }
        call
    })
}

/// The objects that a call changes. Empty if it only declines offers or acknowledges.
fn audited_objects(call: &scheduler::Call) -> Vec<String> {
    let subscribe = call.subscribe.iter().map(|call| &call.framework_info);
    let described = subscribe.chain(
        call.update_framework
            .iter()
            .map(|call| &call.framework_info),
    );
    let mut objects: Vec<String> = described
        .map(|info| {
            format!(
                "framework {} in {} as {}",
                info.name,
                roles(info).join(","),
                info.user
            )
        })
        .collect();
    for operation in call.accept.iter().flat_map(|accept| &accept.operations) {
        let single = operation
            .launch
            .iter()
            .flat_map(|launch| &launch.task_infos);
        let grouped = operation
            .launch_group
            .iter()
            .flat_map(|group| &group.task_group.tasks);
        objects.extend(
            single
                .chain(grouped)
                .map(|task| format!("task {}", task.task_id.value)),
        );
        if !matches!(
            operation.r#type(),
            Operation::Launch | Operation::LaunchGroup
        ) {
            objects.push(format!("operation {}", operation.r#type().as_str_name()));
        }
    }
    objects.extend(
        call.kill
            .iter()
            .map(|kill| format!("task {}", kill.task_id.value)),
    );
    objects.extend(
        call.declaration
            .iter()
            .map(|declared| format!("zone {:.253}", declared.zone)),
    );
    if call.r#type() == scheduler::call::Type::Teardown {
        objects.extend(
            call.framework_id
                .iter()
                .map(|id| format!("framework {}", id.value)),
        );
    }
    objects
}

/// The roles that a framework subscribes to; `*` if it names none in either `role` or `roles`.
fn roles(info: &FrameworkInfo) -> Vec<&str> {
    use allotment_proto::mesos::framework_info::capability::Type;
    let is_multi_role = info
        .capabilities
        .iter()
        .any(|c| c.r#type() == Type::MultiRole);
    let legacy_role =
        (info.role.is_some() || !is_multi_role && info.roles.is_empty()).then(|| info.role());
    info.roles
        .iter()
        .map(String::as_str)
        .chain(legacy_role)
        .collect()
}

/// Replaces the call's `denied` and `rejected_tasks` by the results of authorizing it.
fn with_denials(caller: &Caller, mut call: scheduler::Call) -> scheduler::Call {
    call.denied = None;
    call.rejected_tasks.clear();
    if caller.is_limited() {
        let checked = authorize_call(caller, &mut call);
        call.denied = checked.err().map(|reason| reason.to_string());
    }
    call
}

fn authorize_call(caller: &Caller, call: &mut scheduler::Call) -> Result<(), Denied> {
    if let Some(subscribe) = &mut call.subscribe {
        authorize_framework_info(caller, &mut subscribe.framework_info)?;
    }
    if let Some(update) = &mut call.update_framework {
        authorize_framework_info(caller, &mut update.framework_info)?;
    }
    if call.declaration.is_some() {
        caller.may(Right::Run, Object::Cluster)?;
    }
    let operations = call.accept.iter().flat_map(|accept| &accept.operations);
    for operation in operations {
        let (executor, tasks) = match operation.r#type() {
            Operation::Launch => (None, operation.launch.as_ref().map(|l| &l.task_infos)),
            Operation::LaunchGroup => {
                let group = operation.launch_group.as_ref();
                let executor = group.map(|group| &group.executor);
                (executor, group.map(|group| &group.task_group.tasks))
            }
            _ => continue,
        };
        for task in tasks.into_iter().flatten() {
            if let Err(error) = may_launch(caller, task, executor) {
                call.rejected_tasks.push(RejectedTask {
                    task_id: task.task_id.value.clone(),
                    message: error.to_string(),
                    unauthorized: true,
                });
            }
        }
    }
    let first = call.rejected_tasks.first();
    first.map_or(Ok(()), |task| Err(Denied::because(&task.message)))
}

/// Checks that the caller may run as each user that the task's commands name. `group` is the
/// executor of the task's group.
fn may_launch(
    caller: &Caller,
    task: &TaskInfo,
    group: Option<&ExecutorInfo>,
) -> Result<(), Denied> {
    let executors = task.executor.as_deref().into_iter().chain(group);
    let commands = executors.filter_map(|executor| executor.command.as_ref());
    // A command that names no user has the framework's, which was checked when it subscribed.
    let unnamed = FrameworkInfo::default();
    (task.command.iter().chain(commands))
        .filter_map(|command| command.effective_host_user(&unnamed))
        .try_for_each(|user| caller.may_run_as(user))
}

/// Authorizes the principal, roles and user in a `FrameworkInfo`, and sets its principal to the
/// caller.
fn authorize_framework_info(caller: &Caller, info: &mut FrameworkInfo) -> Result<(), Denied> {
    if let Some(name) = caller.name() {
        let named = info.principal.as_deref().filter(|named| !named.is_empty());
        if let Some(other) = named.filter(|named| *named != name) {
            let truncated: String = other.chars().take(100).collect();
            return Err(Denied::because(format!(
                "the framework specifies principal {truncated:?}, but the caller is {caller}; omit \
                 `principal`, or log in as that principal"
            )));
        }
        info.principal = Some(name.to_owned());
    }
    for role in roles(info) {
        caller.may(Right::Run, Object::Role(role))?;
    }
    caller.may_run_as(&info.user)
}

/// The `FrameworkInfo` that was authorized at subscription. It must stay authorized while the
/// framework is connected.
#[derive(Debug, Default)]
pub(in super::super) struct AuthorizedSubscription {
    info: Mutex<Option<FrameworkInfo>>,
    /// Taken from the first call. The core rejects a second SUBSCRIBE.
    has_mesos_semantics: OnceLock<bool>,
}

impl AuthorizedSubscription {
    /// Records the `FrameworkInfo` of a call that was admitted.
    pub(in super::super) fn record(&self, call: &scheduler::Call) {
        self.has_mesos_semantics
            .get_or_init(|| call.mesos_semantics());
        let subscribe = call.subscribe.as_ref().map(|call| &call.framework_info);
        let info = subscribe.or_else(|| Some(&call.update_framework.as_ref()?.framework_info));
        if let (Some(info), None, Ok(mut authorized)) = (info, &call.denied, self.info.lock()) {
            *authorized = Some(info.clone());
        }
    }

    pub(in super::super) fn has_mesos_semantics(&self) -> bool {
        self.has_mesos_semantics.get() == Some(&true)
    }

    /// Reads the framework's description. Returns `None` before it subscribes.
    pub(in super::super) fn with_info<T>(
        &self,
        read: impl FnOnce(&FrameworkInfo) -> T,
    ) -> Option<T> {
        self.info.lock().ok()?.as_ref().map(read)
    }

    /// Whether the caller could still subscribe in the same way.
    pub(in super::super) fn allows(&self, caller: &Caller) -> Result<(), Denied> {
        caller.may(Right::Run, Object::Something)?;
        let authorized = self
            .info
            .lock()
            .ok()
            .and_then(|authorized| authorized.clone());
        authorized.map_or(Ok(()), |mut info| {
            authorize_framework_info(caller, &mut info)
        })
    }
}

#[cfg(test)]
mod tests {
    use allotment_proto::mesos;
    use allotment_proto::scheduler::call;

    use super::*;

    fn caller(rights: &[&str]) -> Caller {
        let rights = rights.iter().map(|right| right.parse().unwrap());
        Caller::new(PrincipalKind::User, "alice", rights.collect())
    }

    fn subscribe(role: &str, user: &str, principal: Option<&str>) -> scheduler::Call {
        scheduler::Call {
            subscribe: Some(Box::new(call::Subscribe {
                framework_info: FrameworkInfo {
                    user: user.to_owned(),
                    roles: vec![role.to_owned()],
                    principal: principal.map(ToOwned::to_owned),
                    ..FrameworkInfo::default()
                },
                ..call::Subscribe::default()
            })),
            denied: Some("from outside".to_owned()),
            ..scheduler::Call::default()
        }
    }

    #[test]
    fn a_framework_is_limited_to_its_callers_principal_roles_and_users() {
        let alice = caller(&["run:eng", "as:hadoop"]);
        let good = with_denials(&alice, subscribe("eng/web", "hadoop", None));
        assert_eq!(good.denied, None);
        let info = &good.subscribe.as_ref().unwrap().framework_info;
        assert_eq!(info.principal.as_deref(), Some("alice"));
        for (call, missing) in [
            (subscribe("ops", "alice", None), "run:ops"),
            (subscribe("eng", "root", None), "as:root"),
            (subscribe("eng", "alice", Some("bob")), "bob"),
        ] {
            let denied = with_denials(&alice, call).denied.unwrap();
            assert!(denied.contains(missing), "{denied}");
        }
        let anybody = with_denials(&Caller::anybody(), subscribe("ops", "root", Some("bob")));
        assert_eq!(anybody.denied, None);
    }

    #[test]
    fn declaring_services_needs_run_on_the_whole_cluster() {
        let call = scheduler::Call {
            declaration: Some(Box::default()),
            ..scheduler::Call::default()
        };
        assert!(
            with_denials(&caller(&["run:eng"]), call.clone())
                .denied
                .is_some()
        );
        assert_eq!(with_denials(&caller(&["run"]), call).denied, None);
    }

    #[test]
    fn a_task_of_another_user_is_rejected_with_its_call() {
        let task = mesos::TaskInfo {
            command: Some(mesos::CommandInfo {
                user: Some("root".to_owned()),
                ..mesos::CommandInfo::default()
            }),
            ..mesos::TaskInfo::default()
        };
        let launch = mesos::offer::Operation {
            r#type: Some(Operation::Launch.into()),
            launch: Some(mesos::offer::operation::Launch {
                task_infos: vec![task],
            }),
            ..mesos::offer::Operation::default()
        };
        let accept = scheduler::Call {
            accept: Some(call::Accept {
                operations: vec![launch],
                ..call::Accept::default()
            }),
            ..scheduler::Call::default()
        };
        let denied = with_denials(&caller(&["run"]), accept.clone())
            .denied
            .unwrap();
        assert!(denied.contains("as:root"), "{denied}");
        assert_eq!(with_denials(&caller(&["run", "as:*"]), accept).denied, None);
    }
}
