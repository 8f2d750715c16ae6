//! `deploy` and its older equivalents: instances, resources and placement.

use serde_json::{Value, json};

use super::error::ComposeError;
use super::fields::ComposeMapping;
use super::service::ComposeService;

/// The resources of a service that has neither a limit nor a reservation.
const DEFAULT_CPUS: f64 = 0.1;
const DEFAULT_MIB: f64 = 512.0;

pub(super) fn read(
    f: &mut ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    let mut deploy = f.inner("deploy")?;
    deploy.allow("mode", &["replicated"]);
    if let Some(instances) = deploy.number::<u32>("replicas")?.or(f.number("scale")?) {
        service.app["instances"] = json!(instances);
    }
    placement(deploy.inner("placement")?, service)?;
    let mut resources = deploy.inner("resources")?;
    let (mut limits, mut reserved) = (resources.inner("limits")?, resources.inner("reservations")?);
    let cpus = (cores(&mut reserved)?, cores(&mut limits)?.or(cores(f)?));
    let mem = (
        mib(&mut reserved, "memory")?.or(mib(f, "mem_reservation")?),
        mib(&mut limits, "memory")?.or(mib(f, "mem_limit")?),
    );
    for (field, (reservation, limit), default, what, unit) in [
        ("cpus", cpus, DEFAULT_CPUS, "CPU", "cores"),
        ("mem", mem, DEFAULT_MIB, "memory", "MiB"),
    ] {
        service.app[field] = json!(reservation.or(limit).unwrap_or(default));
        match (reservation, limit) {
            (Some(reservation), Some(limit)) if reservation > limit => {
                return Err(ComposeError::ReservationAboveLimit {
                    key: f.at(""),
                    reservation,
                    limit,
                    unit,
                    resource: what,
                });
            }
            (Some(_), Some(limit)) => service.app["resourceLimits"][field] = json!(limit),
            (Some(_), None) => service.app["resourceLimits"][field] = json!("unlimited"),
            (None, Some(_)) => {}
            (None, None) => {
                let message = format!("has no {what} limit and gets {default} {unit}");
                f.note("", &format!("{message}; set deploy.resources.limits"));
            }
        }
    }
    let pids = limits.number::<i64>("pids")?.or(f.number("pids_limit")?);
    if let Some(pids) = pids.filter(|pids| *pids > 0) {
        service.parameter("pids-limit", &pids.to_string());
    }
    let gpus = gpus(&mut reserved, "devices")?.saturating_add(gpus(f, "gpus")?);
    if gpus > 0 {
        service.app["gpus"] = json!(gpus);
    }
    Ok(())
}

/// Zero means no limit.
fn cores(f: &mut ComposeMapping<'_>) -> Result<Option<f64>, ComposeError> {
    Ok(f.number("cpus")?.filter(|cpus: &f64| *cpus != 0.0))
}

#[expect(clippy::cast_precision_loss, reason = "no memory has 2^53 MiB")]
fn mib(f: &mut ComposeMapping<'_>, key: &str) -> Result<Option<f64>, ComposeError> {
    Ok(f.bytes(key)?.map(|bytes| bytes.div_ceil(1 << 20) as f64))
}

/// The number of GPUs in a list of device requests.
fn gpus(f: &mut ComposeMapping<'_>, key: &str) -> Result<u32, ComposeError> {
    let mut total = 0_u32;
    for request in f.list(key) {
        let mut request = f.child(
            key,
            if request == "all" {
                Value::Null
            } else {
                request
            },
        )?;
        let capabilities = request.texts("capabilities")?;
        if key != "gpus" && !capabilities.iter().any(|name| name == "gpu") {
            request.note("", "is ignored where it lacks the capability gpu");
            request.discard();
            continue;
        }
        request.allow("driver", &["nvidia"]);
        request.allow("count", &["all", "-1"]);
        let count = request.number("count")?;
        if count.is_none() {
            request.note("", "has no count and gets 1 GPU; set a count");
        }
        total = total.saturating_add(count.unwrap_or(1));
    }
    Ok(total)
}

/// Converts the constraints `node.hostname == NAME` and `node.labels.KEY == VALUE`.
fn placement(mut f: ComposeMapping<'_>, service: &mut ComposeService) -> Result<(), ComposeError> {
    let mut constraints = Vec::new();
    for text in f.texts("constraints")? {
        let (field, value) = text.split_once("==").unwrap_or_default();
        let (field, value) = (field.trim(), value.trim());
        if field == "node.hostname" {
            service.host = Some(value.to_owned());
            constraints.push(json!(["hostname", "IS", value]));
        } else if let Some(attribute) = field.strip_prefix("node.labels.") {
            constraints.push(json!([attribute, "IS", value]));
        } else {
            f.note(
                "constraints",
                &format!("{text:?} is not supported and is ignored"),
            );
        }
    }
    if !constraints.is_empty() {
        service.app["constraints"] = constraints.into();
    }
    Ok(())
}
