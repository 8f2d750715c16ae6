//! `resources`, `executorResources` and `resourceLimits`.

use allotment_types::Fixed;

use super::{GPUS_MAX, read_amount};
use crate::core::amounts::{AppResourceLimit, AppResourceLimits, RequestedAmounts};
use crate::core::json::JsonFieldReader;
use crate::core::response::ValidationProblems;

/// The amounts at `key`, if it is present.
pub(super) fn read(
    f: &mut JsonFieldReader<'_>,
    key: &'static str,
    default: RequestedAmounts,
    p: &mut ValidationProblems,
) -> Option<RequestedAmounts> {
    let mut f = f.nested(key, p)?;
    let amounts = RequestedAmounts {
        cpus: read_amount(&mut f, "cpus", default.cpus.as_f64(), p),
        mem: read_amount(&mut f, "mem", default.mem.as_f64(), p),
        disk: read_amount(&mut f, "disk", default.disk.as_f64(), p),
        gpus: default
            .gpus
            .map(|none| f.integer_as("gpus", (0, GPUS_MAX), p).unwrap_or(none)),
    };
    f.finish(p);
    Some(amounts)
}

/// The limits of a container that requests `cpus` and `mem`.
pub(super) fn limits(
    f: &mut JsonFieldReader<'_>,
    cpus: Fixed,
    mem: Fixed,
    p: &mut ValidationProblems,
) -> AppResourceLimits {
    let mut limits = AppResourceLimits::new();
    let Some(mut f) = f.nested("resourceLimits", p) else {
        return limits;
    };
    for (name, requested) in [("cpus", cpus), ("mem", mem)] {
        match f
            .value(name)
            .map(|value| serde_json::from_value(value.clone()))
        {
            None => {}
            Some(Err(_)) => p.type_error(
                f.field_path(name),
                "expected a number above 0 or \"unlimited\"",
            ),
            Some(Ok(AppResourceLimit::Of(limit))) if limit < requested => p.rule_error(
                f.field_path(name),
                format!("must be at least the requested {requested}, got {limit}"),
            ),
            Some(Ok(limit)) => {
                limits.insert(name.to_owned(), limit);
            }
        }
    }
    f.finish(p);
    limits
}
