//! The seeded generator behind container ids, update uuids and jitter.

use std::time::Duration;

use allotment_containerizer::spec::sandbox::{ContainerId, new_container_id};

/// The single source of an agent's random numbers.
#[derive(Debug, Clone)]
pub struct AgentRandom(allotment_types::Random);

impl AgentRandom {
    /// Creates a generator. The same seed gives the same numbers.
    pub const fn new(seed: u64) -> Self {
        Self(allotment_types::Random::new(seed))
    }

    /// The next number.
    pub const fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// The id of a new container.
    pub(super) fn container_id(&mut self) -> ContainerId {
        new_container_id(self.uuid())
    }

    /// The bytes of a version 4 uuid.
    pub fn uuid(&mut self) -> uuid::Uuid {
        uuid::Builder::from_u128(self.0.next_u128())
            .with_version(uuid::Version::Random)
            .into_uuid()
    }

    /// A random duration in the upper half of `span`, so that many agents do not act at once.
    pub fn jittered(&mut self, span: Duration) -> Duration {
        let half = u64::try_from(span.as_nanos() / 2).unwrap_or(u64::MAX / 2);
        let part = (u128::from(self.next_u64()) * u128::from(half)) >> 64;
        Duration::from_nanos(half.saturating_add(u64::try_from(part).unwrap_or(half)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_stays_in_the_upper_half() {
        let mut random = AgentRandom::new(7);
        let span = Duration::from_secs(10);
        for _ in 0..1000 {
            let wait = random.jittered(span);
            assert!(wait >= span / 2 && wait < span, "{wait:?}");
        }
        assert_eq!(random.jittered(Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn uuids_are_valid_and_differ() {
        let mut random = AgentRandom::new(7);
        let (a, b) = (random.uuid(), random.uuid());
        assert_ne!(a, b);
        assert_eq!(a.get_version_num(), 4);
    }
}
