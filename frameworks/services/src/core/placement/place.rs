//! Whether one more instance fits an offer, and the task that results.

use std::borrow::Cow;
use std::collections::BTreeMap;

use allotment_framework_sdk::api::health_check::{HttpCheckInfo, TcpCheckInfo, Type};
use allotment_framework_sdk::api::{self, Command};
use allotment_framework_sdk::scheduling::OpenOffer;
use allotment_proto::pools::{EPHEMERAL, RELAY};
use allotment_proto::single_user;
use allotment_types::{Random, Ranges, ResourceName, Resources, TaskId};

use crate::core::app::{AppDefinition, CheckProtocol, HealthCheck};
use crate::core::check::MarathonCommand;
use crate::core::constraint::{ConstraintFields, PeerInstances};
use crate::core::id::InstanceId;
use crate::core::ports::InstancePort;
use crate::core::secret::AppEnvValue;
use crate::core::{container_info, ports, secret};

/// Why an offer was not used, in the order of evaluation and with Marathon's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OfferDeclineReason {
    /// The app takes only resources reserved for its role.
    UnfulfilledRole,
    /// A constraint rejects the agent.
    UnfulfilledConstraint,
    /// Too few cores.
    InsufficientCpus,
    /// Too little memory.
    InsufficientMemory,
    /// Too little disk.
    InsufficientDisk,
    /// Too few GPUs.
    InsufficientGpus,
    /// Too few ports, or not the required ones.
    InsufficientPorts,
    /// The agent has an upcoming maintenance window.
    AgentMaintenance,
}

impl OfferDeclineReason {
    /// Every reason in order.
    pub const ALL: [Self; 8] = [
        Self::UnfulfilledRole,
        Self::UnfulfilledConstraint,
        Self::InsufficientCpus,
        Self::InsufficientMemory,
        Self::InsufficientDisk,
        Self::InsufficientGpus,
        Self::InsufficientPorts,
        Self::AgentMaintenance,
    ];

    /// Marathon's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::UnfulfilledRole => "UnfulfilledRole",
            Self::UnfulfilledConstraint => "UnfulfilledConstraint",
            Self::InsufficientCpus => "InsufficientCpus",
            Self::InsufficientMemory => "InsufficientMemory",
            Self::InsufficientDisk => "InsufficientDisk",
            Self::InsufficientGpus => "InsufficientGpus",
            Self::InsufficientPorts => "InsufficientPorts",
            Self::AgentMaintenance => "AgentMaintenance",
        }
    }
}

/// An offer and its remaining resources.
#[derive(Debug)]
pub struct CandidateOffer<'a> {
    /// The offer.
    pub offer: &'a mut OpenOffer,
    /// The agent's fields, as constraints see them.
    pub agent_fields: ConstraintFields,
    /// The resources that no task of this round took, excluding volumes and dedicated disks.
    pub remaining: Resources,
    /// The persistent volumes that no task of this round took.
    pub volumes: Resources,
}

impl<'a> CandidateOffer<'a> {
    /// The id of the only app that may use the offer.
    pub fn earmark(&self) -> Option<&str> {
        self.offer.earmark().map(crate::core::waiting::app_of)
    }

    /// Whether the offer is earmarked for this app.
    pub fn is_for(&self, app: &AppDefinition) -> bool {
        self.earmark() == Some(app.id.as_str())
    }

    /// Starts with the whole offer unused.
    pub fn new(offer: &'a mut OpenOffer) -> Self {
        Self {
            agent_fields: ConstraintFields::of(offer),
            remaining: (offer.resources).filter(|_, lot| lot.disk().is_none()),
            volumes: (offer.resources).filter(|_, lot| lot.volume().is_some()),
            offer,
        }
    }
}

/// The part of these resources that an app's `acceptedResourceRoles` allow.
pub fn accepted_resources<'a>(app: &AppDefinition, offered: &'a Resources) -> Cow<'a, Resources> {
    let Some(roles) = &app.accepted_resource_roles else {
        return Cow::Borrowed(offered);
    };
    // The only role other than `*` is the app's own, because resources of other roles are not
    // offered to it.
    Cow::Owned(offered.filter(|_, lot| {
        roles
            .iter()
            .any(|role| (role == "*") == lot.reserved_for().is_none())
    }))
}

/// Whether one more instance of `app` fits into the resources `remaining` of an agent with these
/// fields.
///
/// # Errors
/// The first [`OfferDeclineReason`] against it.
pub fn fits(
    app: &AppDefinition,
    remaining: &Resources,
    agent_fields: &ConstraintFields,
    peers: &PeerInstances<'_>,
) -> Result<(), OfferDeclineReason> {
    let (is_used_up, remaining, requested) = (
        remaining.is_empty(),
        accepted_resources(app, remaining),
        app.amounts(),
    );
    if remaining.is_empty() && !is_used_up {
        return Err(OfferDeclineReason::UnfulfilledRole);
    }
    if !satisfies_constraints(app, agent_fields, peers) {
        return Err(OfferDeclineReason::UnfulfilledConstraint);
    }
    for (name, requested, reason) in [
        (
            ResourceName::CPUS,
            requested.cpus,
            OfferDeclineReason::InsufficientCpus,
        ),
        (
            ResourceName::MEM,
            requested.mem,
            OfferDeclineReason::InsufficientMemory,
        ),
        (
            ResourceName::DISK,
            requested.disk,
            OfferDeclineReason::InsufficientDisk,
        ),
        (
            ResourceName::GPUS,
            app.gpus,
            OfferDeclineReason::InsufficientGpus,
        ),
    ] {
        if remaining.scalar(&name) < requested {
            return Err(reason);
        }
    }
    if ports_fit(app, &remaining.ports()) {
        Ok(())
    } else {
        Err(OfferDeclineReason::InsufficientPorts)
    }
}

/// Whether all constraints allow one more instance on this agent.
pub fn satisfies_constraints(
    app: &AppDefinition,
    agent_fields: &ConstraintFields,
    peers: &PeerInstances<'_>,
) -> bool {
    let mut constraints = app.constraints.iter();
    constraints.all(|c| c.evaluate(agent_fields, peers).is_ok())
        && !blocks_inbound_connections(app, agent_fields)
        && accepts_user(app, agent_fields)
        && app.host_refusals(agent_fields).is_empty()
        && (agent_fields.get(EPHEMERAL).is_none()
            || !avoids_ephemeral(app)
            || !(app.is_resident() || app.is_tied_to(agent_fields)))
}

/// Whether a single-user agent accepts the app's user. If the host user depends on the framework's
/// settings, the agent decides.
pub(in crate::core) fn accepts_user(app: &AppDefinition, agent_fields: &ConstraintFields) -> bool {
    agent_fields
        .get(single_user::ATTRIBUTE)
        .is_none_or(|agent_user| {
            let mut users = app.host_user.iter().chain(&app.user).peekable();
            users.peek().is_none() || users.any(|user| single_user::accepts(agent_user, user))
        })
}

/// Whether the app has data that an ephemeral agent would lose, and no constraint accepts that.
pub fn avoids_ephemeral(app: &AppDefinition) -> bool {
    (app.is_resident() || !app.local_data().is_empty())
        && app.constraints.iter().all(|c| c.field != EPHEMERAL)
}

/// Whether the agent accepts no connections, the app needs them, and no constraint allows that.
/// On a permanent agent, a firewall may close only the agent's own port.
pub fn blocks_inbound_connections(app: &AppDefinition, agent_fields: &ConstraintFields) -> bool {
    let is_probed_by_framework = |check: &HealthCheck| !check.protocol.is_run_by_agent();
    agent_fields.get(RELAY).is_some()
        && agent_fields.get(EPHEMERAL).is_some()
        && (app.n_ports() > 0 || app.health_checks.iter().any(is_probed_by_framework))
        && app.constraints.iter().all(|c| c.field != RELAY)
}

/// The ports in `remaining` that a socket can bind. Agents may declare any numbers.
pub fn usable_ports(remaining: &Ranges) -> Ranges {
    let impossible = remaining.difference(&Ranges::new([(1, u64::from(u16::MAX))]));
    remaining.difference(&impossible)
}

fn ports_fit(app: &AppDefinition, remaining: &Ranges) -> bool {
    let remaining = &usable_ports(remaining);
    remaining.contains(&ports::required(app)) && remaining.count() >= ports::count(app)
}

/// How many instances of `app` fit into `remaining` at once, ignoring constraints.
pub fn capacity(app: &AppDefinition, remaining: &Resources) -> u64 {
    let (scalars, remaining) = (app.scalars(), accepted_resources(app, remaining));
    let fit = scalars.scalars().filter_map(|(name, requested)| {
        let available = remaining.scalar(name).thousandths();
        available.checked_div(requested.thousandths())
    });
    let n_ports = usable_ports(&remaining.ports()).count();
    // A required port allows only one instance.
    let required = (!ports::required(app).is_empty()).then_some(1);
    let all = fit
        .chain(n_ports.checked_div(ports::count(app)))
        .chain(required);
    all.min().unwrap_or(u64::MAX)
}

/// Chooses host ports in the order of the definitions. The starting point is random, so that a port
/// that was just released is not reused immediately.
pub fn choose_ports(app: &AppDefinition, remaining: &Ranges, random: &mut Random) -> Vec<u16> {
    let free = usable_ports(remaining).difference(&ports::required(app));
    let start = usize::try_from(random.below(free.count())).unwrap_or(0);
    let mut drawn = free.numbers().skip(start).chain(free.numbers().take(start));
    ports::requested(app)
        .filter_map(|port| match port {
            0 => drawn.next().and_then(|port| u16::try_from(port).ok()),
            fixed => Some(fixed),
        })
        .collect()
}

/// The resources of a task with these ports.
pub fn resources(app: &AppDefinition, ports: &[u16]) -> Resources {
    let ranges = ports
        .iter()
        .map(|port| (u64::from(*port), u64::from(*port)));
    app.scalars()
        .with_ranges(ResourceName::PORTS, Ranges::new(ranges))
}

/// The task to launch with these host ports.
pub fn task(
    app: &AppDefinition,
    instance: &InstanceId,
    id: TaskId,
    host: &str,
    host_ports: &[u16],
) -> api::Task {
    let ports = ports::instance_ports(app, host_ports);
    let uris = app.fetch.iter().map(|file| api::Uri {
        value: file.uri.clone(),
        executable: file.executable,
        extract: file.extract,
        cache: file.cache,
        output_file: file.dest_path.clone(),
    });
    let mut labels = app.labels.clone();
    labels.insert(
        "MARATHON_INSTANCE_ID".to_owned(),
        instance.as_str().to_owned(),
    );
    let name = task_name(app);
    api::Task {
        discovery: ports::discovery(app, name.clone(), &ports),
        name,
        env: env(app, &id, host, &ports),
        uris: uris.collect(),
        user: app.user.clone(),
        kill_grace: app
            .task_kill_grace_period_seconds
            .map(std::time::Duration::from_secs),
        labels,
        health_check: app
            .agent_check_index()
            .and_then(|i| agent_health_check(app.health_checks.get(i)?, &ports)),
        ..api::Task::new(
            id,
            resources(app, host_ports),
            container_info::command(app, &ports),
        )
    }
}

/// How many bytes a task may grow by when its secrets are filled in.
pub fn secrets_len(task: &api::Task) -> usize {
    let secrets = task
        .env
        .values()
        .filter_map(|value| secret::placeholder_source(value));
    let in_container = match &task.command {
        Command::InContainer { container, .. } => {
            container_info::encoded_len_with_secrets(container)
        }
        _ => 0,
    };
    secrets.count() * secret::LEN_MAX + in_container
}

/// A health check in the agent's format. `None` if the instance does not have its port.
pub(in crate::core) fn agent_health_check(
    check: &HealthCheck,
    ports: &[InstancePort<'_>],
) -> Option<api::HealthCheck> {
    // The agent probes from inside the instance's network.
    let inside = ports.get(check.port_index.unwrap_or(0));
    let port = check.port.or_else(|| inside.map(|port| port.inside));
    // A double can represent every number of seconds that an app may specify.
    let seconds = |seconds: u64| u32::try_from(seconds).map(f64::from).ok();
    let mut wire = api::HealthCheck {
        delay_seconds: seconds(check.delay_seconds),
        interval_seconds: seconds(check.interval_seconds),
        timeout_seconds: seconds(check.timeout_seconds),
        grace_period_seconds: seconds(check.grace_period_seconds),
        consecutive_failures: Some(match check.max_consecutive_failures {
            // Never kill.
            0 => u32::MAX,
            n => n,
        }),
        ..Default::default()
    };
    let protocol = check
        .ip_protocol
        .as_ref()
        .map(|_| allotment_proto::mesos::network_info::Protocol::IPv6.into());
    match check.protocol {
        CheckProtocol::Command => {
            wire.r#type = Some(Type::Command.into());
            wire.command = check
                .command
                .as_ref()
                .map(|command| match command.argv.as_slice() {
                    [] => MarathonCommand::Shell(command.value.clone()).to_wire(),
                    argv => MarathonCommand::Argv(argv.to_vec()).to_wire(),
                });
        }
        CheckProtocol::Http
        | CheckProtocol::Https
        | CheckProtocol::MesosHttp
        | CheckProtocol::MesosHttps => {
            let tls = matches!(
                check.protocol,
                CheckProtocol::Https | CheckProtocol::MesosHttps
            );
            wire.r#type = Some(Type::Http.into());
            wire.http = Some(HttpCheckInfo {
                scheme: Some(if tls { "https" } else { "http" }.to_owned()),
                port: port?.into(),
                protocol,
                path: check.path.clone(),
                ..Default::default()
            });
        }
        CheckProtocol::Tcp | CheckProtocol::MesosTcp => {
            wire.r#type = Some(Type::Tcp.into());
            wire.tcp = Some(TcpCheckInfo {
                port: port?.into(),
                protocol,
            });
        }
    }
    Some(wire)
}

/// The parts of the path from last to first, joined by dots, as Marathon names tasks.
fn task_name(app: &AppDefinition) -> String {
    let mut parts: Vec<&str> = app
        .id
        .as_str()
        .split('/')
        .filter(|p| !p.is_empty())
        .collect();
    parts.reverse();
    parts.join(".")
}

/// Labels longer than this are left out of the environment, as in Marathon.
const LABEL_LEN_MAX: usize = 512;

/// The environment of a task. The app's own variables override generated ones.
pub fn env(
    app: &AppDefinition,
    id: &TaskId,
    host: &str,
    ports: &[InstancePort<'_>],
) -> BTreeMap<String, String> {
    let mut env = BTreeMap::new();
    let mut set = |key: String, value: String| {
        env.insert(key, value);
    };
    set("HOST".into(), host.to_owned());
    set("MESOS_TASK_ID".into(), id.as_str().to_owned());
    set("MARATHON_APP_ID".into(), app.id.as_str().to_owned());
    set("MARATHON_APP_VERSION".into(), app.version.to_string());
    if let Some(image) = app.image() {
        set("MARATHON_APP_DOCKER_IMAGE".into(), image.to_owned());
    }
    for (name, amount) in [
        ("CPUS", app.cpus),
        ("MEM", app.mem),
        ("DISK", app.disk),
        ("GPUS", app.gpus),
    ] {
        // Formatted like a Scala double, always with a decimal point.
        set(
            format!("MARATHON_APP_RESOURCE_{name}"),
            format!("{:?}", amount.as_f64()),
        );
    }
    let mut names = Vec::new();
    for (key, value) in &app.labels {
        if key.len() >= LABEL_LEN_MAX || value.len() >= LABEL_LEN_MAX {
            continue;
        }
        let name = variable_name(key);
        set(format!("MARATHON_APP_LABEL_{name}"), value.clone());
        names.push(name);
    }
    set("MARATHON_APP_LABELS".into(), names.join(" "));
    env.extend(ports::env(ports));
    env.extend(container_info::external_volumes(app));
    env.extend(app.env.iter().map(|(name, value)| {
        let value = match value {
            AppEnvValue::Text(text) => text.clone(),
            AppEnvValue::Secret { secret } => secret::placeholder(app.source_of(secret)),
        };
        (name.clone(), value)
    }));
    env
}

/// Converts a key to a shell variable name: upper case, with each run of characters other than
/// letters, digits and `_` replaced by one `_`.
pub(in crate::core) fn variable_name(key: &str) -> String {
    let mut name = String::with_capacity(key.len());
    let mut in_run = false;
    for c in key.chars() {
        let plain = c.is_ascii_alphanumeric() || c == '_';
        if plain {
            name.push(c.to_ascii_uppercase());
        } else if !in_run {
            name.push('_');
        }
        in_run = !plain;
    }
    name
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    CandidateOffer as Room, OfferDeclineReason as Reason, accepted_resources as accepted,
    blocks_inbound_connections as is_cut_off, satisfies_constraints as suits, secrets_len as len,
};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::app;

    fn ranges(text: &str) -> Ranges {
        text.parse::<Resources>().unwrap().ports()
    }

    #[test]
    fn the_environment_has_marathons_variables_and_the_apps_own_win() {
        let mut app = app(r#"{"id":"/shop/web","cmd":"serve","cpus":0.5,"mem":64,
                "labels":{"HAProxy-Group.x":"a b"},"env":{"HOST":"mine","X":"1"},
                "portDefinitions":[{"port":10080,"name":"http"},{"port":0,"name":"admin-api"}]}"#);
        app.port_definitions[1].port = 10_001;
        let id = TaskId::parse("shop_web.instance-u._app.1").unwrap();
        let ports = ports::instance_ports(&app, &[31_005, 31_006]);
        let env = env(&app, &id, "h1", &ports);
        let lines: Vec<String> = env.iter().map(|(k, v)| format!("{k}={v}")).collect();
        insta::assert_snapshot!(lines.join("\n"), @r"
        HOST=mine
        MARATHON_APP_ID=/shop/web
        MARATHON_APP_LABELS=HAPROXY_GROUP_X
        MARATHON_APP_LABEL_HAPROXY_GROUP_X=a b
        MARATHON_APP_RESOURCE_CPUS=0.5
        MARATHON_APP_RESOURCE_DISK=0.0
        MARATHON_APP_RESOURCE_GPUS=0.0
        MARATHON_APP_RESOURCE_MEM=64.0
        MARATHON_APP_VERSION=1970-01-01T00:00:00.000Z
        MESOS_TASK_ID=shop_web.instance-u._app.1
        PORT=31005
        PORT0=31005
        PORT1=31006
        PORTS=31005,31006
        PORT_10001=31006
        PORT_10080=31005
        PORT_ADMIN-API=31006
        PORT_ADMIN_API=31006
        PORT_HTTP=31005
        X=1
        ");
    }

    #[test]
    fn required_ports_must_be_in_the_offer() {
        let app = app(r#"{"id":"/a","cmd":"serve","requirePorts":true,"ports":[80,0]}"#);
        let peers = PeerInstances::default();
        let fit = |text: &str| {
            let remaining: Resources = format!("cpus:4; mem:512; {text}").parse().unwrap();
            fits(&app, &remaining, &ConstraintFields::default(), &peers)
        };
        assert_eq!(fit("ports:[80-80, 90-90]"), Ok(()));
        assert_eq!(
            fit("ports:[80-80]"),
            Err(OfferDeclineReason::InsufficientPorts)
        );
        assert_eq!(
            fit("ports:[90-99]"),
            Err(OfferDeclineReason::InsufficientPorts)
        );
        let chosen = choose_ports(&app, &ranges("ports:[80-80, 90-90]"), &mut Random::new(1));
        assert_eq!(chosen, [80, 90]);
    }

    #[test]
    fn unbindable_ports_are_ignored() {
        let app = app(r#"{"id":"/a","cmd":"serve","ports":[0,0]}"#);
        let fit = |range: (u64, u64)| {
            let remaining: Resources = "cpus:4; mem:512".parse().unwrap();
            let remaining = remaining.with_ranges(ResourceName::PORTS, Ranges::new([range]));
            fits(
                &app,
                &remaining,
                &ConstraintFields::default(),
                &PeerInstances::default(),
            )
        };
        assert_eq!(
            fit((70_000, 70_010)),
            Err(OfferDeclineReason::InsufficientPorts)
        );
        assert_eq!(fit((0, 1)), Err(OfferDeclineReason::InsufficientPorts));
        assert_eq!(fit((65_534, 65_540)), Ok(()));
        let edge = Ranges::new([(65_534, 65_540)]);
        let mut chosen = choose_ports(&app, &edge, &mut Random::new(1));
        chosen.sort_unstable();
        assert_eq!(chosen, [65_534, 65_535]);
    }

    #[test]
    fn the_first_reason_in_marathons_order_is_reported() {
        let app = app(r#"{"id":"/a","cmd":"serve","cpus":2,"mem":256,"disk":10}"#);
        let peers = PeerInstances::default();
        let fit = |text: &str| {
            fits(
                &app,
                &text.parse().unwrap(),
                &ConstraintFields::default(),
                &peers,
            )
        };
        assert_eq!(fit("mem:1"), Err(OfferDeclineReason::InsufficientCpus));
        assert_eq!(
            fit("cpus:2; mem:1"),
            Err(OfferDeclineReason::InsufficientMemory)
        );
        assert_eq!(
            fit("cpus:2; mem:256"),
            Err(OfferDeclineReason::InsufficientDisk)
        );
        assert_eq!(
            fit("cpus:2; mem:256; disk:10"),
            Err(OfferDeclineReason::InsufficientPorts)
        );
    }
}
