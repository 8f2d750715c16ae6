//! The offers that the framework under test holds, with a check for forgotten ones.

use std::collections::BTreeMap;

use allotment_types::{AgentId, OfferId, Resources};

/// Outstanding offers. An offer left at the end of a test would starve a real cluster, so dropping
/// them panics and names the first.
#[derive(Debug, Default)]
pub(super) struct HarnessOffers(BTreeMap<OfferId, (AgentId, Resources)>);

impl HarnessOffers {
    pub(super) fn add(&mut self, offer: OfferId, agent: AgentId, resources: Resources) {
        self.0.insert(offer, (agent, resources));
    }

    pub(super) fn take(&mut self, offer: &OfferId) -> (AgentId, Resources) {
        match self.0.remove(offer) {
            Some(held) => held,
            None => {
                panic!("offer {offer} is not outstanding: it was used, rescinded or invalidated")
            }
        }
    }

    pub(super) fn take_all(&mut self) -> BTreeMap<OfferId, (AgentId, Resources)> {
        std::mem::take(&mut self.0)
    }

    pub(super) fn forget_agent(&mut self, agent: &AgentId) {
        self.0.retain(|_, (offer_agent, _)| offer_agent != agent);
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

impl Drop for HarnessOffers {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        if let Some((offer, (agent, resources))) = self.0.first_key_value() {
            panic!(
                "the framework never answered offer {offer} ({resources} on agent {agent}; total \
                 unanswered: {}), and no other framework can use those resources until it does: \
                 accept or decline every offer. If the test is meant to end like this, call \
                 `rescind` first",
                self.0.len()
            );
        }
    }
}
