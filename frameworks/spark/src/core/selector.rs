//! Kubernetes' label and field selectors: `a=b`, `a!=b`, `a in (b,c)`, `a notin (b)`, `a`, `!a`.

use std::collections::BTreeSet;

use super::pod::{APP, KIND, Labels, SparkPod};

const NAME: &str = "metadata.name";
const PHASE: &str = "status.phase";
/// Spark sends at most four, and each is evaluated on every change of a pod.
const REQUIREMENTS_MAX: usize = 32;

/// Selects objects. The default selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SparkSelector {
    labels: Vec<Requirement>,
    fields: Vec<Requirement>,
}

/// Why a selector is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SparkSelectorError {
    /// The selector is too long.
    #[error("the selector exceeds the limit of {REQUIREMENTS_MAX} requirements")]
    TooManyRequirements,
    /// A requirement cannot be parsed.
    #[error("`{text:.80}` is not a valid selector; write a=b, a!=b, a in (b,c) or a notin (b,c)")]
    InvalidRequirement {
        /// The requirement.
        text: String,
    },
    /// A field selector names an unsupported field.
    #[error("the field selector {field:.80} is not supported; use {NAME} or {PHASE}")]
    UnsupportedField {
        /// The field.
        field: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Requirement {
    key: String,
    /// The allowed values, or `None` for any value.
    values: Option<BTreeSet<String>>,
    negated: bool,
}

impl Requirement {
    fn parse(text: &str) -> Option<Self> {
        let (key, values, negated) = if let Some((head, list)) = text.split_once('(') {
            let (key, operator) = head.trim().rsplit_once(' ')?;
            let negated = match operator {
                "in" => false,
                "notin" => true,
                _ => return None,
            };
            (key, Some(list.strip_suffix(')')?), negated)
        } else if let Some((key, value)) = text.split_once("!=") {
            (key, Some(value), true)
        } else if let Some((key, value)) = text.split_once('=') {
            (key, Some(value.strip_prefix('=').unwrap_or(value)), false)
        } else {
            (
                text.strip_prefix('!').unwrap_or(text),
                None,
                text.starts_with('!'),
            )
        };
        let key = key.trim();
        let is_key = key
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
        (is_key && !key.is_empty()).then(|| Self {
            key: key.to_owned(),
            values: values.map(|values| values.split(',').map(|v| v.trim().to_owned()).collect()),
            negated,
        })
    }

    fn holds(&self, value: Option<&str>) -> bool {
        let among = self.values.as_ref();
        value.is_some_and(|value| among.is_none_or(|among| among.contains(value))) != self.negated
    }

    /// The single value that the requirement allows for `key`, if any.
    fn single_value(&self, key: &str) -> Option<&str> {
        let among = self.values.as_ref().filter(|among| among.len() == 1)?;
        among
            .first()
            .filter(|_| self.key == key && !self.negated)
            .map(String::as_str)
    }
}

fn requirements(text: &str) -> Result<Vec<Requirement>, SparkSelectorError> {
    let mut in_list = false;
    let parts = text.split(|c| {
        in_list = c == '(' || (in_list && c != ')');
        c == ',' && !in_list
    });
    let parts = parts.map(str::trim).filter(|part| !part.is_empty());
    parts
        .enumerate()
        .map(|(i, part)| match Requirement::parse(part) {
            _ if i == REQUIREMENTS_MAX => Err(SparkSelectorError::TooManyRequirements),
            Some(requirement) => Ok(requirement),
            None => Err(SparkSelectorError::InvalidRequirement {
                text: part.to_owned(),
            }),
        })
        .collect()
}

impl SparkSelector {
    /// Parses the parameters `labelSelector` and `fieldSelector`.
    ///
    /// # Errors
    /// Fails with a message about the first invalid part.
    pub fn parse(labels: &str, fields: &str) -> Result<Self, SparkSelectorError> {
        let (labels, fields) = (requirements(labels)?, requirements(fields)?);
        match fields
            .iter()
            .find(|field| field.key != NAME && field.key != PHASE)
        {
            Some(field) => Err(SparkSelectorError::UnsupportedField {
                field: field.key.clone(),
            }),
            None => Ok(Self { labels, fields }),
        }
    }

    pub(super) fn matches(&self, name: &str, phase: &str, labels: &Labels) -> bool {
        self.fields
            .iter()
            .all(|r| r.holds(Some(if r.key == NAME { name } else { phase })))
            && self
                .labels
                .iter()
                .all(|r| r.holds(labels.get(&r.key).map(String::as_str)))
    }

    pub(super) fn selects(&self, pod: &SparkPod) -> bool {
        self.matches(&pod.name, pod.phase(), &pod.labels)
    }

    /// The single application that the selector is restricted to, if any.
    pub(super) fn app(&self) -> Option<&str> {
        self.labels.iter().find_map(|label| label.single_value(APP))
    }

    /// The single name that the selector is restricted to, if any.
    pub(super) fn name(&self) -> Option<&str> {
        self.fields
            .iter()
            .find_map(|field| field.single_value(NAME))
    }

    /// Whether the selector matches all executors. A driver deletes those when it stops, and never
    /// before.
    pub(super) fn is_all_executors(&self) -> bool {
        let is_wide =
            |label: &Requirement| label.key == APP || label.single_value(KIND) == Some("executor");
        self.fields.is_empty() && self.labels.iter().all(is_wide)
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::SparkSelector as Selector;
