//! The contract between a pure core and the edge that drives it.
//!
//! A *core* is a state machine that does no I/O and reads no clock. Its *edge* is the code around
//! it, which passes it inputs and performs its effects.

/// The effects of one step: `persist` first, then `then`, in order.
///
/// The edge makes every record of `persist` durable before it performs the first effect of `then`.
/// It never performs effects of a later step before those of an earlier one, except those that a
/// core marks as independent of the disk. It may merge the records of many steps into one write
/// (group commit). Modelled on raft-rs' `Ready`.
#[derive(Debug, Clone, PartialEq)]
#[must_use = "effects that are dropped never happen"]
pub struct Effects<W, E> {
    /// The records to make durable before any effect of this step is visible.
    pub persist: Vec<W>,
    /// The effects to perform once the records are durable.
    pub then: Vec<E>,
}

impl<W, E> Effects<W, E> {
    /// A step without records or effects.
    pub const fn none() -> Self {
        Self {
            persist: Vec::new(),
            then: Vec::new(),
        }
    }

    /// Whether there are no records and no effects.
    pub fn is_empty(&self) -> bool {
        self.persist.is_empty() && self.then.is_empty()
    }

    /// Appends the effects of a later step.
    pub fn append(&mut self, mut later: Self) {
        self.persist.append(&mut later.persist);
        self.then.append(&mut later.then);
    }
}

impl<W, E> Default for Effects<W, E> {
    fn default() -> Self {
        Self::none()
    }
}
