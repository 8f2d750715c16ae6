//! `allot` with one more share policy: least attained service (`docs/share-policies.md`).

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use allotment_allocator::{Contender, ContenderId, ServiceRank, SharePolicy, modules};

#[derive(Debug, Default)]
struct LeastAttained {
    /// Each contender's dominant share, summed over time, in seconds.
    attained: BTreeMap<ContenderId, f64>,
}

impl SharePolicy for LeastAttained {
    fn rank(&self, contender: &Contender<'_>) -> ServiceRank {
        let attained = self.attained.get(&contender.id()).unwrap_or(&0.0);
        contender.rank_by(attained / contender.weight())
    }

    fn record(&mut self, contender: &Contender<'_>, elapsed: Duration) {
        let attained = self.attained.entry(contender.id()).or_default();
        *attained += contender.dominant_share() * elapsed.as_secs_f64();
    }
}

fn main() -> ExitCode {
    modules::register_policy::<LeastAttained>("least-attained");
    allotment_cli::main()
}
