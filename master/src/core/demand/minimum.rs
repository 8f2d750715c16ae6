//! The smallest offer that a statement has a use for.
//!
//! Frameworks also use declined offers to explain a wait, so a small cluster offers them everything.
//! On a large one that would be an offer for each agent and role every few seconds.

use allotment_allocator::Amounts;
use allotment_types::{Fixed, ResourceName};

use super::statement::WaitingUnits;

/// A statement with this many entries may leave out further ones. Released queues state this many.
const MAY_BE_CUT: usize = 64;

/// The amounts that every waiting task needs. `None` if nothing waits.
pub(super) fn smallest_task(entries: &[WaitingUnits]) -> Option<Amounts> {
    let mut shapes = entries.iter().flat_map(|entry| &entry.shapes);
    let first = shapes.next()?.resources.scalars();
    let mut smallest: Amounts = first.map(|(name, amount)| (name.clone(), amount)).collect();
    for shape in shapes {
        smallest.retain(|name, amount| {
            *amount = shape.resources.scalar(name).min(*amount);
            !amount.is_zero()
        });
    }
    if entries.len() >= MAY_BE_CUT {
        // The entries that are left out may be smaller, but hardly need nothing of these.
        smallest.retain(|name, amount| {
            *amount = Fixed::from_thousandths(1);
            [ResourceName::CPUS, ResourceName::MEM].contains(name)
        });
    }
    Some(smallest)
}
