//! Evaluates a keyed task's constraints on an agent.

use std::borrow::Cow;

use regex::{Regex, RegexBuilder};

use crate::api::{AttributeValue, Offer};
use crate::wants::{Constraint, Predicate, Selector};

/// The most memory of one compiled pattern.
const PATTERN_SIZE_MAX: usize = 1 << 20;

/// The pattern of a constraint is not a valid regular expression.
#[derive(Debug, thiserror::Error)]
#[error("{pattern:?} is not a valid regular expression")]
#[non_exhaustive]
pub struct InvalidPattern {
    pub(super) pattern: String,
    pub(super) source: regex::Error,
}

#[derive(Debug)]
enum ValueTest {
    Any,
    Equals(String),
    Matches(Regex),
}

#[derive(Debug)]
struct CompiledAgentConstraint {
    selector: Selector,
    test: ValueTest,
    /// Whether some selected value must pass the test. Otherwise none may.
    must_pass: bool,
}

/// The compiled constraints of a task. An agent must satisfy all of them.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct AgentFilter(Vec<CompiledAgentConstraint>);

fn compile(pattern: &str) -> Result<ValueTest, InvalidPattern> {
    let build = |text: &str| RegexBuilder::new(text).size_limit(PATTERN_SIZE_MAX).build();
    // Alone first, because the parentheses around it would make `a)(b` valid.
    let anchored = build(pattern).and_then(|_| build(&format!("^(?:{pattern})$")));
    anchored.map(ValueTest::Matches).map_err(|source| {
        let pattern = format!("{pattern:.80}");
        InvalidPattern { pattern, source }
    })
}

impl AgentFilter {
    /// Compiles constraints.
    ///
    /// # Errors
    /// A pattern is invalid.
    pub fn new(constraints: &[Constraint]) -> Result<Self, InvalidPattern> {
        let compiled = constraints.iter().map(|constraint| {
            let (test, must_pass) = match &constraint.predicate {
                Predicate::Exists => (ValueTest::Any, true),
                Predicate::NotExists => (ValueTest::Any, false),
                Predicate::Equals(text) => (ValueTest::Equals(text.clone()), true),
                Predicate::NotEquals(text) => (ValueTest::Equals(text.clone()), false),
                Predicate::Matches(pattern) => (compile(pattern)?, true),
                Predicate::NotMatches(pattern) => (compile(pattern)?, false),
            };
            Ok(CompiledAgentConstraint {
                selector: constraint.selector.clone(),
                test,
                must_pass,
            })
        });
        compiled.collect::<Result<_, _>>().map(Self)
    }

    /// Whether there are no constraints.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether an agent meets all constraints.
    pub fn accepts(&self, agent: &Offer) -> bool {
        self.0.iter().all(|constraint| {
            let CompiledAgentConstraint {
                selector,
                test,
                must_pass,
            } = constraint;
            let passes = values(selector, agent).iter().any(|value| match test {
                ValueTest::Any => true,
                ValueTest::Equals(text) => text == value,
                ValueTest::Matches(pattern) => pattern.is_match(value),
            });
            passes == *must_pass
        })
    }
}

/// A number or a range counts as its text, and a set as each of its items.
fn values<'a>(selector: &Selector, agent: &'a Offer) -> Vec<Cow<'a, str>> {
    let domain = agent.domain.iter();
    match selector {
        Selector::Hostname => vec![(&agent.hostname).into()],
        Selector::Region => domain.map(|it| (&it.region).into()).collect(),
        Selector::Zone => domain.map(|it| (&it.zone).into()).collect(),
        Selector::Attribute(name) => {
            let named = agent.attributes.iter().filter(|it| it.name == *name);
            let texts = named.flat_map(|attribute| match &attribute.value {
                AttributeValue::Text(text) => vec![text.into()],
                AttributeValue::Scalar(number) => vec![number.to_string().into()],
                AttributeValue::Ranges(ranges) => vec![ranges.to_string().into()],
                AttributeValue::Set(items) => items.iter().map(Cow::from).collect(),
            });
            texts.collect()
        }
    }
}
