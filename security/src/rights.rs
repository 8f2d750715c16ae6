//! Permissions, and the error message for a denial.
//!
//! There are four permissions, each of which includes those before it: *view*, *run*, *operate*,
//! *administer*. Each is granted for the cluster, for a role and its subroles (`run:eng`), or for
//! an app and everything below it (`run:/shop`). Unix users are granted separately (`as:hadoop`),
//! because running as a user gives access to that user's files.
//!
//! A `Right` is a level of permission, and a `Grant` is a permission that a principal has.

use std::fmt;
use std::str::FromStr;

use crate::identity::{Identity, PrincipalKind};

/// The name of every unauthenticated caller.
pub const ANONYMOUS: &str = "anonymous";

/// A level of permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// View objects and their state.
    View,
    /// Start and stop workloads, enter their containers, and read their output.
    Run,
    /// Manage machines and shares.
    Operate,
    /// Manage masters and permissions.
    Administer,
}

impl Right {
    const ALL: [Self; 4] = [Self::View, Self::Run, Self::Operate, Self::Administer];

    /// The permission's name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::View => "view",
            Self::Run => "run",
            Self::Operate => "operate",
            Self::Administer => "administer",
        }
    }
}

/// The scope in which a permission applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The whole cluster.
    Cluster,
    /// A role and its subroles.
    Role(String),
    /// An app or group of services and everything below it, such as `/shop`.
    App(String),
}

/// A permission granted to a principal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Grant {
    /// A permission with its scope.
    Do(Right, Scope),
    /// Run tasks as this Unix user. `*` means any user.
    RunAs(String),
}

/// The object of a permission check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Object<'a> {
    /// The whole cluster.
    Cluster,
    /// A role.
    Role(&'a str),
    /// An app or group of services, by its whole path.
    App(&'a str),
    /// Any object on which the caller has the permission. The response must show only such objects.
    Something,
}

/// Whether `path` is `ancestor` or lies below it. Whole segments count: `/web` is not above
/// `/web2`.
fn is_within(path: &str, ancestor: &str) -> bool {
    let rest = path.strip_prefix(ancestor.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl Grant {
    fn covers(&self, right: Right, object: Object<'_>) -> bool {
        let Self::Do(granted, scope) = self else {
            return false;
        };
        *granted >= right
            && match (scope, object) {
                (Scope::Cluster, _) | (_, Object::Something) => true,
                (Scope::Role(ancestor), Object::Role(role)) => is_within(role, ancestor),
                (Scope::App(ancestor), Object::App(app)) => is_within(app, ancestor),
                (Scope::Role(_) | Scope::App(_), _) => false,
            }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Do(right, Scope::Cluster) => f.write_str(right.as_str()),
            Self::Do(right, Scope::Role(scope_name) | Scope::App(scope_name)) => {
                write!(f, "{}:{scope_name}", right.as_str())
            }
            Self::RunAs(user) => write!(f, "as:{user}"),
        }
    }
}

impl FromStr for Grant {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            let truncated: String = text.chars().take(100).collect();
            format!(
                "{truncated:?} is not a permission; give view, run, operate or administer, alone or \
                 for a role (run:eng) or an app (run:/shop), or a Unix user to run tasks as \
                 (as:hadoop)"
            )
        };
        let text = text.trim();
        let (word, scope_name) = match text.split_once(':') {
            Some((_, "")) => return Err(invalid()),
            Some((word, scope_name)) => (word, Some(scope_name)),
            None => (text, None),
        };
        if scope_name.is_some_and(|scope_name| {
            scope_name.len() > 1024 || scope_name.chars().any(|c| c.is_control() || c == ' ')
        }) {
            return Err(invalid());
        }
        if word.eq_ignore_ascii_case("as") {
            return scope_name
                .map(|user| Self::RunAs(user.to_owned()))
                .ok_or_else(invalid);
        }
        let mut rights = Right::ALL.into_iter();
        let right = rights.find(|right| word.eq_ignore_ascii_case(right.as_str()));
        let scope = match scope_name {
            None | Some("*" | "/") => Scope::Cluster,
            Some(app) if app.starts_with('/') => Scope::App(app.trim_end_matches('/').to_owned()),
            Some(role) => {
                let role = allotment_types::Role::parse(role).map_err(|error| error.to_string())?;
                Scope::Role(role.as_str().to_owned())
            }
        };
        Ok(Self::Do(right.ok_or_else(invalid)?, scope))
    }
}

/// The caller of a request, with its identity and permissions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The caller's kind and name. `None` if the caller is anonymous.
    identity: Option<(PrincipalKind, String)>,
    /// `None` if permissions are not checked.
    grants: Option<Vec<Grant>>,
}

/// The reason why a caller was denied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Denied(String);

impl Denied {
    /// A denial for a reason other than a missing permission.
    pub fn because(message: impl Into<String>) -> Self {
        Self(message.into())
    }
}

impl Caller {
    /// An unrestricted caller, for a cluster that is not secured and checks no permissions.
    pub const fn anybody() -> Self {
        Self {
            identity: None,
            grants: None,
        }
    }

    /// An unauthenticated caller, with the permissions of all anonymous callers.
    pub const fn anonymous(grants: Vec<Grant>) -> Self {
        Self {
            identity: None,
            grants: Some(grants),
        }
    }

    /// An authenticated caller.
    pub fn new(kind: PrincipalKind, name: impl Into<String>, grants: Vec<Grant>) -> Self {
        Self {
            identity: Some((kind, name.into())),
            grants: Some(grants),
        }
    }

    /// A caller authenticated by a certificate.
    pub fn of(identity: &Identity, grants: Vec<Grant>) -> Self {
        Self::new(identity.kind, identity.principal(), grants)
    }

    /// Whether permissions are checked.
    pub const fn is_limited(&self) -> bool {
        self.grants.is_some()
    }

    /// The caller's kind, if authenticated.
    pub fn kind(&self) -> Option<PrincipalKind> {
        self.identity.as_ref().map(|(kind, _)| *kind)
    }

    /// The caller's name, if authenticated.
    pub fn name(&self) -> Option<&str> {
        self.identity.as_ref().map(|(_, name)| name.as_str())
    }

    /// The caller's permissions.
    pub fn grants(&self) -> &[Grant] {
        self.grants.as_deref().unwrap_or_default()
    }

    /// Whether the caller has this permission on the object.
    pub fn can(&self, right: Right, object: Object<'_>) -> bool {
        let Some(grants) = &self.grants else {
            return true;
        };
        grants.iter().any(|grant| grant.covers(right, object))
    }

    /// Like `can`, with an error message for a denial.
    ///
    /// # Errors
    /// A message that names the missing permission and who can grant it.
    pub fn may(&self, right: Right, object: Object<'_>) -> Result<(), Denied> {
        if self.can(right, object) {
            return Ok(());
        }
        let missing = match object {
            // A grant for `*` would be one for the whole cluster.
            Object::Role("*") => return Err(self.missing_default_role(right)),
            Object::Cluster | Object::Something => right.as_str().to_owned(),
            Object::Role(scope_name) | Object::App(scope_name) => {
                format!("{}:{scope_name}", right.as_str())
            }
        };
        Err(self.missing_permission(&missing))
    }

    /// Whether the caller may run tasks as this Unix user. Their own name and their team's account
    /// need no grant, and an administrator may run as any user.
    ///
    /// # Errors
    /// A message that names the missing permission and who can grant it.
    pub fn may_run_as(&self, user: &str) -> Result<(), Denied> {
        let granted =
            |grant: &Grant| matches!(grant, Grant::RunAs(as_) if as_ == user || as_ == "*");
        // Agents interpret `1000` and `root:x` as other users than an account with that literal
        // name.
        let is_reserved = ["root", "allot"].contains(&user)
            || user.starts_with("allot-")
            || user.contains(':')
            || user.parse::<u32>().is_ok();
        if self.can(Right::Administer, Object::Cluster)
            || (!is_reserved && self.name() == Some(user))
            || self.may_use_team_account(user)
            || self.grants().iter().any(granted)
        {
            return Ok(());
        }
        if ["root", "allot", "allot-task", "*"].contains(&user) {
            return Err(Denied(format!(
                "{self} lacks the permission as:{user}, which is meant for administrators; use \
                 your own Unix user instead"
            )));
        }
        Err(self.missing_permission(&format!("as:{user}")))
    }

    /// Whether the caller has lost a permission that `earlier` had.
    pub fn has_less_than(&self, earlier: &Self) -> bool {
        let is_kept = |grant: &Grant| self.grants().contains(grant);
        self.is_limited() && !earlier.grants().iter().all(is_kept)
    }

    /// The roles in which the caller was granted `run` or more by name.
    pub fn roles(&self) -> impl Iterator<Item = &str> {
        self.grants().iter().filter_map(|grant| match grant {
            Grant::Do(right, Scope::Role(role)) if *right >= Right::Run => Some(role.as_str()),
            _ => None,
        })
    }

    fn missing_default_role(&self, right: Right) -> Denied {
        if self.identity.is_none() {
            return self.missing_permission(right.as_str());
        }
        let roles: Vec<&str> = self.roles().collect();
        let fix = match roles.as_slice() {
            [] => "ask an administrator to add you to a team with `allot team add`".to_owned(),
            roles => format!(
                "select one of your roles ({}) with --role",
                roles.join(", ")
            ),
        };
        let right = right.as_str();
        Denied(format!(
            "{self} lacks the permission {right} in the default role `*`; {fix}"
        ))
    }

    fn missing_permission(&self, missing: &str) -> Denied {
        Denied(match &self.identity {
            Some((kind, name)) => format!(
                "{kind} {name} lacks the permission {missing}; an administrator can grant it \
                 with `allot user grant {name} {missing}`"
            ),
            None => format!(
                "authentication required (permission `{missing}`); log in with `allot login \
                 TOKEN`, using a token that an administrator creates with `allot user add`"
            ),
        })
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.identity {
            Some((kind, name)) => write!(f, "{kind} {name}"),
            None => f.write_str(ANONYMOUS),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alice(grants: &str) -> Caller {
        let grants = grants.split(' ').map(|grant| grant.parse().unwrap());
        Caller::new(PrincipalKind::User, "alice", grants.collect())
    }

    #[test]
    fn a_permission_covers_whole_segments_below_and_includes_lower_levels() {
        let alice = alice("run:eng run:/shop view");
        assert!(alice.can(Right::Run, Object::Role("eng")));
        assert!(alice.can(Right::View, Object::Role("eng/web")));
        assert!(alice.can(Right::Run, Object::App("/shop/cart")));
        assert!(alice.can(Right::View, Object::Cluster));
        for (right, object) in [
            (Right::Run, Object::Role("engine")),
            (Right::Run, Object::App("/shop2")),
            (Right::Run, Object::App("/")),
            (Right::Run, Object::Cluster),
            (Right::Operate, Object::Role("eng")),
        ] {
            assert!(!alice.can(right, object), "{right:?} {object:?}");
        }
        assert!(alice.can(Right::Run, Object::Something));
        assert!(!alice.can(Right::Operate, Object::Something));
    }

    #[test]
    fn a_denial_names_the_permission_and_who_grants_it() {
        let denied = alice("view").may(Right::Run, Object::Role("eng"));
        let denied = denied.unwrap_err().to_string();
        assert!(
            denied.contains("`allot user grant alice run:eng`"),
            "{denied}"
        );
        let nobody = Caller::anonymous(Vec::new());
        let denied = nobody.may(Right::View, Object::Cluster).unwrap_err();
        assert!(denied.to_string().contains("allot login"), "{denied}");
        assert_eq!(
            Caller::anybody().may(Right::Administer, Object::Cluster),
            Ok(())
        );
    }

    #[test]
    fn root_is_granted_by_name_or_with_everything() {
        let mut root = Caller::new(PrincipalKind::User, "root", vec!["run".parse().unwrap()]);
        assert!(root.may_run_as("root").is_err());
        assert_eq!(alice("run").may_run_as("alice"), Ok(()));
        assert!(alice("run").may_run_as("bob").is_err());
        assert_eq!(alice("run as:bob").may_run_as("bob"), Ok(()));
        assert_eq!(alice("administer").may_run_as("root"), Ok(()));
        root.grants = Some(vec!["as:*".parse().unwrap()]);
        assert_eq!(root.may_run_as("root"), Ok(()));
    }

    #[test]
    fn permissions_round_trip_through_text() {
        for text in [
            "view",
            "run:eng/web",
            "operate:/shop",
            "as:hadoop",
            "administer",
        ] {
            assert_eq!(text.parse::<Grant>().unwrap().to_string(), text);
        }
        assert_eq!("Run:*".parse::<Grant>().unwrap().to_string(), "run");
        for text in ["", "runs", "run:", "as", "as:", "run:a b", "run:a//b"] {
            assert!(text.parse::<Grant>().is_err(), "{text}");
        }
    }
}
