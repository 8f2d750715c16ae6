//! The pools' decisions as text, for `allot why` and `allot pool show`.

use allotment_framework_sdk::Timestamp;
use allotment_framework_sdk::proto::allot::pool_fit::Verdict;
use allotment_framework_sdk::proto::{allot, convert};

use super::PoolsCore;
use super::machine::PoolMachinePhase;
use super::packing::{Packed, PackingTier, PoolObstacle, Supply};
use super::pool::AgentPool;
use super::view::DemandView;

/// The master's limit is 1,024 bytes.
const NOTE_LEN_MAX: usize = 1000;
/// The most entries that one pool keeps its decisions for.
const DEMAND_MAX: usize = 50;

pub(super) fn counted(n: impl TryInto<u64>, noun: &str) -> String {
    match n.try_into().unwrap_or(u64::MAX) {
        1 => format!("1 {noun}"),
        n => format!("{n} {noun}s"),
    }
}

fn needs(entry: &allot::PoolDemand) -> String {
    let shapes = entry
        .shapes
        .iter()
        .filter(|it| it.missing > 0)
        .map(|shape| {
            let resources = convert::resources_from_wire(&shape.resources).unwrap_or_default();
            format!("{} × [{resources}]", shape.missing)
        });
    shapes.collect::<Vec<_>>().join(" and ")
}

/// Why a machine is requested. Everybody who may view the pool sees this, so it names no role.
pub(super) fn cause(entry: &allot::PoolDemand) -> String {
    format!("for {} of framework {}", needs(entry), entry.framework_name)
}

fn shortened(mut text: String) -> String {
    if text.len() > NOTE_LEN_MAX {
        let end = (0..=NOTE_LEN_MAX).rfind(|at| text.is_char_boundary(*at));
        text.truncate(end.unwrap_or(0));
        text.push('…');
    }
    text
}

impl AgentPool {
    /// Why it cannot add machines.
    fn exhaustion(&self, now: Timestamp) -> String {
        let overdue = self.machines.values().find(|it| self.is_overdue(now, it));
        match (&self.backoff.error, overdue) {
            (Some(error), _) => format!("is failing: {error}"),
            (None, Some(_)) => "is waiting for its queued requests".to_owned(),
            (None, None) => format!("is at its maximum of {}", counted(self.spec().max, "agent")),
        }
    }

    fn obstacle(
        &self,
        now: Timestamp,
        entry: &allot::PoolDemand,
        obstacle: &PoolObstacle,
    ) -> String {
        let spec = self.spec();
        match obstacle {
            PoolObstacle::Unfit(Verdict::Role) => {
                format!("grows only for the roles {}", spec.roles.join(", "))
            }
            PoolObstacle::Unfit(Verdict::Size) => {
                format!("has too small agents [{}]", self.resources())
            }
            PoolObstacle::Unfit(Verdict::Lifetime) => format!(
                "has too short a lifetime: its agents take work of up to {} s, and this needs {} s",
                self.usable_lifetime().unwrap_or_default().as_secs(),
                entry.needs_seconds()
            ),
            PoolObstacle::Unfit(_) if self.record.learned.is_none() => {
                "does not meet its constraints, judging by the controller's host because no agent \
                 of the pool has run yet"
                    .to_owned()
            }
            PoolObstacle::Unfit(_) => "does not meet its constraints".to_owned(),
            PoolObstacle::Unused => {
                "has paused for it, because its framework left an empty agent unused".to_owned()
            }
            PoolObstacle::Oversized(smaller) => format!(
                "is kept for work that does not fit pool {smaller}; --overflow changes that"
            ),
            PoolObstacle::Spread => "may take no more under its placement constraints".to_owned(),
            PoolObstacle::Exhausted => self.exhaustion(now),
            PoolObstacle::Incomplete if entry.includes_headroom() => format!(
                "cannot cover other roles' guarantees as well within its maximum of {}",
                spec.max
            ),
            PoolObstacle::Incomplete => format!(
                "cannot add room for all the tasks that start together; its maximum is {}",
                spec.max
            ),
        }
    }

    /// Describes how the pool grows for a demand entry with tasks planned on `n` pending machines.
    fn growth(&self, n: usize) -> String {
        let mut queued = self
            .machines
            .values()
            .filter(|it| it.phase() == PoolMachinePhase::Queued);
        let detail = match (
            queued.find_map(|it| it.reason.as_ref()),
            &self.backoff.error,
        ) {
            (Some(reason), _) => format!(" (queued at {}: {reason})", self.spec().provider),
            (None, Some(error)) => format!(" (the last attempt failed: {error})"),
            (None, None) if n > 1 && self.record.learned.is_none() => {
                " (one first, as a trial)".to_owned()
            }
            (None, None) => String::new(),
        };
        format!("is starting {} for it{detail}", counted(n, "agent"))
    }
}

impl PoolsCore {
    /// Records what each pool does about an entry, and the summary that the master shows.
    pub(super) fn explain_entry(
        &mut self,
        now: Timestamp,
        entry: &allot::PoolDemand,
        supplies: &[Supply],
        packed: &Packed,
    ) {
        let (mut growing, mut refusing) = (Vec::new(), Vec::new());
        for (at, supply) in supplies.iter().enumerate() {
            let Some(pool) = self.pools.get_mut(&supply.name) else {
                continue;
            };
            let used = packed.used.get(&at).into_iter().flatten();
            let n_coming = used
                .filter(|bin| supply.bins[**bin].tier != PackingTier::Agent)
                .count();
            let (list, decision) = match packed.obstacles.get(&at) {
                _ if n_coming > 0 => (&mut growing, pool.growth(n_coming)),
                Some(obstacle) => (&mut refusing, pool.obstacle(now, entry, obstacle)),
                None => continue,
            };
            let decision = format!("pool {} {decision}", pool.name);
            list.push(decision.clone());
            if pool.demand.len() < DEMAND_MAX {
                pool.demand.push(DemandView {
                    framework: entry.framework_name.clone(),
                    role: entry.role.clone(),
                    key: entry.key.clone(),
                    needs: needs(entry),
                    decision,
                });
            }
        }
        let is_growing = !growing.is_empty();
        let text = if is_growing { growing } else { refusing }.join("; ");
        self.notes
            .extend((!text.is_empty()).then(|| allot::DemandNote {
                framework_id: entry.framework_id.clone(),
                role: entry.role.clone(),
                key: entry.key.clone(),
                text: shortened(text),
                is_growing: Some(is_growing),
            }));
    }
}
