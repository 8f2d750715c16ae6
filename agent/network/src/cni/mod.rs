//! Operator-provided networks: configurations and plugins of the Container Network Interface,
//! specification 1.0.
//!
//! - [`config`]: the files in the operator's directory.
//! - [`plugin`]: one invocation of one plugin. [`orphans`]: plugins that outlived their agent.
//!
//! A container's [`Attachment`] is persisted before its first plugin runs and deleted after its
//! last one has cleaned up, so plugin state does not outlive its container for long.

mod config;
mod orphans;
mod plugin;

use std::net::IpAddr;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

pub(crate) use config::{CniConfigDirectory, CniNetworkConfig};
use plugin::{CniCommand, CniPluginCall};

use crate::error::CniError;
use crate::request::{Dns, HostPortMapping, NetworkAttachRequest};

/// One container in one of the operator's networks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Attachment {
    config: CniNetworkConfig,
    /// Passed to plugins that have the matching capability.
    runtime: Map<String, Value>,
    /// Passed to all plugins.
    args: Value,
    /// The last plugin's result, once all have succeeded.
    result: Option<Value>,
    /// Whether a plugin forwards the host's ports to the container.
    pub(crate) publishes: bool,
}

impl Attachment {
    /// Prepares an attachment, checking up front that all plugins exist so that it does not fail
    /// midway.
    ///
    /// # Errors
    /// A plugin is in none of the plugin directories.
    pub(crate) fn plan(
        config: CniNetworkConfig,
        request: &NetworkAttachRequest,
        plugin_dirs: &[PathBuf],
    ) -> Result<Self, CniError> {
        for plugin in &config.plugins {
            plugin::find(plugin::name(plugin), plugin_dirs)?;
        }
        Ok(Self::new(config, request))
    }

    fn new(config: CniNetworkConfig, request: &NetworkAttachRequest) -> Self {
        let mut runtime = Map::new();
        runtime.insert("portMappings".to_owned(), port_mappings(&request.ports));
        if let Some(hostname) = &request.hostname {
            // For plugins that serve DNS.
            let aliases = json!({&config.name: [hostname]});
            runtime.insert("aliases".to_owned(), aliases);
        }
        Self {
            publishes: config.has_capability("portMappings"),
            args: mesos_args(&config.name, request),
            config,
            runtime,
            result: None,
        }
    }

    /// Runs the plugins in order to connect the namespace.
    ///
    /// # Errors
    /// A plugin failed. [`Attachment::remove`] must be called afterwards.
    pub(crate) async fn add(
        &mut self,
        container: &str,
        namespace: BorrowedFd<'_>,
        plugin_dirs: &[PathBuf],
    ) -> Result<(), CniError> {
        let mut result = None;
        for plugin in &self.config.plugins {
            let input = self.input(plugin, result.as_ref());
            let call = CniPluginCall::new(
                CniCommand::Add,
                container,
                Some(namespace.as_raw_fd()),
                plugin_dirs,
            );
            result = call.run(plugin, &input).await?;
        }
        self.result = result;
        Ok(())
    }

    /// Runs the plugins in reverse order to undo the attachment. All are called even if one fails.
    ///
    /// # Errors
    /// The first failure. The call may be retried.
    pub(crate) async fn remove(
        &self,
        container: &str,
        namespace: Option<BorrowedFd<'_>>,
        plugin_dirs: &[PathBuf],
    ) -> Result<(), CniError> {
        if self.result.is_none() {
            // The previous agent may have been killed while plugins were running, and they may have
            // survived it.
            orphans::kill_all(container).await;
        }
        let mut outcome = Ok(());
        for plugin in self.config.plugins.iter().rev() {
            let input = self.input(plugin, self.result.as_ref());
            let namespace = namespace.map(|namespace| namespace.as_raw_fd());
            let call = CniPluginCall::new(CniCommand::Remove, container, namespace, plugin_dirs);
            outcome = outcome.and(call.run(plugin, &input).await.map(drop));
        }
        outcome
    }

    fn input(&self, plugin: &Map<String, Value>, previous: Option<&Value>) -> Value {
        let mut input = plugin.clone();
        input.insert("cniVersion".to_owned(), json!(self.config.version));
        input.insert("name".to_owned(), json!(self.config.name));
        input.insert("args".to_owned(), self.args.clone());
        if let Some(previous) = previous {
            input.insert("prevResult".to_owned(), previous.clone());
        }
        let capabilities = input.remove("capabilities").unwrap_or_default();
        let mut runtime = self.runtime.clone();
        runtime.retain(|name, _| capabilities[name] == json!(true));
        if !runtime.is_empty() {
            input.insert("runtimeConfig".to_owned(), runtime.into());
        }
        input.into()
    }

    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        let result = self.result.as_ref().unwrap_or(&Value::Null);
        let new = result["ips"].as_array().into_iter().flatten();
        let new = new.map(|ip| &ip["address"]);
        // Up to version 0.2.0, a result had one address per IP version.
        let old = ["ip4", "ip6"].into_iter().map(|kind| &result[kind]["ip"]);
        new.chain(old).filter_map(address_of).collect()
    }

    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.addresses().first().copied()
    }

    pub(crate) fn gateway(&self) -> Option<IpAddr> {
        let result = self.result.as_ref()?;
        let new = result["ips"].as_array().into_iter().flatten();
        let new = new.map(|ip| &ip["gateway"]);
        let mut all = new.chain([&result["ip4"]["gateway"]]);
        all.find_map(address_of)
    }

    /// The DNS configuration that the plugins returned, if any.
    pub(crate) fn dns(&self) -> Option<Dns> {
        let dns = &self.result.as_ref()?["dns"];
        let words = |name: &str| -> Vec<String> {
            let words = dns[name].as_array().into_iter().flatten();
            words.filter_map(Value::as_str).map(str::to_owned).collect()
        };
        let servers = words("nameservers");
        let servers: Vec<IpAddr> = servers.iter().filter_map(|s| s.parse().ok()).collect();
        let mut search = words("search");
        if let Some(domain) = dns["domain"].as_str().filter(|_| search.is_empty()) {
            search.push(domain.to_owned());
        }
        (!servers.is_empty()).then(|| Dns {
            servers,
            search,
            options: words("options"),
        })
    }
}

/// Parses the address in `192.0.2.7/24` or `192.0.2.7`.
fn address_of(text: &Value) -> Option<IpAddr> {
    let text = text.as_str()?;
    let address = text.split_once('/').map_or(text, |(address, _)| address);
    address.parse().ok()
}

fn port_mappings(ports: &[HostPortMapping]) -> Value {
    let mapping = |port: &HostPortMapping| {
        let mut mapping = json!({
            "hostPort": port.host_port,
            "containerPort": port.container_port,
            "protocol": port.protocol,
        });
        if let Some(ip) = port.host_ip {
            mapping["hostIP"] = json!(ip);
        }
        mapping
    };
    ports.iter().map(mapping).collect()
}

/// The framework's network info, in the place where Mesos' plugins expect it.
fn mesos_args(network: &str, request: &NetworkAttachRequest) -> Value {
    let label = |(key, value): (&String, &String)| json!({"key": key, "value": value});
    let labels: Vec<Value> = request.labels.iter().map(label).collect();
    let mapping = |port: &HostPortMapping| {
        json!({
            "host_port": port.host_port,
            "container_port": port.container_port,
            "protocol": port.protocol,
        })
    };
    let ports: Vec<Value> = request.ports.iter().map(mapping).collect();
    json!({"org.apache.mesos": {"network_info": {
        "name": network,
        "labels": {"labels": labels},
        "port_mappings": ports,
    }}})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{Protocol, RequestedNetwork};

    fn attachment(config: &str) -> Attachment {
        let request = NetworkAttachRequest {
            container: "c".to_owned(),
            network: RequestedNetwork::Named("n".to_owned()),
            ports: vec![HostPortMapping {
                host_port: 8080,
                container_port: 80,
                protocol: Protocol::Tcp,
                host_ip: None,
            }],
            hostname: Some("web".to_owned()),
            scope: Default::default(),
            labels: [("a".to_owned(), "b".to_owned())].into(),
        };
        Attachment::new(config.parse().unwrap(), &request)
    }

    #[test]
    fn a_plugin_receives_its_config_the_previous_result_and_its_capability_args() {
        let attachment = attachment(
            r#"{"cniVersion": "1.0.0", "name": "n", "plugins": [
                {"type": "bridge", "mtu": 1400},
                {"type": "names", "capabilities": {"aliases": true}},
                {"type": "portmap", "capabilities": {"portMappings": true, "mac": true}}
            ]}"#,
        );
        assert!(attachment.publishes);
        let [bridge, names, portmap] = &attachment.config.plugins[..] else {
            panic!("three plugins")
        };
        let names = attachment.input(names, None);
        assert_eq!(names["runtimeConfig"], json!({"aliases": {"n": ["web"]}}));
        let bridge = attachment.input(bridge, None);
        assert_eq!(bridge["mtu"], 1400);
        assert_eq!(bridge["cniVersion"], "1.0.0");
        assert_eq!(bridge.get("runtimeConfig"), None);
        assert_eq!(bridge.get("prevResult"), None);
        let info = &bridge["args"]["org.apache.mesos"]["network_info"];
        assert_eq!(
            info["labels"]["labels"][0],
            json!({"key": "a", "value": "b"})
        );
        let portmap = attachment.input(portmap, Some(&json!({"ips": []})));
        assert_eq!(portmap["prevResult"], json!({"ips": []}));
        let mappings = json!([{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]);
        assert_eq!(portmap["runtimeConfig"], json!({"portMappings": mappings}));
        assert_eq!(portmap.get("capabilities"), None);
    }

    #[test]
    fn results_of_all_versions_are_read() {
        let mut attachment = attachment(r#"{"name": "n", "type": "bridge"}"#);
        assert_eq!(attachment.address(), None);
        for result in [
            json!({"ips": [{"address": "192.0.2.7/24", "gateway": "192.0.2.1"}],
                "dns": {"nameservers": ["192.0.2.53"], "domain": "example"}}),
            json!({"ip4": {"ip": "192.0.2.7/24", "gateway": "192.0.2.1"},
                "dns": {"nameservers": ["192.0.2.53"], "search": ["example"]}}),
        ] {
            attachment.result = Some(result);
            assert_eq!(attachment.address(), Some(IpAddr::from([192, 0, 2, 7])));
            assert_eq!(attachment.gateway(), Some(IpAddr::from([192, 0, 2, 1])));
            let dns = attachment.dns().unwrap();
            assert_eq!(dns.servers, [IpAddr::from([192, 0, 2, 53])]);
            assert_eq!(dns.search, ["example"]);
        }
        attachment.result = Some(json!({"ips": 7, "dns": []}));
        assert_eq!((attachment.address(), attachment.dns()), (None, None));
    }
}
