//! Placement constraints: the conditions other than resources under which an app accepts an offer.
//!
//! The operators follow Marathon. `spread` describes GROUP_BY.

mod error;

use std::collections::BTreeMap;

use allotment_framework_sdk::{Attribute, AttributeValue};
use allotment_types::FaultDomain;
use regex::Regex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::core::spread::{Spread, counts_by_value};

pub use error::{ConstraintParseError, ConstraintViolation};

/// A constraint's operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConstraintOperator {
    /// No two instances share a value.
    Unique,
    /// All instances share one value.
    Cluster,
    /// Instances are spread evenly over values.
    GroupBy,
    /// At most a given number of instances share a value.
    MaxPer,
    /// The value matches a regular expression in full.
    Like,
    /// The value does not match, or is missing.
    Unlike,
    /// The value equals the given one.
    Is,
}

impl ConstraintOperator {
    /// Reads the operator's name in any case.
    pub fn parse(text: &str) -> Option<Self> {
        Some(match text.to_ascii_uppercase().as_str() {
            "UNIQUE" => Self::Unique,
            "CLUSTER" => Self::Cluster,
            "GROUP_BY" => Self::GroupBy,
            "MAX_PER" => Self::MaxPer,
            "LIKE" => Self::Like,
            "UNLIKE" => Self::Unlike,
            "IS" => Self::Is,
            _ => return None,
        })
    }

    fn name(self) -> &'static str {
        match self {
            Self::Unique => "UNIQUE",
            Self::Cluster => "CLUSTER",
            Self::GroupBy => "GROUP_BY",
            Self::MaxPer => "MAX_PER",
            Self::Like => "LIKE",
            Self::Unlike => "UNLIKE",
            Self::Is => "IS",
        }
    }
}

/// A placement constraint, such as `["hostname", "UNIQUE"]`.
#[derive(Debug, Clone)]
pub struct AppConstraint {
    /// `hostname`, `@hostname`, `@region`, `@zone` or an agent attribute.
    pub field: String,
    /// The operator.
    pub operator: ConstraintOperator,
    /// The operator's argument.
    pub value: Option<String>,
    regex: Option<Regex>,
}

impl PartialEq for AppConstraint {
    fn eq(&self, other: &Self) -> bool {
        (&self.field, self.operator, &self.value) == (&other.field, other.operator, &other.value)
    }
}

impl Eq for AppConstraint {}

/// The GROUP_BY argument that means as many values as there are instances.
const GROUP_BY_UNBOUNDED: &str = "inf";

/// The size limit of a compiled expression in bytes, so that no definition can exhaust memory.
const REGEX_LEN_MAX: usize = 256 * 1024;

impl AppConstraint {
    /// Parses and validates a constraint.
    ///
    /// # Errors
    /// The operator is unknown, or its value is missing, superfluous or malformed.
    pub fn new(parts: &[String]) -> Result<Self, ConstraintParseError> {
        let (field, operator, value) = match parts {
            [field, operator] => (field, operator, None),
            // Marathon 0.x prints `["hostname", "UNIQUE", ""]`.
            [field, operator, value] if value.is_empty() && operator != "LIKE" => {
                (field, operator, None)
            }
            [field, operator, value] => (field, operator, Some(value.clone())),
            _ => {
                return Err(ConstraintParseError::PartCount {
                    n_parts: parts.len(),
                });
            }
        };
        if field.is_empty() {
            return Err(ConstraintParseError::EmptyField);
        }
        let operator = ConstraintOperator::parse(operator).ok_or_else(|| {
            ConstraintParseError::UnknownOperator {
                operator: operator.clone(),
            }
        })?;
        let mut regex = None;
        match (operator, &value) {
            (ConstraintOperator::Unique, Some(_)) => {
                return Err(ConstraintParseError::UniqueWithValue);
            }
            (ConstraintOperator::Unique, None)
            | (ConstraintOperator::Cluster, _)
            | (ConstraintOperator::GroupBy, None) => {}
            (ConstraintOperator::GroupBy, Some(text)) => {
                if text.parse::<u32>().is_err() && text != GROUP_BY_UNBOUNDED {
                    return Err(ConstraintParseError::GroupByNotNumber {
                        value: text.clone(),
                    });
                }
            }
            (ConstraintOperator::MaxPer, Some(text)) if text.parse::<u32>().is_ok() => {}
            (ConstraintOperator::MaxPer, _) => return Err(ConstraintParseError::MaxPerNotNumber),
            (ConstraintOperator::Like | ConstraintOperator::Unlike, Some(text)) => {
                let built = regex::RegexBuilder::new(&format!("^(?:{text})$"))
                    .size_limit(REGEX_LEN_MAX)
                    .build()
                    .map_err(|error| ConstraintParseError::InvalidRegex {
                        pattern: text.clone(),
                        error,
                    })?;
                regex = Some(built);
            }
            (ConstraintOperator::Like | ConstraintOperator::Unlike, None) => {
                return Err(ConstraintParseError::MissingRegex {
                    operator: operator.name(),
                });
            }
            (ConstraintOperator::Is, Some(text)) => {
                let plain = |c: char| c.is_ascii_alphanumeric() || "_/.-".contains(c);
                if !text.chars().all(plain) {
                    return Err(ConstraintParseError::InvalidIsValue {
                        value: text.clone(),
                    });
                }
            }
            (ConstraintOperator::Is, None) => return Err(ConstraintParseError::MissingIsValue),
        }
        Ok(Self {
            field: field.clone(),
            operator,
            value,
            regex,
        })
    }

    /// The constraint as its parts.
    pub fn parts(&self) -> Vec<&str> {
        let mut parts = vec![self.field.as_str(), self.operator.name()];
        parts.extend(self.value.as_deref());
        parts
    }

    /// Whether LIKE or UNLIKE accepts a value.
    pub(in crate::core) fn allows(&self, value: &str) -> bool {
        let matches = self
            .regex
            .as_ref()
            .is_some_and(|regex| regex.is_match(value));
        matches == (self.operator == ConstraintOperator::Like)
    }

    /// GROUP_BY with or without a number.
    pub fn is_spread(&self) -> bool {
        self.operator == ConstraintOperator::GroupBy
            && self.value.as_deref() != Some(GROUP_BY_UNBOUNDED)
    }

    /// CLUSTER without a value: the first instance chooses for all.
    pub fn is_chosen_by_first(&self) -> bool {
        self.operator == ConstraintOperator::Cluster
            && self.value.as_deref().is_none_or(str::is_empty)
    }

    /// Evaluates the constraint for an agent, given where the other instances are.
    ///
    /// # Errors
    /// The reason why the agent is rejected.
    pub fn evaluate<'a>(
        &'a self,
        agent_fields: &'a ConstraintFields,
        peers: &'a PeerInstances<'_>,
    ) -> Result<(), ConstraintViolation<'a>> {
        let value = agent_fields.get(&self.field);
        let Some(value) = value else {
            return match self.operator {
                ConstraintOperator::Unlike => Ok(()),
                _ => Err(ConstraintViolation::MissingAttribute { field: &self.field }),
            };
        };
        let groups = counts_by_value(&peers.agent_fields, &self.field);
        let n_peers_with_value = groups.get(value).copied().unwrap_or(0);
        let field = &self.field;
        match self.operator {
            ConstraintOperator::Unique if n_peers_with_value > 0 => {
                Err(ConstraintViolation::NotUnique { field, value })
            }
            ConstraintOperator::Unique => Ok(()),
            ConstraintOperator::Cluster => {
                let wanted = self.value.as_deref().filter(|v| !v.is_empty());
                let wanted = wanted.or_else(|| groups.keys().next().copied());
                match wanted {
                    Some(wanted) if wanted != value => Err(ConstraintViolation::OutsideCluster {
                        field,
                        value,
                        wanted,
                    }),
                    _ => Ok(()),
                }
            }
            ConstraintOperator::MaxPer => {
                let max = self.number().unwrap_or(0);
                if n_peers_with_value < max {
                    Ok(())
                } else {
                    Err(ConstraintViolation::MaxPerReached {
                        field,
                        value,
                        n_instances: n_peers_with_value,
                        max,
                    })
                }
            }
            ConstraintOperator::GroupBy if self.is_spread() => {
                peers.spread.evaluate(field, value, n_peers_with_value)
            }
            ConstraintOperator::GroupBy if n_peers_with_value == 0 => Ok(()),
            ConstraintOperator::GroupBy => Err(ConstraintViolation::ValueInUse { field, value }),
            ConstraintOperator::Like => match &self.regex {
                Some(regex) if regex.is_match(value) => Ok(()),
                _ => Err(ConstraintViolation::NotLike {
                    field,
                    value,
                    pattern: self.value.as_deref().unwrap_or_default(),
                }),
            },
            ConstraintOperator::Unlike => match &self.regex {
                Some(regex) if regex.is_match(value) => Err(ConstraintViolation::NotUnlike {
                    field,
                    value,
                    pattern: self.value.as_deref().unwrap_or_default(),
                }),
                _ => Ok(()),
            },
            ConstraintOperator::Is => {
                let wanted = self.value.as_deref().unwrap_or_default();
                if same_text_or_number(wanted, value) {
                    Ok(())
                } else {
                    Err(ConstraintViolation::NotEqual {
                        field,
                        value,
                        wanted,
                    })
                }
            }
        }
    }

    /// The maximum number of instances that may share a value of the field.
    pub(in crate::core) fn max_per_value(&self) -> Option<u32> {
        match self.operator {
            ConstraintOperator::MaxPer => self.number(),
            ConstraintOperator::Unique | ConstraintOperator::GroupBy => {
                (!self.is_spread()).then_some(1)
            }
            ConstraintOperator::Cluster
            | ConstraintOperator::Like
            | ConstraintOperator::Unlike
            | ConstraintOperator::Is => None,
        }
    }

    /// The number that some operators take.
    pub(in crate::core) fn number(&self) -> Option<u32> {
        self.value.as_deref().and_then(|v| v.parse().ok())
    }
}

fn same_text_or_number(a: &str, b: &str) -> bool {
    let number = |text: &str| {
        let value: f64 = text.parse().ok()?;
        value.is_finite().then(|| format!("{value:.3}"))
    };
    a == b || number(a).is_some_and(|x| number(b) == Some(x))
}

impl Serialize for AppConstraint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.parts().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for AppConstraint {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let parts = Vec::<String>::deserialize(deserializer)?;
        Self::new(&parts).map_err(serde::de::Error::custom)
    }
}

/// The fields of an agent that constraints can refer to, including `hostname`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ConstraintFields(BTreeMap<String, String>);

impl ConstraintFields {
    /// The fields of an offer's agent.
    pub fn of(offer: &allotment_framework_sdk::Offer) -> Self {
        Self::new(&offer.hostname, &offer.attributes).within(offer.domain.as_ref())
    }

    /// The fields for this host name and these attributes. The first attribute with a name wins.
    pub fn new(hostname: &str, attributes: &[Attribute]) -> Self {
        let mut fields = BTreeMap::new();
        for attribute in attributes {
            fields
                .entry(attribute.name.clone())
                .or_insert_with(|| attribute_text(&attribute.value));
        }
        fields.insert("hostname".to_owned(), hostname.to_owned());
        Self(fields)
    }

    /// The fields for this host name and attributes written as `name:value`.
    pub fn from_texts(hostname: &str, attributes: &[String]) -> Self {
        let mut fields = BTreeMap::new();
        for (name, value) in attributes.iter().filter_map(|a| a.split_once(':')) {
            fields
                .entry(name.to_owned())
                .or_insert_with(|| value.to_owned());
        }
        fields.insert("hostname".to_owned(), hostname.to_owned());
        Self(fields)
    }

    /// Adds the region and zone of a fault domain.
    #[must_use]
    pub fn within(mut self, domain: Option<&FaultDomain>) -> Self {
        if let Some(domain) = domain {
            self.0.insert("@region".to_owned(), domain.region.clone());
            self.0.insert("@zone".to_owned(), domain.zone.clone());
        }
        self
    }

    /// Adds the region and zone from another description of the same agent, because not every
    /// source of agent data has them.
    #[must_use]
    pub fn and_domain_of(mut self, other: &Self) -> Self {
        for field in ["@region", "@zone"] {
            if let Some(value) = other.0.get(field) {
                self.0
                    .entry(field.to_owned())
                    .or_insert_with(|| value.clone());
            }
        }
        self
    }

    /// Every field and its value.
    pub fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .map(|(field, value)| (field.as_str(), value.as_str()))
    }

    /// A copy with only these fields.
    #[must_use]
    pub fn only<'a>(&self, fields: impl Iterator<Item = &'a str>) -> Self {
        let selected =
            fields.filter_map(|field| Some((field.to_owned(), self.get(field)?.to_owned())));
        Self(selected.collect())
    }

    /// The value of `field`.
    pub fn get(&self, field: &str) -> Option<&str> {
        let plain = if field == "@hostname" {
            "hostname"
        } else {
            field
        };
        self.0
            .get(plain)
            .or_else(|| self.0.get(field))
            .map(String::as_str)
    }
}

/// Attributes as Marathon prints them.
fn attribute_text(value: &AttributeValue) -> String {
    match value {
        AttributeValue::Text(text) => text.clone(),
        AttributeValue::Scalar(number) => number.to_string(),
        AttributeValue::Ranges(ranges) => {
            let parts: Vec<String> = ranges.iter().map(|(b, e)| format!("{b}-{e}")).collect();
            format!("[{}]", parts.join(","))
        }
        AttributeValue::Set(items) => {
            let mut items = items.clone();
            items.sort();
            format!("{{{}}}", items.join(","))
        }
    }
}

/// The other instances of an app, as constraints see them.
#[derive(Debug, Default)]
pub struct PeerInstances<'a> {
    /// The agents that they run on.
    pub agent_fields: Vec<&'a ConstraintFields>,
    /// The instance counts per value of the GROUP_BY fields. If empty, GROUP_BY is ignored.
    pub spread: Spread,
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    AppConstraint as Constraint, ConstraintFields as Place, ConstraintOperator as Operator,
    PeerInstances as Peers,
};

#[cfg(test)]
mod tests {
    use super::*;

    fn constraint(parts: &[&str]) -> Result<AppConstraint, ConstraintParseError> {
        let parts: Vec<String> = parts.iter().map(|p| (*p).to_owned()).collect();
        AppConstraint::new(&parts)
    }

    fn place(text: &str) -> ConstraintFields {
        let mut words = text.split(' ');
        let host = words.next().unwrap_or_default();
        ConstraintFields::from_texts(host, &words.map(str::to_owned).collect::<Vec<_>>())
    }

    fn judged(parts: &[&str], peers: &[&str], here: &str) -> bool {
        let places: Vec<ConstraintFields> = peers.iter().map(|p| place(p)).collect();
        let peers = PeerInstances {
            agent_fields: places.iter().collect(),
            spread: Spread::default(),
        };
        let (constraint, here) = (constraint(parts).unwrap(), place(here));
        constraint.evaluate(&here, &peers).is_ok()
    }

    #[test]
    fn operators_accept_what_marathon_accepts() {
        assert!(judged(&["hostname", "UNIQUE"], &["a"], "b"));
        assert!(!judged(&["hostname", "unique"], &["a"], "a"));
        assert!(!judged(&["@hostname", "UNIQUE"], &["a"], "a"));
        assert!(judged(&["rack", "CLUSTER", "r1"], &[], "a rack:r1"));
        assert!(!judged(&["rack", "CLUSTER", "r1"], &[], "a rack:r2"));
        assert!(!judged(&["rack", "CLUSTER"], &["a rack:r1"], "b rack:r2"));
        assert!(judged(&["rack", "CLUSTER"], &[], "b rack:r2"));
        assert!(judged(
            &["rack", "MAX_PER", "2"],
            &["a rack:r1"],
            "a rack:r1"
        ));
        assert!(!judged(
            &["rack", "MAX_PER", "1"],
            &["a rack:r1"],
            "b rack:r1"
        ));
        assert!(judged(&["hostname", "LIKE", "a.*"], &[], "abc"));
        assert!(!judged(&["hostname", "LIKE", "b"], &[], "abc"));
        assert!(!judged(&["hostname", "UNLIKE", "a.*"], &[], "abc"));
        assert!(judged(&["gpu", "UNLIKE", "x"], &[], "abc"));
        assert!(!judged(&["gpu", "LIKE", "x"], &[], "abc"));
        assert!(judged(
            &["rack", "GROUP_BY", "inf"],
            &["a rack:r1"],
            "b rack:r2"
        ));
        assert!(!judged(
            &["rack", "GROUP_BY", "inf"],
            &["a rack:r1"],
            "b rack:r1"
        ));
        assert!(judged(&["ram", "IS", "2.0"], &[], "a ram:2"));
        assert!(!judged(&["ram", "IS", "3"], &[], "a ram:2"));
    }

    #[test]
    fn malformed_constraints_are_rejected_with_a_message() {
        for parts in [
            &["hostname"][..],
            &["hostname", "NEAR"],
            &["hostname", "UNIQUE", "x"],
            &["rack", "MAX_PER"],
            &["rack", "MAX_PER", "x"],
            &["rack", "GROUP_BY", "x"],
            &["rack", "LIKE"],
            &["rack", "LIKE", "("],
            &["rack", "LIKE", "(a{1000}){1000}"],
            &["rack", "IS", "a b"],
            &["rack", "IS"],
            &["", "UNIQUE"],
            &["a", "LIKE", "b", "c"],
        ] {
            assert!(constraint(parts).is_err(), "{parts:?} was accepted");
        }
    }
}
