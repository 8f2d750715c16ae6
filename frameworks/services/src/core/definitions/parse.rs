//! Parses a user's JSON into an [`AppDefinition`]: defaults, validation, and a message for
//! everything that is rejected.
//!
//! Every known field of Marathon is read here. An unsupported field is rejected unless its value
//! has no effect (an empty list, `gpus: 0`), and unknown fields are ignored with a warning. Only
//! response-only fields (`tasksRunning`, `deployments`, …) are ignored silently, so that a fetched
//! definition can be sent back.
//!
//! Throughout these parsers, `f` reads the fields of one JSON object, and `p` collects errors and
//! warnings.

mod agent_check;
mod amounts;
mod checks;
mod container;
mod external;
mod fetch;
mod mappings;
mod networks;
mod options;
mod parameters;
mod pods;
mod policies;
mod ports;
mod readiness;
mod start;

use allotment_types::{Fixed, Role};
use serde_json::{Map, Value};

use crate::core::amounts::RequestedAmounts;
use crate::core::app::{
    AppDefinition, KillSelection, UnreachableStrategy, UpgradeStrategy, VersionInfo,
};
use crate::core::constraint::AppConstraint;
use crate::core::container::{AppVolume, NetworkMode};
use crate::core::id::{AppId, AppVersion, GroupId, resolve};
use crate::core::json::{JsonFieldReader, is_blank, is_empty};
use crate::core::response::{ServicesResponse, ValidationProblems, Warning};

/// The maximum number of instances of one app. Each costs some memory even while it waits.
pub const INSTANCES_MAX: u64 = 100_000;
/// The maximum number of GPUs of one instance, which is more than any machine has.
const GPUS_MAX: u64 = 10_000;
/// A hundred years in seconds. Longer waits are mistakes, and their sums must not overflow.
const SECONDS_MAX: u64 = 3_153_600_000;
/// With its references a definition must fit a value of the store (1 MiB).
const DEFINITION_LEN_MAX: usize = 512 * 1024;

/// Fields that responses contain and requests may send back.
const READ_ONLY: [&str; 12] = [
    crate::core::STATUS_FIELD,
    "tasks",
    "tasksStaged",
    "tasksRunning",
    "tasksHealthy",
    "tasksUnhealthy",
    "deployments",
    "lastTaskFailure",
    "readinessCheckResults",
    "taskStats",
    "tasksStats",
    "placementWarning",
];

/// Parses a complete definition, and returns it with warnings about ignored fields. Unassigned
/// ports stay at 0.
///
/// # Errors
/// 422 with every problem and its path.
pub fn app(
    value: &Value,
    id: Option<&AppId>,
    role: &Role,
) -> Result<(AppDefinition, Vec<Warning>), ServicesResponse> {
    if let Some((key, message)) = detect_other_document(value) {
        return Err(ServicesResponse::invalid(&format!("/{key}"), message));
    }
    parse_definition(value, |fields, problems| {
        read_app(fields, id, role, problems)
    })
}

/// Parses a pod's definition, and returns it with warnings about ignored fields.
///
/// # Errors
/// 422 with every problem and its path.
pub fn pod(
    value: &Value,
    id: Option<&AppId>,
    role: &Role,
) -> Result<(AppDefinition, Vec<Warning>), ServicesResponse> {
    parse_definition(value, |fields, problems| {
        pods::read(fields, id, role, problems)
    })
}

fn parse_definition(
    value: &Value,
    read: impl FnOnce(JsonFieldReader<'_>, &mut ValidationProblems) -> Option<AppDefinition>,
) -> Result<(AppDefinition, Vec<Warning>), ServicesResponse> {
    let mut problems = ValidationProblems::default();
    let parsed = JsonFieldReader::new("", value, &mut problems)
        .and_then(|fields| read(fields, &mut problems));
    match parsed {
        Some(app) if problems.is_empty() => {
            let len = serde_json::to_vec(&app).map_or(0, |bytes| bytes.len());
            if len > DEFINITION_LEN_MAX {
                return Err(ServicesResponse::invalid(
                    "/",
                    format!(
                        "the definition has {len} bytes, and the limit is {DEFINITION_LEN_MAX}; \
                         move large values to files"
                    ),
                ));
            }
            Ok((app, problems.into_warnings()))
        }
        _ => Err(problems.into_response()),
    }
}

/// Detects Marathon documents other than app definitions, by a field that no app has. Any other
/// error for them would be misleading.
fn detect_other_document(value: &Value) -> Option<(&'static str, &'static str)> {
    const GROUP: &str =
        "this is a group, not an app; send it to /v2/groups, or use `allot app add`";
    let known = [
        ("groups", GROUP),
        ("apps", GROUP),
        (
            "containers",
            "this is a pod, not an app; send it to /v2/pods, or use `allot app add`",
        ),
        (
            "app",
            "this is a REST API response, not a definition; send the value of its \"app\" field",
        ),
    ];
    let has_value = |key: &str| value.get(key).is_some_and(|value| !is_blank(value));
    known.into_iter().find(|(key, _)| has_value(key))
}

/// The JSON of `current`, overridden by the fields of `patch`.
pub fn patched(current: &AppDefinition, patch: &Map<String, Value>) -> Value {
    let mut merged = match serde_json::to_value(current) {
        Ok(Value::Object(map)) => map,
        _ => Map::new(),
    };
    for key in [
        "version",
        "versionInfo",
        "imageDigest",
        "hostUser",
        "closed",
    ] {
        merged.remove(key);
    }
    let is_set = |key: &str| patch.get(key).is_some_and(|v| !v.is_null());
    // Alternative fields: setting one replaces the other.
    for (new, old) in [
        ("cmd", "args"),
        ("args", "cmd"),
        ("ports", "portDefinitions"),
        ("uris", "fetch"),
    ] {
        if is_set(new) {
            merged.remove(old);
        }
    }
    let legacy_network = patch.get("container").map(|c| &c["docker"]["network"]);
    if is_set("ipAddress") || legacy_network.is_some_and(|network| !network.is_null()) {
        merged.remove("networks");
    }
    for (key, value) in patch {
        if !value.is_null() {
            merged.insert(key.clone(), value.clone());
        }
    }
    // The defaults of these fields differ for an app with persistent volumes.
    let volumes = merged
        .get("container")
        .and_then(|it| it["volumes"].as_array());
    let is_resident = volumes
        .into_iter()
        .flatten()
        .any(|it| it["persistent"].is_object());
    if is_resident != current.is_resident() {
        for key in ["upgradeStrategy", "unreachableStrategy", "residency"]
            .into_iter()
            .filter(|it| !is_set(it))
        {
            merged.remove(key);
        }
    }
    // Port definitions of the host network do not carry over to or from a container network.
    let has_own_network = current.has_own_network() || networks::requests_own_network(&merged);
    if has_own_network && !is_set("ports") && !is_set("portDefinitions") {
        merged.remove("portDefinitions");
    }
    Value::Object(merged)
}

fn read_app(
    mut f: JsonFieldReader<'_>,
    id: Option<&AppId>,
    role: &Role,
    p: &mut ValidationProblems,
) -> Option<AppDefinition> {
    for key in READ_ONLY {
        f.value(key);
    }
    f.value("version");
    f.value("versionInfo");
    let id = read_id(&mut f, id, p);
    let instances = f.integer("instances", (0, INSTANCES_MAX), p).unwrap_or(1);
    let cpus = read_amount(&mut f, "cpus", 1.0, p);
    if cpus < Fixed::from_thousandths(1) {
        p.rule_error("/cpus", "must be at least 0.001");
    }
    let mem = read_amount(&mut f, "mem", 128.0, p);
    let disk = read_amount(&mut f, "disk", 0.0, p);
    let gpus = amounts::gpus(&mut f, p);
    if f.value("storeUrls").is_some_and(|urls| !is_empty(urls)) {
        p.ignored(
            "/storeUrls",
            "is ignored, as in Marathon 1.5 and later; use fetch",
        );
    }
    let executor_resources =
        amounts::read(&mut f, "executorResources", RequestedAmounts::EXECUTOR, p);
    let total = RequestedAmounts {
        cpus,
        mem,
        disk,
        gpus: None,
    };
    let total = executor_resources.map_or(total, |executor_amounts| total.plus(executor_amounts));
    let definitions = ports::read(&mut f, p);
    let n_ports = definitions.as_ref().map_or(0, Vec::len);
    let (container, network) = container::read(&mut f, n_ports, p);
    let volumes = container.iter().flat_map(|c| &c.volumes);
    let is_resident = volumes
        .clone()
        .any(|volume| matches!(volume, AppVolume::Persistent { .. }));
    let residency = container::residency(&mut f, is_resident, p);
    let env = start::env(&mut f, "env", p);
    let secrets = container::secrets(&mut f, container.as_ref(), &env, p);
    let has_image = container.as_ref().is_some_and(|c| c.docker.is_some());
    let (cmd, args) = start::command(&mut f, has_image, p);
    let labels = start::labels(&mut f, "labels", p);
    let is_sole_user = container
        .as_ref()
        .is_some_and(|c| c.exclusive_volumes().next().is_some());
    let strategy = read_upgrade(&mut f, "upgradeStrategy", is_resident || is_sole_user, p);
    if labels
        .get("MARATHON_SINGLE_INSTANCE_APP")
        .map(String::as_str)
        == Some("true")
    {
        if instances > 1 {
            p.rule_error(
                "/instances",
                "must be 0 or 1 with the label MARATHON_SINGLE_INSTANCE_APP",
            );
        }
        if strategy.minimum_health_capacity > 0.0 || strategy.maximum_over_capacity > 0.0 {
            p.rule_error(
                "/upgradeStrategy",
                "both capacities must be 0 with the label MARATHON_SINGLE_INSTANCE_APP",
            );
        }
    }
    let is_on_host = network.mode == NetworkMode::Host;
    let require_ports = f.flag("requirePorts", p).unwrap_or(false) && is_on_host;
    // A container with a network of its own has port mappings instead.
    let definitions = definitions.unwrap_or_else(ports::default);
    let port_definitions = Some(definitions).filter(|_| is_on_host).unwrap_or_default();
    let mappings = container.as_ref().and_then(|c| c.port_mappings.as_ref());
    let n_ports = port_definitions.len() + mappings.map_or(0, Vec::len);
    let health_checks = checks::read(&mut f, n_ports, p);
    let defined = port_definitions.iter().filter_map(|d| d.name.as_deref());
    let mapped = mappings.into_iter().flatten();
    let names = defined.chain(mapped.filter_map(|m| m.name.as_deref()));
    let readiness_checks = readiness::read(&mut f, &names.collect::<Vec<_>>(), p);
    f.reject_unsupported(
        "acceptedResourceRoles",
        |roles| !is_empty(roles),
        "must not be empty; omit it to accept all roles",
        p,
    );
    let mut app = AppDefinition {
        // Continue with a placeholder, so that all other problems are reported too.
        id: id.clone().unwrap_or_else(AppId::placeholder),
        accepted_resource_roles: read_accepted_roles(&mut f, id.as_ref(), role, p),
        args,
        backoff_factor: read_backoff_factor(&mut f, p),
        host_user: None,
        closed: false,
        check: agent_check::read(
            &mut f,
            "check",
            agent_check::CheckablePorts::Counted(n_ports),
            p,
        ),
        backoff_seconds: f
            .integer("backoffSeconds", (0, SECONDS_MAX), p)
            .unwrap_or(1),
        cmd,
        constraints: read_constraints(&mut f, p),
        container,
        cpus,
        dependencies: read_dependencies(&mut f, id.as_ref(), p),
        disk,
        env,
        executor: start::executor(&mut f, p),
        executor_resources,
        fetch: fetch::read(&mut f, p),
        gpus,
        health_checks,
        image_digest: None,
        instances: u32::try_from(instances).unwrap_or(u32::MAX),
        kill_selection: read_kill_selection(&mut f, p),
        labels,
        max_launch_delay_seconds: f
            .integer("maxLaunchDelaySeconds", (0, SECONDS_MAX), p)
            .unwrap_or(300),
        mem,
        networks: vec![network],
        port_definitions,
        readiness_checks,
        residency,
        require_ports,
        pod: None,
        resource_limits: amounts::limits(&mut f, total.cpus, total.mem, p),
        role: read_role(&mut f, id.as_ref(), role, p),
        secrets,
        task_kill_grace_period_seconds: f.integer(
            "taskKillGracePeriodSeconds",
            (0, SECONDS_MAX),
            p,
        ),
        tty: f.flag("tty", p).unwrap_or(false),
        unreachable_strategy: read_unreachable(&mut f, is_resident, p),
        upgrade_strategy: strategy,
        user: start::user(&mut f, p),
        version: AppVersion::default(),
        version_info: VersionInfo::default(),
    };
    if app.shares_gpu() && !app.executor.is_empty() {
        p.rule_error(
            "/gpus",
            format!(
                "is {gpus}, but an app with a custom executor cannot share a GPU; request a whole \
                 number, or remove the executor"
            ),
        );
    }
    options::read(&mut app, p);
    f.finish(p);
    id.map(|_| app)
}

fn read_id(
    f: &mut JsonFieldReader<'_>,
    from_path: Option<&AppId>,
    p: &mut ValidationProblems,
) -> Option<AppId> {
    let declared_id = f.text("id", p);
    let declared_id = match declared_id.map(|text| AppId::parse(&text)) {
        Some(Ok(id)) => Some(id),
        Some(Err(error)) => {
            p.rule_error("/id", error.to_string());
            return None;
        }
        None => None,
    };
    match (declared_id, from_path) {
        (Some(declared_id), Some(path)) if declared_id != *path => {
            p.rule_error(
                "/id",
                format!(
                    "the id in the body is {declared_id}, but the id in the URL is {path}; make them \
                     equal or omit the id"
                ),
            );
            None
        }
        (Some(declared_id), _) => Some(declared_id),
        (None, Some(path)) => Some(path.clone()),
        // An id of the wrong type was already reported.
        (None, None) if f.value("id").is_some() => None,
        (None, None) => {
            p.rule_error(
                "/id",
                "is undefined; set the app's id to a path such as /web",
            );
            None
        }
    }
}

/// Reads `dependencies` as absolute paths.
///
/// Relative paths are resolved from the app itself, so `../db` is its sibling. A bare name is also
/// a sibling, because nothing can be below an app.
fn read_dependencies(
    f: &mut JsonFieldReader<'_>,
    id: Option<&AppId>,
    p: &mut ValidationProblems,
) -> Vec<String> {
    let paths = f.texts("dependencies", p).unwrap_or_default();
    let (app_path, parent) = match id {
        Some(id) => (id.as_str(), id.group()),
        None => ("/", GroupId::root()),
    };
    let mut dependencies = Vec::with_capacity(paths.len());
    for (i, text) in paths.iter().enumerate() {
        let base = if text.starts_with('.') {
            app_path
        } else {
            parent.as_str()
        };
        match GroupId::parse(&resolve(base, text)) {
            Ok(path) => dependencies.push(path.as_str().to_owned()),
            Err(error) => p.rule_error(format!("/dependencies({i})"), error.to_string()),
        }
    }
    dependencies.sort();
    dependencies.dedup();
    dependencies
}

fn read_amount(
    f: &mut JsonFieldReader<'_>,
    key: &'static str,
    default: f64,
    p: &mut ValidationProblems,
) -> Fixed {
    let number = f.number(key, p).unwrap_or(default);
    Fixed::from_f64(number).unwrap_or_else(|_| {
        p.rule_error(
            f.field_path(key),
            format!("must be between 0 and {}, got {number}", Fixed::MAX_UNITS),
        );
        Fixed::units(1)
    })
}

fn read_backoff_factor(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> f64 {
    let factor = f.number("backoffFactor", p).unwrap_or(1.15);
    if !(1.0..=1e6).contains(&factor) {
        p.rule_error(
            f.field_path("backoffFactor"),
            "must be at least 1 and at most 1000000",
        );
    }
    factor
}

/// Whether an app may name this role: the framework's, or that of its top-level group.
fn is_available_role(role_name: &str, id: Option<&AppId>, role: &Role) -> bool {
    role_name == role.as_str()
        || id.and_then(|id| id.top_group()?.strip_prefix('/')) == Some(role_name)
}

fn read_role(
    f: &mut JsonFieldReader<'_>,
    id: Option<&AppId>,
    role: &Role,
    p: &mut ValidationProblems,
) -> Option<String> {
    let role_name = f.text("role", p)?;
    // Marathon's default role stands for the framework's.
    if role_name == "*" {
        return Some(role.to_string());
    }
    if !is_available_role(&role_name, id, role) {
        p.rule_error(
            "/role",
            format!(
                "role {role_name:?} is not available in this framework: apps run in {role} or in the \
                 role named after their top-level group; start another framework with allot \
                 services --name NAME --role {role_name}"
            ),
        );
    }
    Some(role_name)
}

fn read_upgrade(
    f: &mut JsonFieldReader<'_>,
    key: &'static str,
    is_resident: bool,
    p: &mut ValidationProblems,
) -> UpgradeStrategy {
    let (minimum, over_capacity) = if is_resident { (0.5, 0.0) } else { (1.0, 1.0) };
    let mut strategy = UpgradeStrategy {
        minimum_health_capacity: minimum,
        maximum_over_capacity: over_capacity,
    };
    let Some(mut inner) = f.nested(key, p) else {
        return strategy;
    };
    for (key, slot) in [
        (
            "minimumHealthCapacity",
            &mut strategy.minimum_health_capacity,
        ),
        ("maximumOverCapacity", &mut strategy.maximum_over_capacity),
    ] {
        if let Some(share) = inner.number(key, p) {
            if !(0.0..=1.0).contains(&share) {
                p.rule_error(
                    inner.field_path(key),
                    format!("must be between 0.0 and 1.0, got {share}"),
                );
            }
            *slot = share;
        }
    }
    if is_resident && strategy.maximum_over_capacity > 0.0 {
        p.rule_error(
            inner.field_path("maximumOverCapacity"),
            "must be 0 with persistent or external volumes, because a second instance cannot \
             mount them",
        );
    }
    inner.finish(p);
    strategy
}

fn read_kill_selection(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> KillSelection {
    match f.text("killSelection", p).as_deref() {
        None | Some("YOUNGEST_FIRST" | "YoungestFirst") => KillSelection::YoungestFirst,
        Some("OLDEST_FIRST" | "OldestFirst") => KillSelection::OldestFirst,
        Some(other) => {
            p.rule_error(
                f.field_path("killSelection"),
                format!("must be YOUNGEST_FIRST or OLDEST_FIRST, got {other:?}"),
            );
            KillSelection::default()
        }
    }
}

fn read_unreachable(
    f: &mut JsonFieldReader<'_>,
    is_resident: bool,
    p: &mut ValidationProblems,
) -> UnreachableStrategy {
    let immediate = UnreachableStrategy::After {
        inactive: 0,
        expunge: 0,
    };
    match f.value("unreachableStrategy") {
        None if is_resident => UnreachableStrategy::Disabled,
        None => immediate,
        Some(Value::String(word)) => {
            if word != "disabled" {
                p.rule_error(
                    f.field_path("unreachableStrategy"),
                    format!("must be \"disabled\" or an object, got {word:?}"),
                );
            }
            UnreachableStrategy::Disabled
        }
        Some(value) => {
            let Some(mut inner) =
                JsonFieldReader::new(f.field_path("unreachableStrategy"), value, p)
            else {
                return immediate;
            };
            let inactive = inner
                .integer("inactiveAfterSeconds", (0, SECONDS_MAX), p)
                .unwrap_or(0);
            let expunge = inner
                .integer("expungeAfterSeconds", (0, SECONDS_MAX), p)
                .unwrap_or(0);
            if inactive > expunge {
                p.rule_error(
                    f.field_path("unreachableStrategy"),
                    format!(
                        "inactiveAfterSeconds ({inactive}) must not exceed expungeAfterSeconds ({expunge})"
                    ),
                );
            }
            inner.finish(p);
            UnreachableStrategy::After { inactive, expunge }
        }
    }
}

fn read_constraints(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> Vec<AppConstraint> {
    let mut constraints = Vec::new();
    for (i, item) in f.list("constraints", p).into_iter().flatten().enumerate() {
        let at = format!("{}({i})", f.field_path("constraints"));
        let parts: Option<Vec<String>> = item.as_array().and_then(|parts| {
            parts
                .iter()
                .map(|part| match part {
                    Value::String(text) => Some(text.clone()),
                    // `["rack", "MAX_PER", 2]`
                    Value::Number(number) => {
                        let text = number.to_string();
                        Some(text.strip_suffix(".0").unwrap_or(&text).to_owned())
                    }
                    _ => None,
                })
                .collect()
        });
        match parts.map(|parts| AppConstraint::new(&parts)) {
            Some(Ok(constraint)) => constraints.push(constraint),
            Some(Err(error)) => p.rule_error(at, error.to_string()),
            None => p.type_error(
                at,
                "expected an array of strings, such as [\"hostname\", \"UNIQUE\"]",
            ),
        }
    }
    constraints
}

/// Reads `acceptedResourceRoles`. As in Marathon, roles that this framework does not serve are
/// dropped, as long as one remains.
fn read_accepted_roles(
    f: &mut JsonFieldReader<'_>,
    id: Option<&AppId>,
    role: &Role,
    p: &mut ValidationProblems,
) -> Option<Vec<String>> {
    let mut roles = f
        .texts("acceptedResourceRoles", p)
        .filter(|roles| !roles.is_empty())?;
    let is_known = |role_name: &String| role_name == "*" || is_available_role(role_name, id, role);
    let has_known = roles.iter().any(is_known);
    for (i, role_name) in roles
        .iter()
        .enumerate()
        .filter(|(_, role_name)| !is_known(role_name))
    {
        let at = f.field_path(&format!("acceptedResourceRoles({i})"));
        let advice = format!(
            "to use {role_name:?}, start it with allot services --role {role_name} or allot local \
             --services-role {role_name}; it then still accepts unreserved resources"
        );
        if has_known {
            p.ignored(
                at,
                format!("is ignored, since this framework has the role {role}; {advice}"),
            );
        } else {
            p.rule_error(
                at,
                format!("must be \"*\" or the role of this framework, {role}; {advice}"),
            );
        }
    }
    roles.retain(is_known);
    Some(roles)
}
