//! Asks the share policy for ranks, and reports past allocations to it.

use allotment_types::{ResourceName, Timestamp};

use super::clients::AllocatorClient;
use super::roles::{ROOT, WEIGHT_DEFAULT};
use super::state::AllocatorState;
use super::sums::{ClusterTotals, ResourceKinds, ScalarSums, ShareRatio};
use crate::{Contender, ContenderId, DominantShare, ServiceRank, SharePolicy};

/// A policy other than the default, with the allocations that it has not been told of yet.
#[derive(Debug)]
pub(crate) struct CustomPolicy {
    /// The wrapper keeps the released modules unwind safe.
    policy: std::panic::AssertUnwindSafe<Box<dyn SharePolicy>>,
    /// Each contender's allocation and weight at the end of the last round.
    allocations: Vec<(ContenderId, ScalarSums, u64)>,
    recorded_until: Timestamp,
}

impl CustomPolicy {
    pub(crate) fn new(policy: Box<dyn SharePolicy>) -> Self {
        Self {
            policy: std::panic::AssertUnwindSafe(policy),
            allocations: Vec::new(),
            recorded_until: Timestamp::ZERO,
        }
    }
}

/// Everything that a rank depends on besides the contender.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ranker<'a> {
    pub(super) custom: Option<&'a CustomPolicy>,
    pub(super) totals: &'a ClusterTotals,
    pub(super) kinds: &'a ResourceKinds,
}

/// Builds a [`Ranker`]. Unlike a method, a macro leaves the role tree free to be borrowed mutably.
macro_rules! ranker {
    ($state:expr) => {
        &$crate::engine::ranking::Ranker {
            custom: $state.custom_policy.as_ref(),
            totals: &$state.totals,
            kinds: &$state.bundles.kinds,
        }
    };
}
pub(super) use ranker;

impl Ranker<'_> {
    #[inline]
    pub(super) fn rank(
        &self,
        id: &dyn Fn() -> ContenderId,
        held: &ScalarSums,
        weight: u64,
    ) -> ServiceRank {
        self.describe(id, held, weight, |contender| match self.custom {
            Some(custom) => custom.policy.rank(contender),
            None => DominantShare.rank(contender),
        })
    }

    #[inline]
    fn describe<T>(
        &self,
        id: &dyn Fn() -> ContenderId,
        held: &ScalarSums,
        weight: u64,
        ask: impl FnOnce(&Contender<'_>) -> T,
    ) -> T {
        let fraction_of = |name: &ResourceName| {
            let kind = self.kinds.find(name);
            let part = kind.and_then(|kind| Some((held.get(kind), self.totals.counted(kind, 0)?)));
            ShareRatio::dominant(part, 1).as_f64()
        };
        let share = held.dominant(self.totals, weight);
        ask(&Contender::new(id, weight, share, &fraction_of))
    }
}

impl AllocatorState {
    pub(crate) fn share_policy(&self) -> &dyn SharePolicy {
        match &self.custom_policy {
            Some(custom) => &*custom.policy.0,
            None => &DominantShare,
        }
    }

    pub(super) fn contender_id(&self, client: &AllocatorClient) -> ContenderId {
        let framework = self.frameworks[client.framework].id.clone();
        ContenderId::Framework(self.roles.node(client.role).path(), framework)
    }

    /// Tells a custom policy how long the last round's allocations have lasted.
    pub(super) fn record_allocations(&mut self, now: Timestamp) {
        let Some(mut custom) = self.custom_policy.take_if(|it| it.recorded_until < now) else {
            return;
        };
        let elapsed = now.since(std::mem::replace(&mut custom.recorded_until, now));
        for (id, held, weight) in &custom.allocations {
            let record = |contender: &Contender<'_>| custom.policy.record(contender, elapsed);
            ranker!(self).describe(&|| id.clone(), held, *weight, record);
        }
        self.custom_policy = Some(custom);
        self.shares_stale = true;
    }

    /// Notes the allocations for a custom policy. They last until the next round, because every
    /// change of an allocation causes one.
    pub(super) fn note_allocations(&mut self) {
        let Some(mut custom) = self.custom_policy.take() else {
            return;
        };
        let roles = self.roles.nodes.iter().filter(|(slot, _)| *slot != ROOT);
        let roles = roles.flat_map(|(_, node)| {
            [
                (
                    ContenderId::Role(node.path()),
                    node.held.clone(),
                    node.weight(),
                ),
                (
                    ContenderId::OwnFrameworks(node.path()),
                    node.own_held.clone(),
                    WEIGHT_DEFAULT,
                ),
            ]
        });
        let clients = (self.clients.iter()).map(|(_, client)| {
            (
                self.contender_id(client),
                client.held.clone(),
                WEIGHT_DEFAULT,
            )
        });
        custom.allocations = roles.chain(clients).collect();
        self.custom_policy = Some(custom);
    }
}
