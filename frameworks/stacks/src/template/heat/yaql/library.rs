//! YAQL's operators and functions whose arguments are plain values. `None` means that no function
//! of that name takes them.

use std::cmp::Ordering;

use regex::Regex;
use serde_json::Value::{self, Array, Bool, Null, Number, Object, String as Text};
use serde_json::json;

use super::{VALUE_WEIGHT, strings};

/// What compiling a regular expression counts as.
const REGEX_WEIGHT: usize = 16 * 1024;

pub(super) fn is_true(value: &Value) -> bool {
    match value {
        Null => false,
        Bool(flag) => *flag,
        Number(number) => number.as_f64() != Some(0.0),
        Text(text) => !text.is_empty(),
        Array(items) => !items.is_empty(),
        Object(map) => !map.is_empty(),
    }
}

/// Null is less than everything.
pub(super) fn compare(a: &Value, b: &Value) -> Option<Ordering> {
    match (a, b) {
        (Null, _) | (_, Null) => Some(b.is_null().cmp(&a.is_null())),
        (Text(a), Text(b)) => Some(a.cmp(b)),
        _ => a.as_f64()?.partial_cmp(&b.as_f64()?),
    }
}

fn is_equal(a: &Value, b: &Value) -> bool {
    // Python's booleans are numbers.
    if let (Bool(flag), Number(number)) | (Number(number), Bool(flag)) = (a, b) {
        return number.as_f64() == Some(f64::from(*flag));
    }
    a == b || a.is_f64() != b.is_f64() && compare(a, b) == Some(Ordering::Equal)
}

pub(super) fn text_of(value: &Value) -> Option<String> {
    match value {
        Text(text) => Some(text.clone()),
        Array(_) | Object(_) => None,
        other => Some(other.to_string()),
    }
}

fn flattened(items: &[Value]) -> Vec<Value> {
    let spread = |item: &Value| {
        item.as_array()
            .map_or_else(|| vec![item.clone()], |it| flattened(it))
    };
    items.iter().flat_map(spread).collect()
}

fn size(value: &Value) -> Option<usize> {
    value.as_u64()?.try_into().ok()
}

/// Integers divide as in Python, towards minus infinity.
fn arithmetic(name: &str, a: &Value, b: &Value) -> Option<Value> {
    if let Some((a, b)) = a.as_i64().zip(b.as_i64()) {
        let remainder = || a.checked_rem(b)?.checked_add(b)?.checked_rem(b);
        return Some(Value::from(match name {
            "+" => a.checked_add(b)?,
            "-" => a.checked_sub(b)?,
            "*" => a.checked_mul(b)?,
            "/" => a.checked_sub(remainder()?)?.checked_div(b)?,
            _ => remainder()?,
        }));
    }
    let (a, b) = (a.as_f64()?, b.as_f64()?);
    let result = match name {
        "+" => a + b,
        "-" => a - b,
        "*" => a * b,
        "/" => a / b,
        _ => a - b * (a / b).floor(),
    };
    result.is_finite().then(|| result.into())
}

fn operator(name: &str, arguments: &[Value]) -> Option<Value> {
    Some(match (name, arguments) {
        ("()", [only]) => only.clone(),
        ("[,]" | "=>", all) => all.into(),
        ("dict", all) => {
            let entry = |it: &Value| Some((it[0].as_str()?.to_owned(), it.get(1)?.clone()));
            match all {
                [Array(entries)] if entries.iter().all(Value::is_array) => {
                    entries.iter().map(entry).collect::<Option<_>>()?
                }
                _ => all.iter().map(entry).collect::<Option<_>>()?,
            }
        }
        ("." | "[]", [Object(map), Text(key)]) => map.get(key)?.clone(),
        (".", [Array(items), key]) => items
            .iter()
            .map(|it| operator(".", &[it.clone(), key.clone()]))
            .collect::<Option<_>>()?,
        ("[]", [Array(items), index]) => {
            let index = isize::try_from(index.as_i64()?).ok()?;
            items
                .get(
                    usize::try_from(index)
                        .ok()
                        .or_else(|| items.len().checked_add_signed(index))?,
                )?
                .clone()
        }
        ("not", [value]) => (!is_true(value)).into(),
        ("=" | "!=", [a, b]) => (is_equal(a, b) == (name == "=")).into(),
        ("<" | ">=", [a, b]) => (compare(a, b)?.is_lt() == (name == "<")).into(),
        (">" | "<=", [a, b]) => (compare(a, b)?.is_gt() == (name == ">")).into(),
        ("in", [Text(part), Text(text)]) => text.contains(part).into(),
        ("in", [item, Array(items)]) | ("contains", [Array(items), item]) => {
            items.iter().any(|it| is_equal(it, item)).into()
        }
        ("+", [Text(a), Text(b)]) => format!("{a}{b}").into(),
        ("+", [Array(a), Array(b)]) => a.iter().chain(b).cloned().collect(),
        ("+", [Object(a), Object(b)]) => a.clone().into_iter().chain(b.clone()).collect(),
        ("+" | "-" | "*" | "/" | "mod", [a, b]) => arithmetic(name, a, b)?,
        _ => return None,
    })
}

fn of_collection(name: &str, arguments: &[Value]) -> Option<Value> {
    Some(match (name, arguments) {
        ("len" | "count", [Array(items)]) => items.len().into(),
        ("first", [Array(items), default @ ..]) if default.len() < 2 => {
            items.first().or_else(|| default.first())?.clone()
        }
        ("last", [Array(items), default @ ..]) if default.len() < 2 => {
            items.last().or_else(|| default.first())?.clone()
        }
        ("max" | "min", [Array(items), initial @ ..]) if initial.len() < 2 => {
            extreme(name, &[initial, items].concat())?
        }
        ("sum", [Array(items), initial @ ..]) if initial.len() < 2 => {
            let mut all = initial.iter().chain(items).cloned();
            let first = all.next()?;
            all.try_fold(first, |sum, item| match (sum, item) {
                (Array(mut sum), Array(items)) => {
                    sum.extend(items);
                    Some(sum.into())
                }
                (Text(sum), Text(text)) => Some((sum + &text).into()),
                (sum, item) => arithmetic("+", &sum, &item),
            })?
        }
        ("toList", [items @ Array(_)]) => items.clone(),
        ("reverse", [Array(items)]) => items.iter().rev().cloned().collect(),
        ("flatten", [Array(items)]) => flattened(items).into(),
        ("skip", [Array(items), count]) => items.iter().skip(size(count)?).cloned().collect(),
        ("take" | "limit", [Array(items), count]) => {
            items.iter().take(size(count)?).cloned().collect()
        }
        ("zip", lists) => {
            let lengths = lists.iter().map(|it| it.as_array().map(Vec::len));
            (0..lengths.min()??)
                .map(|at| Value::from_iter(lists.iter().map(|it| it[at].clone())))
                .collect()
        }
        ("replace", [items @ Array(_), position, new]) => of_collection(
            name,
            &[items.clone(), position.clone(), new.clone(), 1.into()],
        )?,
        ("replace", [Array(items), position, new, count]) => {
            let (start, count, mut new) = (position.as_i64()?, count.as_i64()?, Some(new));
            let is_replaced =
                |at: i64| at >= start && (count < 0 || at < start.saturating_add(count));
            let kept = items.iter().zip(0..).filter_map(|(it, at)| {
                if is_replaced(at) {
                    new.take()
                } else {
                    Some(it)
                }
            });
            kept.cloned().collect()
        }
        ("indexOf", [Array(items), item]) => items
            .iter()
            .position(|it| is_equal(it, item))
            .map_or_else(|| json!(-1), Value::from),
        ("concat", [Array(_) | Text(_), ..]) => of_collection("sum", &[arguments.into()])?,
        ("len", [Object(map)]) => map.len().into(),
        ("[]", [Object(map), Text(key), default]) => map.get(key).unwrap_or(default).clone(),
        ("get", [Object(map), key, default @ ..]) if default.len() < 2 => {
            let found = text_of(key).and_then(|key| map.get(&key));
            found
                .or_else(|| default.first())
                .cloned()
                .unwrap_or_default()
        }
        ("containsKey", [Object(map), key]) => text_of(key)
            .is_some_and(|key| map.contains_key(&key))
            .into(),
        ("keys", [Object(map)]) => map.keys().cloned().collect(),
        ("values", [Object(map)]) => map.values().cloned().collect(),
        ("items", [Object(map)]) => map.iter().map(|it| json!(it)).collect(),
        _ => return None,
    })
}

/// The result of `max` or `min`.
fn extreme(name: &str, items: &[Value]) -> Option<Value> {
    let wanted = if name == "max" {
        Ordering::Greater
    } else {
        Ordering::Less
    };
    let (first, rest) = items.split_first()?;
    let choose = |best, it| {
        Some(if compare(it, best)? == wanted {
            it
        } else {
            best
        })
    };
    rest.iter().try_fold(first, choose).cloned()
}

fn of_scalars(name: &str, arguments: &[Value]) -> Option<Value> {
    Some(match (name, arguments) {
        ("max" | "min", [first, ..]) if !first.is_array() => extreme(name, arguments)?,
        ("bool", [value]) => is_true(value).into(),
        ("str", [value]) => text_of(value)?.into(),
        ("int", [value @ (Null | Bool(_))]) => u8::from(is_true(value)).into(),
        ("float", [value @ (Null | Bool(_))]) => f64::from(is_true(value)).into(),
        ("int", [Text(text)]) => text.trim().parse::<i64>().ok()?.into(),
        ("int", [Number(number)]) => number
            .to_string()
            .split('.')
            .next()
            .filter(|_| !number.to_string().contains('e'))?
            .parse::<i64>()
            .ok()?
            .into(),
        ("float", [value]) => text_of(value)?
            .trim()
            .parse::<f64>()
            .ok()
            .filter(|it| it.is_finite())?
            .into(),
        ("isList", [value]) => value.is_array().into(),
        ("isDict", [value]) => value.is_object().into(),
        ("isString", [value]) => value.is_string().into(),
        _ => return None,
    })
}

/// `afford` is asked before a result that can be much larger than the arguments.
pub(super) fn call(
    name: &str,
    arguments: &[Value],
    afford: &dyn Fn(usize) -> bool,
) -> Option<Value> {
    let allow = |count: usize, each: usize| afford(count.saturating_mul(each)).then_some(());
    Some(match (name, arguments) {
        ("range", [end]) => call(name, &[0.into(), end.clone()], afford)?,
        ("range", [start, end]) => call(name, &[start.clone(), end.clone(), 1.into()], afford)?,
        ("range", [start, end, step]) => {
            let (start, end, step) = (start.as_i64()?, end.as_i64()?, step.as_i64()?);
            let is_before_end = move |at: &i64| end.cmp(at) == step.cmp(&0);
            let count = start.abs_diff(end).checked_div(step.unsigned_abs())?;
            allow(
                if is_before_end(&start) {
                    count.try_into().ok()?
                } else {
                    0
                },
                VALUE_WEIGHT,
            )?;
            std::iter::successors(Some(start), |at| at.checked_add(step))
                .take_while(is_before_end)
                .collect()
        }
        ("join", [Array(items), Text(separator)] | [Text(separator), Array(items)]) => {
            allow(items.len(), separator.len())?;
            items
                .iter()
                .map(text_of)
                .collect::<Option<Vec<_>>>()?
                .join(separator)
                .into()
        }
        ("replace", [Text(text), Text(old), Text(new), count @ ..]) => {
            allow(text.matches(old).count(), new.len())?;
            text.replacen(old, new, strings::limit(count)?).into()
        }
        ("replace", [text @ Text(_), Object(replacements), count @ ..]) => replacements
            .iter()
            .try_fold(text.clone(), |text, (old, new)| {
                allow(1, text.as_str()?.len())?;
                call(
                    name,
                    &[&[text, old.clone().into(), text_of(new)?.into()], count].concat(),
                    afford,
                )
            })?,
        ("=~" | "!~" | "matches", [Text(text), Text(pattern)]) => {
            allow(1, REGEX_WEIGHT)?;
            (Regex::new(pattern).ok()?.is_match(text) != (name == "!~")).into()
        }
        _ => [operator, of_collection, of_scalars, strings::call]
            .into_iter()
            .find_map(|it| it(name, arguments))?,
    })
}
