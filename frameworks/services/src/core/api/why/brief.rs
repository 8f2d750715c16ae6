//! A short explanation for lists: one sentence for the cause, and one for the next step.

use allotment_types::{Fixed, ResourceName, ResourceValue};

use super::{AgentCapacity, PlacementShortfall};
use crate::core::app::AppDefinition;
use crate::core::constraint::{ConstraintOperator, PeerInstances};

/// The maximum length of a headline in characters: one line in the web UI.
const HEADLINE_LEN_MAX: usize = 120;

/// A cause and the recommended next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::core) struct BriefExplanation {
    pub(in crate::core) headline: String,
    pub(in crate::core) next: String,
}

impl BriefExplanation {
    pub(in crate::core) fn new(headline: impl AsRef<str>, next: impl AsRef<str>) -> Self {
        let mut headline = sentence(headline.as_ref());
        if headline.chars().count() > HEADLINE_LEN_MAX {
            headline = headline
                .chars()
                .take(HEADLINE_LEN_MAX - 1)
                .chain(['…'])
                .collect();
        }
        Self {
            headline,
            next: sentence(next.as_ref()),
        }
    }

    /// No obstacle is known.
    pub(super) fn awaits_offer() -> Self {
        Self::new("waiting for an offer", "wait a moment")
    }

    /// No agent is large enough. The shortfall is that of the nearest agent.
    pub(super) fn too_large(shortfall: &PlacementShortfall, next: &str) -> Self {
        let (requested, available) = shortfall.amounts();
        if shortfall.lacks_only_ports() {
            return Self::new(format!("requests {requested}, which no agent has"), next);
        }
        Self::new(
            format!("requests {requested}; the largest agent has {available}"),
            next,
        )
    }

    /// No agent has room now.
    pub(super) fn no_room(shortfall: &PlacementShortfall, next: &str) -> Self {
        let (requested, available) = shortfall.amounts();
        let headline = match &shortfall.constraint {
            Some(reason) if shortfall.shortfalls.is_empty() => {
                format!("no agent can take another instance: {reason}")
            }
            _ if shortfall.lacks_only_ports() => {
                format!("requests {requested}, in use on every agent that has room")
            }
            _ => format!("requests {requested}; the agent with the most room has {available} free"),
        };
        Self::new(headline, next)
    }

    /// No agent satisfies the constraints.
    pub(super) fn unsuited(app: &AppDefinition, capacities: &[&AgentCapacity]) -> Self {
        let no_peers = PeerInstances::default();
        let unmet = app.constraints.iter().find(|c| {
            capacities
                .iter()
                .all(|capacity| c.evaluate(&capacity.attributes, &no_peers).is_err())
        });
        let headline = match unmet.map(|c| (c, c.operator, &c.value)) {
            Some((
                c,
                ConstraintOperator::Is | ConstraintOperator::Cluster | ConstraintOperator::Like,
                Some(value),
            )) => {
                let field = c.field.trim_start_matches('@');
                format!("requires {field} {value}, which no agent has")
            }
            Some((c, ..)) => format!("requires {}, which no agent satisfies", c.parts().join(" ")),
            None => "no agent satisfies all of its constraints at once".to_owned(),
        };
        Self::new(
            headline,
            "change the constraint, or add an agent that satisfies it",
        )
    }
}

impl PlacementShortfall {
    /// The requested and the available amounts of the missing resources.
    fn amounts(&self) -> (String, String) {
        let none = ResourceValue::Scalar(Fixed::ZERO);
        let (requested, available): (Vec<_>, Vec<_>) = self
            .shortfalls
            .iter()
            .map(|s| {
                (
                    amount(&s.name, &s.asked),
                    amount(&s.name, s.held.as_ref().unwrap_or(&none)),
                )
            })
            .unzip();
        (requested.join(" and "), available.join(" and "))
    }
}

fn amount(name: &ResourceName, amount: &ResourceValue) -> String {
    let n = match amount {
        ResourceValue::Scalar(n) => *n,
        ResourceValue::Ranges(ports) if ports.count() == 1 => {
            return format!("port {}", ports.numbers().next().unwrap_or(0));
        }
        other => return format!("ports {other}"),
    };
    let plural = if n == Fixed::units(1) { "" } else { "s" };
    match name.as_str() {
        "cpus" => format!("{n} core{plural}"),
        "gpus" => format!("{n} GPU{plural}"),
        "mem" => size(n),
        "disk" => format!("{} of disk", size(n)),
        _ => format!("{n} port{plural}"),
    }
}

fn size(mib: Fixed) -> String {
    if mib.whole() < 1024 {
        return format!("{mib} MiB");
    }
    format!("{} GiB", (mib.as_f64() * 10.0 / 1024.0).floor() / 10.0)
}

/// Formats one line that begins with a capital and ends with a full stop.
fn sentence(text: &str) -> String {
    let line = text.lines().next().unwrap_or_default();
    let mut rest = line.trim_end_matches('.').chars();
    let first = rest.next().map(|c| c.to_ascii_uppercase());
    first.into_iter().chain(rest).chain(['.']).collect()
}
