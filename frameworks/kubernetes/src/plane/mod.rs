//! The control plane: upstream's four programs and the framework, as apps on one agent or on three.
//!
//! - `member`: its nodes. `keys`: its certificates. `apps`, `files`: the apps' definitions and files.
//! - `etcd`, `probe`: clients. `membership`: changes of etcd's members. [`backup`]: etcd's content.

mod apps;
pub mod backup;
pub(crate) mod etcd;
mod files;
mod keys;
pub(crate) mod member;
pub(crate) mod membership;
pub(crate) mod probe;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;
use ipnet::Ipv4Net;
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(crate) use self::apps::{AGENT_LABEL, PEERS_SECRET, definitions};
pub use self::apps::{GUARANTEE, JOIN_SECRET, PROGRAMS, group};
pub use self::files::files;
pub use self::keys::ControlPlaneKeys;
pub use self::member::PlaneMember;
use self::probe::ApiServerProbe;

/// The Kubernetes version of the default images, and of the tests.
pub const VERSION: &str = "v1.34.3";
/// How many consecutive ports the control plane uses.
pub const N_PORTS: u16 = 5;

/// Whether an agent's attribute `isolation` shows that it runs as root. Nodes and the control plane
/// need the isolator `filesystem/linux`, which is part of the group `namespaces`.
pub fn has_root(isolation: &str) -> bool {
    isolation
        .split(',')
        .any(|name| ["namespaces", "filesystem/linux"].contains(&name))
}

/// Where the programs come from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Programs {
    /// A directory on the control plane's hosts.
    Binaries(String),
    /// A repository with upstream's images.
    Images(String),
}

/// The control plane's settings. They are stored with its keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plane {
    /// The id of its first node's agent. [`Self::nodes`] lists all.
    pub agent: String,
    /// That agent's host name, for the apps' constraint.
    pub hostname: String,
    /// Where clients reach that host.
    pub host: String,
    /// The API server's port, and the first of [`N_PORTS`].
    pub port: u16,
    /// Where the programs come from.
    pub programs: Programs,
    /// The path of `allot` on that host.
    pub allot: String,
    /// The range of Services' cluster IPs.
    #[serde(with = "range_text")]
    pub service_range: Ipv4Net,
    /// The first and last node port.
    pub node_ports: (u16, u16),
    /// Its nodes, if it is replicated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<PlaneMember>,
    /// The highest number that a member has had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_member: Option<u32>,
}

/// The installation's settings and keys, which the masters store as one secret. Its format is
/// stable.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Installation {
    /// The settings.
    pub plane: Plane,
    /// The keys, from which all certificates are issued.
    pub keys: ControlPlaneKeys,
}

/// The framework's configuration file.
#[derive(Serialize, Deserialize)]
pub(crate) struct FrameworkFile {
    pub(crate) plane: Plane,
    pub(crate) kubeconfig: String,
    pub(crate) authority: String,
    pub(crate) internal_authority: String,
    pub(crate) server_identity: String,
    /// Signs users' tokens. Unlike the certificates, it is the same for all processes and every `up`.
    pub(crate) login_secret: Option<String>,
    /// The API servers have a certificate for extension servers, which the metrics API needs.
    #[serde(default)]
    pub(crate) has_front_proxy: bool,
}

impl Plane {
    /// The first node's API server.
    pub fn server(&self) -> String {
        format!("https://{}:{}", self.host, self.port)
    }

    /// The highest number that a node has had.
    pub(crate) fn last_number(&self) -> u32 {
        let numbers = self.members.iter().map(|it| it.number);
        numbers.chain(self.last_member).max().unwrap_or(1)
    }

    const fn etcd_port(&self) -> u16 {
        self.port + 1
    }

    pub(crate) const fn etcd_peer_port(&self) -> u16 {
        self.port + 2
    }

    pub(crate) const fn node_port(&self) -> u16 {
        self.port + 3
    }

    const fn framework_port(&self) -> u16 {
        self.port + 4
    }
}

/// A kubeconfig with one context, named `allot`.
pub fn kubeconfig(server: &str, authority: &str, namespace: &str, user: &Value) -> Value {
    let cluster =
        json!({ "server": server, "certificate-authority-data": STANDARD.encode(authority) });
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{ "name": "allot", "cluster": cluster }],
        "users": [{ "name": "allot", "user": user }],
        "contexts": [{ "name": "allot", "context": { "cluster": "allot", "user": "allot", "namespace": namespace } }],
        "current-context": "allot",
    })
}

/// A client for the server in a kubeconfig.
pub(crate) fn client(kubeconfig: &str) -> BoxFuture<'_, anyhow::Result<kube::Client>> {
    Box::pin(async move {
        let file = Kubeconfig::from_yaml(kubeconfig)?;
        let mut config =
            kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
        // Like Allotment's other connections, these ignore HTTPS_PROXY. Callers do their own retries.
        (config.proxy_url, config.default_retry) = (None, false);
        Ok(config.try_into()?)
    })
}

impl Installation {
    /// An administrator's kubeconfig, which works without the framework.
    ///
    /// # Errors
    /// The stored keys are damaged.
    pub fn admin_kubeconfig(&self) -> anyhow::Result<Value> {
        self.admin_kubeconfig_for(&self.plane.server())
    }

    /// The same for one of [`Plane::servers`].
    ///
    /// # Errors
    /// The stored keys are damaged.
    pub fn admin_kubeconfig_for(&self, server: &str) -> anyhow::Result<Value> {
        self.keys
            .kubeconfig(server, "allot:admin", Some("system:masters"))
    }

    /// The certificate of the API servers' CA, in PEM.
    pub fn authority(&self) -> &str {
        &self.keys.cluster.certificate
    }

    pub(crate) async fn probe(&self, node: &PlaneMember) -> anyhow::Result<ApiServerProbe> {
        ApiServerProbe::new(&self.plane.server_on(node), self.authority()).await
    }

    /// The missing prerequisite for running pods, if any. One ready node is enough.
    ///
    /// # Errors
    /// The stored keys are damaged.
    pub fn unready(&self) -> BoxFuture<'_, anyhow::Result<Option<String>>> {
        Box::pin(async move {
            let mut problem = None;
            for server in self.plane.servers() {
                problem = self.unready_at(server).await?;
                if problem.is_none() {
                    break;
                }
            }
            Ok(problem)
        })
    }

    /// The missing prerequisite according to one API server.
    pub(crate) fn unready_at(
        &self,
        server: String,
    ) -> BoxFuture<'_, anyhow::Result<Option<String>>> {
        Box::pin(async move {
            let client = client(&self.admin_kubeconfig_for(&server)?.to_string()).await?;
            let checks = [
                ("/readyz", "ok", "the API server is not ready"),
                (
                    "/api/v1/namespaces/default/serviceaccounts/default",
                    "",
                    "the controller manager is not running",
                ),
                (
                    "/api/v1/namespaces/default/configmaps/kube-root-ca.crt",
                    "",
                    "the controller manager is not running",
                ),
                (
                    "/apis/storage.k8s.io/v1/storageclasses",
                    "provisioner",
                    "the framework is not running",
                ),
                (
                    "/api/v1/nodes",
                    "AgentActive",
                    "no agent is a node; upgrade the agents, and run them as root",
                ),
            ];
            for (path, expected, problem) in checks {
                let request = client.request_text(http::Request::get(path).body(Vec::new())?);
                match tokio::time::timeout(std::time::Duration::from_secs(5), request).await {
                    Ok(Ok(body)) if body.contains(expected) => {}
                    _ => return Ok(Some(problem.to_owned())),
                }
            }
            Ok(None)
        })
    }
}

/// Stores a range as `10.215.0.0/16`.
mod range_text {
    use ipnet::Ipv4Net;
    use serde::{Deserialize as _, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(range: &Ipv4Net, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(range)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Ipv4Net, D::Error> {
        String::deserialize(from)?
            .parse()
            .map_err(de::Error::custom)
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::ControlPlaneKeys as Keys;
