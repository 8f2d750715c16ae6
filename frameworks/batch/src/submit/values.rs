//! Parses the values of commands: booleans, sizes and mode names.

use allotment_classads::AdExpression;
use allotment_proto::internal::allot::FileTransfer;
use allotment_types::Fixed;
use allotment_types::gpus::is_fraction;
use allotment_types::resources::SizeSyntax;

use super::arith;
use super::error::SubmitValueError;
use super::lines::shorten;

pub(super) fn unquoted(value: &str) -> &str {
    let inner = value.strip_prefix('"').and_then(|v| v.strip_suffix('"'));
    inner.unwrap_or(value)
}

pub(super) fn list(value: &str) -> impl Iterator<Item = &str> {
    value
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

pub(crate) fn boolean(value: &str) -> Result<bool, SubmitValueError> {
    match value.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "t" | "y" | "1" => Ok(true),
        "false" | "no" | "f" | "n" | "0" => Ok(false),
        _ => Err(SubmitValueError::NotBoolean {
            value: shorten(value),
        }),
    }
}

pub(super) fn file_transfer(value: &str) -> Result<FileTransfer, SubmitValueError> {
    match value.to_ascii_lowercase().as_str() {
        "yes" | "true" => Ok(FileTransfer::Yes),
        "no" | "false" => Ok(FileTransfer::No),
        "if_needed" | "automatic" => Ok(FileTransfer::IfNeeded),
        _ => Err(SubmitValueError::InvalidFileTransfer {
            value: shorten(value),
        }),
    }
}

/// When output files are transferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutputTransferTiming {
    Exit,
    ExitOrEvict,
    Success,
}

pub(super) fn transfer_timing(value: &str) -> Result<OutputTransferTiming, SubmitValueError> {
    match value.to_ascii_lowercase().as_str() {
        "on_exit" => Ok(OutputTransferTiming::Exit),
        "on_exit_or_evict" => Ok(OutputTransferTiming::ExitOrEvict),
        "on_success" => Ok(OutputTransferTiming::Success),
        _ => Err(SubmitValueError::InvalidTransferTime {
            value: shorten(value),
        }),
    }
}

/// Validates a ClassAd expression and returns it as written. `None` if it equals one of
/// `neutral_values`.
pub(super) fn expression(
    text: &str,
    neutral_values: &[&str],
) -> Result<Option<String>, SubmitValueError> {
    let text = text.trim();
    if neutral_values
        .iter()
        .any(|known| text.eq_ignore_ascii_case(known))
    {
        return Ok(None);
    }
    match text.parse::<AdExpression>() {
        Ok(_) => Ok(Some(text.to_owned())),
        Err(error) => Err(SubmitValueError::InvalidExpression {
            value: shorten(text),
            error,
        }),
    }
}

/// Parses a number of cores into thousandths of a core.
pub(super) fn cpus(value: &str) -> Result<u64, SubmitValueError> {
    const CPUS_MAX: f64 = 1_000_000.0;
    let number = arith::evaluate(value).map(arith::ArithNumber::as_f64);
    let bad = || SubmitValueError::InvalidCores {
        value: shorten(value),
    };
    let number = number.ok_or_else(bad)?;
    if !(0.001..=CPUS_MAX).contains(&number) {
        return Err(SubmitValueError::CoresOutOfRange {
            cores: number,
            max: CPUS_MAX,
        });
    }
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "between 1 and 10^9"
    )]
    Ok((number * 1000.0).round() as u64)
}

/// A size in units of `unit` KiB, rounded up.
fn size(value: &str, unit: u64, min: f64) -> Result<u64, SubmitValueError> {
    const SIZE_MAX: f64 = 1e12;
    let bad = || SubmitValueError::InvalidSize {
        value: shorten(value),
    };
    #[expect(clippy::cast_precision_loss, reason = "a power of two")]
    let unit = unit as f64 * 1024.0;
    let (number, given_unit) = SizeSyntax::Condor.split(value, unit).ok_or_else(bad)?;
    let number = arith::evaluate(number).map(arith::ArithNumber::as_f64);
    let number = number.ok_or_else(bad)?;
    let size = (number * given_unit / unit).ceil();
    if number < 0.0 || !(min..=SIZE_MAX).contains(&size) {
        return Err(SubmitValueError::SizeOutOfRange {
            value: shorten(value),
        });
    }
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "between 0 and 10^12"
    )]
    Ok(size as u64)
}

/// Parses a positive amount in units of `1 / parts`, rounded up. `None` if it is invalid.
pub fn positive_amount(value: &str, parts: f64) -> Option<u64> {
    const AMOUNT_MAX: f64 = 1e15;
    let number = value.trim().parse::<f64>().ok()? * parts;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "between 0 and 10^15"
    )]
    (number > 0.0 && number <= AMOUNT_MAX).then(|| number.ceil() as u64)
}

/// Parses a request for GPUs: a whole number, or a fraction of one.
///
/// # Errors
/// It is neither, or is out of range.
pub fn gpus(value: &str) -> Result<Fixed, SubmitValueError> {
    let number = arith::evaluate(value).map(arith::ArithNumber::as_f64);
    let number = number.filter(|n| *n == 0.0 || (0.001..=f64::from(GPUS_MAX)).contains(n));
    // Rounding must not turn a request into whole devices.
    let amount = number.and_then(|n| {
        Fixed::from_f64(n)
            .ok()
            .filter(|it| is_fraction(*it) || n.fract() == 0.0)
    });
    amount.ok_or_else(|| SubmitValueError::InvalidGpus {
        value: shorten(value),
        max: GPUS_MAX,
    })
}

const GPUS_MAX: u32 = 10_000;

/// Parses an integer in a range. `1.0` counts as an integer.
pub(super) fn integer(value: &str, low: i64, high: i64) -> Result<i64, SubmitValueError> {
    let number = arith::evaluate(value).filter(|number| number.as_f64().fract() == 0.0);
    let number = number.and_then(arith::ArithNumber::as_i64);
    let within = number.filter(|n| (low..=high).contains(n));
    within.ok_or_else(|| SubmitValueError::InvalidInteger {
        value: shorten(value),
        low,
        high,
    })
}

/// Parses an amount of memory into MiB, in the syntax of `request_memory`: `512`, `16g`, `1.5 GB`.
///
/// # Errors
/// The value is not a size, or is out of range.
pub fn memory_mib(value: &str) -> Result<u64, SubmitValueError> {
    size(value, 1024, 1.0)
}

/// An amount of disk in KiB. Zero requests none.
pub(super) fn disk_kib(value: &str) -> Result<u64, SubmitValueError> {
    size(value, 1, 0.0)
}
