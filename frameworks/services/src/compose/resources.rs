//! `deploy` and its older equivalents: instances, resources and placement.

use serde_json::{Value, json};

use super::error::ComposeError;
use super::fields::ComposeMapping;
use super::service::ComposeService;

/// The resources of a service that has neither a limit nor a reservation.
const DEFAULT_CPUS: f64 = 0.1;
const DEFAULT_MIB: f64 = 512.0;

pub(super) fn read(
    mapping: &mut ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    let mut deploy = mapping.inner("deploy")?;
    if let Some(instances) = deploy
        .number::<u32>("replicas")?
        .or(mapping.number("scale")?)
    {
        service.app["instances"] = json!(instances);
    }
    for (key, value) in deploy.pairs("labels")? {
        service.app["labels"][key] = value.unwrap_or_default().into();
    }
    super::deploy::read(mapping, &mut deploy, service)?;
    placement(deploy.inner("placement")?, service)?;
    let mut resources = deploy.inner("resources")?;
    let (mut limits, mut reserved) = (resources.inner("limits")?, resources.inner("reservations")?);
    let cpus = (
        cores(&mut reserved)?,
        cores(&mut limits)?.or(cores(mapping)?),
    );
    let mem = (
        mib(&mut reserved, "memory")?.or(mib(mapping, "mem_reservation")?),
        mib(&mut limits, "memory")?.or(mib(mapping, "mem_limit")?),
    );
    for (field, (reservation, limit), default, label, unit) in [
        ("cpus", cpus, DEFAULT_CPUS, "CPU", "cores"),
        ("mem", mem, DEFAULT_MIB, "memory", "MiB"),
    ] {
        service.app[field] = json!(reservation.or(limit).unwrap_or(default));
        match (reservation, limit) {
            (Some(reservation), Some(limit)) if reservation > limit => {
                return Err(ComposeError::ReservationAboveLimit {
                    key: mapping.at(""),
                    reservation,
                    limit,
                    unit,
                    resource: label,
                });
            }
            (Some(_), Some(limit)) => service.app["resourceLimits"][field] = json!(limit),
            (Some(_), None) => service.app["resourceLimits"][field] = json!("unlimited"),
            (None, Some(_)) => {}
            (None, None) => {
                let message = format!("has no {label} limit and gets {default} {unit}");
                mapping.note("", &format!("{message}; set deploy.resources.limits"));
            }
        }
    }
    let pids = limits
        .number::<i64>("pids")?
        .or(mapping.number("pids_limit")?);
    if let Some(pids) = pids.filter(|pids| *pids > 0) {
        service.parameter("pids-limit", &pids.to_string());
    }
    let gpus = gpus(&mut reserved, "devices")?.saturating_add(gpus(mapping, "gpus")?);
    if gpus > 0 {
        service.app["gpus"] = json!(gpus);
    }
    Ok(())
}

/// Zero means no limit.
fn cores(mapping: &mut ComposeMapping<'_>) -> Result<Option<f64>, ComposeError> {
    Ok(mapping.number("cpus")?.filter(|cpus: &f64| *cpus != 0.0))
}

#[expect(clippy::cast_precision_loss, reason = "no memory has 2^53 MiB")]
fn mib(mapping: &mut ComposeMapping<'_>, key: &str) -> Result<Option<f64>, ComposeError> {
    Ok(mapping
        .bytes(key)?
        .map(|bytes| bytes.div_ceil(1 << 20) as f64))
}

/// The number of GPUs in a list of device requests.
fn gpus(mapping: &mut ComposeMapping<'_>, key: &str) -> Result<u32, ComposeError> {
    let mut total = 0_u32;
    for request in mapping.list(key) {
        let mut request = mapping.child(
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
        request.accept_values("driver", &["nvidia"]);
        request.accept_values("count", &["all", "-1"]);
        let count = request.number("count")?;
        if count.is_none() {
            request.note("", "has no count and gets 1 GPU; set a count");
        }
        total = total.saturating_add(count.unwrap_or(1));
    }
    Ok(total)
}

/// Converts `max_replicas_per_node`, and the constraints on `node.hostname` and `node.labels.KEY`.
fn placement(
    mut mapping: ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    let mut constraints = Vec::new();
    for text in mapping.texts("constraints")? {
        let sides = text.split_once("==").or_else(|| text.split_once("!="));
        let (field, value) = sides.map_or(("", ""), |(field, value)| (field.trim(), value.trim()));
        let hostname = (field == "node.hostname").then_some("hostname");
        match (
            hostname.or_else(|| field.strip_prefix("node.labels.")),
            text.contains("=="),
        ) {
            (Some(attribute), true) => {
                service.host = hostname
                    .map(|_| value.to_owned())
                    .or_else(|| service.host.take());
                constraints.push(json!([attribute, "IS", value]));
            }
            (Some(attribute), false) => {
                constraints.push(json!([attribute, "UNLIKE", regex::escape(value)]))
            }
            (None, true) if (field, value) == ("node.platform.os", "linux") => {}
            (None, _) => mapping.note(
                "constraints",
                &format!("{text:?} is not supported and is ignored"),
            ),
        }
    }
    if let Some(max) = mapping
        .number::<u32>("max_replicas_per_node")?
        .filter(|max| *max > 0)
    {
        constraints.push(json!(["hostname", "MAX_PER", max.to_string()]));
    }
    if !constraints.is_empty() {
        service.app["constraints"] = constraints.into();
    }
    Ok(())
}
