//! The values of expressions.

use std::fmt;
use std::sync::Arc;

use crate::ad::ClassAd;
use crate::evaluate::AdScope;
use crate::expression::{AdExpression, write_text};

/// The value of an expression.
#[derive(Debug, Clone, Default)]
pub enum AdValue {
    /// An attribute that the expression needs is missing.
    #[default]
    Undefined,
    /// The expression is invalid for its operands.
    Error,
    /// `true` or `false`.
    Bool(bool),
    /// A 64-bit integer with wrapping arithmetic.
    Int(i64),
    /// A double.
    Real(f64),
    /// A string.
    Text(Arc<str>),
    /// An ordered list of expressions.
    List(AdList),
    /// Named expressions.
    Ad(AdRecord),
    /// An absolute time.
    Time(AdAbsoluteTime),
    /// A relative time in seconds.
    Span(f64),
}

/// An absolute time with its UTC offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdAbsoluteTime {
    /// Seconds since 1970, in UTC.
    pub seconds: i64,
    /// The offset east of Greenwich, in seconds.
    pub offset: i32,
}

/// A list whose items are evaluated lazily.
#[derive(Debug, Clone)]
pub struct AdList {
    pub(crate) items: Arc<[AdExpression]>,
    pub(crate) within: Option<AdScope>,
}

/// An ad with its enclosing scope.
#[derive(Debug, Clone)]
pub struct AdRecord {
    pub(crate) ad: ClassAd,
    pub(crate) parent: Option<AdScope>,
    /// The ad that it is matched with.
    pub(crate) target: Option<ClassAd>,
}

impl AdRecord {
    /// The ad's attributes.
    pub const fn ad(&self) -> &ClassAd {
        &self.ad
    }
}

impl AdValue {
    /// A list of values.
    pub(crate) fn list(values: impl IntoIterator<Item = Self>) -> Self {
        let items = values.into_iter().map(AdExpression::of).collect();
        Self::List(AdList {
            items,
            within: None,
        })
    }

    pub(crate) fn text(text: impl AsRef<str>) -> Self {
        Self::Text(text.as_ref().into())
    }

    /// The value as a condition. Numbers other than 0 are true.
    pub fn as_bool(&self) -> Option<bool> {
        match self {
            Self::Bool(flag) => Some(*flag),
            Self::Int(n) => Some(*n != 0),
            Self::Real(x) => Some(*x != 0.0),
            _ => None,
        }
    }

    /// The value as a number. `true` is 1.
    #[expect(clippy::cast_precision_loss, reason = "as ClassAds do")]
    pub fn as_f64(&self) -> Option<f64> {
        match self {
            Self::Bool(flag) => Some(f64::from(u8::from(*flag))),
            Self::Int(n) => Some(*n as f64),
            Self::Real(x) => Some(*x),
            _ => None,
        }
    }

    /// The value as an integer, if it is an integer or a boolean.
    pub fn as_i64(&self) -> Option<i64> {
        match self {
            Self::Bool(flag) => Some(i64::from(*flag)),
            Self::Int(n) => Some(*n),
            _ => None,
        }
    }

    /// Whether the value is undefined or an error, which most functions propagate.
    pub(crate) const fn is_undefined_or_error(&self) -> bool {
        matches!(self, Self::Undefined | Self::Error)
    }

    /// The value as string functions see it: a string unchanged, and anything else formatted.
    pub(crate) fn to_text(&self) -> String {
        match self {
            Self::Text(text) => text.to_string(),
            Self::Time(_) | Self::Span(_) => {
                let written = self.to_string();
                let inside = written.split('"').nth(1);
                inside.unwrap_or_default().to_owned()
            }
            other => other.to_string(),
        }
    }
}

/// Writes 16 digits and an exponent of at least two digits, to keep the precision.
pub(crate) fn write_real(f: &mut fmt::Formatter<'_>, x: f64) -> fmt::Result {
    if x == 0.0 {
        return f.write_str(if x.is_sign_negative() { "-0.0" } else { "0.0" });
    }
    if x.is_nan() {
        return f.write_str("real(\"NaN\")");
    }
    if x.is_infinite() {
        let sign = if x < 0.0 { "-" } else { "" };
        return write!(f, "real(\"{sign}INF\")");
    }
    let text = format!("{x:.15e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, exponent) = match exponent.strip_prefix('-') {
        Some(rest) => ('-', rest),
        None => ('+', exponent),
    };
    write!(f, "{digits}E{sign}{exponent:0>2}")
}

/// Formats `1+02:03:04`, without leading zeros if `short`.
pub(crate) fn span(seconds: f64, short: bool) -> String {
    #[expect(clippy::cast_possible_truncation, reason = "saturates")]
    let whole = seconds.abs() as i64;
    let sign = if seconds < 0.0 { "-" } else { "" };
    let (days, rest) = (whole / 86_400, whole % 86_400);
    let (hours, minutes, seconds) = (rest / 3600, rest / 60 % 60, rest % 60);
    if days > 0 {
        return format!("{sign}{days}+{hours:02}:{minutes:02}:{seconds:02}");
    }
    match (hours, minutes) {
        (0, 0) if short => format!("{sign}{seconds}"),
        (0, 0) => format!("{sign}{seconds:02}"),
        (0, _) if short => format!("{sign}{minutes}:{seconds:02}"),
        (0, _) => format!("{sign}{minutes:02}:{seconds:02}"),
        _ if short => format!("{sign}{hours}:{minutes:02}:{seconds:02}"),
        _ => format!("{sign}{hours:02}:{minutes:02}:{seconds:02}"),
    }
}

impl fmt::Display for AdAbsoluteTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seconds, offset } = *self;
        let Ok(moment) = jiff::Timestamp::from_second(seconds.saturating_add(offset.into())) else {
            return f.write_str("?");
        };
        let formatted = moment.strftime("%Y-%m-%dT%H:%M:%S");
        let sign = if offset > 0 { '+' } else { '-' };
        let offset_minutes = offset.unsigned_abs() / 60;
        write!(
            f,
            "{formatted}{sign}{:02}:{:02}",
            offset_minutes / 60,
            offset_minutes % 60
        )
    }
}

/// Formats the value in ClassAd syntax.
impl fmt::Display for AdValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Undefined => f.write_str("undefined"),
            Self::Error => f.write_str("error"),
            Self::Bool(flag) => write!(f, "{flag}"),
            Self::Int(n) => write!(f, "{n}"),
            Self::Real(x) => write_real(f, *x),
            Self::Text(text) => write_text(f, text, '"'),
            Self::List(list) => write_list(f, &list.items),
            Self::Ad(record) => write!(f, "{}", record.ad),
            Self::Time(moment) => write!(f, "absTime(\"{moment}\")"),
            Self::Span(seconds) => write!(f, "relTime(\"{}\")", span(*seconds, false)),
        }
    }
}

pub(crate) fn write_list(f: &mut fmt::Formatter<'_>, items: &[AdExpression]) -> fmt::Result {
    f.write_str("{ ")?;
    for (at, item) in items.iter().enumerate() {
        if at > 0 {
            f.write_str(",")?;
        }
        write!(f, "{item}")?;
    }
    f.write_str(" }")
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{AdAbsoluteTime as Moment, AdList as List, AdRecord as Record, AdValue as Value};
