//! The names that methods and variants had in release 0.1.0. Each one stands for its successor.

use std::sync::MutexGuard;

use crate::ledger::TaskLedger;
use crate::load::{OfferMode, SharedTaskLedger};

#[doc(hidden)]
impl SharedTaskLedger {
    pub fn look(&self) -> MutexGuard<'_, TaskLedger> {
        self.lock()
    }
}

#[doc(hidden)]
#[expect(non_upper_case_globals, reason = "it was a variant")]
impl OfferMode {
    pub const Away: Self = Self::Disconnect;
}
