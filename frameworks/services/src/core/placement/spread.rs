//! GROUP_BY: instances spread evenly over the values of a field.
//!
//! Only values count that could take one more instance. A rack that is full, drained, gone or
//! excluded by another constraint would else hold up the app for ever, because it stays the
//! emptiest.
//!
//! What offers do not tell is learned by waiting: whoever could take an instance offers it soon
//! after REVIVE, which takes away all filters ([`Revivals`]).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use allotment_types::Timestamp;

use crate::core::app::App;
use crate::core::constraint::{Constraint, ConstraintViolation, Operator, Place};
use crate::core::id::InstanceId;
use crate::core::instance::Instance;

/// How long an agent may take to offer what it has free. The master offers at once; other
/// frameworks hold an offer for moments, and one that holds it longer is as good as a full agent.
pub const PATIENCE: Duration = Duration::from_secs(3);

/// How full the emptiest value of each GROUP_BY field is.
#[derive(Debug, Clone, Default)]
pub struct Spread(BTreeMap<String, Level>);

#[derive(Debug, Clone)]
struct Level {
    /// The fewest instances on a value that could take one more, and that value.
    least: (u32, Option<String>),
    /// As many values as the constraint asks for are in use, so that no other may join them.
    closed: Option<u32>,
}

impl Spread {
    /// The levels for an app that has instances at `placed` and could have one more at any of
    /// `rivals`. Earlier constraints count more: a later one only chooses among the places that
    /// they leave. `more_may_come`: there may be values that nothing is known of yet.
    pub fn new<'a>(
        constraints: &[Constraint],
        placed: &[&Place],
        mut rivals: Vec<&'a Place>,
        more_may_come: bool,
    ) -> Self {
        let mut levels = BTreeMap::new();
        for constraint in constraints.iter().filter(|c| c.is_spread()) {
            let field = constraint.field.as_str();
            let groups = groups(placed, field);
            let here = |place: &'a Place| {
                let value = place.get(field)?;
                Some((value, groups.get(value).copied().unwrap_or(0)))
            };
            let mut values: BTreeMap<&str, u32> = rivals.iter().filter_map(|p| here(p)).collect();
            let wanted = constraint.number().filter(|n| *n > 0);
            let n_used = values.values().filter(|n| **n > 0).count();
            let closed = wanted.filter(|n| n_used >= as_usize(*n));
            if closed.is_some() {
                values.retain(|_, n| *n > 0);
            }
            let unheard = more_may_come && wanted.is_some_and(|n| values.len() < as_usize(n));
            let emptiest = values.iter().min_by_key(|(_, n)| **n);
            let least = match emptiest {
                Some((value, n)) if !unheard => (*n, Some((*value).to_owned())),
                _ => (0, None),
            };
            rivals.retain(|place| here(place).is_some_and(|(_, n)| n <= least.0));
            levels.insert(field.to_owned(), Level { least, closed });
        }
        Self(levels)
    }

    /// Judges one more instance on `value` of `field`, which has `here`.
    ///
    /// # Errors
    /// What stands against it, in words.
    pub fn judge<'a>(
        &'a self,
        field: &'a str,
        value: &'a str,
        here: u32,
    ) -> Result<(), ConstraintViolation<'a>> {
        let Some(Level { least, closed }) = self.0.get(field) else {
            return Ok(());
        };
        if let Some(wanted) = closed
            && here == 0
        {
            return Err(ConstraintViolation::SpreadComplete {
                field,
                wanted: *wanted,
            });
        }
        if here <= least.0 {
            return Ok(());
        }
        Err(match &least.1 {
            Some(other) => ConstraintViolation::EmptierValue {
                field,
                value,
                n_instances: here,
                other,
                n_on_other: least.0,
            },
            None => ConstraintViolation::ExpectedValues {
                field,
                value,
                n_instances: here,
            },
        })
    }
}

fn as_usize(n: u32) -> usize {
    usize::try_from(n).unwrap_or(usize::MAX)
}

/// How many of `placed` each value of `field` has.
pub fn groups<'a>(placed: &[&'a Place], field: &str) -> BTreeMap<&'a str, u32> {
    let mut groups = BTreeMap::new();
    for value in placed.iter().filter_map(|place| place.get(field)) {
        *groups.entry(value).or_insert(0) += 1;
    }
    groups
}

/// The first `count` instances of an app to give up, so that what stays is spread evenly: waiting
/// and unreachable ones first, then those on the fullest values, then in the order of `kill_key`.
pub fn surplus(spec: &App, mut instances: Vec<&Instance>, count: usize) -> Vec<InstanceId> {
    if count == 0 {
        return Vec::new();
    }
    instances.sort_by_cached_key(|i| Reverse(i.kill_key(spec.kill_selection)));
    let fields: Vec<&str> = spec
        .constraints
        .iter()
        .filter(|c| c.operator == Operator::GroupBy)
        .map(|c| c.field.as_str())
        .collect();
    // The longest kept comes first, and is the first of its value. Whoever has more before it on
    // its value goes earlier: that takes from the fullest values until they are level.
    let mut before: BTreeMap<(&str, &str), u32> = BTreeMap::new();
    let mut keyed = Vec::with_capacity(instances.len());
    for (kept, instance) in instances.into_iter().enumerate() {
        let place = instance.task.as_ref().map(|task| &task.place);
        let mut ranks = Vec::with_capacity(fields.len());
        for field in &fields {
            let value = place.and_then(|place| place.get(field)).unwrap_or_default();
            let rank = before.entry((field, value)).or_insert(0);
            ranks.push(Reverse(*rank));
            *rank += 1;
        }
        keyed.push((instance.does_something(), ranks, Reverse(kept), instance));
    }
    keyed.sort_by(|a, b| (a.0, &a.1, a.2).cmp(&(b.0, &b.1, b.2)));
    let first = keyed.into_iter().take(count);
    first
        .map(|(_, _, _, instance)| instance.id.clone())
        .collect()
}

/// When agents were last asked for everything they have.
#[derive(Debug, Clone, Copy, Default)]
pub struct Revivals {
    /// The one before the latest, when it is the same wait.
    previous: Option<Timestamp>,
    latest: Timestamp,
}

impl Revivals {
    /// REVIVE is said; `anew` after a time in which no offers were wanted.
    pub fn on_revive(&mut self, now: Timestamp, anew: bool) {
        if anew {
            *self = Self {
                previous: None,
                latest: now,
            };
        } else if now >= self.latest + PATIENCE {
            *self = Self {
                previous: Some(self.latest),
                latest: now,
            };
        }
    }

    /// Since when an agent that could take an instance must have offered something; `None` while
    /// it is too early to tell.
    pub fn horizon(&self, now: Timestamp) -> Option<Timestamp> {
        if now >= self.latest + PATIENCE {
            Some(self.latest)
        } else {
            self.previous
        }
    }

    /// Whether what was offered at `at` still tells what an agent has.
    pub fn is_fresh(&self, now: Timestamp, at: Timestamp) -> bool {
        at >= self.horizon(now).unwrap_or(self.latest)
    }

    /// When to ask again.
    pub fn next(&self, now: Timestamp) -> Timestamp {
        let due = self.latest + PATIENCE;
        if due > now { due } else { now + PATIENCE }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(text: &str) -> Place {
        let mut words = text.split(' ');
        let host = words.next().unwrap_or_default();
        Place::from_texts(host, &words.map(str::to_owned).collect::<Vec<_>>())
    }

    fn group_by(field: &str, value: Option<&str>) -> Constraint {
        let parts = [Some(field), Some("GROUP_BY"), value];
        let parts: Vec<String> = parts.into_iter().flatten().map(str::to_owned).collect();
        Constraint::new(&parts).unwrap()
    }

    /// The rivals that are taken, by host.
    fn taken<'a>(
        constraints: &[Constraint],
        placed: &[&str],
        rivals: &[&'a str],
        more_may_come: bool,
    ) -> Vec<&'a str> {
        let placed: Vec<Place> = placed.iter().map(|p| place(p)).collect();
        let placed: Vec<&Place> = placed.iter().collect();
        let could: Vec<Place> = rivals.iter().map(|p| place(p)).collect();
        let spread = Spread::new(constraints, &placed, could.iter().collect(), more_may_come);
        let fits = |at: &Place| {
            constraints.iter().all(|c| {
                let value = at.get(&c.field).unwrap();
                let here = groups(&placed, &c.field).get(value).copied().unwrap_or(0);
                spread.judge(&c.field, value, here).is_ok()
            })
        };
        let named = rivals.iter().zip(&could).filter(|(_, at)| fits(at));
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
        // Rack 3 is full: it is no rival, and rack 2 is next.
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
    fn values_that_nobody_heard_of_yet_are_waited_for() {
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
    fn who_did_not_offer_within_one_round_counts_no_more() {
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
