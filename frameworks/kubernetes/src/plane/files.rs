//! The files that the control plane's apps get as secrets. All nodes get the same.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::apps::{CLIENT_QPS, FRONT_PROXY, PEERS_SECRET, path};
use super::{FrameworkFile, Installation, Plane};
use crate::spec::ZONE;
use crate::spec::system::METRICS_HOST;

/// Issues the certificates, and returns each file's name and content.
///
/// # Errors
/// The stored keys are damaged, or the host's name is not valid in a certificate.
pub fn files(installation: &Installation) -> anyhow::Result<Vec<(&'static str, String)>> {
    let Installation { plane, keys } = installation;
    let nodes = plane.nodes();
    let mut host_names = vec!["localhost", "127.0.0.1"];
    host_names.extend(nodes.iter().map(|node| node.host.as_str()));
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
    host_names.push(METRICS_HOST);
    let server = keys.internal.issue("server", None, &host_names)?.pem();
    let client = keys.internal.issue("client", None, &[])?;
    let local = format!("https://127.0.0.1:{}", plane.port);
    let webhook = format!("https://127.0.0.1:{}/authenticate", plane.node_port());
    let login_secret = digest(
        &SHA256,
        format!("login {}", keys.service_accounts).as_bytes(),
    );
    let framework = FrameworkFile {
        plane: plane.clone(),
        kubeconfig: keys
            .kubeconfig(&local, "allot:framework", Some("system:masters"))?
            .to_string(),
        authority: keys.cluster.certificate.clone(),
        internal_authority: keys.internal.certificate.clone(),
        server_identity: server.clone(),
        login_secret: Some(STANDARD.encode(login_secret)),
        has_front_proxy: true,
    };
    let mut files = vec![
        ("ca.pem", keys.cluster.certificate.clone()),
        ("internal-ca.pem", keys.internal.certificate.clone()),
        ("apiserver.pem", api_server.pem()),
        ("server.pem", server),
        ("client.pem", client.pem()),
        (
            "proxy.pem",
            keys.internal.issue(FRONT_PROXY, None, &[])?.pem(),
        ),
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
    ];
    if plane.is_replicated() {
        files.push((PEERS_SECRET, plane.etcd_peers(&nodes)));
    }
    Ok(files)
}

fn scheduler_config(plane: &Plane) -> Value {
    let disabled = |name: &str| json!({ "disabled": [{ "name": name }] });
    json!({
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": { "kubeconfig": path(plane, "scheduler.conf"), "qps": CLIENT_QPS, "burst": CLIENT_QPS },
        "leaderElection": { "leaderElect": plane.is_replicated() },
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
