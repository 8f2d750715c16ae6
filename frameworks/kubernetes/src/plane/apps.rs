//! The control plane's apps, and the files that they get as secrets.

use serde_json::{Map, Value, json};

use super::{FrameworkFile, Installation, Plane, Programs, VERSION};
use crate::NAME;
use crate::spec::ZONE;

/// Upstream's programs, which are also the names of their apps.
pub const PROGRAMS: [&str; 4] = [
    "etcd",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
];
/// The cores and MiB that the apps reserve together. They may use more.
pub const GUARANTEE: (f64, f64) = (0.5, 1024.0);
/// The name of the secret with the framework's join token.
pub const JOIN_SECRET: &str = "join-token";
/// The version that kubeadm pins for [`VERSION`].
const ETCD_TAG: &str = "3.6.5-0";
/// The size of etcd's volume. Its database may take half, and its log and snapshots the rest.
const ETCD_DISK_MIB: u64 = 2048;
/// The controllers' defaults allow only 20 requests per second.
const CLIENT_QPS: u32 = 1000;

/// Issues the certificates, and returns each file's name and content.
///
/// # Errors
/// The stored keys are damaged, or the host's name is not valid in a certificate.
pub fn files(installation: &Installation) -> anyhow::Result<Vec<(&'static str, String)>> {
    let Installation { plane, keys } = installation;
    let host_names = ["localhost", "127.0.0.1", plane.host.as_str()];
    let cluster_ip = plane
        .service_range
        .hosts()
        .next()
        .map(|it| it.to_string())
        .unwrap_or_default();
    let full_name = format!("kubernetes.default.svc.{ZONE}");
    let service = [
        &cluster_ip,
        &full_name,
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
    ];
    let api_server = keys.cluster.issue(
        "kube-apiserver",
        None,
        &[&host_names[..], &service[..]].concat(),
    )?;
    let server = keys.internal.issue("server", None, &host_names)?.pem();
    let client = keys.internal.issue("client", None, &[])?;
    let local = format!("https://127.0.0.1:{}", plane.port);
    let webhook = format!("https://127.0.0.1:{}/authenticate", plane.node_port());
    let framework = FrameworkFile {
        plane: plane.clone(),
        kubeconfig: keys
            .kubeconfig(&local, "allot:framework", Some("system:masters"))?
            .to_string(),
        authority: keys.cluster.certificate.clone(),
        internal_authority: keys.internal.certificate.clone(),
        server_identity: server.clone(),
    };
    Ok(vec![
        ("ca.pem", keys.cluster.certificate.clone()),
        ("internal-ca.pem", keys.internal.certificate.clone()),
        ("apiserver.pem", api_server.pem()),
        ("server.pem", server),
        ("client.pem", client.pem()),
        ("accounts.key", keys.service_accounts.clone()),
        ("accounts.pub", keys.service_accounts_public()?),
        (
            "webhook.conf",
            client.kubeconfig(&webhook, &keys.internal).to_string(),
        ),
        (
            "controllers.conf",
            keys.kubeconfig(&local, "system:kube-controller-manager", None)?
                .to_string(),
        ),
        (
            "scheduler.conf",
            keys.kubeconfig(&local, "system:kube-scheduler", None)?
                .to_string(),
        ),
        ("scheduler.json", scheduler_config(plane).to_string()),
        ("framework.json", json!(framework).to_string()),
    ])
}

/// Where a file of the sandbox is for upstream's programs.
fn path(plane: &Plane, file: &str) -> String {
    match plane.programs {
        Programs::Binaries(_) => file.to_owned(),
        Programs::Images(_) => format!("/mnt/mesos/sandbox/{file}"),
    }
}

fn scheduler_config(plane: &Plane) -> Value {
    let disabled = |name: &str| json!({ "disabled": [{ "name": name }] });
    json!({
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": { "kubeconfig": path(plane, "scheduler.conf"), "qps": CLIENT_QPS, "burst": CLIENT_QPS },
        "leaderElection": { "leaderElect": false },
        // The nodes that pass upstream's filters are the pod's demand, so it must see all of them.
        "percentageOfNodesToScore": 100,
        "podMaxBackoffSeconds": 1,
        // Offers decide what fits, and the master preempts.
        "profiles": [{ "plugins": {
            "preFilter": disabled("NodeResourcesFit"),
            "filter": disabled("NodeResourcesFit"),
            "postFilter": disabled("DefaultPreemption"),
        }}],
        "extenders": [{
            "urlPrefix": format!("https://127.0.0.1:{}", plane.node_port()),
            "filterVerb": "filter",
            "bindVerb": "bind",
            "nodeCacheCapable": true,
            "enableHTTPS": true,
            "httpTimeout": "15s",
            "tlsConfig": {
                "caFile": path(plane, "internal-ca.pem"),
                "certFile": path(plane, "client.pem"),
                "keyFile": path(plane, "client.pem"),
            },
        }],
    })
}

/// A builder for one app's definition.
struct ControlPlaneApp<'a> {
    plane: &'a Plane,
    name: &'static str,
    args: Vec<String>,
    files: Vec<&'static str>,
    disk_mib: Option<u64>,
}

impl<'a> ControlPlaneApp<'a> {
    const fn new(plane: &'a Plane, name: &'static str) -> Self {
        Self {
            plane,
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
        json!({
            "id": format!("/{NAME}/{}", self.name),
            "role": NAME,
            "instances": 1,
            "args": args,
            "cpus": cpus,
            "mem": mem,
            "resourceLimits": { "cpus": "unlimited", "mem": "unlimited" },
            "container": container,
            "secrets": self.files.iter().map(source).collect::<Map<_, _>>(),
            "portDefinitions": [],
            "constraints": [["hostname", "IS", self.plane.hostname]],
            // The ports are fixed, so the old instance must stop first.
            "upgradeStrategy": { "minimumHealthCapacity": 0, "maximumOverCapacity": 0 },
            "backoffSeconds": 1,
            "maxLaunchDelaySeconds": 5,
            "taskKillGracePeriodSeconds": 5,
        })
    }
}

fn etcd(plane: &Plane) -> ControlPlaneApp<'_> {
    let peer = format!("https://127.0.0.1:{}", plane.etcd_peer_port());
    // Backups connect from other hosts.
    let listen = if is_local(plane) {
        "127.0.0.1"
    } else {
        "0.0.0.0"
    };
    let app = ControlPlaneApp {
        disk_mib: Some(ETCD_DISK_MIB),
        ..ControlPlaneApp::new(plane, "etcd")
    };
    app.flag("data-dir", path(plane, "data/etcd"))
        .flag(
            "listen-client-urls",
            format!("https://{listen}:{}", plane.etcd_port()),
        )
        .flag(
            "advertise-client-urls",
            format!("https://127.0.0.1:{}", plane.etcd_port()),
        )
        .flag("listen-peer-urls", &peer)
        .flag("initial-advertise-peer-urls", &peer)
        .flag("initial-cluster", format!("default={peer}"))
        .flag("quota-backend-bytes", ETCD_DISK_MIB << 19)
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

fn is_local(plane: &Plane) -> bool {
    plane.host == "localhost" || plane.host.starts_with("127.")
}

fn api_server(plane: &Plane) -> ControlPlaneApp<'_> {
    ControlPlaneApp::new(plane, "kube-apiserver")
        .flag("secure-port", plane.port)
        // The framework declares the endpoint of the Service `kubernetes`.
        .flag("endpoint-reconciler-type", "none")
        .flag("advertise-address", "127.0.0.1")
        .flag("external-hostname", &plane.host)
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
        .file(&["client-ca-file"], "ca.pem")
        .file(
            &["etcd-cafile", "kubelet-certificate-authority"],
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

fn controller_manager(plane: &Plane) -> ControlPlaneApp<'_> {
    ControlPlaneApp::new(plane, "kube-controller-manager")
        .flag("secure-port", 0)
        .flag("leader-elect", false)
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

fn scheduler(plane: &Plane) -> ControlPlaneApp<'_> {
    let app = ControlPlaneApp::new(plane, "kube-scheduler").flag("secure-port", 0);
    let app = app.file(&["config"], "scheduler.json");
    app.needs("scheduler.conf")
        .needs("internal-ca.pem")
        .needs("client.pem")
}

fn framework<'a>(plane: &'a Plane, masters: &str, is_secured: bool) -> ControlPlaneApp<'a> {
    let mut app = ControlPlaneApp::new(plane, "framework").needs("framework.json");
    app.args = [&plane.allot, NAME, "serve"].map(str::to_owned).into();
    // Its certificate must outlive the task.
    app.disk_mib = Some(16);
    if is_secured {
        app = app.needs(JOIN_SECRET).flag("join", JOIN_SECRET);
    }
    app.flag("master", masters)
        .flag("config", "framework.json")
        .flag("data", "data")
        .flag("log-level", "info")
        .flag(
            "ip",
            if is_local(plane) {
                "127.0.0.1"
            } else {
                "0.0.0.0"
            },
        )
        .flag("port", plane.framework_port())
        .flag(
            "advertise",
            format!("http://{}:{}", plane.host, plane.framework_port()),
        )
}

/// The app group. `masters` is the value of the framework's `--master`.
pub fn group(plane: &Plane, masters: &str, is_secured: bool) -> Value {
    let apps = [
        etcd(plane).definition((0.1, 128)),
        api_server(plane).definition((0.2, 512)),
        controller_manager(plane).definition((0.05, 192)),
        scheduler(plane).definition((0.05, 96)),
        framework(plane, masters, is_secured).definition((0.1, 96)),
    ];
    json!({ "id": format!("/{NAME}"), "enforceRole": true, "apps": apps })
}
