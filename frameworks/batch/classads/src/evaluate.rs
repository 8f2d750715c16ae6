//! Evaluates expressions in the context of their own ad and the ad that it is matched with.

use std::sync::Arc;

use jiff::tz::TimeZone;

use crate::ad::Ad;
use crate::expression::{Binary, Expression};
use crate::maps::UserMaps;
use crate::operators::{self, Sided};
use crate::value::{List, Record, Value};

/// The maximum nesting depth of attribute references and operands.
const DEPTH_MAX: usize = 300;
/// An expression that evaluates more operands than this is an error.
const STEPS_MAX: u32 = 200_000;

/// The external inputs of an evaluation.
#[derive(Debug, Clone)]
pub struct Surroundings {
    /// Seconds since 1970.
    pub now: i64,
    /// The time zone for formatting times.
    pub zone: TimeZone,
    /// The seed of `random()`.
    pub chance: u64,
    /// For `userMap`.
    pub maps: UserMaps,
}

impl Default for Surroundings {
    fn default() -> Self {
        Self {
            now: 0,
            zone: TimeZone::UTC,
            chance: 0,
            maps: UserMaps::default(),
        }
    }
}

/// An ad and its enclosing ads.
#[derive(Debug, Clone)]
pub(crate) struct Scope(Arc<Level>);

#[derive(Debug)]
struct Level {
    ad: Ad,
    around: Option<Scope>,
    /// The `TARGET` ad. Only the outermost level has one.
    other: Option<Ad>,
}

impl Scope {
    fn outermost(ad: &Ad, other: Option<&Ad>) -> Self {
        Self(Arc::new(Level {
            ad: ad.clone(),
            around: None,
            other: other.cloned(),
        }))
    }

    pub(crate) fn of(record: &Record) -> Self {
        Self(Arc::new(Level {
            ad: record.ad.clone(),
            around: record.around.clone(),
            other: record.other.clone(),
        }))
    }

    /// The expression of an attribute, from the innermost ad that has it.
    pub(crate) fn find(&self, name: &str) -> Option<&Expression> {
        let around = || self.0.around.as_ref()?.find(name);
        self.0.ad.get(name).or_else(around)
    }

    fn root(&self) -> &Self {
        let mut level = self;
        while let Some(around) = &level.0.around {
            level = around;
        }
        level
    }

    /// The scope of the `TARGET` ad, with this ad as its target.
    fn turned(&self) -> Option<Self> {
        let root = self.root();
        let other = root.0.other.as_ref()?;
        Some(Self::outermost(other, Some(&root.0.ad)))
    }

    /// The ad as a value that keeps its enclosing scope.
    fn value(&self) -> Value {
        Value::Ad(Record {
            ad: self.0.ad.clone(),
            around: self.0.around.clone(),
            other: self.0.other.clone(),
        })
    }
}

/// The state of one evaluation of an expression.
#[derive(Debug)]
pub(crate) struct Evaluation<'a> {
    pub(crate) surroundings: &'a Surroundings,
    steps: u32,
    depth: usize,
    /// The attributes that are being evaluated. One that refers to itself is undefined.
    path: Vec<(Ad, Arc<str>)>,
    chance: u64,
}

impl Expression {
    /// Evaluates the expression in the ad `my`, matched against `target`.
    pub fn evaluate(&self, my: &Ad, target: Option<&Ad>, surroundings: &Surroundings) -> Value {
        let scope = Scope::outermost(my, target);
        Evaluation::new(surroundings).worth(self, Some(&scope))
    }
}

fn attribute(name: &str, my: &Ad, target: &Ad, surroundings: &Surroundings) -> Option<Value> {
    let expression = my.get(name)?;
    Some(expression.evaluate(my, Some(target), surroundings))
}

/// Whether the job's `Requirements` hold for the machine, and the machine's for the job. A missing
/// `Requirements` holds.
pub fn matches(job: &Ad, machine: &Ad, surroundings: &Surroundings) -> bool {
    let holds = |my, target| {
        let asked = attribute("Requirements", my, target, surroundings);
        asked.is_none_or(|value| value.as_bool() == Some(true))
    };
    holds(job, machine) && holds(machine, job)
}

/// The job's `Rank` for the machine, or 0 if that is not a number.
pub fn rank(job: &Ad, machine: &Ad, surroundings: &Surroundings) -> f64 {
    let liked = attribute("Rank", job, machine, surroundings);
    let liked = liked.and_then(|value| value.as_f64());
    liked.filter(|liked| !liked.is_nan()).unwrap_or(0.0)
}

impl<'a> Evaluation<'a> {
    fn new(surroundings: &'a Surroundings) -> Self {
        Self {
            surroundings,
            steps: 0,
            depth: 0,
            path: Vec::new(),
            chance: surroundings.chance,
        }
    }

    /// The next pseudo-random number (SplitMix64).
    pub(crate) fn random(&mut self) -> u64 {
        self.chance = self.chance.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.chance;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn worth(&mut self, expression: &Expression, scope: Option<&Scope>) -> Value {
        self.steps += 1;
        if self.depth == DEPTH_MAX || self.steps > STEPS_MAX {
            return Value::Error;
        }
        self.depth += 1;
        let value = self.look(expression, scope);
        self.depth -= 1;
        value
    }

    fn look(&mut self, expression: &Expression, scope: Option<&Scope>) -> Value {
        match expression {
            Expression::Literal(value) => value.clone(),
            Expression::Group(inside) => self.worth(inside, scope),
            Expression::Name(name) => self.named(name, scope),
            Expression::Root(name) => {
                let root = scope.map(Scope::root);
                root.map_or(Value::Undefined, |root| self.attribute(name, root))
            }
            Expression::Of(of, name) => {
                let of = self.worth(of, scope);
                self.part(&of, name)
            }
            Expression::At { of, index: at } => {
                let (of, at) = (self.worth(of, scope), self.worth(at, scope));
                self.at(&of, &at)
            }
            Expression::Unary(operator, operand) => {
                operators::unary(*operator, &self.worth(operand, scope))
            }
            Expression::Chain(first, rest) => {
                let mut value = self.worth(first, scope);
                for (operator, operand) in rest {
                    value = self.binary(*operator, value, operand, scope);
                }
                value
            }
            Expression::Choice {
                condition,
                then,
                otherwise: other,
            } => {
                let condition = self.worth(condition, scope);
                match (then, &condition) {
                    (None, Value::Undefined) => self.worth(other, scope),
                    (None, _) => condition,
                    (Some(then), _) => self.choose(&condition, then, other, scope),
                }
            }
            Expression::Call(name, arguments) => self.call(name, arguments, scope),
            Expression::List(items) => Value::List(List {
                items: Arc::clone(items),
                within: scope.cloned(),
            }),
            Expression::Ad(ad) => Value::Ad(Record {
                ad: ad.clone(),
                around: scope.cloned(),
                other: None,
            }),
        }
    }

    pub(crate) fn choose(
        &mut self,
        condition: &Value,
        then: &Expression,
        other: &Expression,
        scope: Option<&Scope>,
    ) -> Value {
        match (condition, condition.as_bool()) {
            (_, Some(true)) => self.worth(then, scope),
            (_, Some(false)) => self.worth(other, scope),
            (Value::Undefined, None) => Value::Undefined,
            _ => Value::Error,
        }
    }

    fn binary(
        &mut self,
        operator: Binary,
        left: Value,
        right: &Expression,
        scope: Option<&Scope>,
    ) -> Value {
        let decides = match operator {
            Binary::And => false,
            Binary::Or => true,
            _ => return operators::binary(operator, &left, &self.worth(right, scope)),
        };
        match operators::side(&left) {
            Sided::Wrong => Value::Error,
            Sided::Is(is) if is == decides => Value::Bool(is),
            left => match (left, operators::side(&self.worth(right, scope))) {
                (_, Sided::Wrong) => Value::Error,
                (_, Sided::Is(is)) if is == decides => Value::Bool(is),
                (Sided::Is(_), Sided::Is(is)) => Value::Bool(is),
                _ => Value::Undefined,
            },
        }
    }

    /// Resolves an unqualified name: in the innermost ad that has it, then in the `TARGET` ad.
    fn named(&mut self, name: &Arc<str>, scope: Option<&Scope>) -> Value {
        let Some(scope) = scope else {
            return Value::Undefined;
        };
        if name.eq_ignore_ascii_case("my") {
            return scope.root().value();
        }
        if name.eq_ignore_ascii_case("target") {
            return scope
                .turned()
                .map_or(Value::Undefined, |other| other.value());
        }
        let mut level = Some(scope);
        while let Some(found) = level {
            if found.0.ad.get(name).is_some() {
                return self.attribute(name, found);
            }
            level = found.0.around.as_ref();
        }
        if name.eq_ignore_ascii_case("parent") {
            return scope
                .0
                .around
                .as_ref()
                .map_or(Value::Undefined, Scope::value);
        }
        if name.eq_ignore_ascii_case("currenttime") {
            return Value::Int(self.surroundings.now);
        }
        match scope.turned() {
            Some(other) => self.attribute(name, &other),
            None => Value::Undefined,
        }
    }

    /// Evaluates an attribute of this ad only.
    fn attribute(&mut self, name: &Arc<str>, scope: &Scope) -> Value {
        let Some(expression) = scope.0.ad.get(name) else {
            return Value::Undefined;
        };
        if let Expression::Literal(value) = expression {
            return value.clone();
        }
        let goes_in_a_circle =
            |(ad, known): &(Ad, Arc<str>)| ad.is(&scope.0.ad) && known.eq_ignore_ascii_case(name);
        if self.path.iter().any(goes_in_a_circle) {
            return Value::Undefined;
        }
        self.path.push((scope.0.ad.clone(), Arc::clone(name)));
        let value = self.worth(expression, Some(scope));
        self.path.pop();
        value
    }

    /// `of.name`
    fn part(&mut self, of: &Value, name: &Arc<str>) -> Value {
        match of {
            Value::Ad(record) => self.attribute(name, &Scope::of(record)),
            Value::List(list) => {
                let items = self.items(list);
                let parts: Vec<Value> = items.iter().map(|item| self.part(item, name)).collect();
                Value::list(parts)
            }
            Value::Undefined => Value::Undefined,
            _ => Value::Error,
        }
    }

    /// `of[at]`
    fn at(&mut self, of: &Value, at: &Value) -> Value {
        match (of, at) {
            (Value::Undefined, _) => Value::Undefined,
            (Value::List(_) | Value::Ad(_), Value::Undefined) => Value::Undefined,
            (Value::List(list), Value::Int(n)) => {
                let item = usize::try_from(*n).ok().and_then(|n| list.items.get(n));
                item.map_or(Value::Error, |item| self.worth(item, list.within.as_ref()))
            }
            (Value::Ad(_), Value::Text(name)) => self.part(of, name),
            _ => Value::Error,
        }
    }

    /// Evaluates each item of a list.
    pub(crate) fn items(&mut self, list: &List) -> Vec<Value> {
        let within = list.within.as_ref();
        list.items
            .iter()
            .map(|item| self.worth(item, within))
            .collect()
    }
}
