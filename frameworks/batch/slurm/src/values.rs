//! Slurm's notations for counts, sizes, signals and job ids.

use allotment_batch::internal::job_options::array::ArrayIndices;
use allotment_batch::summary::JobReference;
use nix::sys::signal::Signal;

const COUNT_MAX: u32 = 1_000_000;

/// A positive number, perhaps with `k`.
pub(crate) fn count(text: &str) -> Option<u32> {
    let (digits, factor) = text
        .strip_suffix(['k', 'K'])
        .map_or((text, 1), |it| (it, 1024));
    let count = digits.parse::<u32>().ok()?.checked_mul(factor)?;
    (1..=COUNT_MAX).contains(&count).then_some(count)
}

/// The least and the most nodes: `2` or `2-4`.
pub(crate) fn node_range(text: &str) -> Option<(u32, u32)> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    Some((count(min)?, count(max)?)).filter(|(min, max)| min <= max)
}

/// MiB, from a whole number with `K`, `M`, `G` or `T`.
pub(crate) fn mebibytes(text: &str) -> Option<u64> {
    let text = text.to_ascii_uppercase();
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let number = u64::from(text[..text.len() - unit.len()].parse::<u32>().ok()?);
    match unit {
        "K" | "KB" | "KIB" => Some(number.div_ceil(1024)),
        "" | "M" | "MB" | "MIB" => Some(number),
        "G" | "GB" | "GIB" => Some(number << 10),
        "T" | "TB" | "TIB" => Some(number << 20),
        _ => None,
    }
}

/// The largest unit in which the size is a multiple of a half, as Slurm chooses it.
pub(crate) fn format_mebibytes(mebibytes: u64) -> String {
    let (mut amount, mut units) = (mebibytes, "MGTP".chars());
    let mut unit = units.next().unwrap_or('M');
    while amount >= 1024
        && amount.is_multiple_of(512)
        && let Some(next) = units.next()
    {
        if !amount.is_multiple_of(1024) {
            return format!("{}.50{next}", amount / 1024);
        }
        (amount, unit) = (amount / 1024, next);
    }
    format!("{amount}{unit}")
}

/// The number of `USR1`, `SIGUSR1` or `10`.
pub(crate) fn signal(text: &str) -> Option<i32> {
    let name = text.to_ascii_uppercase();
    let signal = match name.parse::<i32>() {
        Ok(number) => Signal::try_from(number),
        Err(_) => format!("SIG{}", name.strip_prefix("SIG").unwrap_or(&name)).parse(),
    };
    signal.ok().map(|signal| signal as i32)
}

/// Splits a list at the commas outside brackets, and at spaces.
pub(crate) fn split_jobs(list: &str) -> impl Iterator<Item = &str> {
    let mut is_inside = false;
    let items = list.split(move |c: char| {
        is_inside = c == '[' || (is_inside && c != ']');
        !is_inside && (c == ',' || c.is_whitespace())
    });
    items.filter(|item| !item.is_empty())
}

/// The jobs of `12`, `12_3` or `12_[1-5]`, and the step after a dot.
pub(crate) fn jobs(text: &str) -> Option<(Vec<JobReference>, Option<&str>)> {
    let (job, step) = text
        .split_once('.')
        .map_or((text, None), |it| (it.0, Some(it.1)));
    let (id, indices) = job.split_once('_').unwrap_or((job, "*"));
    let id = id.parse().ok()?;
    if indices == "*" {
        return Some((vec![JobReference { id, index: None }], step));
    }
    let indices = indices.trim_matches(['[', ']']).split('%').next()?;
    let indices: ArrayIndices = indices.parse().ok()?;
    let jobs = indices.iter().map(|index| JobReference {
        id,
        index: Some(index),
    });
    Some((jobs.collect(), step))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_and_written_as_by_slurm() {
        let sizes = ["1500", "1536m", "2G", "2048K", "3tb"].map(|it| mebibytes(it).unwrap());
        assert_eq!(
            sizes.map(format_mebibytes),
            ["1500M", "1.50G", "2G", "2M", "3T"]
        );
        for text in ["", "1.5G", "-1", "1X", "G"] {
            assert_eq!(mebibytes(text), None, "{text}");
        }
    }
}
