//! A team's Unix account and permissions, and access to a task through the object that it belongs to.

use crate::accounts::DYNAMIC_PREFIX;
use crate::internal::is_of_named_function;
use crate::rights::{Caller, Denied, Grant, Object, Right, Scope};

/// The store namespace of `allot stack`, which all teams share. Its keys are `TABLE/TEAM/...`.
pub const STACKS_NAMESPACE: &str = "allotment/stacks";

/// Ends the app's part of a task id that Marathon or *services* made.
const INSTANCE_MARK: &str = ".instance-";

/// The Unix account of the team that a role (`eng/web`) or an app (`/eng/web`) belongs to.
pub fn account(path: &str) -> String {
    format!("{DYNAMIC_PREFIX}{}", top_segment(path))
}

fn top_segment(path: &str) -> &str {
    let path = path.trim_start_matches('/');
    path.split_once('/').map_or(path, |(top, _)| top)
}

/// The permissions that make a member of a team: its role, and its path for apps and secrets.
pub fn grants(team: &str) -> [Grant; 2] {
    [
        Grant::Do(Right::Run, Scope::Role(team.to_owned())),
        Grant::Do(Right::Run, Scope::App(format!("/{team}"))),
    ]
}

/// The app that a task id names: `/eng/web` for `eng_web.instance-UUID._app.1`.
///
/// Any framework can choose such an id, but that only opens its own task to the app's users.
pub fn app_of_task(id: &str) -> Option<String> {
    let (app, _) = id.rsplit_once(INSTANCE_MARK)?;
    Some(format!("/{}", app.replace('_', "/")))
}

/// The role, app and owner of a task, as far as they are known.
#[derive(Debug, Clone, Copy, Default)]
pub struct TaskScope<'a> {
    /// The role that it runs in.
    pub role: Option<&'a str>,
    /// The app or pod that it is an instance of.
    pub app: Option<&'a str>,
    /// The user who submitted it.
    pub owner: Option<&'a str>,
}

impl Caller {
    pub(crate) fn may_use_team_account(&self, user: &str) -> bool {
        let Some(team) = user.strip_prefix(DYNAMIC_PREFIX) else {
            return false;
        };
        self.grants().iter().any(|grant| match grant {
            Grant::Do(right, _) if *right < Right::Run => false,
            Grant::Do(_, Scope::Cluster) => true,
            Grant::Do(_, Scope::Role(path) | Scope::App(path)) => top_segment(path) == team,
            Grant::RunAs(_) => false,
        })
    }

    /// Whether the caller has `right` for a task: in its role, for its app, or as its owner. In place
    /// of `run`, the task of another owner needs `operate`.
    pub fn can_access(&self, right: Right, task: TaskScope<'_>) -> bool {
        let is_owner = task.owner.is_some() && task.owner == self.name();
        let in_role = match right {
            Right::Run if task.owner.is_some() && task.app.is_none() => Right::Operate,
            right => right,
        };
        self.can(in_role, task.role.map_or(Object::Cluster, Object::Role))
            || task
                .app
                .is_some_and(|app| self.can(right, Object::App(app)))
            || (is_owner && self.can(right, Object::Something))
    }

    /// Like `can_access`, for a task that the master lists. The app is derived from the task id.
    pub fn can_access_task(&self, right: Right, id: &str, role: &str, owner: Option<&str>) -> bool {
        if right != Right::Run && self.can(right, Object::Role(role)) {
            return true;
        }
        let app = app_of_task(id);
        let task = TaskScope {
            role: Some(role),
            app: app.as_deref(),
            owner: owner.filter(|_| right != Right::Run || !is_of_named_function(id)),
        };
        self.can_access(right, task)
    }

    /// Like [`Self::can_access`], with an error message for a denial.
    ///
    /// # Errors
    /// Names the narrowest permission that would be enough.
    pub fn may_access(&self, right: Right, task: TaskScope<'_>) -> Result<(), Denied> {
        if self.can_access(right, task) {
            return Ok(());
        }
        match (task.app, task.owner, task.role) {
            _ if self.name().is_none() => self.may(right, Object::Cluster),
            (Some(app), ..) => self.may(right, Object::App(app)),
            (None, None, Some(role)) if role != "*" => self.may(right, Object::Role(role)),
            _ => Err(Denied::because(format!(
                "{self} lacks the permission {} for this task, which belongs to another user or \
                 is no longer known; ask its owner or an operator",
                right.as_str()
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PrincipalKind;

    fn user(name: &str, grants: &str) -> Caller {
        let grants = grants.split(' ').map(|grant| grant.parse().unwrap());
        Caller::new(PrincipalKind::User, name, grants.collect())
    }

    #[test]
    fn a_team_account_is_for_those_who_run_in_the_team() {
        let eng = account("/eng/web");
        assert_eq!(eng, "allot-team-eng");
        for grants in ["run:eng", "run:/eng/web", "operate:eng/ci", "run"] {
            assert_eq!(user("user1", grants).may_run_as(&eng), Ok(()), "{grants}");
        }
        for grants in ["view:eng", "run:/engine", "run:data/eng"] {
            assert!(user("user1", grants).may_run_as(&eng).is_err(), "{grants}");
        }
        for name in ["allot", "allot-task", "allot-team-eng", "0", "+0", "root:x"] {
            assert!(user(name, "run:data").may_run_as(name).is_err(), "{name}");
        }
    }

    #[test]
    fn permission_on_an_app_or_job_covers_its_tasks() {
        let id = "eng_web.instance-c6b2d4ec-5b5f-4b5a-9d3f-1f7d1a2b3c4d._app.1";
        let can =
            |grants, id, owner| user("user1", grants).can_access_task(Right::Run, id, "*", owner);
        assert!(can("run:/eng", id, None));
        assert!(!can("run:/eng/db view:/eng", id, None));
        assert!(can("run:/batch", "job.1", Some("user1")));
        assert!(!can("run:/batch", "job.1", Some("user2")));
        assert!(!can("view", "job.1", Some("user1")));
    }

    #[test]
    fn a_teammate_sees_a_users_task_and_only_an_operator_can_act_on_it() {
        let can = |grants, right, id| {
            user("user2", grants).can_access_task(right, id, "eng", Some("user1"))
        };
        for id in ["7.0.1-0badcafe", "run-sh.77", "function.map-1.2.private"] {
            assert!(can("run:eng", Right::View, id) && can("operate:eng", Right::Run, id));
            assert!(
                !can("run:eng", Right::Run, id) && !can("run", Right::Run, id),
                "{id}"
            );
            assert!(crate::internal::is_of_a_user(id), "{id}");
        }
        assert!(can("run:eng", Right::Run, "function.resize.2"));
        assert!(can("run:eng", Right::Run, "eng_web.instance-1._app.1"));
    }

    #[test]
    fn no_denial_advises_a_cluster_wide_permission() {
        let caller = user("user1", "run:data");
        let app = TaskScope {
            role: Some("*"),
            app: Some("/eng/web"),
            owner: None,
        };
        let denied = caller.may_access(Right::Run, app).unwrap_err().to_string();
        assert!(denied.contains("grant user1 run:/eng/web`"), "{denied}");
        for denied in [
            caller.may_access(Right::Run, TaskScope::default()),
            caller.may(Right::Run, Object::Role("*")),
            caller.may_run_as("allot"),
            caller.may_run_as("root"),
        ] {
            let denied = denied.unwrap_err().to_string();
            assert!(!denied.contains("allot user grant"), "{denied}");
        }
    }
}
