//! The offers that a framework holds, and those that it seems to have forgotten.
//!
//! Resources that are offered to one framework are offered to no other, so an offer that is neither
//! accepted nor declined keeps them idle. Only the framework's author can fix that, so the SDK
//! warns about it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_types::{OfferId, Resources, Timestamp};

use crate::api::Offer;

/// An offer counts as forgotten after this time without a response. Responses take milliseconds,
/// and a framework that collects offers to choose among them needs only seconds.
pub(crate) const FORGOTTEN_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct OutstandingOfferInfo {
    resources: Resources,
    hostname: String,
}

/// Outstanding offers.
#[derive(Debug, Default)]
pub(crate) struct OutstandingOffers {
    held: BTreeMap<OfferId, OutstandingOfferInfo>,
    /// The offers in order of arrival, without those at the front that were answered or warned
    /// about.
    order: VecDeque<(Timestamp, OfferId)>,
}

impl OutstandingOffers {
    pub(crate) fn add(&mut self, now: Timestamp, offer: &Offer) {
        let held = OutstandingOfferInfo {
            resources: offer.resources.clone(),
            hostname: offer.hostname.clone(),
        };
        self.held.insert(offer.id.clone(), held);
        self.order.push_back((now, offer.id.clone()));
    }

    /// Removes an offer that was accepted, declined or rescinded. Returns whether it was
    /// outstanding.
    pub(crate) fn remove(&mut self, offer: &OfferId) -> bool {
        let was_outstanding = self.held.remove(offer).is_some();
        while let Some((_, first)) = self.order.front()
            && !self.held.contains_key(first)
        {
            self.order.pop_front();
        }
        was_outstanding
    }

    pub(crate) fn clear(&mut self) {
        self.held.clear();
        self.order.clear();
    }

    /// The offer's resources.
    pub(crate) fn resources(&self, offer: &OfferId) -> Option<&Resources> {
        self.held.get(offer).map(|held| &held.resources)
    }

    /// A warning about the offers that have timed out since the last call. Each offer is reported
    /// once.
    pub(crate) fn take_forgotten_warning(&mut self, now: Timestamp) -> Option<String> {
        let mut first = None;
        let mut others = 0;
        while let Some((since, id)) = self.order.front()
            && *since + FORGOTTEN_AFTER <= now
        {
            match self.held.get(id) {
                Some(held) if first.is_none() => {
                    let OutstandingOfferInfo {
                        resources,
                        hostname,
                    } = held;
                    first = Some(format!("offer {id} ({resources} on {hostname})"));
                }
                Some(_) => others += 1,
                None => {}
            }
            self.order.pop_front();
        }
        let which = match (first?, others) {
            (first, 0) => first,
            (first, 1) => format!("{first} and 1 other"),
            (first, others) => format!("{first} and {others} others"),
        };
        Some(format!(
            "this framework has not answered {which} for {} s, and no other framework can use \
             those resources until it does; accept or decline every offer, including those you \
             do not need, and do not block the loop that reads events",
            FORGOTTEN_AFTER.as_secs()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(id: &str) -> Offer {
        Offer {
            id: id.parse().unwrap(),
            agent: "A1".parse().unwrap(),
            hostname: "node7".to_owned(),
            agent_url: "http://node7:5051".to_owned(),
            role: "*".parse().unwrap(),
            resources: "cpus:4; mem:64".parse().unwrap(),
            attributes: Vec::new(),
            domain: None,
            unavailability: None,
        }
    }

    #[test]
    fn the_offer_that_nobody_answered_is_named_once() {
        let mut offered = OutstandingOffers::default();
        let then = Timestamp::from_secs(100);
        for id in ["O1", "O2", "O3"] {
            offered.add(then, &offer(id));
        }
        assert!(offered.remove(&"O1".parse().unwrap()));
        assert!(!offered.remove(&"O1".parse().unwrap()));
        assert!(offered.remove(&"O3".parse().unwrap()));
        assert_eq!(
            offered.take_forgotten_warning(then + Duration::from_secs(9)),
            None
        );
        let told = offered
            .take_forgotten_warning(then + FORGOTTEN_AFTER)
            .unwrap();
        for named in ["O2", "node7", "cpus:4", "10 s"] {
            assert!(told.contains(named), "{named}: {told}");
        }
        assert!(!told.contains("others"), "{told}");
        assert_eq!(
            offered.take_forgotten_warning(then + FORGOTTEN_AFTER * 9),
            None
        );
        // The offer may still be used.
        assert!(offered.remove(&"O2".parse().unwrap()));
    }
}
