//! Evaluates expressions in the context of their own ad and the ad that it is matched with.

use std::sync::Arc;

use jiff::tz::TimeZone;

use crate::ad::ClassAd;
use crate::expression::{AdExpression, Binary};
use crate::maps::UserMaps;
use crate::operators::{self, LogicalOperand};
use crate::value::{AdList, AdRecord, AdValue};

/// The maximum nesting depth of attribute references and operands.
const DEPTH_MAX: usize = 300;
/// An expression that evaluates more operands than this is an error.
const STEPS_MAX: u32 = 200_000;

/// The external inputs of an evaluation.
#[derive(Debug, Clone)]
pub struct AdEnvironment {
    /// Seconds since 1970.
    pub now: i64,
    /// The time zone for formatting times.
    pub zone: TimeZone,
    /// The seed of `random()`.
    pub random_seed: u64,
    /// For `userMap`.
    pub maps: UserMaps,
}

impl Default for AdEnvironment {
    fn default() -> Self {
        Self {
            now: 0,
            zone: TimeZone::UTC,
            random_seed: 0,
            maps: UserMaps::default(),
        }
    }
}

/// An ad and its enclosing ads.
#[derive(Debug, Clone)]
pub(crate) struct AdScope(Arc<AdScopeLevel>);

#[derive(Debug)]
struct AdScopeLevel {
    ad: ClassAd,
    parent: Option<AdScope>,
    /// The `TARGET` ad. Only the outermost level has one.
    target: Option<ClassAd>,
}

impl AdScope {
    fn outermost(ad: &ClassAd, other: Option<&ClassAd>) -> Self {
        Self(Arc::new(AdScopeLevel {
            ad: ad.clone(),
            parent: None,
            target: other.cloned(),
        }))
    }

    pub(crate) fn of(record: &AdRecord) -> Self {
        Self(Arc::new(AdScopeLevel {
            ad: record.ad.clone(),
            parent: record.parent.clone(),
            target: record.target.clone(),
        }))
    }

    /// The expression of an attribute, from the innermost ad that has it.
    pub(crate) fn find(&self, name: &str) -> Option<&AdExpression> {
        let parent = || self.0.parent.as_ref()?.find(name);
        self.0.ad.get(name).or_else(parent)
    }

    fn root(&self) -> &Self {
        let mut level = self;
        while let Some(parent) = &level.0.parent {
            level = parent;
        }
        level
    }

    /// The scope of the `TARGET` ad, with this ad as its target.
    fn target_scope(&self) -> Option<Self> {
        let root = self.root();
        let other = root.0.target.as_ref()?;
        Some(Self::outermost(other, Some(&root.0.ad)))
    }

    /// The ad as a value that keeps its enclosing scope.
    fn value(&self) -> AdValue {
        AdValue::Ad(AdRecord {
            ad: self.0.ad.clone(),
            parent: self.0.parent.clone(),
            target: self.0.target.clone(),
        })
    }
}

/// The state of one evaluation of an expression.
#[derive(Debug)]
pub(crate) struct AdEvaluation<'a> {
    pub(crate) environment: &'a AdEnvironment,
    steps: u32,
    depth: usize,
    /// The attributes that are being evaluated. One that refers to itself is undefined.
    path: Vec<(ClassAd, Arc<str>)>,
    random_state: u64,
}

impl AdExpression {
    /// Evaluates the expression in the ad `my`, matched against `target`.
    pub fn evaluate(
        &self,
        my: &ClassAd,
        target: Option<&ClassAd>,
        environment: &AdEnvironment,
    ) -> AdValue {
        let scope = AdScope::outermost(my, target);
        AdEvaluation::new(environment).evaluate(self, Some(&scope))
    }
}

fn attribute(
    name: &str,
    my: &ClassAd,
    target: &ClassAd,
    environment: &AdEnvironment,
) -> Option<AdValue> {
    let expression = my.get(name)?;
    Some(expression.evaluate(my, Some(target), environment))
}

/// Whether the job's `Requirements` hold for the machine, and the machine's for the job. A missing
/// `Requirements` holds.
pub fn matches(job: &ClassAd, machine: &ClassAd, environment: &AdEnvironment) -> bool {
    let holds = |my, target| {
        let requirements = attribute("Requirements", my, target, environment);
        requirements.is_none_or(|value| value.as_bool() == Some(true))
    };
    holds(job, machine) && holds(machine, job)
}

/// The job's `Rank` for the machine, or 0 if that is not a number.
pub fn rank(job: &ClassAd, machine: &ClassAd, environment: &AdEnvironment) -> f64 {
    let rank = attribute("Rank", job, machine, environment);
    let rank = rank.and_then(|value| value.as_f64());
    rank.filter(|rank| !rank.is_nan()).unwrap_or(0.0)
}

impl<'a> AdEvaluation<'a> {
    fn new(environment: &'a AdEnvironment) -> Self {
        Self {
            environment,
            steps: 0,
            depth: 0,
            path: Vec::new(),
            random_state: environment.random_seed,
        }
    }

    /// The next pseudo-random number (SplitMix64).
    pub(crate) fn random(&mut self) -> u64 {
        self.random_state = self.random_state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.random_state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn evaluate(
        &mut self,
        expression: &AdExpression,
        scope: Option<&AdScope>,
    ) -> AdValue {
        self.steps += 1;
        if self.depth == DEPTH_MAX || self.steps > STEPS_MAX {
            return AdValue::Error;
        }
        self.depth += 1;
        let value = self.evaluate_node(expression, scope);
        self.depth -= 1;
        value
    }

    fn evaluate_node(&mut self, expression: &AdExpression, scope: Option<&AdScope>) -> AdValue {
        match expression {
            AdExpression::Literal(value) => value.clone(),
            AdExpression::Group(inside) => self.evaluate(inside, scope),
            AdExpression::Name(name) => self.named(name, scope),
            AdExpression::Root(name) => {
                let root = scope.map(AdScope::root);
                root.map_or(AdValue::Undefined, |root| self.attribute(name, root))
            }
            AdExpression::Of(of, name) => {
                let of = self.evaluate(of, scope);
                self.part(&of, name)
            }
            AdExpression::At { of, index: at } => {
                let (of, at) = (self.evaluate(of, scope), self.evaluate(at, scope));
                self.at(&of, &at)
            }
            AdExpression::Unary(operator, operand) => {
                operators::unary(*operator, &self.evaluate(operand, scope))
            }
            AdExpression::Chain(first, rest) => {
                let mut value = self.evaluate(first, scope);
                for (operator, operand) in rest {
                    value = self.binary(*operator, value, operand, scope);
                }
                value
            }
            AdExpression::Choice {
                condition,
                then,
                otherwise: other,
            } => {
                let condition = self.evaluate(condition, scope);
                match (then, &condition) {
                    (None, AdValue::Undefined) => self.evaluate(other, scope),
                    (None, _) => condition,
                    (Some(then), _) => self.choose(&condition, then, other, scope),
                }
            }
            AdExpression::Call(name, arguments) => self.call(name, arguments, scope),
            AdExpression::List(items) => AdValue::List(AdList {
                items: Arc::clone(items),
                within: scope.cloned(),
            }),
            AdExpression::Ad(ad) => AdValue::Ad(AdRecord {
                ad: ad.clone(),
                parent: scope.cloned(),
                target: None,
            }),
        }
    }

    pub(crate) fn choose(
        &mut self,
        condition: &AdValue,
        then: &AdExpression,
        other: &AdExpression,
        scope: Option<&AdScope>,
    ) -> AdValue {
        match (condition, condition.as_bool()) {
            (_, Some(true)) => self.evaluate(then, scope),
            (_, Some(false)) => self.evaluate(other, scope),
            (AdValue::Undefined, None) => AdValue::Undefined,
            _ => AdValue::Error,
        }
    }

    fn binary(
        &mut self,
        operator: Binary,
        left: AdValue,
        right: &AdExpression,
        scope: Option<&AdScope>,
    ) -> AdValue {
        let decides = match operator {
            Binary::And => false,
            Binary::Or => true,
            _ => return operators::binary(operator, &left, &self.evaluate(right, scope)),
        };
        match operators::logical_operand(&left) {
            LogicalOperand::Error => AdValue::Error,
            LogicalOperand::Bool(flag) if flag == decides => AdValue::Bool(flag),
            left => match (
                left,
                operators::logical_operand(&self.evaluate(right, scope)),
            ) {
                (_, LogicalOperand::Error) => AdValue::Error,
                (_, LogicalOperand::Bool(flag)) if flag == decides => AdValue::Bool(flag),
                (LogicalOperand::Bool(_), LogicalOperand::Bool(flag)) => AdValue::Bool(flag),
                _ => AdValue::Undefined,
            },
        }
    }

    /// Resolves an unqualified name: in the innermost ad that has it, then in the `TARGET` ad.
    fn named(&mut self, name: &Arc<str>, scope: Option<&AdScope>) -> AdValue {
        let Some(scope) = scope else {
            return AdValue::Undefined;
        };
        if name.eq_ignore_ascii_case("my") {
            return scope.root().value();
        }
        if name.eq_ignore_ascii_case("target") {
            return scope
                .target_scope()
                .map_or(AdValue::Undefined, |other| other.value());
        }
        let mut level = Some(scope);
        while let Some(found) = level {
            if found.0.ad.get(name).is_some() {
                return self.attribute(name, found);
            }
            level = found.0.parent.as_ref();
        }
        if name.eq_ignore_ascii_case("parent") {
            return scope
                .0
                .parent
                .as_ref()
                .map_or(AdValue::Undefined, AdScope::value);
        }
        if name.eq_ignore_ascii_case("currenttime") {
            return AdValue::Int(self.environment.now);
        }
        match scope.target_scope() {
            Some(other) => self.attribute(name, &other),
            None => AdValue::Undefined,
        }
    }

    /// Evaluates an attribute of this ad only.
    fn attribute(&mut self, name: &Arc<str>, scope: &AdScope) -> AdValue {
        let Some(expression) = scope.0.ad.get(name) else {
            return AdValue::Undefined;
        };
        if let AdExpression::Literal(value) = expression {
            return value.clone();
        }
        let is_cycle = |(ad, known): &(ClassAd, Arc<str>)| {
            ad.ptr_eq(&scope.0.ad) && known.eq_ignore_ascii_case(name)
        };
        if self.path.iter().any(is_cycle) {
            return AdValue::Undefined;
        }
        self.path.push((scope.0.ad.clone(), Arc::clone(name)));
        let value = self.evaluate(expression, Some(scope));
        self.path.pop();
        value
    }

    /// `of.name`
    fn part(&mut self, of: &AdValue, name: &Arc<str>) -> AdValue {
        match of {
            AdValue::Ad(record) => self.attribute(name, &AdScope::of(record)),
            AdValue::List(list) => {
                let items = self.items(list);
                let parts: Vec<AdValue> = items.iter().map(|item| self.part(item, name)).collect();
                AdValue::list(parts)
            }
            AdValue::Undefined => AdValue::Undefined,
            _ => AdValue::Error,
        }
    }

    /// `of[at]`
    fn at(&mut self, of: &AdValue, at: &AdValue) -> AdValue {
        match (of, at) {
            (AdValue::Undefined, _) => AdValue::Undefined,
            (AdValue::List(_) | AdValue::Ad(_), AdValue::Undefined) => AdValue::Undefined,
            (AdValue::List(list), AdValue::Int(n)) => {
                let item = usize::try_from(*n).ok().and_then(|n| list.items.get(n));
                item.map_or(AdValue::Error, |item| {
                    self.evaluate(item, list.within.as_ref())
                })
            }
            (AdValue::Ad(_), AdValue::Text(name)) => self.part(of, name),
            _ => AdValue::Error,
        }
    }

    /// Evaluates each item of a list.
    pub(crate) fn items(&mut self, list: &AdList) -> Vec<AdValue> {
        let within = list.within.as_ref();
        list.items
            .iter()
            .map(|item| self.evaluate(item, within))
            .collect()
    }
}
