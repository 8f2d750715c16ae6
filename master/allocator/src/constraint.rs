//! Offer constraints, which select the agents that a framework is offered (Mesos 1.11:
//! `allocator.proto`, `OfferConstraints`).
//!
//! An agent must satisfy all constraints of at least one group. A non-text attribute satisfies
//! every constraint except `exists` and `not_exists`, which check only the name.

use std::fmt;

use allotment_types::{Attribute, AttributeValue, FaultDomain};
use regex::{Regex, RegexBuilder};

/// The maximum size of a compiled expression: enough for hand-written patterns, and small enough
/// that a thousand of them are cheap.
const REGEX_BYTES_MAX: usize = 64 * 1024;

/// Alternative groups of constraints. With no groups, every agent is excluded.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Constraints {
    /// The alternatives.
    pub groups: Vec<Vec<Constraint>>,
}

/// One condition on an agent.
#[derive(Debug, Clone, PartialEq)]
pub struct Constraint {
    /// The agent property to test.
    pub selector: Selector,
    /// The condition on that property.
    pub predicate: Predicate,
}

/// The agent property that a constraint tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selector {
    /// The attributes with this name. Any one of them may satisfy a positive predicate; all must
    /// satisfy a negative one.
    Attribute(String),
    /// The host name.
    Hostname,
    /// The region; absent if the agent has no fault domain.
    Region,
    /// The zone; absent if the agent has no fault domain.
    Zone,
}

/// A condition on the selected value.
#[derive(Debug, Clone)]
pub enum Predicate {
    /// The value is present.
    Exists,
    /// The value is absent.
    NotExists,
    /// The value is present and equals this text (or is not text).
    Equals(String),
    /// The value is absent or differs from this text (or is not text).
    NotEquals(String),
    /// The value is present and matches in full (or is not text).
    Matches(Regex),
    /// The value is absent or does not match in full (or is not text).
    NotMatches(Regex),
}

/// The reason why a pattern was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid pattern {pattern:?}: {reason}")]
pub struct PatternError {
    pattern: String,
    reason: String,
}

/// Compiles a pattern that must match a text as a whole.
///
/// # Errors
/// [`PatternError`] when it is malformed or too large.
pub fn pattern(pattern: &str) -> Result<Regex, PatternError> {
    let refuse = |reason: String| PatternError {
        pattern: pattern.chars().take(80).collect(),
        reason,
    };
    // Compile it alone first: the surrounding group must not make `a)(b` valid.
    Regex::new(pattern).map_err(|e| refuse(e.to_string()))?;
    RegexBuilder::new(&format!("^(?:{pattern})$"))
        .size_limit(REGEX_BYTES_MAX)
        .build()
        .map_err(|e| refuse(e.to_string()))
}

/// The properties of an agent that constraints can test.
#[derive(Debug, Clone, Copy)]
pub struct AgentProperties<'a> {
    /// Its host name.
    pub hostname: &'a str,
    /// Its attributes.
    pub attributes: &'a [Attribute],
    /// Its fault domain.
    pub domain: Option<&'a FaultDomain>,
}

/// The former name of [`AgentProperties`].
pub use self::AgentProperties as Described;

impl Constraints {
    /// Whether the agent satisfies the constraints.
    pub fn wants(&self, agent: AgentProperties<'_>) -> bool {
        let mut groups = self.groups.iter();
        groups.any(|group| group.iter().all(|constraint| constraint.holds(agent)))
    }

    /// The first failing constraint of the group that gets farthest. `None` if the agent satisfies
    /// the constraints.
    pub fn failing(&self, agent: AgentProperties<'_>) -> Option<String> {
        let mut farthest: Option<(usize, &Constraint)> = None;
        for group in &self.groups {
            let at = group.iter().position(|c| !c.holds(agent))?;
            if farthest.is_none_or(|(best, _)| at > best) {
                farthest = Some((at, &group[at]));
            }
        }
        Some(farthest.map_or_else(
            || "the framework's constraints match no agent".to_owned(),
            |(_, constraint)| constraint.to_string(),
        ))
    }
}

impl Constraint {
    /// Whether the agent satisfies this constraint.
    pub fn holds(&self, agent: AgentProperties<'_>) -> bool {
        let found: Vec<Option<&str>> = match &self.selector {
            Selector::Hostname => vec![Some(agent.hostname)],
            Selector::Region => agent
                .domain
                .map(|d| Some(d.region.as_str()))
                .into_iter()
                .collect(),
            Selector::Zone => agent
                .domain
                .map(|d| Some(d.zone.as_str()))
                .into_iter()
                .collect(),
            Selector::Attribute(name) => agent
                .attributes
                .iter()
                .filter(|attribute| attribute.name == *name)
                .map(|attribute| match &attribute.value {
                    AttributeValue::Text(text) => Some(text.as_str()),
                    AttributeValue::Scalar(_)
                    | AttributeValue::Ranges(_)
                    | AttributeValue::Set(_) => None,
                })
                .collect(),
        };
        // `None` in the list is a non-text value, which always matches in Mesos.
        let text = |test: &dyn Fn(&str) -> bool, value: Option<&str>| value.is_none_or(test);
        match &self.predicate {
            Predicate::Exists => !found.is_empty(),
            Predicate::NotExists => found.is_empty(),
            Predicate::Equals(wanted) => found.iter().any(|v| text(&|t| t == wanted, *v)),
            Predicate::NotEquals(wanted) => found.iter().all(|v| text(&|t| t != wanted, *v)),
            Predicate::Matches(regex) => found.iter().any(|v| text(&|t| regex.is_match(t), *v)),
            Predicate::NotMatches(regex) => found.iter().all(|v| text(&|t| !regex.is_match(t), *v)),
        }
    }
}

impl PartialEq for Predicate {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Exists, Self::Exists) | (Self::NotExists, Self::NotExists) => true,
            (Self::Equals(a), Self::Equals(b)) | (Self::NotEquals(a), Self::NotEquals(b)) => a == b,
            (Self::Matches(a), Self::Matches(b)) | (Self::NotMatches(a), Self::NotMatches(b)) => {
                a.as_str() == b.as_str()
            }
            _ => false,
        }
    }
}

impl fmt::Display for Constraint {
    /// `zone equals a`, `attribute rack exists`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.selector {
            Selector::Attribute(name) => write!(f, "attribute {name} ")?,
            Selector::Hostname => f.write_str("hostname ")?,
            Selector::Region => f.write_str("region ")?,
            Selector::Zone => f.write_str("zone ")?,
        }
        match &self.predicate {
            Predicate::Exists => f.write_str("exists"),
            Predicate::NotExists => f.write_str("does not exist"),
            Predicate::Equals(text) => write!(f, "equals {text:?}"),
            Predicate::NotEquals(text) => write!(f, "does not equal {text:?}"),
            Predicate::Matches(regex) => write!(f, "matches {:?}", regex.as_str()),
            Predicate::NotMatches(regex) => write!(f, "does not match {:?}", regex.as_str()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use allotment_types::Fixed;

    fn holds(selector: Selector, predicate: Predicate) -> bool {
        let attributes = [
            Attribute {
                name: "rack".to_owned(),
                value: AttributeValue::Text("r12".to_owned()),
            },
            Attribute {
                name: "level".to_owned(),
                value: AttributeValue::Scalar(Fixed::units(3)),
            },
        ];
        let agent = AgentProperties {
            hostname: "node-7",
            attributes: &attributes,
            domain: None,
        };
        Constraint {
            selector,
            predicate,
        }
        .holds(agent)
    }

    #[test]
    fn absent_values_satisfy_only_negative_predicates() {
        let rack = || Selector::Attribute("rack".to_owned());
        assert!(holds(
            rack(),
            Predicate::Matches(pattern("r[0-9]+").unwrap())
        ));
        assert!(!holds(
            rack(),
            Predicate::Matches(pattern("[0-9]+").unwrap())
        ));
        assert!(!holds(Selector::Zone, Predicate::Exists));
        assert!(!holds(Selector::Zone, Predicate::Equals("a".to_owned())));
        assert!(holds(Selector::Zone, Predicate::NotEquals("a".to_owned())));
        assert!(holds(
            Selector::Hostname,
            Predicate::Equals("node-7".to_owned())
        ));
    }

    #[test]
    fn non_text_attributes_always_match() {
        let level = || Selector::Attribute("level".to_owned());
        assert!(holds(level(), Predicate::Equals("x".to_owned())));
        assert!(holds(level(), Predicate::NotEquals("3".to_owned())));
        assert!(!holds(level(), Predicate::NotExists));
    }

    #[test]
    fn hostile_patterns_are_refused() {
        assert!(pattern("(").is_err());
        assert!(pattern("a)(b").is_err());
        assert!(pattern("((a{100}){100}){100}").is_err());
    }

    #[test]
    fn the_failing_constraint_is_named_in_words() {
        let exists = |name: &str| Constraint {
            selector: Selector::Attribute(name.to_owned()),
            predicate: Predicate::Exists,
        };
        let constraints = Constraints {
            groups: vec![vec![exists("x")], vec![exists("y"), exists("z")]],
        };
        let y = Attribute {
            name: "y".to_owned(),
            value: AttributeValue::Text(String::new()),
        };
        let agent = AgentProperties {
            hostname: "h",
            attributes: &[y],
            domain: None,
        };
        let failing = constraints.failing(agent);
        assert_eq!(failing.as_deref(), Some("attribute z exists"));
        assert!(Constraints::default().failing(agent).is_some());
    }
}
