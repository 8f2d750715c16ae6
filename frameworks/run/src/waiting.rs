//! Explains why a task is still waiting: its request, and what the closest matching agent is
//! missing.

use allotment_framework_sdk::demand::RunTime;
use allotment_operator::view;
use allotment_proto::allot::AgentView;
use allotment_types::{ResourceName, Resources};

use super::ports::{self, PublishedRunPort};

/// Explains in one sentence why `requested` is not yet offered, given the master's view of the
/// agents.
pub(crate) fn explain(
    requested: &Resources,
    wanted: &[PublishedRunPort],
    agents: &[AgentView],
) -> String {
    let headline = format!("waiting for an offer of {}", amounts(requested));
    let offered = agents.iter().filter(|agent| is_offered(agent));
    if offered.clone().next().is_some()
        && let Some(port_deficit) = ports::explain_missing_ports(wanted, offered)
    {
        return format!("{headline}: {port_deficit}");
    }
    let ranked = agents
        .iter()
        .filter(|agent| is_offered(agent))
        .min_by(|a, b| {
            let (a, b) = (deficits(requested, a), deficits(requested, b));
            score(&a).total_cmp(&score(&b))
        });
    let Some(nearest) = ranked else {
        return match agents.len() {
            0 => format!("{headline}: the cluster has no agents; start one with `allot agent`"),
            n => {
                let has_room = |agent: &&AgentView| deficits(requested, agent).is_empty();
                let registered = agents.iter().filter(|agent| agent.state == REGISTERED);
                match registered.clone().find(has_room) {
                    Some(AgentView {
                        hostname,
                        reason: Some(reason),
                        ..
                    }) => {
                        format!("{headline}: agent {hostname} is not offered: {reason}")
                    }
                    Some(agent) => format!(
                        "{headline}: agent {} has room but is {}; `allot node activate {}` resumes \
                         its offers",
                        agent.hostname,
                        agent.activity(),
                        agent.id
                    ),
                    None => format!(
                        "{headline}: none of the {n} agents is connected and active; see `allot node \
                         list`"
                    ),
                }
            }
        };
    };
    let agent_label = format!("{} ({})", nearest.hostname, nearest.id);
    let lacking = deficits(requested, nearest);
    if lacking.is_empty() {
        return format!(
            "{headline}: agent {agent_label} has room, so an offer should arrive shortly, unless another \
             framework holds it or has priority"
        );
    }
    let fits_empty = |agent: &AgentView| {
        requested
            .scalars()
            .all(|(name, amount)| view::scalar(&agent.total, name.as_str()) >= amount.as_f64())
    };
    let descriptions: Vec<_> = lacking
        .iter()
        .map(|port_deficit| {
            format!(
                "{} (free {} of {})",
                amount(&port_deficit.name, port_deficit.missing),
                amount(&port_deficit.name, port_deficit.free),
                amount(
                    &port_deficit.name,
                    view::scalar(&nearest.total, port_deficit.name.as_str())
                )
            )
        })
        .collect();
    let port_deficit = format!(
        "the closest match, agent {agent_label}, lacks {}",
        descriptions.join(" and ")
    );
    if agents.iter().any(fits_empty) {
        format!("{headline}: {port_deficit}")
    } else {
        format!(
            "{headline}: no agent is that large, so it will never fit; {port_deficit}; request less"
        )
    }
}

/// The sentence for a task whose declared run time outlasts every agent.
pub(crate) fn outlasts(
    requested: &Resources,
    run_time: RunTime,
    agents: &[AgentView],
) -> Option<String> {
    let RunTime::AtMost(time) = run_time else {
        return None;
    };
    // These times have one format, so they compare as text.
    let needed = (allotment_framework_sdk::runtime::now() + time).utc();
    let leaves_before = |agent: &AgentView| {
        let mut attributes = agent.attributes.iter().filter_map(|it| it.split_once(':'));
        attributes.any(|(name, at)| name == allotment_proto::pools::ENDS_AT && *at < *needed)
    };
    (!agents.is_empty() && agents.iter().all(leaves_before)).then(|| {
        format!(
            "waiting for an offer of {}: every agent leaves before its run time has passed; lower \
             --run-time, or add an agent with a longer lifetime",
            amounts(requested)
        )
    })
}

/// Whether any agent could run the task immediately.
pub(crate) fn has_room(requested: &Resources, agents: &[AgentView]) -> bool {
    let mut offered = agents.iter().filter(|agent| is_offered(agent));
    offered.any(|agent| deficits(requested, agent).is_empty())
}

const REGISTERED: &str = "registered";

/// Whether the master offers this agent's resources.
fn is_offered(agent: &AgentView) -> bool {
    let is_inactive = matches!(agent.activity(), "draining" | "drained" | "deactivated");
    let is_full = agent
        .host
        .as_ref()
        .is_some_and(|host| host.disk_full.is_some());
    agent.state == REGISTERED && !is_inactive && !is_full
}

struct ResourceDeficit {
    name: ResourceName,
    missing: f64,
    free: f64,
    /// The fraction of the request that is missing.
    fraction: f64,
}

fn deficits(requested: &Resources, agent: &AgentView) -> Vec<ResourceDeficit> {
    requested
        .scalars()
        .filter_map(|(name, amount)| {
            // Offered resources count as free, including those offered to this task: they return
            // unless accepted.
            let free = [&agent.free, &agent.offered]
                .map(|part| view::scalar(part, name.as_str()))
                .iter()
                .fold(0.0, |all, part| all + part);
            let missing = amount.as_f64() - free;
            (missing > 0.0).then(|| ResourceDeficit {
                name: name.clone(),
                missing,
                free,
                fraction: missing / amount.as_f64(),
            })
        })
        .collect()
}

fn score(deficits: &[ResourceDeficit]) -> f64 {
    deficits.iter().map(|deficit| deficit.fraction).sum()
}

pub(crate) fn amounts(resources: &Resources) -> String {
    let parts: Vec<_> = resources
        .scalars()
        .map(|(name, value)| amount(name, value.as_f64()))
        .collect();
    parts.join(" and ")
}

/// `cpus 1.5`, `mem 64 MiB`.
fn amount(name: &ResourceName, value: f64) -> String {
    let value = match name.as_str() {
        "mem" | "disk" => view::mib(value),
        _ => view::format_decimal(value),
    };
    format!("{name} {value}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use allotment_proto::convert::resources_view;

    fn agent(name: &str, total: &str, free: &str) -> AgentView {
        AgentView {
            id: format!("id-{name}"),
            hostname: name.to_owned(),
            state: "registered".to_owned(),
            total: resources_view(&total.parse().unwrap()),
            free: resources_view(&free.parse().unwrap()),
            ..AgentView::default()
        }
    }

    fn explanation(agents: &[AgentView]) -> String {
        explain(&"cpus:4; mem:64".parse().unwrap(), &[], agents)
    }

    #[test]
    fn an_empty_cluster_says_how_to_get_an_agent() {
        assert_eq!(
            explanation(&[]),
            "waiting for an offer of cpus 4 and mem 64 MiB: the cluster has no agents; start one \
             with `allot agent`"
        );
    }

    #[test]
    fn an_inactive_agent_has_no_room() {
        let mut drained = agent("big", "cpus:8; mem:1024", "cpus:8; mem:1024");
        drained.activity = Some("drained".to_owned());
        let requested = "cpus:4; mem:64".parse().unwrap();
        assert!(!has_room(&requested, &[drained.clone()]));
        let text = explanation(&[drained.clone()]);
        assert!(text.ends_with("is drained; `allot node activate id-big` resumes its offers"));
        let small = agent("small", "cpus:5; mem:1024", "cpus:1; mem:1024");
        assert!(explanation(&[drained, small]).contains("closest match, agent small"));
    }

    #[test]
    fn the_nearest_agent_and_what_it_lacks_are_named() {
        let far = agent("far", "cpus:8; mem:1024", "cpus:0; mem:0");
        let near = agent("near", "cpus:8; mem:1024", "cpus:3.5; mem:1024");
        assert_eq!(
            explanation(&[far, near]),
            "waiting for an offer of cpus 4 and mem 64 MiB: the closest match, agent near \
             (id-near), lacks cpus 0.5 (free cpus 3.5 of cpus 8)"
        );
    }

    #[test]
    fn never_fitting_is_told_apart_from_not_fitting_now() {
        let small = agent("small", "cpus:2; mem:1024", "cpus:2; mem:1024");
        let text = explanation(&[small]);
        assert!(
            text.contains("will never fit") && text.contains("lacks cpus 2"),
            "{text}"
        );
    }

    #[test]
    fn offered_resources_count_as_free() {
        let mut small = agent("small", "cpus:6; mem:32", "cpus:0; mem:0");
        small.offered = resources_view(&"cpus:6; mem:32".parse().unwrap());
        let text = explanation(&[small]);
        assert!(
            text.contains("lacks mem 32 MiB (free mem 32 MiB of mem 32 MiB); request less"),
            "{text}"
        );
    }

    #[test]
    fn free_resources_not_yet_offered_are_reported() {
        let roomy = agent("roomy", "cpus:8; mem:1024", "cpus:8; mem:1024");
        assert!(explanation(&[roomy]).contains("roomy (id-roomy) has room"));
    }
}
