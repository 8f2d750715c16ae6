//! Numeric functions and conversions.

use crate::evaluate::Evaluation;
use crate::value::Value;

use super::nothing;

/// Truncates towards zero. A value that does not fit in 64 bits becomes `i64::MIN`.
#[expect(clippy::cast_possible_truncation, reason = "checked")]
pub(super) fn whole(x: f64) -> i64 {
    if x.abs() < 9.223_372_036_854_775e18 {
        x as i64
    } else {
        i64::MIN
    }
}

/// The number at the start of a string.
pub(super) fn leading(text: &str) -> Option<f64> {
    let text = text.trim_start();
    let sign = usize::from(text.starts_with(['+', '-']));
    let unsigned = &text[sign..];
    let lower = unsigned.get(..3).unwrap_or_default().to_ascii_lowercase();
    let negative = text.starts_with('-');
    if lower == "inf" || lower == "nan" {
        let found = if lower == "inf" {
            f64::INFINITY
        } else {
            f64::NAN
        };
        return Some(if negative { -found } else { found });
    }
    let digits = |from: usize| {
        let rest = unsigned.get(from..).unwrap_or_default();
        from + rest
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(rest.len())
    };
    let mut end = digits(0);
    if unsigned[end..].starts_with('.') {
        end = digits(end + 1);
    }
    if !unsigned[..end].contains(|c: char| c.is_ascii_digit()) {
        return None;
    }
    if unsigned[end..].starts_with(['e', 'E']) {
        let begin = end + 1 + usize::from(unsigned[end + 1..].starts_with(['+', '-']));
        let exponent = digits(begin);
        if exponent > begin {
            end = exponent;
        }
    }
    text[..sign + end].parse().ok()
}

pub(super) fn real(value: &Value) -> Option<f64> {
    match value {
        Value::Text(text) => leading(text),
        Value::Span(seconds) => Some(*seconds),
        #[expect(clippy::cast_precision_loss, reason = "as ClassAds do")]
        Value::Time(moment) => Some(moment.seconds as f64),
        other => other.as_f64(),
    }
}

fn int(value: &Value) -> Option<i64> {
    match value {
        Value::Text(text) => {
            let number = text.trim().parse().ok();
            number.or_else(|| leading(text).map(whole))
        }
        Value::Time(moment) => Some(moment.seconds),
        Value::Real(x) | Value::Span(x) => Some(whole(*x)),
        other => other.as_i64(),
    }
}

pub(super) fn call(
    evaluation: &mut Evaluation<'_>,
    name: &str,
    arguments: &[Value],
) -> Option<Value> {
    match (name, arguments) {
        ("int", [value]) => Some(match nothing(arguments) {
            Some(nothing) => nothing,
            None => Value::Int(int(value)?),
        }),
        ("real", [value]) => Some(match nothing(arguments) {
            Some(nothing) => nothing,
            None => Value::Real(real(value)?),
        }),
        ("bool", [value]) => Some(match value {
            Value::Error => Value::Error,
            Value::Text(text) if text.eq_ignore_ascii_case("true") => Value::Bool(true),
            Value::Text(text) if text.eq_ignore_ascii_case("false") => Value::Bool(false),
            Value::Text(_) | Value::Undefined => Value::Undefined,
            other => Value::Bool(other.as_bool()?),
        }),
        ("floor", [value]) => Some(rounded(value, f64::floor)?),
        ("ceiling", [value]) => Some(rounded(value, f64::ceil)?),
        ("round", [value]) => Some(rounded(value, f64::round_ties_even)?),
        ("pow", [base, exponent]) => power(base, exponent),
        ("quantize", [value, to]) => quantize(evaluation, value, to),
        ("random", [] | [_]) => random(evaluation, arguments.first()),
        _ => None,
    }
}

fn rounded(value: &Value, how: fn(f64) -> f64) -> Option<Value> {
    match value {
        Value::Int(n) => Some(Value::Int(*n)),
        other => Some(Value::Int(whole(how(real(other)?)))),
    }
}

fn power(base: &Value, exponent: &Value) -> Option<Value> {
    let raised = real(base)?.powf(real(exponent)?);
    Some(match (base, exponent) {
        (Value::Int(_), Value::Int(0..)) => Value::Int(whole(raised)),
        _ => Value::Real(raised),
    })
}

/// Rounds up to the next multiple of `to`, or to the next item if it is a list.
fn quantize(evaluation: &mut Evaluation<'_>, value: &Value, to: &Value) -> Option<Value> {
    let least = real(value)?;
    let step = match to {
        Value::List(list) => {
            let steps = evaluation.items(list);
            let next = steps
                .iter()
                .find(|step| step.as_f64().is_some_and(|s| s >= least));
            if let Some(next) = next {
                return Some(next.clone());
            }
            steps.last().cloned()?
        }
        other => other.clone(),
    };
    if real(&step)? == 0.0 {
        return Some(value.clone());
    }
    if let (Value::Int(n), Value::Int(step)) = (value, &step) {
        let steps = n.checked_add(*step)?.checked_sub(1)?.checked_div(*step)?;
        return Some(Value::Int(steps.wrapping_mul(*step)));
    }
    let step = real(&step)?;
    Some(Value::Real((least / step).ceil() * step))
}

fn random(evaluation: &mut Evaluation<'_>, below: Option<&Value>) -> Option<Value> {
    let random = evaluation.random();
    #[expect(clippy::cast_precision_loss, reason = "53 bits are exact")]
    let part = (random >> 11) as f64 / (1_u64 << 53) as f64;
    Some(match below {
        None => Value::Real(part),
        Some(Value::Int(below)) => {
            let below = u64::try_from(*below).ok().filter(|below| *below > 0)?;
            Value::Int(i64::try_from(random % below).ok()?)
        }
        Some(below) => Value::Real(part * below.as_f64()?),
    })
}
