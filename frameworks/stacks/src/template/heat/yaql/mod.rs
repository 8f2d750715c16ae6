//! The query language of Heat's `yaql`, with the functions that templates commonly use. Pure.
//!
//! `parse` has the grammar, and `keywords` orders named arguments. `library` and `strings` have the
//! functions whose arguments are plain values.

mod keywords;
mod library;
mod parse;
mod strings;

use std::cmp::Ordering;
use std::collections::BTreeSet;

use serde_json::Value;

use self::library::{compare, is_true, text_of};
use self::parse::Expression;

/// The size of a value without its text and its items.
const VALUE_WEIGHT: usize = 32;

/// Why an expression has no value. The messages omit the data, which may be secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum YaqlError {
    #[error("its syntax is wrong at \"{0:.40}\"; correct it")]
    Syntax(String),
    #[error("it has more than {0} terms; split it")]
    TooLong(usize),
    #[error(
        "`{0:.40}` is not supported, or not with these arguments; check them, or see docs/reference/stack-templates.md"
    )]
    Call(String),
    #[error("a key or an index is missing; check it, or use get()")]
    Missing,
    #[error("its values are too large; use less data")]
    TooLarge,
}

type Variables<'a> = [(&'a str, &'a Value)];

/// `afford` says whether a value of some size may still be made.
struct Evaluator<'a> {
    afford: &'a dyn Fn(usize) -> bool,
}

/// The value of an expression whose `$` is `root`.
pub(super) fn evaluate(
    text: &str,
    root: &Value,
    afford: &dyn Fn(usize) -> bool,
) -> Result<Value, YaqlError> {
    Evaluator { afford }.value(&parse::parse(text)?, &[("1", root)])
}

/// `None` if the value is nested too deeply.
fn weight(value: &Value, depth: usize) -> Option<usize> {
    let inner = |item| weight(item, depth.checked_sub(1)?);
    let contents: Option<usize> = match value {
        Value::String(text) => Some(text.len()),
        Value::Array(items) => items.iter().map(inner).sum(),
        Value::Object(map) => map
            .iter()
            .map(|(key, it)| Some(key.len() + inner(it)?))
            .sum(),
        _ => Some(0),
    };
    Some(VALUE_WEIGHT + contents?)
}

/// The two sides of `a => b`.
fn pair<'a, 'b>(expression: &'a Expression<'b>) -> Option<&'a [Expression<'b>; 2]> {
    match expression {
        Expression::Call("=>", sides) => sides.as_slice().try_into().ok(),
        _ => None,
    }
}

/// The value at a variable's keys, without a copy of the whole variable.
fn place<'a>(expression: &Expression<'_>, variables: &Variables<'a>) -> Option<&'a Value> {
    match expression {
        Expression::Variable(name) => {
            let name = if name.is_empty() { "1" } else { name };
            variables
                .iter()
                .rfind(|(it, _)| *it == name)
                .map(|(_, it)| *it)
        }
        Expression::Call(".", sides) => match sides.as_slice() {
            [inner, Expression::Constant(key)] => place(inner, variables)?.get(key.as_str()?),
            _ => None,
        },
        _ => None,
    }
}

/// Whether YAQL computes this list lazily, so that `list()` takes its items.
fn is_iterator(expression: &Expression<'_>, variables: &Variables<'_>) -> bool {
    const LAZY: &str = ". concat distinct flatten join limit range replace reverse select selectMany skip take where zip";
    matches!(expression, Expression::Call(name, _) if LAZY.split(' ').any(|it| it == *name))
        && place(expression, variables).is_none()
}

impl Evaluator<'_> {
    fn charged(&self, value: Value) -> Result<Value, YaqlError> {
        let is_small = weight(&value, 64).is_some_and(self.afford);
        is_small.then_some(value).ok_or(YaqlError::TooLarge)
    }

    fn value(
        &self,
        expression: &Expression<'_>,
        variables: &Variables<'_>,
    ) -> Result<Value, YaqlError> {
        self.charged(match (place(expression, variables), expression) {
            (Some(value), _) | (None, Expression::Constant(value)) => value.clone(),
            (None, Expression::Variable(_)) => Value::Null,
            (None, Expression::Call(name, arguments)) => self.call(name, arguments, variables)?,
        })
    }

    /// Calls the functions that evaluate only some of their arguments.
    fn call(
        &self,
        name: &str,
        arguments: &[Expression<'_>],
        variables: &Variables<'_>,
    ) -> Result<Value, YaqlError> {
        let value = |it| self.value(it, variables);
        let wrong = || YaqlError::Call(name.to_owned());
        match (name, arguments) {
            ("and" | "or", [left, right]) => match value(left)? {
                left if is_true(&left) == (name == "or") => Ok(left),
                _ => value(right),
            },
            ("?.", [call @ Expression::Call(_, inner)]) => match value(&inner[0])? {
                Value::Null => Ok(Value::Null),
                _ => value(call),
            },
            ("list", arguments) => {
                let mut all = Vec::new();
                for argument in arguments {
                    match value(argument)? {
                        Value::Array(items) if is_iterator(argument, variables) => {
                            all.extend(items)
                        }
                        other => all.push(other),
                    }
                }
                Ok(all.into())
            }
            ("coalesce", choices) => choices
                .iter()
                .map(value)
                .find(|it| !matches!(it, Ok(Value::Null)))
                .unwrap_or(Ok(Value::Null)),
            ("join", [left, right, predicate, selector]) => {
                let (Value::Array(left), Value::Array(right)) = (value(left)?, value(right)?)
                else {
                    return Err(wrong());
                };
                let mut joined = Vec::new();
                for (a, b) in left.iter().flat_map(|a| right.iter().map(move |b| (a, b))) {
                    let variables = [variables, &[("1", a), ("2", b)]].concat();
                    if is_true(&self.value(predicate, &variables)?) {
                        joined.push(self.value(selector, &variables)?);
                    }
                }
                Ok(joined.into())
            }
            ("switch", cases) => {
                for case in cases {
                    let [condition, result] = pair(case).ok_or_else(wrong)?;
                    if is_true(&value(condition)?) {
                        return value(result);
                    }
                }
                Ok(Value::Null)
            }
            ("->", [Expression::Call("let", bindings), body]) => {
                let bind = |(binding, position): (_, usize)| match pair(binding) {
                    Some([Expression::Constant(Value::String(name)), it]) => {
                        Ok((name.clone(), value(it)?))
                    }
                    Some(_) => Err(YaqlError::Call("let".to_owned())),
                    None => Ok((position.to_string(), value(binding)?)),
                };
                let bound = bindings
                    .iter()
                    .zip(1..)
                    .map(bind)
                    .collect::<Result<Vec<_>, _>>()?;
                let bound = bound.iter().map(|(name, it)| (name.as_str(), it));
                self.value(
                    body,
                    &Vec::from_iter(variables.iter().copied().chain(bound)),
                )
            }
            (
                "all" | "any" | "distinct" | "orderBy" | "orderByDescending" | "select"
                | "selectMany" | "toDict" | "where",
                [receiver, lambdas @ ..],
            ) => {
                let Value::Array(items) = value(receiver)? else {
                    return Err(wrong());
                };
                // Without a lambda, it is the item itself.
                let apply = |at: usize| -> Result<Vec<Value>, YaqlError> {
                    let lambda = lambdas.get(at).unwrap_or(&Expression::Variable(""));
                    items
                        .iter()
                        .map(|it| self.value(lambda, &[variables, &[("1", it)]].concat()))
                        .collect()
                };
                match (name, lambdas.len()) {
                    ("any", 0) => Ok((!items.is_empty()).into()),
                    ("toDict", 1 | 2) => {
                        let entry = |(key, it): (Value, _)| Some((text_of(&key)?, it));
                        apply(0)?
                            .into_iter()
                            .zip(apply(1)?)
                            .map(entry)
                            .collect::<Option<_>>()
                            .ok_or_else(wrong)
                    }
                    (_, 0 | 1) => query(name, apply(0)?, items).ok_or_else(wrong),
                    _ => Err(wrong()),
                }
            }
            _ => {
                let is_misplaced = name != "dict" && arguments.iter().any(|it| pair(it).is_some());
                let values = arguments.iter().map(value).collect::<Result<Vec<_>, _>>()?;
                match library::call(name, &values, self.afford).filter(|_| !is_misplaced) {
                    None if matches!(name, "." | "[]") => Err(YaqlError::Missing),
                    result => result.ok_or_else(wrong),
                }
            }
        }
    }
}

/// A function of a list. `results` has its lambda's value for each item.
fn query(name: &str, results: Vec<Value>, items: Vec<Value>) -> Option<Value> {
    let mut pairs = Vec::from_iter(results.into_iter().zip(items));
    let mut seen = BTreeSet::new();
    match name {
        "all" => return Some(pairs.iter().all(|(it, _)| is_true(it)).into()),
        "any" => return Some(pairs.iter().any(|(it, _)| is_true(it)).into()),
        "select" => return Some(pairs.into_iter().map(|(it, _)| it).collect()),
        "selectMany" => {
            let spread = |(result, _)| match result {
                Value::Array(items) => items,
                other => vec![other],
            };
            return Some(pairs.into_iter().flat_map(spread).collect());
        }
        "where" => pairs.retain(|(it, _)| is_true(it)),
        "distinct" => pairs.retain(|(it, _)| seen.insert(it.to_string())),
        _ => {
            let first = pairs.iter().map(|(it, _)| it).find(|it| !it.is_null());
            let is_comparable =
                |(it, _): &(Value, _)| first.is_none_or(|first| compare(first, it).is_some());
            (pairs.len() < 2 || pairs.iter().all(is_comparable)).then_some(())?;
            let order = |a: &Value, b: &Value| compare(a, b).unwrap_or(Ordering::Equal);
            match name {
                "orderBy" => pairs.sort_by(|a, b| order(&a.0, &b.0)),
                _ => pairs.sort_by(|a, b| order(&b.0, &a.0)),
            }
        }
    }
    Some(pairs.into_iter().map(|(_, it)| it).collect())
}
