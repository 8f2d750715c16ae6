//! Values that a plan and a stored revision name but do not contain.
//!
//! A placeholder is a piece of text, so it survives `Fn::Sub` and `concat`. It is replaced only
//! when a definition is sent to a framework, or compared with what runs there.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;

pub(crate) const OPEN: char = '⟦';
pub(crate) const CLOSE: char = '⟧';

/// The address of an agent, which also serves published ports.
pub const AGENT: &str = "agent";
/// The host of a master.
pub const MASTER: &str = "master";
/// The URL of the functions framework.
pub const FUNCTIONS: &str = "functions";
/// Followed by a pool's name: the address of its first agent.
pub const POOL: &str = "pool ";
/// Followed by an API's name: its URL.
pub const API: &str = "api ";
/// The start of the ids of the secrets that a template generates.
pub(crate) const GENERATED: &str = "random-";

/// The target of a placeholder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placeholder<'a> {
    /// One value of a secret, by its id in [`PlaceholderValues`].
    Secret(&'a str),
    /// An input that was not given. A template with one can be planned, but not applied.
    Input(&'a str),
    /// Something that only the cluster knows, such as [`AGENT`].
    Fact(&'a str),
}

impl fmt::Display for Placeholder<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = match self {
            Self::Secret(id) => ("secret", id),
            Self::Input(name) => ("input", name),
            Self::Fact(key) => ("cluster", key),
        };
        write!(f, "{OPEN}{kind}:{name}{CLOSE}")
    }
}

/// The placeholder at the start of a piece that follows [`OPEN`], and the text after it.
fn leading(piece: &str) -> Option<(Placeholder<'_>, &str)> {
    let (inside, rest) = piece.split_once(CLOSE)?;
    let found = match inside.split_once(':')? {
        ("secret", id) => Placeholder::Secret(id),
        ("input", name) => Placeholder::Input(name),
        ("cluster", key) => Placeholder::Fact(key),
        _ => return None,
    };
    Some((found, rest))
}

/// The placeholders in a text.
pub fn within(text: &str) -> impl Iterator<Item = Placeholder<'_>> {
    text.split(OPEN)
        .skip(1)
        .filter_map(|piece| Some(leading(piece)?.0))
}

/// The placeholders in all texts of a definition.
pub fn all(value: &Value) -> Vec<Placeholder<'_>> {
    match value {
        Value::String(text) => within(text).collect(),
        Value::Array(items) => items.iter().flat_map(all).collect(),
        Value::Object(map) => map.values().flat_map(all).collect(),
        _ => Vec::new(),
    }
}

/// Why a user's text cannot be taken: it would be mistaken for a placeholder.
pub(crate) fn reserved(text: &str) -> Option<String> {
    text.contains(OPEN).then(|| {
        format!("the character {OPEN} (U+27E6) is reserved in templates and inputs; remove it")
    })
}

pub(crate) fn has_secret(text: &str) -> bool {
    within(text).any(|found| matches!(found, Placeholder::Secret(_)))
}

pub(crate) fn is_missing(text: &str) -> bool {
    within(text).any(|found| matches!(found, Placeholder::Input(_)))
}

/// Replaces the placeholders for which `value` has one.
pub(crate) fn replace(text: &str, value: impl Fn(Placeholder<'_>) -> Option<String>) -> String {
    let mut pieces = text.split(OPEN);
    let mut replaced = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match leading(piece).and_then(|(found, rest)| Some((value(found)?, rest))) {
            Some((value, rest)) => replaced.extend([&*value, rest]),
            None => replaced.extend([OPEN.encode_utf8(&mut [0; 4]), piece]),
        }
    }
    replaced
}

fn map_texts(value: &Value, change: &impl Fn(&str) -> String) -> Value {
    match value {
        Value::String(text) => change(text).into(),
        Value::Array(items) => items.iter().map(|item| map_texts(item, change)).collect(),
        Value::Object(map) => map
            .iter()
            .map(|(key, item)| (key.clone(), map_texts(item, change)))
            .collect(),
        other => other.clone(),
    }
}

/// The values of a stack's placeholders.
///
/// Each value of a secret has its own id, `NAME.NUMBER`. So a changed secret changes the
/// definitions that use it, and an old revision still names the old value.
#[derive(Clone, Default)]
pub struct PlaceholderValues {
    secrets: BTreeMap<String, String>,
    /// The id of each name and value.
    ids: BTreeMap<(String, String), String>,
    last_number: u64,
    /// The ids that the cluster's secret store has.
    pub stored: BTreeSet<String>,
    /// The ids of the values that the template has generated. They are stored even if no definition
    /// uses them, so that the next apply finds them.
    pub(crate) generated: BTreeSet<String>,
    /// The facts that are known.
    pub facts: BTreeMap<String, String>,
}

impl fmt::Debug for PlaceholderValues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.secrets.keys()).finish()
    }
}

impl PlaceholderValues {
    /// With the secrets of earlier applies, by id.
    pub fn new(secrets: BTreeMap<String, String>) -> Self {
        let mut values = Self::default();
        for (id, value) in &secrets {
            let (name, number) = id.rsplit_once('.').unwrap_or((id, ""));
            values.last_number = values
                .last_number
                .max(number.parse::<u32>().unwrap_or(0).into());
            values
                .ids
                .insert((name.to_owned(), value.clone()), id.clone());
            values.stored.insert(id.clone());
        }
        Self { secrets, ..values }
    }

    /// The id of a secret value, which is new unless the value is known under that name.
    pub(crate) fn seal(&mut self, name: &str, value: &str) -> String {
        let name = format!("{:.64}", crate::name::slug(name));
        let id = self
            .ids
            .entry((name, value.to_owned()))
            .or_insert_with_key(|(name, _)| {
                self.last_number += 1;
                format!("{name}.{}", self.last_number)
            });
        self.secrets
            .entry(id.clone())
            .or_insert_with(|| value.to_owned());
        id.clone()
    }

    /// The id of the generated value with this name. Only a new one is made with `generate`.
    pub(crate) fn generate(
        &mut self,
        name: &str,
        generate: impl FnOnce() -> Option<String>,
    ) -> Option<String> {
        let name = format!("{:.64}", crate::name::slug(&format!("{GENERATED}{name}")));
        let name = name.trim_end_matches('-');
        let first = self.ids.range((name.to_owned(), String::new())..).next();
        let id = match first.filter(|((known, _), _)| known == name) {
            Some((_, id)) => id.clone(),
            None => self.seal(name, &generate()?),
        };
        self.generated.insert(id.clone());
        Some(id)
    }

    /// The ids of the generated values to keep: those of the template that was read, or else all.
    pub fn generated_ids(&self, has_template: bool) -> impl Iterator<Item = String> {
        let all = if has_template {
            &self.generated
        } else {
            &self.stored
        };
        all.iter().filter(|id| id.starts_with(GENERATED)).cloned()
    }

    /// The value of a placeholder, if it is known.
    pub fn get(&self, placeholder: Placeholder<'_>) -> Option<&str> {
        match placeholder {
            Placeholder::Secret(id) => self.secrets.get(id).map(String::as_str),
            Placeholder::Fact(key) => self.facts.get(key).map(String::as_str),
            Placeholder::Input(_) => None,
        }
    }

    /// A text with all known values. It may contain secrets.
    pub(crate) fn reveal(&self, text: &str) -> String {
        replace(text, |found| self.get(found).map(str::to_owned))
    }

    /// A definition with all known values. It may contain secrets.
    pub(crate) fn resolve(&self, spec: &Value) -> Value {
        map_texts(spec, &|text| self.reveal(text))
    }

    /// A text for people: with the known facts, and without secrets.
    pub fn show(&self, text: &str) -> String {
        replace(text, |found| {
            Some(match found {
                Placeholder::Secret(id) => format!("(secret {id})"),
                Placeholder::Input(name) => format!("(input {name})"),
                Placeholder::Fact(_) => self.get(found).unwrap_or("(known after apply)").to_owned(),
            })
        })
    }

    /// Renders a definition for people: with the known facts, and without secrets.
    pub fn show_all(&self, spec: &Value) -> Value {
        map_texts(spec, &|text| self.show(text))
    }

    /// Removes secrets from a text that came from the cluster, which may quote them.
    pub fn scrub(&self, text: &str) -> String {
        let mut secrets: Vec<&String> = self.secrets.values().filter(|it| !it.is_empty()).collect();
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        // One character marks them first, so that no secret matches the word that replaces another.
        let mut text = text.to_owned();
        for secret in secrets {
            let quoted = [
                format!("{secret:?}"),
                Value::from(secret.as_str()).to_string(),
            ];
            let escaped = quoted.iter().map(|it| &it[1..it.len() - 1]);
            for form in escaped.chain([secret.as_str()]) {
                text = text.replace(form, "\0");
            }
        }
        text.replace('\0', "(secret)")
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::PlaceholderValues as Values;
