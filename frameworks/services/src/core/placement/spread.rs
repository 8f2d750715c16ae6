//! GROUP_BY: spreads instances evenly over the values of a field.
//!
//! Only values that could take one more instance count. Otherwise a rack that is full, drained,
//! gone or excluded by another constraint would block the app forever, because it stays the
//! emptiest.
//!
//! Agents without a current offer are discovered by waiting: an agent that could take an instance
//! is offered soon after REVIVE, which clears all filters ([`Revivals`]).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use allotment_types::Timestamp;

use crate::core::app::AppDefinition;
use crate::core::constraint::{
    AppConstraint, ConstraintFields, ConstraintOperator, ConstraintViolation,
};
use crate::core::id::InstanceId;
use crate::core::instance::AppInstance;

/// How long to wait for an agent's free resources to be offered.
///
/// The master offers immediately, and other frameworks hold an offer only briefly. An agent whose
/// offer is held for longer is treated as full.
pub const OFFER_WAIT: Duration = Duration::from_secs(3);

/// The instance count of the emptiest value of each GROUP_BY field.
#[derive(Debug, Clone, Default)]
pub struct Spread(BTreeMap<String, SpreadLevel>);

#[derive(Debug, Clone)]
struct SpreadLevel {
    /// The lowest instance count among the values that could take one more.
    n_on_emptiest: u32,
    /// The value with that count. `None` if there is none, or it is not known yet.
    emptiest: Option<String>,
    /// The requested number of values, if that many are already in use and no other may be added.
    closed: Option<u32>,
}

impl Spread {
    /// The levels for an app that has instances at `placed` and could add one at any of
    /// `candidates`.
    ///
    /// Earlier constraints take precedence: a later one only chooses among the agents that they
    /// leave. `more_may_come` means that there may be values that are not known yet.
    pub fn new<'a>(
        constraints: &[AppConstraint],
        placed: &[&ConstraintFields],
        mut candidates: Vec<&'a ConstraintFields>,
        more_may_come: bool,
    ) -> Self {
        let mut levels = BTreeMap::new();
        for constraint in constraints.iter().filter(|c| c.is_spread()) {
            let field = constraint.field.as_str();
            let groups = counts_by_value(placed, field);
            let value_and_count = |agent_fields: &'a ConstraintFields| {
                let value = agent_fields.get(field)?;
                Some((value, groups.get(value).copied().unwrap_or(0)))
            };
            let mut values: BTreeMap<&str, u32> = candidates
                .iter()
                .filter_map(|p| value_and_count(p))
                .collect();
            let wanted = constraint.number().filter(|n| *n > 0);
            let n_used = values.values().filter(|n| **n > 0).count();
            let closed = wanted.filter(|n| n_used >= as_usize(*n));
            if closed.is_some() {
                values.retain(|_, n| *n > 0);
            }
            let awaits_unknown_values =
                more_may_come && wanted.is_some_and(|n| values.len() < as_usize(n));
            let emptiest = values.iter().min_by_key(|(_, n)| **n);
            let (n_on_emptiest, emptiest) = match emptiest {
                Some((value, n)) if !awaits_unknown_values => (*n, Some((*value).to_owned())),
                _ => (0, None),
            };
            candidates.retain(|agent_fields| {
                value_and_count(agent_fields).is_some_and(|(_, n)| n <= n_on_emptiest)
            });
            levels.insert(
                field.to_owned(),
                SpreadLevel {
                    n_on_emptiest,
                    emptiest,
                    closed,
                },
            );
        }
        Self(levels)
    }

    /// Evaluates one more instance on `value` of `field`, which already has `n_on_value` instances.
    ///
    /// # Errors
    /// The reason why the value is rejected.
    pub fn evaluate<'a>(
        &'a self,
        field: &'a str,
        value: &'a str,
        n_on_value: u32,
    ) -> Result<(), ConstraintViolation<'a>> {
        let Some(SpreadLevel {
            n_on_emptiest,
            emptiest,
            closed,
        }) = self.0.get(field)
        else {
            return Ok(());
        };
        if let Some(wanted) = closed
            && n_on_value == 0
        {
            return Err(ConstraintViolation::SpreadComplete {
                field,
                wanted: *wanted,
            });
        }
        if n_on_value <= *n_on_emptiest {
            return Ok(());
        }
        Err(match emptiest {
            Some(other) => ConstraintViolation::EmptierValue {
                field,
                value,
                n_instances: n_on_value,
                other,
                n_on_other: *n_on_emptiest,
            },
            None => ConstraintViolation::ExpectedValues {
                field,
                value,
                n_instances: n_on_value,
            },
        })
    }
}

fn as_usize(n: u32) -> usize {
    usize::try_from(n).unwrap_or(usize::MAX)
}

/// How many of `placed` each value of `field` has.
pub fn counts_by_value<'a>(placed: &[&'a ConstraintFields], field: &str) -> BTreeMap<&'a str, u32> {
    let mut groups = BTreeMap::new();
    for value in placed
        .iter()
        .filter_map(|agent_fields| agent_fields.get(field))
    {
        *groups.entry(value).or_insert(0) += 1;
    }
    groups
}

/// The first `count` instances of an app to stop, so that the rest is spread evenly: waiting and
/// unreachable ones first, then those on the fullest values, then in the order of `kill_key`.
pub fn surplus(
    spec: &AppDefinition,
    mut instances: Vec<&AppInstance>,
    count: usize,
) -> Vec<InstanceId> {
    if count == 0 {
        return Vec::new();
    }
    instances.sort_by_cached_key(|i| Reverse(i.kill_key(spec.kill_selection)));
    let fields: Vec<&str> = spec
        .constraints
        .iter()
        .filter(|c| c.operator == ConstraintOperator::GroupBy)
        .map(|c| c.field.as_str())
        .collect();
    // Rank each instance within its value, starting with the one to keep longest. Higher ranks are
    // stopped first, which takes from the fullest values until all are level.
    let mut counts: BTreeMap<(&str, &str), u32> = BTreeMap::new();
    let mut keyed = Vec::with_capacity(instances.len());
    for (position, instance) in instances.into_iter().enumerate() {
        let agent_fields = instance.task.as_ref().map(|task| &task.agent_fields);
        let mut ranks = Vec::with_capacity(fields.len());
        for field in &fields {
            let value = agent_fields
                .and_then(|agent_fields| agent_fields.get(field))
                .unwrap_or_default();
            let rank = counts.entry((field, value)).or_insert(0);
            ranks.push(Reverse(*rank));
            *rank += 1;
        }
        keyed.push((
            instance.is_launched_and_reachable(),
            ranks,
            Reverse(position),
            instance,
        ));
    }
    keyed.sort_by(|a, b| (a.0, &a.1, a.2).cmp(&(b.0, &b.1, b.2)));
    let first = keyed.into_iter().take(count);
    first
        .map(|(_, _, _, instance)| instance.id.clone())
        .collect()
}

/// The times of the latest REVIVE calls.
#[derive(Debug, Clone, Copy, Default)]
pub struct Revivals {
    /// The revival before the latest, if it belongs to the same wait.
    previous: Option<Timestamp>,
    latest: Timestamp,
}

impl Revivals {
    /// Records a REVIVE. `was_suppressed` means that offers were suppressed before it.
    pub fn on_revive(&mut self, now: Timestamp, was_suppressed: bool) {
        if was_suppressed {
            *self = Self {
                previous: None,
                latest: now,
            };
        } else if now >= self.latest + OFFER_WAIT {
            *self = Self {
                previous: Some(self.latest),
                latest: now,
            };
        }
    }

    /// The time since which any agent that could take an instance must have been offered. `None`
    /// while it is too early to tell.
    pub fn horizon(&self, now: Timestamp) -> Option<Timestamp> {
        if now >= self.latest + OFFER_WAIT {
            Some(self.latest)
        } else {
            self.previous
        }
    }

    /// Whether an offer from time `at` still reflects the agent's free resources.
    pub fn is_fresh(&self, now: Timestamp, at: Timestamp) -> bool {
        at >= self.horizon(now).unwrap_or(self.latest)
    }

    /// When to revive again.
    pub fn next(&self, now: Timestamp) -> Timestamp {
        let due = self.latest + OFFER_WAIT;
        if due > now { due } else { now + OFFER_WAIT }
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{OFFER_WAIT as PATIENCE, counts_by_value as groups};

#[cfg(test)]
mod tests {
    use super::*;

    fn place(text: &str) -> ConstraintFields {
        let mut words = text.split(' ');
        let host = words.next().unwrap_or_default();
        ConstraintFields::from_texts(host, &words.map(str::to_owned).collect::<Vec<_>>())
    }

    fn group_by(field: &str, value: Option<&str>) -> AppConstraint {
        let parts = [Some(field), Some("GROUP_BY"), value];
        let parts: Vec<String> = parts.into_iter().flatten().map(str::to_owned).collect();
        AppConstraint::new(&parts).unwrap()
    }

    /// The hosts of the candidates that are accepted.
    fn taken<'a>(
        constraints: &[AppConstraint],
        placed: &[&str],
        candidates: &[&'a str],
        more_may_come: bool,
    ) -> Vec<&'a str> {
        let placed: Vec<ConstraintFields> = placed.iter().map(|p| place(p)).collect();
        let placed: Vec<&ConstraintFields> = placed.iter().collect();
        let could: Vec<ConstraintFields> = candidates.iter().map(|p| place(p)).collect();
        let spread = Spread::new(constraints, &placed, could.iter().collect(), more_may_come);
        let fits = |at: &ConstraintFields| {
            constraints.iter().all(|c| {
                let value = at.get(&c.field).unwrap();
                let here = counts_by_value(&placed, &c.field)
                    .get(value)
                    .copied()
                    .unwrap_or(0);
                spread.evaluate(&c.field, value, here).is_ok()
            })
        };
        let named = candidates.iter().zip(&could).filter(|(_, at)| fits(at));
        named
            .map(|(text, _)| text.split(' ').next().unwrap_or_default())
            .collect()
    }

    #[test]
    fn the_emptiest_value_that_could_take_one_more_is_next() {
        let racks = [group_by("rack", None)];
        let placed = ["a rack:1", "a rack:1", "b rack:2"];
        let all = ["a rack:1", "b rack:2", "c rack:3"];
        assert_eq!(taken(&racks, &placed, &all, false), ["c"]);
        // Rack 3 is full and therefore no candidate, so rack 2 is next.
        assert_eq!(taken(&racks, &placed, &all[..2], false), ["b"]);
        assert_eq!(taken(&racks, &placed, &all[..1], false), ["a"]);
    }

    #[test]
    fn no_more_values_are_used_than_asked_unless_one_of_them_cannot_be() {
        let racks = [group_by("rack", Some("2"))];
        let placed = ["a rack:1", "b rack:2"];
        let all = ["a rack:1", "b rack:2", "c rack:3"];
        assert_eq!(taken(&racks, &placed, &all, false), ["a", "b"]);
        assert_eq!(taken(&racks, &placed, &all[1..], false), ["c"]);
    }

    #[test]
    fn unknown_values_are_waited_for() {
        let racks = [group_by("rack", Some("2"))];
        assert_eq!(taken(&racks, &[], &["a rack:1"], true), ["a"]);
        let one = ["a rack:1"];
        assert!(taken(&racks, &one, &one, true).is_empty());
        assert_eq!(taken(&racks, &one, &one, false), ["a"]);
    }

    #[test]
    fn a_later_constraint_chooses_among_what_the_earlier_leave() {
        let both = [group_by("rack", None), group_by("hostname", None)];
        let placed = ["a rack:1", "a rack:1", "b rack:1", "c rack:2", "c rack:2"];
        // Rack 2 is next, though host b has the fewest.
        let all = ["a rack:1", "b rack:1", "c rack:2"];
        assert_eq!(taken(&both, &placed, &all, false), ["c"]);
    }

    #[test]
    fn an_agent_without_an_offer_for_one_round_is_ignored() {
        let at = Timestamp::from_secs;
        let mut revivals = Revivals::default();
        revivals.on_revive(at(100), true);
        assert_eq!(revivals.horizon(at(101)), None);
        assert!(revivals.is_fresh(at(101), at(100)) && !revivals.is_fresh(at(101), at(99)));
        revivals.on_revive(at(101), false);
        assert_eq!(revivals.next(at(101)), at(103));
        assert_eq!(revivals.horizon(at(103)), Some(at(100)));
        revivals.on_revive(at(103), false);
        assert_eq!(revivals.horizon(at(104)), Some(at(100)));
        assert_eq!(revivals.horizon(at(106)), Some(at(103)));
    }
}
