//! The order in which roles and frameworks are served (`docs/share-policies.md`).

use std::cmp::Ordering;
use std::fmt;
use std::time::Duration;

use allotment_types::share::ShareRatio;
use allotment_types::{FrameworkId, ResourceName, Role};

/// Decides who is next. The allocator asks it before each offer, and the master's planner before
/// each task that it starts or reserves room for.
///
/// A policy only compares siblings: the roles below one role, or the frameworks in one role.
/// Quotas, placement and backfill work the same with every policy.
///
/// ```
/// use allotment_allocator::{Contender, Drf, ServiceRank, SharePolicy};
/// use allotment_types::ResourceName;
///
/// /// Shares the cores, and ignores all other resources.
/// #[derive(Debug)]
/// struct CoreShare;
///
/// impl SharePolicy for CoreShare {
///     fn rank(&self, contender: &Contender<'_>) -> ServiceRank {
///         contender.rank_by(contender.fraction_of(&ResourceName::CPUS) / contender.weight())
///     }
/// }
///
/// let module = Drf::with_share_policy(Default::default(), CoreShare);
/// ```
pub trait SharePolicy: fmt::Debug + Send + Sync {
    /// The contender's place among its siblings; the lowest is served first.
    ///
    /// The planner also asks about allocations that it only considers. The result must therefore
    /// depend on nothing but the argument and the calls of [`Self::record`].
    fn rank(&self, contender: &Contender<'_>) -> ServiceRank;

    /// Reports that a contender has had this allocation for `elapsed`, for policies with a history.
    /// It is called for every contender before each round. A new leader starts with a new policy.
    fn record(&mut self, _contender: &Contender<'_>, _elapsed: Duration) {}
}

/// The default policy: the lowest weighted dominant share is next.
#[derive(Debug, Clone, Copy, Default)]
pub struct DominantShare;

impl SharePolicy for DominantShare {
    fn rank(&self, contender: &Contender<'_>) -> ServiceRank {
        contender.rank_by_share()
    }
}

/// Identifies a contender. It can be the key of a policy's history.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ContenderId {
    /// A role with its sub-roles.
    Role(Role),
    /// The frameworks of a role itself, which together compete with its sub-roles.
    OwnFrameworks(Role),
    /// One framework in one role.
    Framework(Role, FrameworkId),
}

/// A role or a framework with its allocation.
pub struct Contender<'a> {
    id: &'a dyn Fn() -> ContenderId,
    weight_thousandths: u64,
    share: ShareRatio,
    fraction_of: &'a dyn Fn(&ResourceName) -> f64,
}

impl<'a> Contender<'a> {
    /// `share` is divided by the weight. The functions are called only if a policy asks.
    pub const fn new(
        id: &'a dyn Fn() -> ContenderId,
        weight_thousandths: u64,
        share: ShareRatio,
        fraction_of: &'a dyn Fn(&ResourceName) -> f64,
    ) -> Self {
        Self {
            id,
            weight_thousandths,
            share,
            fraction_of,
        }
    }

    /// Its identity.
    pub fn id(&self) -> ContenderId {
        (self.id)()
    }

    /// Its weight, which is 1 by default and for frameworks.
    pub fn weight(&self) -> f64 {
        self.weight_thousandths as f64 / 1000.0
    }

    /// Its dominant share from 0 to 1, without the weight.
    pub fn dominant_share(&self) -> f64 {
        self.share.as_f64() * self.weight_thousandths as f64
    }

    /// Its part of the cluster's total of one resource, from 0 to 1. It is 0 for a resource that is
    /// excluded from shares.
    pub fn fraction_of(&self, name: &ResourceName) -> f64 {
        (self.fraction_of)(name)
    }

    /// A rank by the weighted dominant share, which is compared exactly.
    pub fn rank_by_share(&self) -> ServiceRank {
        self.rank_by(0.0)
    }

    /// A rank by `score`, the lowest first and NaN last. The weighted dominant share breaks ties.
    pub fn rank_by(&self, score: f64) -> ServiceRank {
        // The sign of a NaN depends on the processor, and adding 0 turns -0 into 0.
        let score = if score.is_nan() {
            f64::INFINITY
        } else {
            score + 0.0
        };
        ServiceRank {
            score,
            share: self.share,
        }
    }
}

impl fmt::Debug for Contender<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Contender")
            .field("id", &self.id())
            .field("weight", &self.weight())
            .field("dominant_share", &self.dominant_share())
            .finish()
    }
}

/// A place in the serving order. [`Contender::rank_by`] makes one.
#[derive(Debug, Clone, Copy)]
pub struct ServiceRank {
    pub(crate) score: f64,
    pub(crate) share: ShareRatio,
}

impl Ord for ServiceRank {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        (self.score.total_cmp(&other.score)).then_with(|| self.share.cmp(&other.share))
    }
}

impl PartialOrd for ServiceRank {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ServiceRank {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for ServiceRank {}
