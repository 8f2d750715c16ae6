//! The keys that say when instances start, end and are replaced. They become labels.

use serde_json::json;

use super::error::ComposeError;
use super::fields::ComposeMapping;
use super::service::ComposeService;
use crate::core::options;

/// The keys of `update_config`, in the order of [`options::PACING_SUFFIXES`].
const PACING_KEYS: [&str; 6] = [
    "parallelism",
    "delay",
    "order",
    "monitor",
    "max_failure_ratio",
    "failure_action",
];
const CRONJOB_PREFIX: &str = "swarm.cronjob.";

impl ComposeService {
    /// Sets a label, unless the file sets it itself.
    pub(super) fn default_label(&mut self, label: &str, value: &str) {
        if self.label(label).is_none() {
            self.app["labels"][label] = value.into();
        }
    }

    pub(super) fn label(&self, label: &str) -> Option<&str> {
        self.app["labels"][label].as_str()
    }

    /// Makes it run to completion. Docker's `always` would never let it.
    pub(super) fn make_step(&mut self) {
        self.default_label(options::STEP, "true");
        if self.label(options::RESTART) == Some("always") {
            self.app["labels"][options::RESTART] = "on-failure".into();
        }
    }

    /// Whether the file asks for updates in which old and new instances run at once.
    pub(super) fn asks_for_overlap(&self) -> bool {
        self.label(&format!("{}ORDER", options::UPDATE_PREFIX)) == Some("start-first")
            || [options::CANARY, options::CANARY_TRAFFIC]
                .into_iter()
                .any(|it| self.label(it).is_some())
    }

    pub(super) fn is_step(&self) -> bool {
        self.label(options::STEP) == Some("true") || self.label(options::SCHEDULE).is_some()
    }

    pub(super) fn is_global(&self) -> bool {
        self.label(options::GLOBAL) == Some("true")
    }
}

fn one_of(
    mapping: &mut ComposeMapping<'_>,
    key: &str,
    values: &[&str],
) -> Result<Option<String>, ComposeError> {
    match mapping.text(key)? {
        Some(value) if !values.contains(&value.as_str()) => {
            Err(mapping.invalid(key, &value.into(), &format!("one of {}", values.join(", "))))
        }
        value => Ok(value),
    }
}

/// `mapping` is the service, and `deploy` its key of that name. The labels are already read.
pub(super) fn read(
    mapping: &mut ComposeMapping<'_>,
    deploy: &mut ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    let policy = deploy.take("restart_policy");
    service.has_restart_key = policy.is_some();
    restart_policy(
        deploy.child("restart_policy", policy.unwrap_or_default())?,
        service,
    )?;
    restart(mapping, service)?;
    let modes = ["replicated", "global", "replicated-job", "global-job"];
    let mode = one_of(deploy, "mode", &modes)?.unwrap_or_default();
    if mode.starts_with("global") {
        if service.app["instances"]
            .as_u64()
            .is_some_and(|count| count > 1)
        {
            return Err(deploy.invalid(
                "replicas",
                &service.app["instances"],
                "no number in a global mode",
            ));
        }
        service.default_label(options::GLOBAL, "true");
    }
    if mode.ends_with("job") {
        service.default_label(options::RESTART, "on-failure");
        service.make_step();
    }
    if one_of(deploy, "endpoint_mode", &["vip", "dnsrr"])?.as_deref() == Some("dnsrr") {
        service.default_label(options::ENDPOINT_MODE, "dnsrr");
    }
    for (key, prefix) in [
        ("update_config", options::UPDATE_PREFIX),
        ("rollback_config", options::ROLLBACK_PREFIX),
    ] {
        pacing(deploy.inner(key)?, prefix, service)?;
    }
    cronjob(deploy, service);
    Ok(())
}

fn pacing(
    mut mapping: ComposeMapping<'_>,
    prefix: &str,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    let actions = ["pause", "continue", "rollback"];
    let actions = &actions[..if prefix == options::UPDATE_PREFIX {
        3
    } else {
        2
    }];
    for (key, suffix) in PACING_KEYS.into_iter().zip(options::PACING_SUFFIXES) {
        let value = match key {
            "parallelism" => mapping.number::<u32>(key)?.map(|count| count.to_string()),
            "max_failure_ratio" => mapping.number::<f64>(key)?.map(|ratio| ratio.to_string()),
            "order" => one_of(&mut mapping, key, &["stop-first", "start-first"])?,
            "failure_action" => one_of(&mut mapping, key, actions)?,
            _ => mapping.seconds(key)?.map(|secs| format!("{secs}s")),
        };
        if let Some(value) = value {
            service.default_label(&format!("{prefix}{suffix}"), &value);
        }
    }
    Ok(())
}

fn restart_policy(
    mut mapping: ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    match one_of(&mut mapping, "condition", &["none", "on-failure", "any"])?.as_deref() {
        Some("none") => service.default_label(options::RESTART, "never"),
        Some("any") => service.default_label(options::RESTART, "always"),
        Some(condition) => service.default_label(options::RESTART, condition),
        None => {}
    }
    if let Some(secs) = mapping.seconds("delay")? {
        service.app["backoffSeconds"] = json!(secs);
        service.app["maxLaunchDelaySeconds"] = json!(secs);
    }
    let window = mapping.seconds("window")?;
    if let Some(attempts) = mapping.number::<u32>("max_attempts")?.filter(|n| *n > 0) {
        service.default_label(options::RESTART_ATTEMPTS, &attempts.to_string());
        if let Some(secs) = window {
            service.default_label(options::RESTART_WINDOW, &format!("{secs}s"));
        }
    }
    Ok(())
}

/// `restart`, which `restart_policy` overrides.
fn restart(
    mapping: &mut ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    let text = mapping.text("restart")?;
    service.has_restart_key |= text.is_some();
    let Some(text) = text.filter(|_| service.label(options::RESTART).is_none()) else {
        return Ok(());
    };
    let (condition, attempts) = text.split_once(':').unwrap_or((&text, "0"));
    match (condition, attempts.parse::<u32>()) {
        ("always" | "unless-stopped", Ok(0)) => {}
        // YAML 1.1 tools write `no` as `false`.
        ("no" | "false", Ok(0)) => service.default_label(options::RESTART, "never"),
        ("on-failure", Ok(attempts)) => {
            service.default_label(options::RESTART, condition);
            if attempts > 0 {
                service.default_label(options::RESTART_ATTEMPTS, &attempts.to_string());
            }
        }
        _ => {
            let expected = "one of no, always, unless-stopped, on-failure, on-failure:N";
            return Err(mapping.invalid("restart", &text.as_str().into(), expected));
        }
    }
    Ok(())
}

/// The labels of swarm-cronjob, with which Swarm's users run a service on a schedule.
fn cronjob(deploy: &ComposeMapping<'_>, service: &mut ComposeService) {
    let get = |key: &str| {
        service
            .label(&format!("{CRONJOB_PREFIX}{key}"))
            .map(str::to_owned)
    };
    let (Some(schedule), Some("true")) = (get("schedule"), get("enable").as_deref()) else {
        return;
    };
    let overlap = if get("skip-running").as_deref() == Some("true") {
        "skip"
    } else {
        "replace"
    };
    // Its services are deployed with 0 replicas, which would suspend the schedule here.
    let replicas = get("replicas").map_or(Ok(1), |text| text.parse::<u32>());
    if replicas.is_err() {
        deploy.note(
            "labels",
            "swarm.cronjob.replicas is not a number, so each run has 1 instance",
        );
    }
    service.app["instances"] = json!(replicas.unwrap_or(1));
    let mut expression = schedule.as_str();
    if let Some((zone, rest)) = schedule
        .strip_prefix("CRON_TZ=")
        .and_then(|it| it.split_once(' '))
    {
        service.default_label(options::SCHEDULE_TIME_ZONE, zone);
        expression = rest;
    }
    service.default_label(options::SCHEDULE, expression);
    service.default_label(options::SCHEDULE_OVERLAP, overlap);
    service.make_step();
}
