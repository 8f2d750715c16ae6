//! Chooses the control plane's nodes from `--node`, the agents and the previous nodes; pure.

use allotment_proto::allot::AgentView;

use crate::plane::{self, Plane, PlaneMember};

/// Why the control plane cannot run on the requested nodes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NodeChoiceError {
    #[error(
        "--node names {n} nodes; name one, or three to tolerate the failure of any of them, such as --node one,two,three"
    )]
    Count { n: usize },
    #[error("--node names node {node} twice; name three different nodes")]
    Repeated { node: String },
    #[error(
        "the nodes {first} and {second} are on the same host, {host}; choose nodes on three different machines"
    )]
    SameHost {
        first: String,
        second: String,
        host: String,
    },
    #[error(
        "node {node} advertises {host}, which the other nodes cannot reach; restart its agent with --ip 0.0.0.0"
    )]
    Loopback { node: String, host: String },
    #[error(
        "the control plane needs a registered agent that runs as root and is not ephemeral; see `allot node list`"
    )]
    NoAgent,
    #[error(
        "the control plane needs a registered agent named {name} that runs as root and is not ephemeral; see `allot node list`"
    )]
    Unsuitable { name: String },
    #[error(
        "the control plane is on node {node}; to move it, run `allot kubernetes backup FILE`, `down --delete-data --keep-claims`, `up --node NODE` and `restore FILE`. That restarts all pods, destroys the objects that are newer than the backup, and keeps the data of claims"
    )]
    Move { node: String },
    #[error(
        "the control plane is on {nodes}, so --node must name at least {n_kept} of those; replace one node at a time"
    )]
    TooFewKept { nodes: String, n_kept: usize },
    #[error(
        "node {node} takes no tasks, so the control plane's nodes cannot change; bring it back, or leave it out of --node to replace it"
    )]
    Down { node: String },
}

/// Whether the agent with this id takes tasks.
pub(super) fn is_up(agents: &[AgentView], id: &str) -> bool {
    agents.iter().any(|agent| {
        let is_active = agent.activity.as_deref().is_none_or(|it| it == "active");
        agent.id == id && agent.state == "registered" && is_active
    })
}

/// The host names of some nodes, for a message.
pub(super) fn names(nodes: &[PlaneMember]) -> String {
    Vec::from_iter(nodes.iter().map(|it| it.hostname.as_str())).join(", ")
}

fn is_suited(agent: &AgentView) -> bool {
    let value = |name: &str| {
        let mut attributes = agent.attributes.iter();
        attributes.find_map(|it| it.strip_prefix(name)?.strip_prefix(':'))
    };
    agent.state == "registered"
        && value("isolation").is_some_and(plane::has_root)
        && value(allotment_proto::pools::EPHEMERAL).is_none()
}

fn member_on(agent: &AgentView, number: u32, is_founder: bool) -> PlaneMember {
    let address = agent.url.trim_start_matches("http://");
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    PlaneMember {
        number,
        agent: agent.id.clone(),
        hostname: agent.hostname.clone(),
        host: host.to_owned(),
        is_founder,
    }
}

/// The plane's nodes with their agents' current addresses. Empty if all have left the cluster.
pub(super) fn current(agents: &[AgentView], before: Option<&Plane>) -> Vec<PlaneMember> {
    let (mut nodes, mut has_any) = (before.map(Plane::nodes).unwrap_or_default(), false);
    for node in &mut nodes {
        if let Some(agent) = agents.iter().find(|agent| agent.id == node.agent) {
            *node = member_on(agent, node.number, node.is_founder);
            has_any = true;
        }
    }
    if has_any { nodes } else { Vec::new() }
}

/// One or three nodes, ordered by their numbers. The control plane stays on its `current` nodes
/// unless `named` lists others. New nodes get the numbers after `last_number`.
pub(super) fn choose(
    agents: &[AgentView],
    named: Option<&str>,
    (current, mut last_number): (&[PlaneMember], u32),
    local_hostname: &str,
) -> Result<Vec<PlaneMember>, NodeChoiceError> {
    let suited = || agents.iter().filter(|agent| is_suited(agent));
    let names: Vec<&str> = match named {
        Some(named) => named.split(',').map(str::trim).collect(),
        None if !current.is_empty() => return Ok(current.to_vec()),
        None => {
            let agent = suited().min_by_key(|agent| agent.hostname != local_hostname);
            vec![agent.ok_or(NodeChoiceError::NoAgent)?.id.as_str()]
        }
    };
    if ![1, 3].contains(&names.len()) {
        return Err(NodeChoiceError::Count { n: names.len() });
    }
    let mut chosen = Vec::new();
    for &name in &names {
        let agent = suited().find(|it| it.id == name || it.hostname == name);
        let kept = current
            .iter()
            .find(|it| it.agent == name || it.hostname == name);
        // A reinstalled machine has its old name, and a new agent without the data.
        let is_reinstalled = |node: &PlaneMember| {
            current.len() > 1 && agent.is_some() && suited().all(|it| it.id != node.agent)
        };
        chosen.push(match (kept, agent) {
            (Some(kept), _) if !is_reinstalled(kept) => kept.clone(),
            (_, Some(agent)) if current.is_empty() && names.len() == 1 => member_on(agent, 1, true),
            (_, Some(agent)) => {
                last_number += 1;
                member_on(agent, last_number, current.is_empty())
            }
            (_, None) => {
                let name = name.to_owned();
                return Err(NodeChoiceError::Unsuitable { name });
            }
        });
    }
    chosen.sort_by_key(|node| node.number);
    check_hosts(&chosen)?;
    check_change(agents, current, &chosen)?;
    Ok(chosen)
}

fn check_hosts(chosen: &[PlaneMember]) -> Result<(), NodeChoiceError> {
    for (at, first) in chosen.iter().enumerate() {
        for second in &chosen[at + 1..] {
            if first.agent == second.agent {
                let node = first.hostname.clone();
                return Err(NodeChoiceError::Repeated { node });
            }
            if first.host == second.host || first.hostname == second.hostname {
                return Err(NodeChoiceError::SameHost {
                    first: first.agent.clone(),
                    second: second.agent.clone(),
                    host: first.host.clone(),
                });
            }
        }
    }
    match chosen.iter().find(|it| it.is_loopback()) {
        Some(node) if chosen.len() > 1 => Err(NodeChoiceError::Loopback {
            node: node.hostname.clone(),
            host: node.host.clone(),
        }),
        _ => Ok(()),
    }
}

/// A change needs running nodes that keep the data meanwhile.
fn check_change(
    agents: &[AgentView],
    current: &[PlaneMember],
    chosen: &[PlaneMember],
) -> Result<(), NodeChoiceError> {
    if current.is_empty() || current == chosen {
        return Ok(());
    }
    let n_kept = current.len().min(chosen.len()) / 2 + 1;
    if chosen.iter().filter(|it| current.contains(it)).count() < n_kept {
        let nodes = names(current);
        return Err(match (current, chosen) {
            ([_], [_]) => NodeChoiceError::Move { node: nodes },
            _ => NodeChoiceError::TooFewKept { nodes, n_kept },
        });
    }
    match chosen.iter().find(|node| !is_up(agents, &node.agent)) {
        Some(node) => Err(NodeChoiceError::Down {
            node: node.hostname.clone(),
        }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plane::member::tests::{replicated, single};

    fn agent(host: &str) -> AgentView {
        AgentView {
            id: format!("A-{host}"),
            hostname: host.to_owned(),
            url: format!("http://{host}:5051"),
            state: "registered".to_owned(),
            attributes: vec!["isolation:namespaces".to_owned()],
            ..AgentView::default()
        }
    }

    fn agents() -> Vec<AgentView> {
        ["one", "two", "three", "four", "five"].map(agent).into()
    }

    fn three() -> Plane {
        replicated(&[(1, "one"), (2, "two"), (3, "three")])
    }

    /// The chosen nodes as `NUMBER:AGENT`.
    fn chosen(
        agents: &[AgentView],
        before: Option<&Plane>,
        named: Option<&str>,
    ) -> Result<String, NodeChoiceError> {
        let last_number = before.map_or(0, Plane::last_number);
        let nodes = choose(
            agents,
            named,
            (&current(agents, before), last_number),
            "two",
        )?;
        let nodes = nodes.iter().map(|it| format!("{}:{}", it.number, it.agent));
        Ok(nodes.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn nodes_are_founded_kept_added_replaced_and_removed() {
        let (single, three) = (single(), three());
        for (before, named, expected) in [
            (None, None, "1:A-two"),
            (None, Some("one, two,A-five"), "1:A-one 2:A-two 3:A-five"),
            (Some(&single), None, "1:A-one"),
            (
                Some(&single),
                Some("two,one,five"),
                "1:A-one 2:A-two 3:A-five",
            ),
            (Some(&three), None, "1:A-one 2:A-two 3:A-three"),
            (
                Some(&three),
                Some("four,two,three"),
                "2:A-two 3:A-three 4:A-four",
            ),
            (Some(&three), Some("three"), "3:A-three"),
        ] {
            assert_eq!(chosen(&agents(), before, named).unwrap(), expected);
        }
    }

    #[test]
    fn a_node_that_is_down_stays_until_it_is_replaced() {
        let (mut agents, three) = (agents(), three());
        agents[1].state = "unreachable".to_owned();
        let (before, same) = (Some(&three), Some("one,two,three"));
        let unchanged = chosen(&agents, before, same).unwrap();
        assert_eq!(unchanged, "1:A-one 2:A-two 3:A-three");
        let node = "two".to_owned();
        assert_eq!(
            chosen(&agents, before, Some("one,two,four")),
            Err(NodeChoiceError::Down { node })
        );
        agents.push(AgentView {
            id: "B-two".to_owned(),
            ..agent("two")
        });
        let reinstalled = chosen(&agents, before, same).unwrap();
        assert_eq!(reinstalled, "1:A-one 3:A-three 4:B-two");
    }

    #[test]
    fn bad_choices_are_rejected() {
        use NodeChoiceError as E;
        let mut agents = agents();
        agents.extend([agent("127.0.0.1"), agent("twin")]);
        agents[6].url = "http://one:5052".to_owned();
        let error = |before, named| chosen(&agents, before, Some(named)).unwrap_err();
        let (single, three) = (single(), three());
        assert_eq!(error(None, "one,two"), E::Count { n: 2 });
        assert!(matches!(error(None, "one,two,A-one"), E::Repeated { .. }));
        assert!(matches!(error(None, "one,two,six"), E::Unsuitable { .. }));
        assert!(matches!(error(None, "one,two,twin"), E::SameHost { .. }));
        assert!(matches!(
            error(None, "one,two,127.0.0.1"),
            E::Loopback { .. }
        ));
        assert!(matches!(error(Some(&single), "two"), E::Move { .. }));
        for (before, named, n) in [
            (&single, "two,three,four", 1),
            (&three, "one,four,five", 2),
            (&three, "four", 1),
        ] {
            let error = error(Some(before), named);
            assert!(matches!(error, E::TooFewKept { n_kept, .. } if n_kept == n));
        }
    }
}
