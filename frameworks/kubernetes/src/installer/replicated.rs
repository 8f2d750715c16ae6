//! Starts, updates and changes a replicated control plane: first etcd's members, then the rest.
//!
//! Nodes are updated one at a time, and one that served before must serve again before the next.

use std::time::Duration;

use allotment_operator::failure::usage;
use allotment_operator::{ClusterClient, secret};
use serde_json::{Value, json};

use super::apps::{self, ControlPlaneApps};
use crate::NAME;
use crate::plane::etcd::Etcd;
use crate::plane::member::program_of;
use crate::plane::membership::{self, MembershipError, MembershipStep};
use crate::plane::{self, Installation, PlaneMember};

/// How long a stopped etcd may take to start before its nodes change.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that etcd's members can change from `before` to those of `after`, and starts etcd for that.
pub(super) async fn check_change(
    ctx: &ClusterClient,
    apps: &ControlPlaneApps,
    (before, after): (&Installation, &Installation),
    limit: Duration,
) -> anyhow::Result<()> {
    apps.set_instances(&["etcd"], 1).await?;
    apps::wait(ctx, limit.min(QUORUM_TIMEOUT), async || {
        let listed = async { Etcd::connect(before).await?.members(before).await };
        let listed = match listed.await {
            Ok(listed) => listed,
            Err(error) => {
                return Ok(Some(format!(
                    "{error}. The nodes can change only while etcd runs. If its data is lost, run `allot kubernetes rm --delete-data --keep-claims`, `up --node NODES` and `restore FILE`"
                )));
            }
        };
        match membership::next_step(&after.plane, &listed) {
            Ok(_) => Ok(None),
            Err(error @ MembershipError::Silent { .. }) => Ok(Some(error.to_string())),
            Err(error @ MembershipError::NoData { .. }) => Err(usage(error)),
        }
    })
    .await
}

/// One run of `up` on a replicated control plane.
pub(super) struct PlaneRollout<'a> {
    pub(super) ctx: &'a ClusterClient,
    pub(super) apps: &'a ControlPlaneApps,
    pub(super) installation: &'a Installation,
    pub(super) is_secured: bool,
    /// The limit of each wait.
    pub(super) timeout: Duration,
}

impl PlaneRollout<'_> {
    pub(super) async fn run(&self) -> anyhow::Result<()> {
        let nodes = self.installation.plane.nodes();
        let group = json!({ "id": format!("/{NAME}"), "enforceRole": true });
        self.apps.put(&group).await?;
        let existing = self.apps.ids().await?;
        let is_wanted = |id: &&String| nodes.iter().any(|it| it.app(program_of(id)) == **id);
        let (stale_etcd, stale_others): (Vec<_>, Vec<_>) = existing
            .iter()
            .filter(|id| !is_wanted(id))
            .partition(|id| program_of(id) == "etcd");

        for node in &nodes {
            // The others must first be announced to etcd.
            if node.is_founder || existing.contains(&node.app("etcd")) {
                self.update_etcd(node).await?;
            }
        }
        for id in stale_others {
            self.apps.remove(id).await?;
        }
        self.change_members().await?;
        for id in stale_etcd {
            self.apps.remove(id).await?;
        }
        for node in &nodes {
            self.update_node(node).await?;
        }
        Ok(())
    }

    /// A node's apps, etcd first.
    fn definitions(&self, node: &PlaneMember) -> [Value; 5] {
        let plane = &self.installation.plane;
        plane::definitions(plane, node, &self.ctx.master, self.is_secured)
    }

    async fn update_etcd(&self, node: &PlaneMember) -> anyhow::Result<()> {
        let responds = async || Etcd::responds(self.installation, &node.host).await;
        let responded = responds().await;
        self.apps.put_app(&self.definitions(node)[0]).await?;
        if !responded {
            return Ok(());
        }
        let app = node.app("etcd");
        apps::wait(self.ctx, self.timeout, async || {
            Ok(match self.apps.unsettled(|id| id == app).await? {
                None if !responds().await => Some(format!(
                    "etcd on node {} does not respond; see `allot app logs {app}`",
                    node.hostname
                )),
                problem => problem,
            })
        })
        .await
    }

    async fn update_node(&self, node: &PlaneMember) -> anyhow::Result<()> {
        let probe = self.installation.probe(node).await?;
        let was_ready = probe.is_ready().await;
        for definition in self.definitions(node) {
            self.apps.put_app(&definition).await?;
        }
        if !was_ready {
            return Ok(());
        }
        apps::wait(self.ctx, self.timeout, async || {
            let is_on_node = |id: &str| id == node.app(program_of(id));
            Ok(match self.apps.unsettled(is_on_node).await? {
                None if !probe.is_ready().await => Some(format!(
                    "the API server on node {} is not ready; see `allot app logs {}`",
                    node.hostname,
                    node.app("kube-apiserver")
                )),
                problem => problem,
            })
        })
        .await
    }

    /// Returns when etcd has a quorum, and exactly the plane's nodes as its voters.
    async fn change_members(&self) -> anyhow::Result<()> {
        let mut started = None;
        apps::wait(self.ctx, self.timeout, async || {
            let problem = self.step(&mut started).await?;
            if problem.is_none() {
                return Ok(None);
            }
            // A program that cannot start explains more than its silence does.
            let failure = self.apps.unsettled(|id| program_of(id) == "etcd").await?;
            Ok(failure.or(problem))
        })
        .await
    }

    /// Attempts the next step, and returns what is left to wait for. `started` is the learner whose
    /// app this run has created.
    async fn step(&self, started: &mut Option<String>) -> anyhow::Result<Option<String>> {
        let listed = async {
            let etcd = Etcd::connect(self.installation).await?;
            anyhow::Ok((etcd.members(self.installation).await?, etcd))
        };
        let (listed, etcd) = match listed.await {
            Ok(listed) => listed,
            Err(error) => return Ok(Some(error.to_string())),
        };
        let (method, body) = match membership::next_step(&self.installation.plane, &listed) {
            Ok(None) => return Ok(None),
            Err(error) => return Ok(Some(error.to_string())),
            Ok(Some(MembershipStep::Readdress { id, url })) => {
                ("update", json!({ "ID": id, "peerURLs": [url] }))
            }
            Ok(Some(MembershipStep::Remove { id })) => ("remove", json!({ "ID": id })),
            Ok(Some(MembershipStep::AddLearner { url })) => {
                ("add", json!({ "peerURLs": [url], "isLearner": true }))
            }
            Ok(Some(MembershipStep::Promote { id, node, peers })) => {
                if started.replace(id.clone()).as_ref() != Some(&id) {
                    let path = format!("/{NAME}/{}", plane::PEERS_SECRET);
                    secret::set(self.ctx, path, peers.into_bytes()).await?;
                    self.apps.put_app(&self.definitions(&node)[0]).await?;
                }
                ("promote", json!({ "ID": id }))
            }
        };
        // etcd rejects a change until its members have been connected for 5 s, and a promotion until
        // the learner has caught up.
        let result = etcd.call(&format!("cluster/member/{method}"), &body).await;
        if let Err(error) = result {
            tracing::debug!(method, error = format!("{error:#}"), "member not changed");
        }
        Ok(Some(format!(
            "etcd's members are changing (step: {method}); see `allot kubernetes status`, and check that the nodes reach each other on port {}",
            self.installation.plane.etcd_peer_port()
        )))
    }
}
