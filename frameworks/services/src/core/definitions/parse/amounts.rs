//! `resources`, `executorResources` and `resourceLimits`.

use allotment_types::Fixed;

use super::{GPUS_MAX, read_amount};
use crate::core::amounts::{Amounts, Limit, Limits};
use crate::core::answer::Problems;
use crate::core::json::Fields;

/// The amounts at `key`, if it is present.
pub(super) fn read(
    f: &mut Fields<'_>,
    key: &'static str,
    default: Amounts,
    p: &mut Problems,
) -> Option<Amounts> {
    let mut f = f.inner(key, p)?;
    let amounts = Amounts {
        cpus: read_amount(&mut f, "cpus", default.cpus.as_f64(), p),
        mem: read_amount(&mut f, "mem", default.mem.as_f64(), p),
        disk: read_amount(&mut f, "disk", default.disk.as_f64(), p),
        gpus: default
            .gpus
            .map(|none| f.small("gpus", (0, GPUS_MAX), p).unwrap_or(none)),
    };
    f.finish(p);
    Some(amounts)
}

/// The limits of a container that requests `cpus` and `mem`.
pub(super) fn limits(f: &mut Fields<'_>, cpus: Fixed, mem: Fixed, p: &mut Problems) -> Limits {
    let mut limits = Limits::new();
    let Some(mut f) = f.inner("resourceLimits", p) else {
        return limits;
    };
    for (name, asked) in [("cpus", cpus), ("mem", mem)] {
        match f
            .any(name)
            .map(|value| serde_json::from_value(value.clone()))
        {
            None => {}
            Some(Err(_)) => p.shape(f.at(name), "expected a number above 0 or \"unlimited\""),
            Some(Ok(Limit::Of(limit))) if limit < asked => p.rule(
                f.at(name),
                format!("must be at least the requested {asked}, got {limit}"),
            ),
            Some(Ok(limit)) => {
                limits.insert(name.to_owned(), limit);
            }
        }
    }
    f.finish(p);
    limits
}
