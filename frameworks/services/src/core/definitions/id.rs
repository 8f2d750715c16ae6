//! Identifiers: apps as paths, instances and tasks derived from them, and versions as timestamps.
//!
//! An instance keeps its id while its tasks are replaced. Its *incarnation* numbers those tasks
//! from 1, and is the last part of a task id.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use allotment_types::{Random, TaskId, Timestamp};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The longest app id in bytes. With `.instance-`, a uuid and the incarnation, its task ids still
/// have at most 255.
pub const APP_ID_LEN_MAX: usize = 180;

/// A version 4 uuid.
pub(in crate::core) fn uuid(random: &mut Random) -> String {
    uuid::Builder::from_random_bytes(random.next_u128().to_be_bytes())
        .into_uuid()
        .to_string()
}

/// Why a path is not a valid app or group id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AppPathError {
    #[error("must name an app; `/` is the root group")]
    Root,
    #[error("must not end in `{name}`, which is reserved by the REST API")]
    ReservedName { name: String },
    #[error("has {len} bytes; the limit is {APP_ID_LEN_MAX}")]
    TooLong { len: usize },
    #[error(
        "must fully match regular expression \
         '^(([a-z0-9]|[a-z0-9][a-z0-9\\-]*[a-z0-9])\\.)*([a-z0-9]|[a-z0-9][a-z0-9\\-]*[a-z0-9])$' \
         in every part between slashes; {segment:?} does not"
    )]
    InvalidSegment { segment: String },
}

/// An app's absolute path, `/shop/web`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AppId(Arc<str>);

impl AppId {
    /// Parses a path. A relative one starts at the root.
    ///
    /// # Errors
    /// The path breaks Marathon's rules for app ids.
    pub fn parse(text: &str) -> Result<Self, AppPathError> {
        let path = text.strip_prefix('/').unwrap_or(text);
        let path = path.strip_suffix('/').unwrap_or(path);
        if path.is_empty() {
            return Err(AppPathError::Root);
        }
        check_path(path)?;
        let last = path.rsplit('/').next().unwrap_or_default();
        if matches!(last, "restart" | "tasks" | "versions") {
            return Err(AppPathError::ReservedName {
                name: last.to_owned(),
            });
        }
        Ok(Self(format!("/{path}").into()))
    }

    /// A placeholder for a missing or invalid id in a definition that is being rejected.
    pub(in crate::core) fn placeholder() -> Self {
        Self("/".into())
    }

    /// The path, with its leading slash.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The path with `_` between its parts, as the prefix of instance ids.
    pub fn with_underscores(&self) -> String {
        self.0.trim_start_matches('/').replace('/', "_")
    }

    /// Whether this app is below `group`, such as `/shop`. `/` contains all apps.
    pub fn is_below(&self, group: &str) -> bool {
        is_path_below(&self.0, group)
    }

    /// The path of the app's top-level group.
    pub fn top_group(&self) -> Option<&str> {
        let (end, _) = self.0.match_indices('/').nth(1)?;
        self.0.get(..end)
    }

    /// The app's parent group.
    pub fn group(&self) -> GroupId {
        GroupId(parent(&self.0).into())
    }
}

/// Equality and order are those of the path.
impl Borrow<str> for AppId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// A group's absolute path: `/shop`, or `/` for the root.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(Arc<str>);

impl GroupId {
    /// The root group.
    pub fn root() -> Self {
        Self("/".into())
    }

    /// Parses a path. A relative one starts at the root.
    ///
    /// # Errors
    /// The path breaks Marathon's rules for ids.
    pub fn parse(text: &str) -> Result<Self, AppPathError> {
        let path = text.strip_prefix('/').unwrap_or(text);
        if path.is_empty() {
            return Ok(Self::root());
        }
        check_path(path)?;
        Ok(Self(format!("/{path}").into()))
    }

    /// The path, with its leading slash.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether it is below `other` and not `other` itself.
    pub fn is_below(&self, other: &str) -> bool {
        *self.0 != *other && is_path_below(&self.0, other)
    }

    /// The parent group. The root has none.
    pub fn group(&self) -> Option<Self> {
        (&*self.0 != "/").then(|| Self(parent(&self.0).into()))
    }

    /// This group and all its ancestors, the root last.
    pub fn ancestors(&self) -> impl Iterator<Item = Self> + use<> {
        std::iter::successors(Some(self.clone()), Self::group)
    }
}

impl Borrow<str> for GroupId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Resolves `text` against `base` to an absolute path. `..` goes up, and a leading slash ignores
/// `base`.
pub fn resolve(base: &str, text: &str) -> String {
    let base = if text.starts_with('/') { "" } else { base };
    let mut parts: Vec<&str> = Vec::new();
    for part in base.split('/').chain(text.split('/')) {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

fn parent(path: &str) -> &str {
    match path.rsplit_once('/') {
        None | Some(("", _)) => "/",
        Some((parent, _)) => parent,
    }
}

fn is_path_below(path: &str, group: &str) -> bool {
    let rest = path.strip_prefix(group);
    group == "/" || rest.is_some_and(|rest| rest.starts_with('/'))
}

/// Checks a path, given without its leading slash, against the rules for all ids.
fn check_path(path: &str) -> Result<(), AppPathError> {
    if path.len() >= APP_ID_LEN_MAX {
        return Err(AppPathError::TooLong {
            len: path.len() + 1,
        });
    }
    for segment in path.split('/') {
        if !segment.split('.').all(is_label) {
            return Err(AppPathError::InvalidSegment {
                segment: segment.chars().take(60).collect(),
            });
        }
    }
    Ok(())
}

fn is_label(label: &str) -> bool {
    let bytes = label.as_bytes();
    let is_alphanumeric = |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    bytes.first().is_some_and(is_alphanumeric)
        && bytes.last().is_some_and(is_alphanumeric)
        && bytes.iter().all(|b| is_alphanumeric(b) || *b == b'-')
}

impl fmt::Display for AppId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for AppId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Serialize for AppId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for AppId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).map_err(serde::de::Error::custom)
    }
}

/// `<app with _>.instance-<uuid>`; kept while its tasks are replaced after failures.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InstanceId(Arc<str>);

const INSTANCE_SEPARATOR: &str = ".instance-";

impl InstanceId {
    /// The instance `uuid` of `app`.
    pub fn new(app: &AppId, uuid: &str) -> Self {
        Self(format!("{}{INSTANCE_SEPARATOR}{uuid}", app.with_underscores()).into())
    }

    /// Reads an instance id.
    pub fn parse(text: &str) -> Option<Self> {
        let (app, uuid) = text.rsplit_once(INSTANCE_SEPARATOR)?;
        uuid::Uuid::parse_str(uuid).ok()?;
        AppId::parse(&app.replace('_', "/")).ok()?;
        Some(Self(text.into()))
    }

    /// The id of the instance's task with this incarnation.
    pub fn task(&self, incarnation: u32) -> Option<TaskId> {
        self.container_task("_app", incarnation)
    }

    /// The id of the task that runs one container of a pod in this incarnation.
    pub fn container_task(&self, container: &str, incarnation: u32) -> Option<TaskId> {
        TaskId::parse(&format!("{}.{container}.{incarnation}", self.0)).ok()
    }

    /// The app, instance and incarnation in a task id, or `None` if this framework did not create
    /// the id.
    pub fn parse_task_id(task: &str) -> Option<(AppId, Self, u32)> {
        let (rest, incarnation) = task.rsplit_once('.')?;
        let (instance, _container) = rest.rsplit_once('.')?;
        let id = Self::parse(instance)?;
        let (app, _) = instance.rsplit_once(INSTANCE_SEPARATOR)?;
        let app = AppId::parse(&app.replace('_', "/")).ok()?;
        Some((app, id, incarnation.parse().ok()?))
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A version of an app: its creation time in milliseconds, unique by construction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct AppVersion(pub u64);

impl AppVersion {
    /// Reads an ISO-8601 instant.
    pub fn parse(text: &str) -> Option<Self> {
        let at: jiff::Timestamp = text.parse().ok()?;
        u64::try_from(at.as_millisecond()).ok().map(Self)
    }
}

impl fmt::Display for AppVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&iso(Timestamp::from_millis(self.0)))
    }
}

impl Serialize for AppVersion {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for AppVersion {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).ok_or_else(|| {
            serde::de::Error::custom(format!("{text:?} is not a valid ISO-8601 timestamp"))
        })
    }
}

/// An instant as Marathon prints it: ISO-8601, UTC, milliseconds, `Z`.
pub fn iso(at: Timestamp) -> String {
    i64::try_from(at.as_millis())
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok())
        .map_or_else(
            || "9999-12-31T23:59:59.999Z".to_owned(),
            |at| at.strftime("%Y-%m-%dT%H:%M:%S%.3fZ").to_string(),
        )
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::AppVersion as Version;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn app_ids_follow_marathons_rules() {
        for id in ["web", "/web", "/shop/web-1", "/a.b/c", "/9", "/a/tasks/b"] {
            assert!(AppId::parse(id).is_ok(), "{id:?} was refused");
        }
        for id in [
            "",
            "/",
            "//",
            "/a//b",
            "/A",
            "/a_b",
            "/-a",
            "/a-",
            "/a..b",
            "/a/..",
            "/.",
            "/a b",
            "/a\n",
            "/ä",
            "/x/tasks",
            "/restart",
            "/v/versions",
            "/\u{0}",
        ] {
            assert!(AppId::parse(id).is_err(), "{id:?} was accepted");
        }
        assert!(AppId::parse(&format!("/{}", "a".repeat(179))).is_ok());
        assert!(AppId::parse(&format!("/{}", "a".repeat(180))).is_err());
    }

    #[test]
    fn a_task_id_leads_back_to_its_app_and_instance() {
        let app = AppId::parse("/shop/web.instance-x").unwrap();
        let uuid = "00000000-0000-4000-8000-000000000000";
        let instance = InstanceId::new(&app, uuid);
        let task = instance.task(3).unwrap();
        assert_eq!(
            task.as_str(),
            format!("shop_web.instance-x.instance-{uuid}._app.3")
        );
        assert_eq!(
            InstanceId::parse_task_id(task.as_str()),
            Some((app, instance, 3))
        );
        assert_eq!(InstanceId::parse_task_id("batch.1"), None);
    }

    #[test]
    fn the_longest_app_id_still_makes_a_task_id() {
        let app = AppId::parse(&format!("/{}", "a".repeat(179))).unwrap();
        let instance = InstanceId::new(&app, &uuid::Uuid::nil().to_string());
        assert!(instance.task(u32::MAX).is_some());
    }

    #[test]
    fn versions_print_with_three_decimals_and_read_back() {
        let version = AppVersion(1_700_000_000_120);
        assert_eq!(version.to_string(), "2023-11-14T22:13:20.120Z");
        assert_eq!(AppVersion::parse("2023-11-14T22:13:20.120Z"), Some(version));
        assert_eq!(AppVersion::parse("2023-11-14T22:13:20.12Z"), Some(version));
        assert_eq!(AppVersion::parse("yesterday"), None);
    }
}
