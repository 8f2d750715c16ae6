//! The keys of a service that become options of `docker run`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use allotment_images::run_options::{HOST_GATEWAY, RunOptions};
use serde_json::Value;

use super::error::ComposeError;
use super::fields::{ComposeMapping, join};
use super::service::ComposeService;

/// Keys whose values are passed on unchanged, with the option's name.
const OPTIONS: [(&str, &str); 11] = [
    ("hostname", "hostname"),
    ("working_dir", "workdir"),
    ("user", "user"),
    ("tmpfs", "tmpfs"),
    ("cap_add", "cap-add"),
    ("cap_drop", "cap-drop"),
    ("dns", "dns"),
    ("dns_search", "dns-search"),
    ("dns_opt", "dns-option"),
    ("stop_signal", "stop-signal"),
    ("group_add", "group-add"),
];

/// Keys of which agents support only some values. Any other value would fail at every launch.
const LIMITED: [(&str, &str); 3] = [
    ("ipc", "ipc"),
    ("pid", "pid"),
    ("security_opt", "security-opt"),
];

pub(super) fn read(
    mapping: &mut ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    for (key, name) in OPTIONS {
        for value in mapping.texts(key)?.iter().filter(|value| !value.is_empty()) {
            service.parameter(name, value);
            if key == "hostname" && !value.contains("{{") {
                service.alias(mapping, key, value);
            }
        }
    }
    for (key, name) in LIMITED {
        for value in mapping.texts(key)?.iter().filter(|value| !value.is_empty()) {
            match RunOptions::default().read(name, value) {
                Ok(()) => service.parameter(name, value),
                Err(error) => mapping.note(key, &format!("{value} is ignored: {error}")),
            }
        }
    }
    if mapping.is_set("read_only")? {
        service.parameter("read-only", "true");
    }
    if let Some(bytes) = mapping.bytes("shm_size")? {
        service.parameter("shm-size", &bytes.to_string());
    }
    for (name, value) in mapping.pairs("sysctls")? {
        service.parameter("sysctl", &format!("{name}={}", value.unwrap_or_default()));
    }
    hosts(mapping, service)?;
    ulimits(mapping, service)?;
    devices(mapping, service)
}

fn hosts(
    mapping: &mut ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    let entries = mapping.entries("extra_hosts", |text| {
        let pair = text.split_once(['=', ':']);
        pair.map_or((text, None), |(host, address)| (host, Some(address)))
    })?;
    let mut hosts = BTreeSet::new();
    for (host, addresses) in entries {
        let addresses = addresses
            .as_array()
            .map_or_else(|| vec![addresses.clone()], Clone::clone);
        for address in addresses {
            let text = mapping.text_of("extra_hosts", &address)?;
            if text == HOST_GATEWAY {
                hosts.insert(format!("{host}:{text}"));
                continue;
            }
            let ip = text.trim_matches(['[', ']']).parse::<IpAddr>();
            let ip = ip.map_err(|_| mapping.invalid("extra_hosts", &address, "an IP address"))?;
            hosts.insert(format!("{host}:{ip}"));
        }
    }
    for host in hosts {
        service.parameter("add-host", &host);
    }
    Ok(())
}

fn ulimits(
    mapping: &mut ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    for (name, limit) in mapping.entries("ulimits", |name| (name, None))? {
        let key = join("ulimits", &name);
        let value = if limit.is_object() {
            let mut both = mapping.child(&key, limit)?;
            format!("{}:{}", both.required("soft")?, both.required("hard")?)
        } else {
            mapping.text_of(&key, &limit)?
        };
        service.parameter("ulimit", &format!("{name}={value}"));
    }
    Ok(())
}

fn devices(
    mapping: &mut ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    for device in mapping.list("devices") {
        let (source, target, permissions) = if let Value::String(short) = &device {
            let mut parts = short.splitn(3, ':').map(str::to_owned);
            (parts.next().unwrap_or_default(), parts.next(), parts.next())
        } else {
            let mut long = mapping.child("devices", device)?;
            (
                long.required("source")?,
                long.text("target")?,
                long.text("permissions")?,
            )
        };
        if !source.starts_with('/') {
            mapping.note(
                "devices",
                &format!("{source} is ignored; use a path, or `gpus` for a GPU"),
            );
            continue;
        }
        let target = target.as_ref().unwrap_or(&source);
        let permissions = permissions.as_deref().unwrap_or("rwm");
        service.parameter("device", &format!("{source}:{target}:{permissions}"));
    }
    Ok(())
}
