//! Binary and unary operators.

use std::cmp::Ordering;

use crate::expression::{Binary, Unary};
use crate::value::{Moment, Value};

/// An operand of `&&` and `||`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sided {
    Is(bool),
    Unknown,
    Wrong,
}

pub(crate) fn side(value: &Value) -> Sided {
    match (value, value.as_bool()) {
        (_, Some(is)) => Sided::Is(is),
        (Value::Undefined, None) => Sided::Unknown,
        _ => Sided::Wrong,
    }
}

pub(crate) fn unary(operator: Unary, value: &Value) -> Value {
    match (operator, value) {
        (_, Value::Undefined) => Value::Undefined,
        (Unary::Not, value) => value.as_bool().map_or(Value::Error, |is| Value::Bool(!is)),
        (Unary::Minus, Value::Int(n)) => Value::Int(n.wrapping_neg()),
        (Unary::Minus, Value::Real(x)) => Value::Real(-x),
        (Unary::Minus, Value::Span(x)) => Value::Span(-x),
        (Unary::Plus, Value::Int(_) | Value::Real(_) | Value::Span(_)) => value.clone(),
        (Unary::BitNot, Value::Int(n)) => Value::Int(!n),
        _ => Value::Error,
    }
}

/// Applies any operator except `&&` and `||`, which short-circuit.
pub(crate) fn binary(operator: Binary, left: &Value, right: &Value) -> Value {
    match operator {
        Binary::Is => identical(left, right).map_or(Value::Error, Value::Bool),
        Binary::Isnt => identical(left, right).map_or(Value::Error, |is| Value::Bool(!is)),
        _ if matches!((left, right), (Value::Error, _) | (_, Value::Error)) => Value::Error,
        _ if matches!((left, right), (Value::Undefined, _) | (_, Value::Undefined)) => {
            Value::Undefined
        }
        Binary::Equal
        | Binary::Unequal
        | Binary::Less
        | Binary::LessOrEqual
        | Binary::Greater
        | Binary::GreaterOrEqual => compare(operator, left, right),
        Binary::Add | Binary::Subtract | Binary::Multiply | Binary::Divide | Binary::Remainder => {
            arithmetic(operator, left, right).unwrap_or(Value::Error)
        }
        _ => bits(operator, left, right),
    }
}

/// Whether two values have the same type and are equal, case-sensitively. `None` for two lists or
/// two ads.
pub(crate) fn identical(left: &Value, right: &Value) -> Option<bool> {
    Some(match (left, right) {
        (Value::List(_), Value::List(_)) | (Value::Ad(_), Value::Ad(_)) => return None,
        (Value::Undefined, Value::Undefined) | (Value::Error, Value::Error) => true,
        (Value::Bool(a), Value::Bool(b)) => a == b,
        (Value::Int(a), Value::Int(b)) => a == b,
        (Value::Real(a), Value::Real(b)) | (Value::Span(a), Value::Span(b)) => a == b,
        (Value::Text(a), Value::Text(b)) => a == b,
        (Value::Time(a), Value::Time(b)) => a.seconds == b.seconds,
        _ => false,
    })
}

fn compare(operator: Binary, left: &Value, right: &Value) -> Value {
    let order = match (left, right) {
        (Value::Text(a), Value::Text(b)) => {
            let (a, b) = (a.bytes(), b.bytes());
            let lower = a.map(|byte| byte.to_ascii_lowercase());
            Some(lower.cmp(b.map(|byte| byte.to_ascii_lowercase())))
        }
        (Value::Time(a), Value::Time(b)) => Some(a.seconds.cmp(&b.seconds)),
        (Value::Span(a), Value::Span(b)) => a.partial_cmp(b),
        _ => match (left.as_i64(), right.as_i64()) {
            (Some(a), Some(b)) => Some(a.cmp(&b)),
            _ => {
                let (Some(a), Some(b)) = (left.as_f64(), right.as_f64()) else {
                    return Value::Error;
                };
                a.partial_cmp(&b)
            }
        },
    };
    // Unordered values satisfy only `!=`.
    Value::Bool(match operator {
        Binary::Equal => order == Some(Ordering::Equal),
        Binary::Unequal => order != Some(Ordering::Equal),
        Binary::Less => order == Some(Ordering::Less),
        Binary::Greater => order == Some(Ordering::Greater),
        Binary::LessOrEqual => matches!(order, Some(Ordering::Less | Ordering::Equal)),
        _ => matches!(order, Some(Ordering::Greater | Ordering::Equal)),
    })
}

fn arithmetic(operator: Binary, left: &Value, right: &Value) -> Option<Value> {
    match (left, right) {
        (Value::Time(_) | Value::Span(_), _) | (_, Value::Time(_) | Value::Span(_)) => {
            return times(operator, left, right);
        }
        _ => {}
    }
    if let (Some(a), Some(b)) = (left.as_i64(), right.as_i64()) {
        return Some(Value::Int(match operator {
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
    Some(Value::Real(match operator {
        Binary::Add => a + b,
        Binary::Subtract => a - b,
        Binary::Multiply => a * b,
        // Of all divisions by 0, only one that gives positive infinity is an error.
        Binary::Divide if quotient != f64::INFINITY => quotient,
        _ => return None,
    }))
}

fn times(operator: Binary, left: &Value, right: &Value) -> Option<Value> {
    #[expect(clippy::cast_possible_truncation, reason = "saturates")]
    let moved = |moment: &Moment, by: f64| {
        let seconds = moment.seconds.saturating_add(by as i64);
        Value::Time(Moment { seconds, ..*moment })
    };
    #[expect(clippy::cast_precision_loss, reason = "as ClassAds do")]
    let apart = |a: &Moment, b: &Moment| Value::Span(a.seconds.saturating_sub(b.seconds) as f64);
    Some(match (operator, left, right) {
        (Binary::Add, Value::Time(at), Value::Span(by))
        | (Binary::Add, Value::Span(by), Value::Time(at)) => moved(at, *by),
        (Binary::Subtract, Value::Time(at), Value::Span(by)) => moved(at, -by),
        (Binary::Subtract, Value::Time(a), Value::Time(b)) => apart(a, b),
        (Binary::Add, Value::Span(a), Value::Span(b)) => Value::Span(a + b),
        (Binary::Subtract, Value::Span(a), Value::Span(b)) => Value::Span(a - b),
        (Binary::Multiply, Value::Span(a), b) | (Binary::Multiply, b, Value::Span(a)) => {
            Value::Span(a * b.as_f64()?)
        }
        (Binary::Divide, Value::Span(a), b) => {
            let by = b.as_f64().filter(|by| *by != 0.0)?;
            Value::Span(a / by)
        }
        _ => return None,
    })
}

fn bits(operator: Binary, left: &Value, right: &Value) -> Value {
    let (Value::Int(a), Value::Int(b)) = (left, right) else {
        return Value::Error;
    };
    // The shift count is taken modulo 64.
    let places = u32::try_from(b & 63).unwrap_or_default();
    Value::Int(match operator {
        Binary::BitOr => a | b,
        Binary::BitXor => a ^ b,
        Binary::BitAnd => a & b,
        Binary::Left => a << places,
        Binary::Right => a >> places,
        _ => (a.cast_unsigned() >> places).cast_signed(),
    })
}
