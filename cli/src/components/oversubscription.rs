//! The oversubscription flags of `allot agent` and `allot local`.

use std::time::Duration;

use allotment_agent::internal::core::Oversubscription;

use super::{duration, set};

#[derive(Debug, clap::Args)]
pub(crate) struct OversubscriptionFlags {
    /// Offer allocated but unused CPU as revocable cpus, which run at idle priority; requires the
    /// cgroups/cpu isolator
    #[arg(long)]
    oversubscribe: bool,
    /// Evict a revocable task that has been starved of CPU for this long, for example 2m [default:
    /// 30s]
    #[arg(long, value_parser = duration, value_name = "DURATION", requires = "oversubscribe")]
    evict_starved_after: Option<Duration>,
}

impl OversubscriptionFlags {
    /// `None` when oversubscription is off.
    pub(crate) fn settings(&self) -> Option<Oversubscription> {
        let mut settings = Oversubscription::default();
        set(&mut settings.evict_after, self.evict_starved_after);
        self.oversubscribe.then_some(settings)
    }
}
