//! The name of a stack, and the names that derive from it.

use std::fmt;
use std::str::FromStr;

use allotment_functions::archive;

const PART_LEN_MAX: usize = 32;
const HASH_LEN: usize = 6;

/// `NAME` for an administrator's stack, or `TEAM/NAME` for one that a team's members may change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StackName {
    team: Option<String>,
    name: String,
}

impl FromStr for StackName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_valid = |part: &str| {
            part.starts_with(|c: char| c.is_ascii_lowercase())
                && part.len() <= PART_LEN_MAX
                && part
                    .chars()
                    .all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'))
                && !part.ends_with('-')
        };
        let (team, name) = text
            .split_once('/')
            .map_or((None, text), |(team, name)| (Some(team), name));
        if !is_valid(name) || !team.is_none_or(is_valid) {
            return Err(format!(
                "invalid stack name \"{text:.100}\": use NAME or TEAM/NAME, each with a letter \
                 first and at most {PART_LEN_MAX} lowercase letters, digits and inner hyphens"
            ));
        }
        Ok(Self {
            team: team.map(str::to_owned),
            name: name.to_owned(),
        })
    }
}

impl fmt::Display for StackName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.team.iter().try_for_each(|team| write!(f, "{team}/"))?;
        f.write_str(&self.name)
    }
}

impl StackName {
    /// A valid name that resembles `text`, such as a file's name.
    pub fn resembling(text: &str) -> Self {
        let name = slug(text);
        let name = match name.starts_with(|c: char| c.is_ascii_lowercase()) {
            true => name,
            false => slug(&format!("stack-{name}")),
        };
        Self {
            team: None,
            name: shortened(name, PART_LEN_MAX),
        }
    }

    /// The team that owns it.
    pub fn team(&self) -> Option<&str> {
        self.team.as_deref()
    }

    /// `TEAM/NAME` or `-/NAME`, as in the store's keys. The masters check permissions by it.
    pub(crate) fn in_keys(&self) -> String {
        format!("{}/{}", self.team().unwrap_or("-"), self.name)
    }

    /// Where its secrets are. No team's name starts with `_`.
    pub fn secrets_path(&self) -> String {
        let team = self
            .team()
            .map(|team| format!("/{team}"))
            .unwrap_or_default();
        format!("{team}/_stacks/{}", self.name)
    }

    /// Without a slash.
    pub(crate) fn flat(&self) -> String {
        self.to_string().replace('/', "-")
    }

    /// A cluster-wide name for one of its resources.
    pub(crate) fn derive(&self, part: &str, len_max: usize) -> String {
        shortened(format!("{}-{part}", self.flat()), len_max)
    }
}

/// Lowercase letters, digits and inner hyphens.
pub(crate) fn slug(text: &str) -> String {
    let words = text
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("-").to_ascii_lowercase()
}

/// A UUID that depends only on `name`.
pub(crate) fn uuid(name: &str) -> String {
    let id = archive::hash(name.as_bytes());
    [&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..32]].join("-")
}

fn shortened(name: String, len_max: usize) -> String {
    if name.len() <= len_max {
        return name;
    }
    let (hash, prefix_len) = (archive::hash(name.as_bytes()), len_max - HASH_LEN - 1);
    format!("{name:.prefix_len$}-{hash:.HASH_LEN$}")
}
