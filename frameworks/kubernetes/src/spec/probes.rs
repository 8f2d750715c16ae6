//! A container's probes and hooks.

use allotment_framework_sdk::groups::{Probe, ProbeAction};
use allotment_framework_sdk::proto::allot::probe_action::{Action, Command, Grpc, Http, http};
use k8s_openapi::api::core::v1::{self, Container, LifecycleHandler};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{PodConversionError, list, text};

/// Servers leave requests with this prefix out of their logs and redirects.
const USER_AGENT: &str = "kube-probe/1.34";

pub(super) fn probe(container: &Container, probe: &v1::Probe) -> Result<Probe, PodConversionError> {
    let action = match &probe.grpc {
        Some(grpc) => ProbeAction {
            action: Some(Action::Grpc(Grpc {
                port: grpc.port.unsigned_abs(),
                service: grpc.service.clone(),
            })),
            on_loopback: None,
        },
        None => {
            let handler = LifecycleHandler {
                exec: probe.exec.clone(),
                http_get: probe.http_get.clone(),
                tcp_socket: probe.tcp_socket.clone(),
                sleep: None,
            };
            action(container, &handler)?
        }
    };
    Ok(Probe {
        action,
        delay_seconds: probe.initial_delay_seconds.map(f64::from),
        interval_seconds: probe.period_seconds.map(f64::from),
        timeout_seconds: probe.timeout_seconds.map(f64::from),
        successes: probe.success_threshold.map(i32::unsigned_abs),
        failures: probe.failure_threshold.map(i32::unsigned_abs),
        grace_seconds: probe.termination_grace_period_seconds.map(|it| it as f64),
    })
}

pub(super) fn action(
    container: &Container,
    handler: &LifecycleHandler,
) -> Result<ProbeAction, PodConversionError> {
    let (action, host) = if let Some(exec) = &handler.exec {
        let argv = list(&exec.command).to_vec();
        (Action::Command(Command { argv }), "")
    } else if let Some(get) = &handler.http_get {
        let own = list(&get.http_headers);
        let defaults = [("User-Agent", USER_AGENT), ("Accept", "*/*")].into_iter();
        let defaults =
            defaults.filter(|(name, _)| own.iter().all(|it| !it.name.eq_ignore_ascii_case(name)));
        let headers = own
            .iter()
            .map(|it| (it.name.as_str(), it.value.as_str()))
            .chain(defaults)
            .map(|(name, value)| http::Header {
                name: name.to_owned(),
                value: value.to_owned(),
            });
        let request = Http {
            port: port(container, &get.port)?,
            path: Some(format!(
                "/{}",
                text(&get.path)
                    .strip_prefix('/')
                    .unwrap_or_else(|| text(&get.path))
            )),
            tls: Some(text(&get.scheme) == "HTTPS"),
            headers: headers.collect(),
        };
        (Action::Http(request), text(&get.host))
    } else if let Some(tcp) = &handler.tcp_socket {
        (
            Action::TcpPort(port(container, &tcp.port)?),
            text(&tcp.host),
        )
    } else {
        let seconds = handler.sleep.as_ref().map_or(0, |sleep| sleep.seconds);
        (Action::SleepSeconds(seconds as f64), "")
    };
    let on_loopback = match host {
        "" => None,
        "localhost" | "127.0.0.1" | "0.0.0.0" => Some(true),
        _ => {
            return Err(PodConversionError::UnsupportedProbeHost {
                host: host.to_owned(),
            });
        }
    };
    Ok(ProbeAction {
        action: Some(action),
        on_loopback,
    })
}

fn port(container: &Container, port: &IntOrString) -> Result<u32, PodConversionError> {
    match port {
        IntOrString::Int(number) => Ok(number.unsigned_abs()),
        IntOrString::String(name) => list(&container.ports)
            .iter()
            .find(|port| text(&port.name) == name)
            .map(|port| port.container_port.unsigned_abs())
            .ok_or_else(|| PodConversionError::UnknownPort { name: name.clone() }),
    }
}

/// The problems with the container's probes and hooks, each starting with its field.
pub(super) fn problems(container: &Container) -> impl Iterator<Item = String> {
    let probes = [
        ("startupProbe", &container.startup_probe),
        ("livenessProbe", &container.liveness_probe),
        ("readinessProbe", &container.readiness_probe),
    ];
    let probes = probes.into_iter().filter_map(|(field, probe_spec)| {
        Some(format!(
            "{field}: {}",
            probe(container, probe_spec.as_ref()?).err()?
        ))
    });
    let hooks = container
        .lifecycle
        .iter()
        .flat_map(|it| [&it.post_start, &it.pre_stop]);
    let hooks = hooks
        .flatten()
        .filter_map(|hook| action(container, hook).err());
    probes.chain(hooks.map(|error| format!("lifecycle: {error}")))
}
