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

use crate::evaluate::{Evaluation, Scope};
use crate::expression::Expression;
use crate::value::Value;

/// The value that a strict function propagates: an error if any argument is one, otherwise
/// undefined if any argument is.
fn nothing(arguments: &[Value]) -> Option<Value> {
    if arguments.iter().any(|value| matches!(value, Value::Error)) {
        return Some(Value::Error);
    }
    let undefined = arguments
        .iter()
        .any(|value| matches!(value, Value::Undefined));
    undefined.then_some(Value::Undefined)
}

impl Evaluation<'_> {
    pub(crate) fn call(
        &mut self,
        name: &str,
        arguments: &[Expression],
        scope: Option<&Scope>,
    ) -> Value {
        let name = name.to_ascii_lowercase();
        let called = self.call_lazy(&name, arguments, scope);
        if let Some(value) = called {
            return value;
        }
        let values: Vec<Value> = arguments.iter().map(|a| self.worth(a, scope)).collect();
        self.call_strict(&name, &values).unwrap_or(Value::Error)
    }

    /// Calls the functions that do not evaluate all of their arguments, or that need more than
    /// their values.
    fn call_lazy(
        &mut self,
        name: &str,
        arguments: &[Expression],
        scope: Option<&Scope>,
    ) -> Option<Value> {
        Some(match (name, arguments) {
            ("ifthenelse", [condition, then, other]) => {
                let condition = self.worth(condition, scope);
                self.choose(&condition, then, other, scope)
            }
            ("debug", [inside]) => self.worth(inside, scope),
            ("eval", [inside]) => match self.worth(inside, scope) {
                Value::Text(text) => match text.parse::<Expression>() {
                    Ok(expression) => self.worth(&expression, scope),
                    Err(_) => Value::Error,
                },
                Value::Undefined => Value::Error,
                other => other,
            },
            ("unparse", [Expression::Name(attribute)]) => {
                let found = scope.and_then(|scope| scope.find(attribute));
                Value::text(found.map_or_else(String::new, |found| found.to_string()))
            }
            ("unresolved", [attribute, pattern @ ..]) if pattern.len() < 2 => {
                let pattern = pattern.first().map(|pattern| self.worth(pattern, scope));
                references::unresolved(attribute, pattern, scope)
            }
            ("evalineachcontext" | "countmatches", [inside, contexts]) => {
                let counts = name == "countmatches";
                let contexts = match self.worth(contexts, scope) {
                    Value::List(list) => self.items(&list),
                    Value::Ad(record) => vec![Value::Ad(record)],
                    Value::Undefined if counts => Vec::new(),
                    Value::Undefined => return Some(Value::Undefined),
                    _ => return Some(Value::Error),
                };
                let looked = contexts.iter().map(|context| match context {
                    Value::Ad(record) => self.worth(inside, Some(&Scope::of(record))),
                    _ => Value::Error,
                });
                if counts {
                    let held = looked.filter(|value| value.as_bool() == Some(true)).count();
                    Value::Int(i64::try_from(held).unwrap_or(i64::MAX))
                } else {
                    Value::list(looked.collect::<Vec<_>>())
                }
            }
            _ => return None,
        })
    }

    fn call_strict(&mut self, name: &str, arguments: &[Value]) -> Option<Value> {
        let is = |is: bool| Some(Value::Bool(is));
        match (name, arguments) {
            ("usermap", _) => return Some(self.surroundings.maps.call(arguments)),
            ("isundefined", [value]) => return is(matches!(value, Value::Undefined)),
            ("iserror", [value]) => return is(matches!(value, Value::Error)),
            ("isstring", [value]) => return is(matches!(value, Value::Text(_))),
            ("isinteger", [value]) => return is(matches!(value, Value::Int(_))),
            ("isreal", [value]) => return is(matches!(value, Value::Real(_))),
            ("isboolean", [value]) => return is(matches!(value, Value::Bool(_))),
            ("islist", [value]) => return is(matches!(value, Value::List(_))),
            ("isclassad", [value]) => return is(matches!(value, Value::Ad(_))),
            ("isabstime", [value]) => return is(matches!(value, Value::Time(_))),
            ("isreltime", [value]) => return is(matches!(value, Value::Span(_))),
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
