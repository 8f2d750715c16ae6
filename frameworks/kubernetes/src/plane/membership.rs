//! Plans the changes that give etcd the control plane's nodes as its members; pure.
//!
//! Each step follows from etcd's own list, so an interrupted change can be resumed or reversed. A
//! new member joins as a learner, which does not count for the quorum until it has all data.

use serde::Deserialize;

use super::{Plane, PlaneMember};

/// A member as etcd lists it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct EtcdMember {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    /// Empty until its first start.
    pub(crate) name: String,
    #[serde(rename = "peerURLs")]
    pub(crate) peer_urls: Vec<String>,
    #[serde(rename = "isLearner")]
    pub(crate) is_learner: bool,
    #[serde(skip)]
    pub(crate) responds: bool,
}

impl EtcdMember {
    fn url(&self) -> &str {
        self.peer_urls.first().map_or("", String::as_str)
    }

    pub(crate) fn host(&self) -> &str {
        let address = self.url().trim_start_matches("https://");
        address.rsplit_once(':').map_or(address, |(host, _)| host)
    }

    /// The node that runs it, unless that has been replaced.
    pub(crate) fn node_in(&self, plane: &Plane) -> Option<PlaneMember> {
        let mut nodes = plane.nodes().into_iter();
        nodes.find(|node| match self.name.as_str() {
            "" => self.url() == plane.peer_url(node),
            name => name == node.etcd_name(),
        })
    }
}

/// One change of etcd's members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MembershipStep {
    /// Give the member another peer URL.
    Readdress {
        id: String,
        url: String,
    },
    Remove {
        id: String,
    },
    AddLearner {
        url: String,
    },
    /// Start the learner with `peers` as its initial cluster, and make it a voter.
    Promote {
        id: String,
        node: PlaneMember,
        peers: String,
    },
}

/// Why no change is safe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MembershipError {
    #[error(
        "none of the chosen nodes has etcd's data yet; include {holder} in --node, or finish the earlier change with `allot kubernetes add`"
    )]
    NoData { holder: String },
    #[error(
        "etcd on node {node} does not respond, so changing another member would lose the quorum; see `allot app logs {app}`, or replace that node first"
    )]
    Silent { node: String, app: String },
}

/// The next step towards the plane's nodes, or `None` if etcd has exactly those as its voters.
pub(crate) fn next_step(
    plane: &Plane,
    listed: &[EtcdMember],
) -> Result<Option<MembershipStep>, MembershipError> {
    let (mut kept, mut unwanted) = (Vec::new(), Vec::new());
    for member in listed {
        match member.node_in(plane) {
            Some(node) => kept.push((member, node)),
            None => unwanted.push(member),
        }
    }
    if kept.iter().all(|(member, _)| member.is_learner) {
        let holder = listed.iter().find(|member| !member.is_learner);
        let holder = holder.map_or("", EtcdMember::host).to_owned();
        return Err(MembershipError::NoData { holder });
    }
    if let Some((member, node)) = kept
        .iter()
        .find(|(it, node)| it.url() != plane.peer_url(node))
    {
        let (id, url) = (member.id.clone(), plane.peer_url(node));
        return Ok(Some(MembershipStep::Readdress { id, url }));
    }
    let mut nodes = plane.nodes().into_iter();
    let missing = nodes.find(|node| kept.iter().all(|(_, it)| it != node));
    let learner = kept.iter().find(|(member, _)| member.is_learner);
    // Removing a failed member first keeps a majority among the rest.
    let step = if let Some(member) = unwanted.iter().min_by_key(|member| member.responds) {
        let id = member.id.clone();
        MembershipStep::Remove { id }
    } else if let Some((member, node)) = learner {
        let nodes: Vec<_> = kept.iter().map(|(_, node)| node.clone()).collect();
        MembershipStep::Promote {
            id: member.id.clone(),
            node: node.clone(),
            peers: plane.etcd_peers(&nodes),
        }
    } else if let Some(node) = missing {
        let url = plane.peer_url(&node);
        MembershipStep::AddLearner { url }
    } else {
        return Ok(None);
    };
    match kept.iter().find(|(it, _)| !it.is_learner && !it.responds) {
        Some((_, node)) => Err(MembershipError::Silent {
            node: node.hostname.clone(),
            app: node.app("etcd"),
        }),
        None => Ok(Some(step)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::member::tests::replicated;
    use super::*;

    fn voter(name: &str, host: &str, responds: bool) -> EtcdMember {
        EtcdMember {
            id: host.to_owned(),
            name: name.to_owned(),
            peer_urls: vec![format!("https://{host}:6445")],
            is_learner: false,
            responds,
        }
    }

    /// Applies steps until none is left, and describes them.
    fn steps(plane: &Plane, mut listed: Vec<EtcdMember>) -> Result<Vec<String>, MembershipError> {
        let mut done = Vec::new();
        while let Some(step) = next_step(plane, &listed)? {
            let at = |id: &str| listed.iter().position(|it| it.id == id).unwrap();
            match step {
                MembershipStep::Readdress { id, url } => {
                    let at = at(&id);
                    done.push(format!("readdress {url}"));
                    listed[at].peer_urls = vec![url];
                }
                MembershipStep::Remove { id } => {
                    let at = at(&id);
                    done.push(format!("remove {id}"));
                    listed.remove(at);
                }
                MembershipStep::AddLearner { url } => {
                    done.push(format!("add {url}"));
                    listed.push(EtcdMember {
                        id: url.clone(),
                        peer_urls: vec![url],
                        is_learner: true,
                        ..EtcdMember::default()
                    });
                }
                MembershipStep::Promote { id, node, peers } => {
                    let at = at(&id);
                    assert_eq!(peers.split(',').count(), listed.len());
                    done.push(format!("promote {}", node.etcd_name()));
                    listed[at] = voter(&node.etcd_name(), &node.host, true);
                }
            }
        }
        Ok(done)
    }

    fn three(responds: [bool; 3]) -> Vec<EtcdMember> {
        vec![
            voter("default", "one", responds[0]),
            voter("member-2", "two", responds[1]),
            voter("member-3", "three", responds[2]),
        ]
    }

    #[test]
    fn a_single_member_grows_by_one_learner_at_a_time() {
        let plane = replicated(&[(1, "one"), (2, "two"), (3, "three")]);
        assert_eq!(
            steps(&plane, vec![voter("default", "127.0.0.1", true)]).unwrap(),
            [
                "readdress https://one:6445",
                "add https://two:6445",
                "promote member-2",
                "add https://three:6445",
                "promote member-3",
            ]
        );
        assert_eq!(next_step(&plane, &three([true, false, true])), Ok(None));
    }

    #[test]
    fn a_reinstalled_host_is_a_new_member() {
        let plane = replicated(&[(1, "one"), (3, "three"), (4, "two")]);
        assert_eq!(
            steps(&plane, three([true, false, true])).unwrap(),
            ["remove two", "add https://two:6445", "promote member-4"]
        );
    }

    #[test]
    fn the_failed_member_is_removed_first() {
        let plane = replicated(&[(1, "one")]);
        assert_eq!(
            steps(&plane, three([true, true, false])).unwrap(),
            ["remove three", "remove two"]
        );
    }

    #[test]
    fn no_step_loses_the_quorum_or_the_data() {
        let plane = replicated(&[(1, "one"), (2, "two"), (4, "four")]);
        let silent = steps(&plane, three([true, false, true]));
        assert!(matches!(silent, Err(MembershipError::Silent { node, .. }) if node == "two"));

        let mut listed = three([true; 3]);
        listed.truncate(2);
        listed[1].is_learner = true;
        let holder = "one".to_owned();
        assert_eq!(
            steps(&replicated(&[(2, "two")]), listed),
            Err(MembershipError::NoData { holder })
        );
    }
}
