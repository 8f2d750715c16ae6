//! List functions.

use std::cmp::Ordering;

use crate::evaluate::Evaluation;
use crate::expression::Binary;
use crate::operators::{binary, identical};
use crate::value::Value;

pub(super) fn call(
    evaluation: &mut Evaluation<'_>,
    name: &str,
    arguments: &[Value],
) -> Option<Value> {
    match (name, arguments) {
        ("size", [value]) => {
            let size = match value {
                Value::Undefined => return Some(Value::Undefined),
                Value::Text(text) => text.len(),
                Value::List(list) => list.items.len(),
                Value::Ad(record) => record.ad.len(),
                _ => return None,
            };
            Some(Value::Int(i64::try_from(size).ok()?))
        }
        ("sum" | "avg" | "min" | "max", [Value::Undefined]) => Some(Value::Undefined),
        ("sum" | "avg" | "min" | "max", [Value::List(list)]) => {
            let items = evaluation.items(list);
            summary(name, &items)
        }
        ("member", [Value::Undefined, _]) => Some(Value::Undefined),
        ("member" | "identicalmember", [_, Value::Undefined]) => Some(Value::Undefined),
        ("member" | "identicalmember", [value, Value::List(list)]) => {
            if matches!(value, Value::List(_) | Value::Ad(_)) {
                return None;
            }
            if name == "member" && matches!(value, Value::Error) {
                return None;
            }
            let items = evaluation.items(list);
            Some(Value::Bool(items.iter().any(|item| {
                if name == "member" {
                    matches!(binary(Binary::Equal, value, item), Value::Bool(true))
                } else {
                    identical(value, item) == Some(true)
                }
            })))
        }
        ("anycompare" | "allcompare", [Value::Text(how), list, value]) => {
            let operator = match how.to_ascii_lowercase().as_str() {
                "<" => Binary::Less,
                "<=" => Binary::LessOrEqual,
                "==" => Binary::Equal,
                "!=" => Binary::Unequal,
                ">" => Binary::Greater,
                ">=" => Binary::GreaterOrEqual,
                "is" => Binary::Is,
                "isnt" => Binary::Isnt,
                _ => return None,
            };
            let list = match list {
                Value::List(list) => evaluation.items(list),
                Value::Undefined => return Some(Value::Undefined),
                _ => return None,
            };
            // The first decisive item gives the result. An item that cannot be compared makes it
            // false.
            let any = name == "anycompare";
            let compared = list.iter().map(|item| binary(operator, item, value));
            let decides = |found: Value| match found {
                Value::Bool(is) => (is == any).then_some(is),
                _ => Some(false),
            };
            let mut decided = compared.filter_map(decides);
            Some(Value::Bool(decided.next().unwrap_or(!any)))
        }
        _ => None,
    }
}

/// The sum, average, minimum or maximum of numbers. Undefined items are ignored.
pub(super) fn summary(name: &str, items: &[Value]) -> Option<Value> {
    let items: Vec<&Value> = items
        .iter()
        .filter(|item| !matches!(item, Value::Undefined))
        .collect();
    let has_real = items.iter().any(|item| matches!(item, Value::Real(_)));
    let reals = items.iter().map(|item| item.as_f64());
    let reals: Vec<f64> = reals.collect::<Option<_>>()?;
    if reals.is_empty() {
        return Some(if matches!(name, "min" | "max") {
            Value::Undefined
        } else {
            Value::Int(0)
        });
    }
    #[expect(clippy::cast_precision_loss, reason = "nobody has so many")]
    let n = reals.len() as f64;
    if name == "avg" {
        return Some(Value::Real(reals.iter().sum::<f64>() / n));
    }
    if !has_real {
        if let [alone] = items.as_slice() {
            return Some((*alone).clone());
        }
        let ints = items.iter().filter_map(|item| item.as_i64());
        return Some(Value::Int(match name {
            "sum" => ints.fold(0, i64::wrapping_add),
            "min" => ints.min()?,
            _ => ints.max()?,
        }));
    }
    let order = |a: &f64, b: &f64| a.partial_cmp(b).unwrap_or(Ordering::Equal);
    let reals = reals.into_iter();
    Some(Value::Real(match name {
        "sum" => reals.sum(),
        "min" => reals.min_by(order)?,
        _ => reals.max_by(order)?,
    }))
}
