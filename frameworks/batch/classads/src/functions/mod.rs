//! Dispatches functions by case-insensitive name. An unknown function or invalid arguments evaluate
//! to an error.
//!
//! This file has the dispatch and the functions that inspect expressions instead of values. The
//! others are in `numbers`, `text`, `lists`, `string_lists`, `patterns`, `references`, `times` and
//! `versions`.

mod lists;
mod numbers;
pub(crate) mod patterns;
pub(crate) mod references;
mod string_lists;
mod text;
mod times;
mod versions;

use crate::evaluate::{AdEvaluation, AdScope};
use crate::expression::AdExpression;
use crate::value::AdValue;

/// The value that a strict function propagates: an error if any argument is one, otherwise
/// undefined if any argument is.
fn propagated(arguments: &[AdValue]) -> Option<AdValue> {
    if arguments
        .iter()
        .any(|value| matches!(value, AdValue::Error))
    {
        return Some(AdValue::Error);
    }
    let undefined = arguments
        .iter()
        .any(|value| matches!(value, AdValue::Undefined));
    undefined.then_some(AdValue::Undefined)
}

impl AdEvaluation<'_> {
    pub(crate) fn call(
        &mut self,
        name: &str,
        arguments: &[AdExpression],
        scope: Option<&AdScope>,
    ) -> AdValue {
        let name = name.to_ascii_lowercase();
        let called = self.call_lazy(&name, arguments, scope);
        if let Some(value) = called {
            return value;
        }
        let values: Vec<AdValue> = arguments.iter().map(|a| self.evaluate(a, scope)).collect();
        self.call_strict(&name, &values).unwrap_or(AdValue::Error)
    }

    /// Calls the functions that do not evaluate all of their arguments, or that need more than
    /// their values.
    fn call_lazy(
        &mut self,
        name: &str,
        arguments: &[AdExpression],
        scope: Option<&AdScope>,
    ) -> Option<AdValue> {
        Some(match (name, arguments) {
            ("ifthenelse", [condition, then, other]) => {
                let condition = self.evaluate(condition, scope);
                self.choose(&condition, then, other, scope)
            }
            ("debug", [inside]) => self.evaluate(inside, scope),
            ("eval", [inside]) => match self.evaluate(inside, scope) {
                AdValue::Text(text) => match text.parse::<AdExpression>() {
                    Ok(expression) => self.evaluate(&expression, scope),
                    Err(_) => AdValue::Error,
                },
                AdValue::Undefined => AdValue::Error,
                other => other,
            },
            ("unparse", [AdExpression::Name(attribute)]) => {
                let found = scope.and_then(|scope| scope.find(attribute));
                AdValue::text(found.map_or_else(String::new, |found| found.to_string()))
            }
            ("unresolved", [attribute, pattern @ ..]) if pattern.len() < 2 => {
                let pattern = pattern.first().map(|pattern| self.evaluate(pattern, scope));
                references::unresolved(attribute, pattern, scope)
            }
            ("evalineachcontext" | "countmatches", [inside, contexts]) => {
                let counts = name == "countmatches";
                let contexts = match self.evaluate(contexts, scope) {
                    AdValue::List(list) => self.items(&list),
                    AdValue::Ad(record) => vec![AdValue::Ad(record)],
                    AdValue::Undefined if counts => Vec::new(),
                    AdValue::Undefined => return Some(AdValue::Undefined),
                    _ => return Some(AdValue::Error),
                };
                let results = contexts.iter().map(|context| match context {
                    AdValue::Ad(record) => self.evaluate(inside, Some(&AdScope::of(record))),
                    _ => AdValue::Error,
                });
                if counts {
                    let n_matches = results
                        .filter(|value| value.as_bool() == Some(true))
                        .count();
                    AdValue::Int(i64::try_from(n_matches).unwrap_or(i64::MAX))
                } else {
                    AdValue::list(results.collect::<Vec<_>>())
                }
            }
            _ => return None,
        })
    }

    fn call_strict(&mut self, name: &str, arguments: &[AdValue]) -> Option<AdValue> {
        let boolean = |boolean: bool| Some(AdValue::Bool(boolean));
        match (name, arguments) {
            ("usermap", _) => return Some(self.environment.maps.call(arguments)),
            ("isundefined", [value]) => return boolean(matches!(value, AdValue::Undefined)),
            ("iserror", [value]) => return boolean(matches!(value, AdValue::Error)),
            ("isstring", [value]) => return boolean(matches!(value, AdValue::Text(_))),
            ("isinteger", [value]) => return boolean(matches!(value, AdValue::Int(_))),
            ("isreal", [value]) => return boolean(matches!(value, AdValue::Real(_))),
            ("isboolean", [value]) => return boolean(matches!(value, AdValue::Bool(_))),
            ("islist", [value]) => return boolean(matches!(value, AdValue::List(_))),
            ("isclassad", [value]) => return boolean(matches!(value, AdValue::Ad(_))),
            ("isabstime", [value]) => return boolean(matches!(value, AdValue::Time(_))),
            ("isreltime", [value]) => return boolean(matches!(value, AdValue::Span(_))),
            _ => {}
        }
        numbers::call(self, name, arguments)
            .or_else(|| text::call(self, name, arguments))
            .or_else(|| lists::call(self, name, arguments))
            .or_else(|| string_lists::call(name, arguments))
            .or_else(|| patterns::call(self, name, arguments))
            .or_else(|| versions::call(name, arguments))
            .or_else(|| times::call(self, name, arguments))
    }
}
