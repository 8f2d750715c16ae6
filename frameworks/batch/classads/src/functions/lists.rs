//! List functions.

use std::cmp::Ordering;

use crate::evaluate::AdEvaluation;
use crate::expression::Binary;
use crate::operators::{binary, identical};
use crate::value::AdValue;

pub(super) fn call(
    evaluation: &mut AdEvaluation<'_>,
    name: &str,
    arguments: &[AdValue],
) -> Option<AdValue> {
    match (name, arguments) {
        ("size", [value]) => {
            let size = match value {
                AdValue::Undefined => return Some(AdValue::Undefined),
                AdValue::Text(text) => text.len(),
                AdValue::List(list) => list.items.len(),
                AdValue::Ad(record) => record.ad.len(),
                _ => return None,
            };
            Some(AdValue::Int(i64::try_from(size).ok()?))
        }
        ("sum" | "avg" | "min" | "max", [AdValue::Undefined]) => Some(AdValue::Undefined),
        ("sum" | "avg" | "min" | "max", [AdValue::List(list)]) => {
            let items = evaluation.items(list);
            summary(name, &items)
        }
        ("member", [AdValue::Undefined, _]) => Some(AdValue::Undefined),
        ("member" | "identicalmember", [_, AdValue::Undefined]) => Some(AdValue::Undefined),
        ("member" | "identicalmember", [value, AdValue::List(list)]) => {
            if matches!(value, AdValue::List(_) | AdValue::Ad(_)) {
                return None;
            }
            if name == "member" && matches!(value, AdValue::Error) {
                return None;
            }
            let items = evaluation.items(list);
            Some(AdValue::Bool(items.iter().any(|item| {
                if name == "member" {
                    matches!(binary(Binary::Equal, value, item), AdValue::Bool(true))
                } else {
                    identical(value, item) == Some(true)
                }
            })))
        }
        ("anycompare" | "allcompare", [AdValue::Text(comparison), list, value]) => {
            let operator = match comparison.to_ascii_lowercase().as_str() {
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
                AdValue::List(list) => evaluation.items(list),
                AdValue::Undefined => return Some(AdValue::Undefined),
                _ => return None,
            };
            // The first decisive item gives the result. An item that cannot be compared makes it
            // false.
            let any = name == "anycompare";
            let compared = list.iter().map(|item| binary(operator, item, value));
            let decides = |found: AdValue| match found {
                AdValue::Bool(flag) => (flag == any).then_some(flag),
                _ => Some(false),
            };
            let mut decided = compared.filter_map(decides);
            Some(AdValue::Bool(decided.next().unwrap_or(!any)))
        }
        _ => None,
    }
}

/// The sum, average, minimum or maximum of numbers. Undefined items are ignored.
pub(super) fn summary(name: &str, items: &[AdValue]) -> Option<AdValue> {
    let items: Vec<&AdValue> = items
        .iter()
        .filter(|item| !matches!(item, AdValue::Undefined))
        .collect();
    let has_real = items.iter().any(|item| matches!(item, AdValue::Real(_)));
    let reals = items.iter().map(|item| item.as_f64());
    let reals: Vec<f64> = reals.collect::<Option<_>>()?;
    if reals.is_empty() {
        return Some(if matches!(name, "min" | "max") {
            AdValue::Undefined
        } else {
            AdValue::Int(0)
        });
    }
    #[expect(clippy::cast_precision_loss, reason = "nobody has so many")]
    let n = reals.len() as f64;
    if name == "avg" {
        return Some(AdValue::Real(reals.iter().sum::<f64>() / n));
    }
    if !has_real {
        if let [alone] = items.as_slice() {
            return Some((*alone).clone());
        }
        let ints = items.iter().filter_map(|item| item.as_i64());
        return Some(AdValue::Int(match name {
            "sum" => ints.fold(0, i64::wrapping_add),
            "min" => ints.min()?,
            _ => ints.max()?,
        }));
    }
    let order = |a: &f64, b: &f64| a.partial_cmp(b).unwrap_or(Ordering::Equal);
    let reals = reals.into_iter();
    Some(AdValue::Real(match name {
        "sum" => reals.sum(),
        "min" => reals.min_by(order)?,
        _ => reals.max_by(order)?,
    }))
}
