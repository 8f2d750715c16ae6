//! A client of etcd's JSON gateway.

use std::time::Duration;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use futures_util::future::{join_all, select_ok};
use serde_json::{Value, json};

use super::Installation;
use super::membership::EtcdMember;

/// Longer than etcd's own timeout of 7 s, which covers an election.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a member may take to count as responding.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Only a member whose machine has failed takes this long.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// No member could serve a request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EtcdUnavailable {
    #[error("cannot reach etcd; see `allot app show {app}`")]
    Single { app: String },
    #[error(
        "etcd has no quorum, which needs two of the nodes {nodes}; see `allot kubernetes status`"
    )]
    Quorum { nodes: String },
}

/// The connection to one member.
pub(crate) struct Etcd {
    client: kube::Client,
    url: String,
}

impl Etcd {
    /// Connects to the first member that has a quorum.
    pub(crate) async fn connect(installation: &Installation) -> anyhow::Result<Self> {
        let nodes = installation.plane.nodes();
        let mut attempts = Vec::new();
        for node in &nodes {
            attempts.push(Self::connect_to(installation, &node.host, CONNECT_TIMEOUT).boxed());
        }
        let connected = select_ok(attempts).await.map(|(etcd, _)| etcd);
        match (connected, &nodes[..]) {
            (Ok(etcd), _) => Ok(etcd),
            (Err(cause), [only]) => Err(cause.context(EtcdUnavailable::Single {
                app: only.app("etcd"),
            })),
            // The cause is only that of the slowest member.
            (Err(_), all) => Err(anyhow::Error::new(EtcdUnavailable::Quorum {
                nodes: Vec::from_iter(all.iter().map(|it| it.hostname.as_str())).join(", "),
            })),
        }
    }

    async fn connect_to(
        installation: &Installation,
        host: &str,
        limit: Duration,
    ) -> anyhow::Result<Self> {
        let Installation { plane, keys } = installation;
        let url = format!("https://{host}:{}", plane.etcd_port());
        let kubeconfig = keys
            .internal
            .issue("backup", None, &[])?
            .kubeconfig(&url, &keys.internal);
        let client = super::client(&kubeconfig.to_string()).await?;
        let etcd = Self { client, url };
        // Reads are linearizable, so only a voter that reaches the leader answers this.
        etcd.call_within("kv/range", &json!({ "key": "AA==" }), limit)
            .await?;
        Ok(etcd)
    }

    /// Whether the member on this host is a voter and has a quorum.
    pub(crate) async fn responds(installation: &Installation, host: &str) -> bool {
        let connected = Self::connect_to(installation, host, PROBE_TIMEOUT).await;
        connected.is_ok()
    }

    /// Calls a method, such as `kv/range`.
    pub(crate) async fn call(&self, method: &str, body: &Value) -> anyhow::Result<Value> {
        self.call_within(method, body, CALL_TIMEOUT).await
    }

    async fn call_within(
        &self,
        method: &str,
        body: &Value,
        limit: Duration,
    ) -> anyhow::Result<Value> {
        let request =
            http::Request::post(format!("/v3/{method}")).body(body.to_string().into_bytes())?;
        let response = tokio::time::timeout(limit, self.client.request_text(request)).await;
        let response = response
            .with_context(|| format!("etcd at {} does not respond", self.url))?
            .with_context(|| format!("the request {method} to etcd at {} failed", self.url))?;
        Ok(serde_json::from_str(&response)?)
    }

    /// Lists the members, and asks each whether it responds.
    pub(crate) async fn members(
        &self,
        installation: &Installation,
    ) -> anyhow::Result<Vec<EtcdMember>> {
        let mut listed = self.call("cluster/member/list", &json!({})).await?;
        let members: Vec<EtcdMember> = serde_json::from_value(listed["members"].take())?;
        let probed = members.into_iter().map(async |mut member| {
            // Before its first growth, the only member has a loopback address.
            let node = member.node_in(&installation.plane);
            let listed_host = || member.host().to_owned();
            let host = node.map_or_else(listed_host, |node| node.host);
            member.responds = Self::responds(installation, &host).await;
            member
        });
        Ok(join_all(probed).await)
    }
}
