//! The nodes of the control plane, and the names of their apps.

use serde::{Deserialize, Serialize};

use super::Plane;
use crate::NAME;

/// A node that runs all five programs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlaneMember {
    /// Names its apps and its etcd. It is never reused, so a replacement cannot be mistaken for its
    /// predecessor, even on the same host.
    pub number: u32,
    /// The id of its agent.
    pub agent: String,
    /// That agent's host name, for the apps' constraint.
    pub hostname: String,
    /// Where clients and the other members reach that host.
    pub host: String,
    /// Its etcd creates the cluster, instead of joining one.
    pub is_founder: bool,
}

impl PlaneMember {
    /// The id of the app that runs `program` on this node.
    pub fn app(&self, program: &str) -> String {
        match self.number {
            1 => format!("/{NAME}/{program}"),
            number => format!("/{NAME}/{program}-{number}"),
        }
    }

    /// The first member has the name that etcd chooses when it runs alone.
    pub(crate) fn etcd_name(&self) -> String {
        match self.number {
            1 => "default".to_owned(),
            number => format!("member-{number}"),
        }
    }

    /// Whether other hosts cannot reach it.
    pub(crate) fn is_loopback(&self) -> bool {
        ["localhost", "[::1]"].contains(&self.host.as_str()) || self.host.starts_with("127.")
    }
}

/// The program of an app: the inverse of [`PlaneMember::app`].
pub(crate) fn program_of(app: &str) -> &str {
    let name = app.rsplit('/').next().unwrap_or(app);
    let numbered = name.rsplit_once('-');
    let numbered = numbered.filter(|(_, number)| number.parse::<u32>().is_ok());
    numbered.map_or(name, |(program, _)| program)
}

impl Plane {
    /// Whether its programs elect leaders and reach each other across hosts. That stays so after it
    /// has shrunk to one node.
    pub const fn is_replicated(&self) -> bool {
        !self.members.is_empty()
    }

    /// Its one or three nodes.
    pub fn nodes(&self) -> Vec<PlaneMember> {
        if self.is_replicated() {
            return self.members.clone();
        }
        vec![PlaneMember {
            number: 1,
            agent: self.agent.clone(),
            hostname: self.hostname.clone(),
            host: self.host.clone(),
            is_founder: true,
        }]
    }

    /// The URL of a node's API server.
    pub fn server_on(&self, node: &PlaneMember) -> String {
        format!("https://{}:{}", node.host, self.port)
    }

    /// The URLs of all API servers.
    pub fn servers(&self) -> Vec<String> {
        self.nodes().iter().map(|it| self.server_on(it)).collect()
    }

    /// Where the other members reach a node's etcd.
    pub(crate) fn peer_url(&self, node: &PlaneMember) -> String {
        let host = match self.is_replicated() {
            true => node.host.as_str(),
            false => "127.0.0.1",
        };
        format!("https://{host}:{}", self.etcd_peer_port())
    }

    /// These nodes in the syntax of etcd's `--initial-cluster`.
    pub(crate) fn etcd_peers(&self, nodes: &[PlaneMember]) -> String {
        let peer = |node| format!("{}={}", PlaneMember::etcd_name(node), self.peer_url(node));
        nodes.iter().map(peer).collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The settings as they were stored before there could be several nodes.
    const SINGLE: &str = r#"{"agent":"A-one","hostname":"one","host":"one","port":6443,"programs":{"binaries":"/bin"},"allot":"/bin/allot","service_range":"10.215.0.0/16","node_ports":[30000,30999]}"#;

    pub(crate) fn single() -> Plane {
        serde_json::from_str(SINGLE).unwrap()
    }

    /// Members with these numbers and hosts.
    pub(crate) fn replicated(members: &[(u32, &str)]) -> Plane {
        let member = |&(number, host): &(u32, &str)| PlaneMember {
            number,
            agent: format!("A-{host}"),
            hostname: host.to_owned(),
            host: host.to_owned(),
            is_founder: number == 1,
        };
        Plane {
            members: members.iter().map(member).collect(),
            ..single()
        }
    }

    #[test]
    fn a_single_node_keeps_its_stored_format_and_its_apps() {
        let plane = single();
        assert_eq!(serde_json::to_string(&plane).unwrap(), SINGLE);
        assert_eq!(plane.nodes()[0].app("etcd"), "/kubernetes/etcd");
        assert_eq!(
            plane.etcd_peers(&plane.nodes()),
            "default=https://127.0.0.1:6445"
        );
    }

    #[test]
    fn an_apps_id_names_its_program() {
        for node in replicated(&[(1, "one"), (12, "two")]).nodes() {
            assert_eq!(program_of(&node.app("kube-scheduler")), "kube-scheduler");
        }
    }
}
