//! The definitions of the control plane's apps.
//!
//! Every node runs all five. Each program calls the others on its own node, so none waits for a
//! machine that has failed.

use serde_json::{Map, Value, json};

use super::{Plane, PlaneMember, Programs, VERSION};
use crate::NAME;
use crate::spec::ZONE;

/// Upstream's programs, which are also the names of their apps.
pub const PROGRAMS: [&str; 4] = [
    "etcd",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
];
/// The cores and MiB that one node's apps reserve together. They may use more.
pub const GUARANTEE: (f64, f64) = (0.5, 1024.0);
/// The name of the secret with the framework's join token.
pub const JOIN_SECRET: &str = "join-token";
/// The name of the secret with etcd's `--initial-cluster`. Only a member's first start reads it, so
/// it is kept out of the definitions, where a change would restart all members.
pub(crate) const PEERS_SECRET: &str = "etcd-peers";
/// The label of a replicated control plane's app that holds its agent's id.
pub(crate) const AGENT_LABEL: &str = "KUBERNETES_AGENT";
/// The framework's label with all nodes. It restarts the framework when they change.
const NODES_LABEL: &str = "KUBERNETES_NODES";
/// The framework's label with the version of its configuration file. It restarts the framework when
/// `up` writes a newer one.
const CONFIG_LABEL: (&str, &str) = ("KUBERNETES_CONFIG", "2");
/// The name in the certificate with which the API server calls extension servers.
pub(super) const FRONT_PROXY: &str = "front-proxy-client";
/// The version that kubeadm pins for [`VERSION`].
const ETCD_TAG: &str = "3.6.5-0";
/// The size of etcd's volume. Its database may take half, and its log and snapshots the rest.
const ETCD_DISK_MIB: u64 = 2048;
/// The controllers' defaults allow only 20 requests per second.
pub(super) const CLIENT_QPS: u32 = 1000;

/// Where a file of the sandbox is for upstream's programs.
pub(super) fn path(plane: &Plane, file: &str) -> String {
    match plane.programs {
        Programs::Binaries(_) => file.to_owned(),
        Programs::Images(_) => format!("/mnt/mesos/sandbox/{file}"),
    }
}

/// A builder for one app's definition.
struct ControlPlaneApp<'a> {
    plane: &'a Plane,
    node: &'a PlaneMember,
    name: &'static str,
    args: Vec<String>,
    files: Vec<&'static str>,
    disk_mib: Option<u64>,
}

impl<'a> ControlPlaneApp<'a> {
    const fn new(plane: &'a Plane, node: &'a PlaneMember, name: &'static str) -> Self {
        Self {
            plane,
            node,
            name,
            args: Vec::new(),
            files: Vec::new(),
            disk_mib: None,
        }
    }

    fn flag(mut self, name: &str, value: impl std::fmt::Display) -> Self {
        self.args.push(format!("--{name}={value}"));
        self
    }

    fn needs(mut self, file: &'static str) -> Self {
        if !self.files.contains(&file) {
            self.files.push(file);
        }
        self
    }

    /// Flags whose value is one file.
    fn file(self, flags: &[&str], file: &'static str) -> Self {
        let path = path(self.plane, file);
        flags
            .iter()
            .fold(self.needs(file), |app, flag| app.flag(flag, &path))
    }

    fn definition(self, (cpus, mem): (f64, u32)) -> Value {
        let (mut args, mut container) = (self.args, json!({ "type": "MESOS" }));
        match &self.plane.programs {
            _ if !PROGRAMS.contains(&self.name) => {}
            Programs::Binaries(directory) => args.insert(0, format!("{directory}/{}", self.name)),
            Programs::Images(repository) => {
                let tag = if self.name == "etcd" {
                    ETCD_TAG
                } else {
                    VERSION
                };
                container["type"] = json!("DOCKER");
                container["docker"] = json!({
                    "image": format!("{repository}/{}:{tag}", self.name),
                    "parameters": [{ "key": "entrypoint", "value": format!("/usr/local/bin/{}", self.name) }],
                });
            }
        }
        let files = self
            .files
            .iter()
            .map(|file| json!({ "containerPath": file, "secret": file }));
        let disk = self.disk_mib.map(
            |size| json!({ "containerPath": "data", "mode": "RW", "persistent": { "size": size } }),
        );
        container["volumes"] = files.chain(disk).collect();
        let source = |file: &&str| {
            (
                (*file).to_owned(),
                json!({ "source": format!("/{NAME}/{file}") }),
            )
        };
        let mut app = json!({
            "id": self.node.app(self.name),
            "role": NAME,
            "instances": 1,
            "args": args,
            "cpus": cpus,
            "mem": mem,
            "resourceLimits": { "cpus": "unlimited", "mem": "unlimited" },
            "container": container,
            "secrets": self.files.iter().map(source).collect::<Map<_, _>>(),
            "portDefinitions": [],
            "constraints": [["hostname", "IS", self.node.hostname]],
            // The ports are fixed, so the old instance must stop first.
            "upgradeStrategy": { "minimumHealthCapacity": 0, "maximumOverCapacity": 0 },
            "backoffSeconds": 1,
            "maxLaunchDelaySeconds": 5,
            "taskKillGracePeriodSeconds": 5,
        });
        if self.name == "framework" {
            app["labels"][CONFIG_LABEL.0] = json!(CONFIG_LABEL.1);
        }
        if !self.plane.is_replicated() {
            return app;
        }
        app["labels"][AGENT_LABEL] = json!(self.node.agent);
        match self.name {
            "etcd" => {
                app["secrets"][PEERS_SECRET] = source(&PEERS_SECRET).1;
                app["env"] = json!({ "ETCD_INITIAL_CLUSTER": { "secret": PEERS_SECRET } });
            }
            "framework" => {
                app["labels"][NODES_LABEL] = json!(self.plane.etcd_peers(&self.plane.members));
            }
            _ => {}
        }
        app
    }
}

fn etcd<'a>(plane: &'a Plane, node: &'a PlaneMember) -> ControlPlaneApp<'a> {
    // Backups connect from other hosts.
    let (listen, peer) = (listen_address(node), plane.peer_url(node));
    let app = ControlPlaneApp {
        disk_mib: Some(ETCD_DISK_MIB),
        ..ControlPlaneApp::new(plane, node, "etcd")
    };
    let app = app
        .flag("data-dir", path(plane, "data/etcd"))
        .flag(
            "listen-client-urls",
            format!("https://{listen}:{}", plane.etcd_port()),
        )
        .flag(
            "advertise-client-urls",
            format!("https://127.0.0.1:{}", plane.etcd_port()),
        );
    let app = if plane.is_replicated() {
        let state = if node.is_founder { "new" } else { "existing" };
        app.flag("name", node.etcd_name())
            .flag(
                "listen-peer-urls",
                format!("https://{listen}:{}", plane.etcd_peer_port()),
            )
            .flag("initial-advertise-peer-urls", &peer)
            .flag("initial-cluster-state", state)
            // A member that returns must not depose the leader.
            .flag("pre-vote", true)
    } else {
        app.flag("listen-peer-urls", &peer)
            .flag("initial-advertise-peer-urls", &peer)
            .flag("initial-cluster", format!("default={peer}"))
    };
    app.flag("quota-backend-bytes", ETCD_DISK_MIB << 19)
        .flag("snapshot-count", 10_000)
        .flag("client-cert-auth", true)
        .flag("peer-client-cert-auth", true)
        .file(
            &["cert-file", "key-file", "peer-cert-file", "peer-key-file"],
            "server.pem",
        )
        .file(
            &["trusted-ca-file", "peer-trusted-ca-file"],
            "internal-ca.pem",
        )
}

fn listen_address(node: &PlaneMember) -> &'static str {
    if node.is_loopback() {
        "127.0.0.1"
    } else {
        "0.0.0.0"
    }
}

fn api_server<'a>(plane: &'a Plane, node: &'a PlaneMember) -> ControlPlaneApp<'a> {
    ControlPlaneApp::new(plane, node, "kube-apiserver")
        .flag("secure-port", plane.port)
        // The framework declares the endpoint of the Service `kubernetes`.
        .flag("endpoint-reconciler-type", "none")
        .flag("advertise-address", "127.0.0.1")
        .flag("external-hostname", &node.host)
        .flag(
            "etcd-servers",
            format!("https://127.0.0.1:{}", plane.etcd_port()),
        )
        .flag("service-cluster-ip-range", plane.service_range)
        .flag(
            "service-node-port-range",
            format!("{}-{}", plane.node_ports.0, plane.node_ports.1),
        )
        .flag(
            "service-account-issuer",
            format!("https://kubernetes.default.svc.{ZONE}"),
        )
        .flag("authorization-mode", "RBAC")
        .flag("authentication-token-webhook-version", "v1")
        .flag("authentication-token-webhook-cache-ttl", "10s")
        .flag("allow-privileged", true)
        .flag("profiling", false)
        // Without the node lifecycle controller, nothing would remove the taint of a new node.
        .flag("disable-admission-plugins", "TaintNodesByCondition")
        .flag("kubelet-preferred-address-types", "InternalDNS")
        // The first passes exec on as WebSocket. The second needs a newer etcd than 3.4.
        .flag(
            "feature-gates",
            "TranslateStreamCloseWebsocketRequests=false,WatchList=false",
        )
        .file(&["tls-cert-file", "tls-private-key-file"], "apiserver.pem")
        .flag("requestheader-allowed-names", FRONT_PROXY)
        .flag("requestheader-username-headers", "X-Remote-User")
        .flag("requestheader-group-headers", "X-Remote-Group")
        .flag("requestheader-extra-headers-prefix", "X-Remote-Extra-")
        .file(
            &["proxy-client-cert-file", "proxy-client-key-file"],
            "proxy.pem",
        )
        .file(&["client-ca-file"], "ca.pem")
        .file(
            &[
                "etcd-cafile",
                "kubelet-certificate-authority",
                "requestheader-client-ca-file",
            ],
            "internal-ca.pem",
        )
        .file(
            &[
                "etcd-certfile",
                "etcd-keyfile",
                "kubelet-client-certificate",
                "kubelet-client-key",
            ],
            "client.pem",
        )
        .file(&["service-account-signing-key-file"], "accounts.key")
        .file(&["service-account-key-file"], "accounts.pub")
        .file(
            &["authentication-token-webhook-config-file"],
            "webhook.conf",
        )
}

fn controller_manager<'a>(plane: &'a Plane, node: &'a PlaneMember) -> ControlPlaneApp<'a> {
    ControlPlaneApp::new(plane, node, "kube-controller-manager")
        .flag("secure-port", 0)
        .flag("leader-elect", plane.is_replicated())
        // It would mark all pods unready while the framework is down.
        .flag("controllers", "*,-node-lifecycle-controller")
        .flag("use-service-account-credentials", true)
        .flag("kube-api-qps", CLIENT_QPS)
        .flag("kube-api-burst", CLIENT_QPS)
        .flag("flex-volume-plugin-dir", path(plane, "plugins"))
        .file(&["kubeconfig"], "controllers.conf")
        .file(&["root-ca-file"], "ca.pem")
        .file(&["service-account-private-key-file"], "accounts.key")
}

fn scheduler<'a>(plane: &'a Plane, node: &'a PlaneMember) -> ControlPlaneApp<'a> {
    let app = ControlPlaneApp::new(plane, node, "kube-scheduler").flag("secure-port", 0);
    let app = app.file(&["config"], "scheduler.json");
    app.needs("scheduler.conf")
        .needs("internal-ca.pem")
        .needs("client.pem")
}

fn framework<'a>(
    plane: &'a Plane,
    node: &'a PlaneMember,
    masters: &str,
    is_secured: bool,
) -> ControlPlaneApp<'a> {
    let mut app = ControlPlaneApp::new(plane, node, "framework").needs("framework.json");
    app.args = [&plane.allot, NAME, "serve"].map(str::to_owned).into();
    // Its certificate must outlive the task.
    app.disk_mib = Some(16);
    if is_secured {
        app = app.needs(JOIN_SECRET).flag("join", JOIN_SECRET);
    }
    if plane.is_replicated() {
        app = app.flag("member", node.number);
    }
    app.flag("master", masters)
        .flag("config", "framework.json")
        .flag("data", "data")
        .flag("log-level", "info")
        .flag("ip", listen_address(node))
        .flag("port", plane.framework_port())
        .flag(
            "advertise",
            format!("http://{}:{}", node.host, plane.framework_port()),
        )
}

/// One node's apps, etcd first. `masters` is the value of the framework's `--master`.
pub(crate) fn definitions(
    plane: &Plane,
    node: &PlaneMember,
    masters: &str,
    is_secured: bool,
) -> [Value; 5] {
    [
        etcd(plane, node).definition((0.1, 128)),
        api_server(plane, node).definition((0.2, 512)),
        controller_manager(plane, node).definition((0.05, 192)),
        scheduler(plane, node).definition((0.05, 96)),
        framework(plane, node, masters, is_secured).definition((0.1, 96)),
    ]
}

/// The app group. `masters` is the value of the framework's `--master`.
pub fn group(plane: &Plane, masters: &str, is_secured: bool) -> Value {
    let nodes = plane.nodes();
    let apps = nodes
        .iter()
        .flat_map(|node| definitions(plane, node, masters, is_secured));
    json!({ "id": format!("/{NAME}"), "enforceRole": true, "apps": Vec::from_iter(apps) })
}
