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
    f: &mut ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    for (key, name) in OPTIONS {
        for value in f.texts(key)?.iter().filter(|value| !value.is_empty()) {
            service.parameter(name, value);
            if key == "hostname" {
                service.alias(f, key, value);
            }
        }
    }
    for (key, name) in LIMITED {
        for value in f.texts(key)?.iter().filter(|value| !value.is_empty()) {
            match RunOptions::default().read(name, value) {
                Ok(()) => service.parameter(name, value),
                Err(why) => f.note(key, &format!("{value} is ignored: {why}")),
            }
        }
    }
    if f.is_set("read_only")? {
        service.parameter("read-only", "true");
    }
    if let Some(bytes) = f.bytes("shm_size")? {
        service.parameter("shm-size", &bytes.to_string());
    }
    for (name, value) in f.pairs("sysctls")? {
        service.parameter("sysctl", &format!("{name}={}", value.unwrap_or_default()));
    }
    hosts(f, service)?;
    ulimits(f, service)?;
    devices(f, service)
}

fn hosts(f: &mut ComposeMapping<'_>, service: &mut ComposeService) -> Result<(), ComposeError> {
    let entries = f.entries("extra_hosts", |text| {
        let pair = text.split_once(['=', ':']);
        pair.map_or((text, None), |(host, address)| (host, Some(address)))
    })?;
    let mut hosts = BTreeSet::new();
    for (host, addresses) in entries {
        let addresses = addresses
            .as_array()
            .map_or_else(|| vec![addresses.clone()], Clone::clone);
        for address in addresses {
            let text = f.text_of("extra_hosts", &address)?;
            if text == HOST_GATEWAY {
                hosts.insert(format!("{host}:{text}"));
                continue;
            }
            let ip = text.trim_matches(['[', ']']).parse::<IpAddr>();
            let ip = ip.map_err(|_| f.invalid("extra_hosts", &address, "an IP address"))?;
            hosts.insert(format!("{host}:{ip}"));
        }
    }
    for host in hosts {
        service.parameter("add-host", &host);
    }
    Ok(())
}

fn ulimits(f: &mut ComposeMapping<'_>, service: &mut ComposeService) -> Result<(), ComposeError> {
    for (name, limit) in f.entries("ulimits", |name| (name, None))? {
        let key = join("ulimits", &name);
        let value = if limit.is_object() {
            let mut both = f.child(&key, limit)?;
            format!("{}:{}", both.required("soft")?, both.required("hard")?)
        } else {
            f.text_of(&key, &limit)?
        };
        service.parameter("ulimit", &format!("{name}={value}"));
    }
    Ok(())
}

fn devices(f: &mut ComposeMapping<'_>, service: &mut ComposeService) -> Result<(), ComposeError> {
    for device in f.list("devices") {
        let (source, target, permissions) = if let Value::String(short) = &device {
            let mut parts = short.splitn(3, ':').map(str::to_owned);
            (parts.next().unwrap_or_default(), parts.next(), parts.next())
        } else {
            let mut long = f.child("devices", device)?;
            (
                long.required("source")?,
                long.text("target")?,
                long.text("permissions")?,
            )
        };
        if !source.starts_with('/') {
            f.note(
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
