//! A bin-packing module. It serves demands first, oldest first, each on the agent where it leaves
//! the least free. Then it serves the least recently served client.
//!
//! Shares are ignored. Guarantees, limits, reservations, filters and constraints apply as described
//! in `docs/design/allocation.md`. No client starves: a demand only gets older, and a framework
//! without one moves to the front as others are served.

use std::cmp::Ordering;

use crate::Settings;
use crate::engine::{Books, Engine, Flow, Phase, Policy, SizeInfo, Slot};

/// The module `best-fit`.
pub type BestFit = Engine<Fit>;

/// The policy that orders clients by oldest demand, then by least recently served.
#[derive(Debug, Default)]
pub struct Fit {
    /// The clients that accept offers, in order, valid for the call and grant count in `as_of`.
    line: Vec<Slot>,
    as_of: Option<(u64, u64)>,
}

impl BestFit {
    /// A module with these settings.
    pub fn new(settings: Settings) -> Self {
        Self::with_policy(settings, Fit::default())
    }
}

impl Policy for Fit {
    fn order(
        &mut self,
        books: &Books,
        _: Phase,
        _: Slot,
        mut visit: impl FnMut(Slot, Slot) -> Flow,
    ) {
        self.bring_up_to_date(books);
        for client in &self.line {
            if visit(*client, books.role_slot(*client)) == Flow::Stop {
                return;
            }
        }
    }

    fn first(&self, books: &Books, mut eligible: impl FnMut(Slot) -> bool) -> Option<Slot> {
        let takers = books.all_takers().filter(|client| eligible(*client));
        takers.min_by(|a, b| before(books, *a, *b))
    }

    fn is_owed(&self, books: &Books, client: Slot, other: Slot, _: &SizeInfo) -> bool {
        !books.is_kept_something(client) && age(books, client) < age(books, other)
    }

    fn compare_owed(&self, books: &Books, left: Slot, right: Slot) -> Ordering {
        age(books, left).cmp(&age(books, right))
    }

    fn asked_first(&self, books: &Books) -> Vec<Slot> {
        let mut asking: Vec<(u64, Slot)> = books.asking().collect();
        asking.sort_unstable();
        asking.into_iter().map(|(_, client)| client).collect()
    }
}

impl Fit {
    /// Updates the cached order. After a single grant only its recipient moves, to the end.
    fn bring_up_to_date(&mut self, books: &Books) {
        let now = (books.call(), books.n_grants());
        if self.as_of == Some(now) {
            return;
        }
        let one_more = self.as_of == Some((now.0, now.1.wrapping_sub(1)));
        self.as_of = Some(now);
        let served = self
            .line
            .iter()
            .position(|client| books.served(*client) == now.1);
        if one_more && let Some(at) = served {
            let client = self.line.remove(at);
            if books.is_taker(client) {
                let at = self
                    .line
                    .partition_point(|other| before(books, *other, client) == Ordering::Less);
                self.line.insert(at, client);
            }
            return;
        }
        self.line = books.all_takers().collect();
        self.line.sort_by(|a, b| before(books, *a, *b));
    }
}

/// The sort key: oldest demand first, then least recently served.
fn age(books: &Books, client: Slot) -> (u64, u64) {
    let asked = books.demand_number(client);
    (asked.unwrap_or(u64::MAX), books.served(client))
}

/// Orders the least recently served client first.
fn before(books: &Books, left: Slot, right: Slot) -> Ordering {
    let key = |client| (books.served(client), books.names(client));
    key(left).cmp(&key(right))
}
