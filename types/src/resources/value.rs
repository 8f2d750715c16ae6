//! The value of one resource.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Fixed, Ranges};

/// The value of one resource: a scalar, ranges or a set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResourceValue {
    /// An amount, such as cores or MiB.
    Scalar(Fixed),
    /// Ranges of numbers, such as ports.
    Ranges(Ranges),
    /// A set of names.
    Set(BTreeSet<String>),
}

impl ResourceValue {
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Self::Scalar(amount) => amount.is_zero(),
            Self::Ranges(ranges) => ranges.is_empty(),
            Self::Set(items) => items.is_empty(),
        }
    }

    /// Adds a value of the same type. A value of another type is ignored.
    pub(super) fn add(&mut self, other: &Self) {
        match (self, other) {
            (Self::Scalar(value), Self::Scalar(other)) => *value = value.saturating_add(*other),
            (Self::Ranges(value), Self::Ranges(other)) => *value = value.union(other),
            (Self::Set(value), Self::Set(other)) => value.extend(other.iter().cloned()),
            _ => {}
        }
    }

    /// Subtracts a value of the same type. A value of another type is ignored.
    pub(super) fn subtract(&mut self, other: &Self) {
        match (self, other) {
            (Self::Scalar(value), Self::Scalar(other)) => *value = value.saturating_sub(*other),
            (Self::Ranges(value), Self::Ranges(other)) => *value = value.difference(other),
            (Self::Set(value), Self::Set(other)) => value.retain(|i| !other.contains(i)),
            _ => {}
        }
    }

    pub(super) fn contains(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Scalar(value), Self::Scalar(required)) => value >= required,
            (Self::Ranges(value), Self::Ranges(required)) => value.contains(required),
            (Self::Set(value), Self::Set(required)) => value.is_superset(required),
            _ => false,
        }
    }
}

impl fmt::Display for ResourceValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scalar(amount) => amount.fmt(f),
            Self::Ranges(ranges) => ranges.fmt(f),
            Self::Set(items) => {
                write!(
                    f,
                    "{{{}}}",
                    items
                        .iter()
                        .map(String::as_str)
                        .collect::<Vec<_>>()
                        .join(",")
                )
            }
        }
    }
}
