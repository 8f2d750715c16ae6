//! Numeric functions and conversions.

use crate::evaluate::AdEvaluation;
use crate::value::AdValue;

use super::propagated;

/// Truncates towards zero. A value that does not fit in 64 bits becomes `i64::MIN`.
#[expect(clippy::cast_possible_truncation, reason = "checked")]
pub(super) fn truncate(x: f64) -> i64 {
    if x.abs() < 9.223_372_036_854_775e18 {
        x as i64
    } else {
        i64::MIN
    }
}

/// The number at the start of a string.
pub(super) fn leading_number(text: &str) -> Option<f64> {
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

pub(super) fn real(value: &AdValue) -> Option<f64> {
    match value {
        AdValue::Text(text) => leading_number(text),
        AdValue::Span(seconds) => Some(*seconds),
        #[expect(clippy::cast_precision_loss, reason = "as ClassAds do")]
        AdValue::Time(moment) => Some(moment.seconds as f64),
        other => other.as_f64(),
    }
}

fn int(value: &AdValue) -> Option<i64> {
    match value {
        AdValue::Text(text) => {
            let number = text.trim().parse().ok();
            number.or_else(|| leading_number(text).map(truncate))
        }
        AdValue::Time(moment) => Some(moment.seconds),
        AdValue::Real(x) | AdValue::Span(x) => Some(truncate(*x)),
        other => other.as_i64(),
    }
}

pub(super) fn call(
    evaluation: &mut AdEvaluation<'_>,
    name: &str,
    arguments: &[AdValue],
) -> Option<AdValue> {
    match (name, arguments) {
        ("int", [value]) => Some(match propagated(arguments) {
            Some(nothing) => nothing,
            None => AdValue::Int(int(value)?),
        }),
        ("real", [value]) => Some(match propagated(arguments) {
            Some(nothing) => nothing,
            None => AdValue::Real(real(value)?),
        }),
        ("bool", [value]) => Some(match value {
            AdValue::Error => AdValue::Error,
            AdValue::Text(text) if text.eq_ignore_ascii_case("true") => AdValue::Bool(true),
            AdValue::Text(text) if text.eq_ignore_ascii_case("false") => AdValue::Bool(false),
            AdValue::Text(_) | AdValue::Undefined => AdValue::Undefined,
            other => AdValue::Bool(other.as_bool()?),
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

fn rounded(value: &AdValue, round: fn(f64) -> f64) -> Option<AdValue> {
    match value {
        AdValue::Int(n) => Some(AdValue::Int(*n)),
        other => Some(AdValue::Int(truncate(round(real(other)?)))),
    }
}

fn power(base: &AdValue, exponent: &AdValue) -> Option<AdValue> {
    let raised = real(base)?.powf(real(exponent)?);
    Some(match (base, exponent) {
        (AdValue::Int(_), AdValue::Int(0..)) => AdValue::Int(truncate(raised)),
        _ => AdValue::Real(raised),
    })
}

/// Rounds up to the next multiple of `to`, or to the next item if it is a list.
fn quantize(evaluation: &mut AdEvaluation<'_>, value: &AdValue, to: &AdValue) -> Option<AdValue> {
    let minimum = real(value)?;
    let step = match to {
        AdValue::List(list) => {
            let steps = evaluation.items(list);
            let next = steps
                .iter()
                .find(|step| step.as_f64().is_some_and(|s| s >= minimum));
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
    if let (AdValue::Int(n), AdValue::Int(step)) = (value, &step) {
        let steps = n.checked_add(*step)?.checked_sub(1)?.checked_div(*step)?;
        return Some(AdValue::Int(steps.wrapping_mul(*step)));
    }
    let step = real(&step)?;
    Some(AdValue::Real((minimum / step).ceil() * step))
}

fn random(evaluation: &mut AdEvaluation<'_>, below: Option<&AdValue>) -> Option<AdValue> {
    let random = evaluation.random();
    #[expect(clippy::cast_precision_loss, reason = "53 bits are exact")]
    let part = (random >> 11) as f64 / (1_u64 << 53) as f64;
    Some(match below {
        None => AdValue::Real(part),
        Some(AdValue::Int(below)) => {
            let below = u64::try_from(*below).ok().filter(|below| *below > 0)?;
            AdValue::Int(i64::try_from(random % below).ok()?)
        }
        Some(below) => AdValue::Real(part * below.as_f64()?),
    })
}
