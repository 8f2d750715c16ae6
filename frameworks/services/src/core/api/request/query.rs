//! Query strings and the supported parameters.

use allotment_types::text::percent_decode;

use super::KillOptions;
use crate::core::response::ServicesResponse;

/// The data to embed in app definitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Embed {
    /// Tasks.
    pub tasks: bool,
    /// The latest failure.
    pub last_failure: bool,
    /// Readiness results, including what starting tasks wait for.
    pub readiness: bool,
    /// Counts and lifetimes of tasks, by their versions.
    pub task_stats: bool,
}

/// The data to embed in a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupEmbed {
    /// Its apps.
    pub apps: bool,
    /// The groups in it.
    pub groups: bool,
    /// Its pods.
    pub pods: bool,
    /// The data to embed in the definitions of its apps.
    pub app: Embed,
}

impl Default for GroupEmbed {
    fn default() -> Self {
        Self {
            apps: true,
            groups: true,
            pods: true,
            app: Embed::default(),
        }
    }
}

/// A parsed query string.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestQuery(Vec<(String, String)>);

impl RestQuery {
    /// Parses `a=b&c=d`. Malformed escapes are kept unchanged.
    pub fn parse(text: &str) -> Self {
        let decode = |part: &str| {
            let spaced = part.replace('+', " ");
            percent_decode(&spaced).unwrap_or(spaced)
        };
        let pairs = text.split('&').filter(|pair| !pair.is_empty());
        Self(
            pairs
                .map(|pair| {
                    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                    (decode(key), decode(value))
                })
                .collect(),
        )
    }

    /// Every value of a key.
    pub fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        let pairs = self.0.iter().filter(move |(k, _)| k == key);
        pairs.map(|(_, value)| value.as_str())
    }

    pub(super) fn get(&self, key: &str) -> Option<String> {
        self.all(key).next().map(str::to_owned)
    }

    pub(super) fn flag(&self, key: &str, default: bool) -> Result<bool, ServicesResponse> {
        match self.all(key).next().map(str::to_ascii_lowercase).as_deref() {
            None => Ok(default),
            Some("true" | "") => Ok(true),
            Some("false") => Ok(false),
            Some(other) => {
                let truncated: String = other.chars().take(40).collect();
                Err(ServicesResponse::error(
                    400,
                    format!("query parameter {key} is {truncated:?}; use true or false"),
                ))
            }
        }
    }

    pub(super) fn embed(&self) -> Embed {
        let mut embed = Embed::default();
        for value in self.all("embed") {
            let name = value.strip_prefix("group.").unwrap_or(value);
            let name = name.strip_prefix("apps.").unwrap_or(name);
            match name.strip_prefix("app.").unwrap_or(name) {
                "tasks" => embed.tasks = true,
                "lastTaskFailure" => embed.last_failure = true,
                "readiness" => embed.readiness = true,
                "taskStats" => embed.task_stats = true,
                "failures" => {
                    embed.tasks = true;
                    embed.last_failure = true;
                }
                _ => {}
            }
        }
        embed
    }

    /// The data to embed in a group: all of its contents, unless the query selects some.
    pub(super) fn group_embed(&self) -> GroupEmbed {
        let named: Vec<&str> = self.all("embed").collect();
        if named.is_empty() {
            return GroupEmbed::default();
        }
        let has_prefix = |part: &str| named.iter().any(|name| name.starts_with(part));
        GroupEmbed {
            apps: has_prefix("group.apps"),
            groups: has_prefix("group.groups"),
            pods: has_prefix("group.pods"),
            app: self.embed(),
        }
    }

    pub(super) fn kill_options(&self) -> Result<KillOptions, ServicesResponse> {
        let options = KillOptions {
            scale: self.flag("scale", false)?,
            wipe: self.flag("wipe", false)?,
            force: self.flag("force", false)?,
        };
        if options.scale && options.wipe {
            return Err(ServicesResponse::error(
                400,
                "You cannot use scale and wipe at the same time.",
            ));
        }
        Ok(options)
    }
}
