//! Binary and unary operators.

use std::cmp::Ordering;

use crate::expression::{Binary, Unary};
use crate::value::{AdAbsoluteTime, AdValue};

/// An operand of `&&` and `||`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogicalOperand {
    Bool(bool),
    Undefined,
    Error,
}

pub(crate) fn logical_operand(value: &AdValue) -> LogicalOperand {
    match (value, value.as_bool()) {
        (_, Some(flag)) => LogicalOperand::Bool(flag),
        (AdValue::Undefined, None) => LogicalOperand::Undefined,
        _ => LogicalOperand::Error,
    }
}

pub(crate) fn unary(operator: Unary, value: &AdValue) -> AdValue {
    match (operator, value) {
        (_, AdValue::Undefined) => AdValue::Undefined,
        (Unary::Not, value) => value
            .as_bool()
            .map_or(AdValue::Error, |flag| AdValue::Bool(!flag)),
        (Unary::Minus, AdValue::Int(n)) => AdValue::Int(n.wrapping_neg()),
        (Unary::Minus, AdValue::Real(x)) => AdValue::Real(-x),
        (Unary::Minus, AdValue::Span(x)) => AdValue::Span(-x),
        (Unary::Plus, AdValue::Int(_) | AdValue::Real(_) | AdValue::Span(_)) => value.clone(),
        (Unary::BitNot, AdValue::Int(n)) => AdValue::Int(!n),
        _ => AdValue::Error,
    }
}

/// Applies any operator except `&&` and `||`, which short-circuit.
pub(crate) fn binary(operator: Binary, left: &AdValue, right: &AdValue) -> AdValue {
    match operator {
        Binary::Is => identical(left, right).map_or(AdValue::Error, AdValue::Bool),
        Binary::Isnt => identical(left, right).map_or(AdValue::Error, |flag| AdValue::Bool(!flag)),
        _ if matches!((left, right), (AdValue::Error, _) | (_, AdValue::Error)) => AdValue::Error,
        _ if matches!(
            (left, right),
            (AdValue::Undefined, _) | (_, AdValue::Undefined)
        ) =>
        {
            AdValue::Undefined
        }
        Binary::Equal
        | Binary::Unequal
        | Binary::Less
        | Binary::LessOrEqual
        | Binary::Greater
        | Binary::GreaterOrEqual => compare(operator, left, right),
        Binary::Add | Binary::Subtract | Binary::Multiply | Binary::Divide | Binary::Remainder => {
            arithmetic(operator, left, right).unwrap_or(AdValue::Error)
        }
        _ => bits(operator, left, right),
    }
}

/// Whether two values have the same type and are equal, case-sensitively. `None` for two lists or
/// two ads.
pub(crate) fn identical(left: &AdValue, right: &AdValue) -> Option<bool> {
    Some(match (left, right) {
        (AdValue::List(_), AdValue::List(_)) | (AdValue::Ad(_), AdValue::Ad(_)) => return None,
        (AdValue::Undefined, AdValue::Undefined) | (AdValue::Error, AdValue::Error) => true,
        (AdValue::Bool(a), AdValue::Bool(b)) => a == b,
        (AdValue::Int(a), AdValue::Int(b)) => a == b,
        (AdValue::Real(a), AdValue::Real(b)) | (AdValue::Span(a), AdValue::Span(b)) => a == b,
        (AdValue::Text(a), AdValue::Text(b)) => a == b,
        (AdValue::Time(a), AdValue::Time(b)) => a.seconds == b.seconds,
        _ => false,
    })
}

fn compare(operator: Binary, left: &AdValue, right: &AdValue) -> AdValue {
    let order = match (left, right) {
        (AdValue::Text(a), AdValue::Text(b)) => {
            let (a, b) = (a.bytes(), b.bytes());
            let lower = a.map(|byte| byte.to_ascii_lowercase());
            Some(lower.cmp(b.map(|byte| byte.to_ascii_lowercase())))
        }
        (AdValue::Time(a), AdValue::Time(b)) => Some(a.seconds.cmp(&b.seconds)),
        (AdValue::Span(a), AdValue::Span(b)) => a.partial_cmp(b),
        _ => match (left.as_i64(), right.as_i64()) {
            (Some(a), Some(b)) => Some(a.cmp(&b)),
            _ => {
                let (Some(a), Some(b)) = (left.as_f64(), right.as_f64()) else {
                    return AdValue::Error;
                };
                a.partial_cmp(&b)
            }
        },
    };
    // Unordered values satisfy only `!=`.
    AdValue::Bool(match operator {
        Binary::Equal => order == Some(Ordering::Equal),
        Binary::Unequal => order != Some(Ordering::Equal),
        Binary::Less => order == Some(Ordering::Less),
        Binary::Greater => order == Some(Ordering::Greater),
        Binary::LessOrEqual => matches!(order, Some(Ordering::Less | Ordering::Equal)),
        _ => matches!(order, Some(Ordering::Greater | Ordering::Equal)),
    })
}

fn arithmetic(operator: Binary, left: &AdValue, right: &AdValue) -> Option<AdValue> {
    match (left, right) {
        (AdValue::Time(_) | AdValue::Span(_), _) | (_, AdValue::Time(_) | AdValue::Span(_)) => {
            return times(operator, left, right);
        }
        _ => {}
    }
    if let (Some(a), Some(b)) = (left.as_i64(), right.as_i64()) {
        return Some(AdValue::Int(match operator {
            Binary::Add => a.wrapping_add(b),
            Binary::Subtract => a.wrapping_sub(b),
            Binary::Multiply => a.wrapping_mul(b),
            _ if b == 0 => return None,
            Binary::Divide => a.wrapping_div(b),
            _ => a.wrapping_rem(b),
        }));
    }
    let (a, b) = (left.as_f64()?, right.as_f64()?);
    let quotient = a / b;
    Some(AdValue::Real(match operator {
        Binary::Add => a + b,
        Binary::Subtract => a - b,
        Binary::Multiply => a * b,
        // Of all divisions by 0, only one that gives positive infinity is an error.
        Binary::Divide if quotient != f64::INFINITY => quotient,
        _ => return None,
    }))
}

fn times(operator: Binary, left: &AdValue, right: &AdValue) -> Option<AdValue> {
    #[expect(clippy::cast_possible_truncation, reason = "saturates")]
    let moved = |moment: &AdAbsoluteTime, by: f64| {
        let seconds = moment.seconds.saturating_add(by as i64);
        AdValue::Time(AdAbsoluteTime { seconds, ..*moment })
    };
    #[expect(clippy::cast_precision_loss, reason = "as ClassAds do")]
    let difference = |a: &AdAbsoluteTime, b: &AdAbsoluteTime| {
        AdValue::Span(a.seconds.saturating_sub(b.seconds) as f64)
    };
    Some(match (operator, left, right) {
        (Binary::Add, AdValue::Time(at), AdValue::Span(by))
        | (Binary::Add, AdValue::Span(by), AdValue::Time(at)) => moved(at, *by),
        (Binary::Subtract, AdValue::Time(at), AdValue::Span(by)) => moved(at, -by),
        (Binary::Subtract, AdValue::Time(a), AdValue::Time(b)) => difference(a, b),
        (Binary::Add, AdValue::Span(a), AdValue::Span(b)) => AdValue::Span(a + b),
        (Binary::Subtract, AdValue::Span(a), AdValue::Span(b)) => AdValue::Span(a - b),
        (Binary::Multiply, AdValue::Span(a), b) | (Binary::Multiply, b, AdValue::Span(a)) => {
            AdValue::Span(a * b.as_f64()?)
        }
        (Binary::Divide, AdValue::Span(a), b) => {
            let by = b.as_f64().filter(|by| *by != 0.0)?;
            AdValue::Span(a / by)
        }
        _ => return None,
    })
}

fn bits(operator: Binary, left: &AdValue, right: &AdValue) -> AdValue {
    let (AdValue::Int(a), AdValue::Int(b)) = (left, right) else {
        return AdValue::Error;
    };
    // The shift count is taken modulo 64.
    let shift = u32::try_from(b & 63).unwrap_or_default();
    AdValue::Int(match operator {
        Binary::BitOr => a | b,
        Binary::BitXor => a ^ b,
        Binary::BitAnd => a & b,
        Binary::Left => a << shift,
        Binary::Right => a >> shift,
        _ => (a.cast_unsigned() >> shift).cast_signed(),
    })
}
