//! The text form of Mesos' `--resources` flag.

use std::fmt;
use std::str::FromStr;

use super::{Fixed, Lot, Ranges, ResourceName, ResourceValue, Resources, bytes, sanity};
use crate::Role;

impl fmt::Display for Resources {
    /// Formats as `cpus:1.5; cpus(web):2; ports:[31000-31004]`, the syntax of Mesos' `--resources`
    /// flag, with each lot's suffix after the name. Empty resources are `nothing`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("nothing");
        }
        for (i, (name, lot, value)) in self.iter().enumerate() {
            let semicolon = if i == 0 { "" } else { "; " };
            write!(f, "{semicolon}{name}{lot}:{value}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error for text that is not a valid resource list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid resource {part:?}: {reason}; write for example `cpus:4; mem:16g; disk:10240; \
     ports:[31000-32000]`"
)]
pub struct ParseError {
    part: String,
    reason: String,
}

impl FromStr for Resources {
    type Err = ParseError;

    /// Parses the syntax of Mesos' `--resources` flag.
    ///
    /// `name(role)` is a static reservation, and `(*)` means unreserved. Memory and disk are in MiB
    /// unless the number has a unit ([`bytes`]).
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let mut resources = Self::EMPTY;
        for part in text
            .split(';')
            .map(str::trim)
            .filter(|part| !part.is_empty())
        {
            let invalid = |reason: String| ParseError {
                part: part.to_owned(),
                reason,
            };
            let (name, value) = part
                .split_once(':')
                .ok_or_else(|| invalid("the `:` is missing".to_owned()))?;
            let (name, value) = (name.trim(), value.trim());
            if name.is_empty() {
                return Err(invalid("the name is empty".to_owned()));
            }
            let (name, lot) = parse_name(name).map_err(invalid)?;
            if resources.get(&name, &lot).is_some() {
                return Err(invalid(format!("{name}{lot} is given twice")));
            }
            let value = parse_value(&name, value).map_err(invalid)?;
            sanity::check(&name, &value).map_err(invalid)?;
            resources = resources.with(name, lot, value);
        }
        Ok(resources)
    }
}

/// `cpus` or `cpus(role)`.
fn parse_name(text: &str) -> Result<(ResourceName, Lot), String> {
    let Some((name, rest)) = text.split_once('(') else {
        if let Some(odd) = text.find(['[', '{', '<']) {
            let odd = &text[odd..];
            return Err(format!("{odd:?} is not allowed after a name"));
        }
        return Ok((ResourceName::from(text), Lot::PLAIN));
    };
    let role = rest
        .strip_suffix(')')
        .ok_or_else(|| "the `(` is never closed".to_owned())?;
    let (name, role) = (name.trim(), role.trim());
    if name.is_empty() {
        return Err("the name is empty".to_owned());
    }
    let role = Role::parse(role).map_err(|e| e.to_string())?;
    let lot = if role == Role::star() {
        Lot::PLAIN
    } else {
        Lot::reserved_statically(role)
    };
    Ok((ResourceName::from(name), lot))
}

fn parse_value(name: &ResourceName, text: &str) -> Result<ResourceValue, String> {
    if let Some(inner) = text.strip_prefix('[').and_then(|t| t.strip_suffix(']')) {
        let mut ranges = Vec::new();
        for range in inner.split(',').map(str::trim).filter(|r| !r.is_empty()) {
            let (begin, end) = range.split_once('-').unwrap_or((range, range));
            let number = |n: &str| n.trim().parse::<u64>().map_err(|e| format!("{n:?}: {e}"));
            let (begin, end) = (number(begin)?, number(end)?);
            if begin > end {
                return Err(format!(
                    "the end of the range {begin}-{end} is below its start"
                ));
            }
            ranges.push((begin, end));
        }
        return Ok(ResourceValue::Ranges(Ranges::new(ranges)));
    }
    if let Some(inner) = text.strip_prefix('{').and_then(|t| t.strip_suffix('}')) {
        let items = inner
            .split(',')
            .map(|i| i.trim().to_owned())
            .filter(|i| !i.is_empty());
        return Ok(ResourceValue::Set(items.collect()));
    }
    let is_size = [ResourceName::MEM, ResourceName::DISK].contains(name);
    if is_size && let Some(bytes) = bytes(text) {
        let thousandths = u128::from(bytes) * 1000 / (1 << 20);
        let amount = u64::try_from(thousandths).map(Fixed::from_thousandths);
        return match amount {
            Ok(amount) if amount <= Fixed::units(Fixed::MAX_UNITS) => {
                Ok(ResourceValue::Scalar(amount))
            }
            _ => Err(format!("{text} is too large")),
        };
    }
    let number: f64 = text.parse().map_err(|_| {
        let or = if is_size {
            " or a size such as 16g"
        } else {
            ""
        };
        format!("{text:?} is not a number{or}")
    })?;
    Fixed::from_f64(number)
        .map(ResourceValue::Scalar)
        .map_err(|e| e.to_string())
}
