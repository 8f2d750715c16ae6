//! The choice of a route's backend: round robin, with a share for canaries and sticky sessions.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, RwLock};

use crate::backend::Backend;
use crate::{read, write};

#[derive(Debug)]
pub(crate) struct Balancer {
    members: RwLock<RouteMembers>,
    canary_percent: Option<u32>,
    n_picks: AtomicUsize,
    /// The next positions among the stable backends and among the canaries.
    turns: [AtomicUsize; 2],
}

/// The ready backends of a route.
#[derive(Debug, Default)]
pub(crate) struct RouteMembers {
    /// The canaries come last.
    pub(crate) backends: Vec<Arc<Backend>>,
    pub(crate) n_stable: usize,
    /// Ready instances to which this node has no route.
    pub(crate) n_unreachable: usize,
}

#[derive(Debug)]
pub(crate) struct PickedBackend {
    pub(crate) backend: Arc<Backend>,
    pub(crate) is_canary: bool,
}

impl Balancer {
    pub(crate) fn new(canary_percent: Option<u32>) -> Self {
        Self {
            members: RwLock::default(),
            canary_percent,
            n_picks: AtomicUsize::new(0),
            turns: Default::default(),
        }
    }

    pub(crate) fn set_members(&self, members: RouteMembers) {
        // Dropping the previous ones closes connections, which requests should not wait for.
        let _previous = std::mem::replace(&mut *write(&self.members), members);
    }

    pub(crate) fn n_unreachable(&self) -> usize {
        read(&self.members).n_unreachable
    }

    /// The backend for an attempt, other than those that have `failed` this request.
    ///
    /// It prefers one that is up and on another agent than those. A backend that is down is still
    /// better than none.
    pub(crate) fn pick(
        &self,
        sticky: Option<&str>,
        failed: &[Arc<Backend>],
    ) -> Option<PickedBackend> {
        let members = read(&self.members);
        let (all, n_stable) = (&members.backends, members.n_stable);
        let is_new = |it: &Arc<Backend>| !failed.iter().any(|known| Arc::ptr_eq(known, it));
        let is_up = |it: &Arc<Backend>| is_new(it) && !it.is_down();
        let is_elsewhere =
            |it: &Arc<Backend>| is_up(it) && failed.iter().all(|known| known.agent != it.agent);
        let picked = |index: usize| PickedBackend {
            backend: Arc::clone(&all[index]),
            is_canary: index >= n_stable,
        };
        let is_sticky = |it: &Arc<Backend>| Some(it.token.as_str()) == sticky && is_up(it);
        if let Some(index) = sticky.and_then(|_| all.iter().position(is_sticky)) {
            return Some(picked(index));
        }
        let (stable, canaries) = (0..n_stable, n_stable..all.len());
        let (first, second, turn) = match self.canary_percent {
            None => (0..all.len(), 0..0, &self.turns[0]),
            Some(percent) if self.is_canary_turn(percent) => (canaries, stable, &self.turns[1]),
            Some(_) => (stable, canaries, &self.turns[0]),
        };
        let turn = turn.fetch_add(1, Relaxed);
        for is_usable in [
            &is_elsewhere as &dyn Fn(&Arc<Backend>) -> bool,
            &is_up,
            &is_new,
        ] {
            for range in [&first, &second] {
                let at = |step: usize| range.start + turn.wrapping_add(step) % range.len();
                if let Some(index) = (0..range.len()).map(at).find(|it| is_usable(&all[*it])) {
                    return Some(picked(index));
                }
            }
        }
        None
    }

    /// True for `percent` of every 100 calls, evenly spaced.
    fn is_canary_turn(&self, percent: u32) -> bool {
        let (n, percent) = (self.n_picks.fetch_add(1, Relaxed) % 100, percent as usize);
        n * percent / 100 != (n + 1) * percent / 100
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::BackendAddress;

    fn balancer(agents: &[&str], n_stable: usize, percent: Option<u32>) -> Balancer {
        let backend = |(index, agent): (usize, &&str)| {
            let address = BackendAddress::Framework(format!("host:{index}"));
            Backend::new(address, &index.to_string(), agent, 1)
        };
        let balancer = Balancer::new(percent);
        balancer.set_members(RouteMembers {
            backends: agents.iter().enumerate().map(backend).collect(),
            n_stable,
            n_unreachable: 0,
        });
        balancer
    }

    #[test]
    fn canaries_get_exactly_their_share() {
        for (percent, expected) in [(None, 100), (Some(0), 0), (Some(7), 28), (Some(100), 400)] {
            let balancer = balancer(&["a", "a", "a", "a"], 3, percent);
            let picks = (0..400).map(|_| balancer.pick(None, &[]).unwrap());
            assert_eq!(picks.filter(|it| it.is_canary).count(), expected);
        }
    }

    #[test]
    fn a_retry_leaves_the_agent_first_and_ends_when_all_have_failed() {
        let balancer = balancer(&["a", "a", "a", "b"], 4, None);
        let mut failed = Vec::new();
        while let Some(picked) = balancer.pick(None, &failed) {
            failed.push(picked.backend);
        }
        let agents = Vec::from_iter(failed.iter().map(|it| it.agent.as_str()));
        assert_eq!(agents, ["a", "b", "a", "a"]);
    }
}
