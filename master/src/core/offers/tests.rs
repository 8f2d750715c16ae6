//! Tests of [`OfferTracker`] without a `MasterCore`.

use allotment_allocator::{InverseAllocation, Unavailability};
use allotment_types::Role;

use super::events::{OfferOutcome, PendingOfferEvents};
use super::*;
use crate::internal::core::tables::fixture::{ClusterFixture, cpus};

/// Offers one CPU at the cluster's current time, and returns the offer's number.
fn offer_one_cpu(
    offers: &mut OfferTracker,
    cluster: &ClusterFixture,
    outgoing: &mut OfferBatches,
) -> u64 {
    let allocation = Allocation {
        framework: cluster.framework.clone(),
        role: Role::star(),
        agent: cluster.agent.clone(),
        resources: cpus(1),
    };
    let tables = cluster.tables();
    let agent = tables.agents.get(&cluster.agent).unwrap();
    let framework = &tables.frameworks[&cluster.framework];
    offers
        .create_offer(
            cluster.now,
            (allocation, OfferedGpus::default()),
            agent,
            framework,
            outgoing,
        )
        .0
}

#[test]
fn offers_expire_oldest_first() {
    let (mut cluster, mut offers) = (ClusterFixture::new(), ClusterFixture::offers());
    let expiry = cluster.now + Duration::from_secs(300);
    let first = offer_one_cpu(&mut offers, &cluster, &mut OfferBatches::new());
    cluster.now = cluster.now + Duration::from_secs(1);
    offer_one_cpu(&mut offers, &cluster, &mut OfferBatches::new());

    assert_eq!(offers.first_expired(cluster.now), None);
    assert_eq!(offers.first_expired(expiry), Some(first));
    assert!(offers.take(first).is_some());
    assert_eq!(offers.first_expired(expiry), None);
    assert_eq!(offers.next_expiry(), Some(expiry + Duration::from_secs(1)));
}

#[test]
fn an_offer_id_has_one_spelling() {
    let offers = ClusterFixture::offers();
    assert_eq!(offers.parse_number(&offers.id(7)), Some(7));
    for id in ["m-O007", "m-O+7", "m-O", "other-O7"] {
        assert_eq!(offers.parse_number(id), None, "{id}");
    }
}

#[test]
fn requested_rounds_are_coalesced_and_regular_rounds_continue() {
    let (now, mut offers) = (ClusterFixture::new().now, ClusterFixture::offers());
    let after = |millis| now + Duration::from_millis(millis);
    assert_eq!(offers.next_round(now, || None), now);
    offers.begin_round(now, Some(now));
    assert_eq!(offers.next_round(now, || None), after(1000));
    assert_eq!(offers.next_round(now, || Some(after(500))), after(500));
    assert_eq!(offers.next_round(now, || Some(after(1))), after(10));

    offers.request_round();
    offers.end_step(after(4));
    assert_eq!(offers.next_round(after(4), || None), after(10));
    let waited = offers.begin_round(after(10), Some(after(10)));
    assert_eq!(waited, Duration::from_millis(6));
}

#[test]
fn a_large_round_is_split_and_the_first_event_carries_the_plan() {
    let offer = mesos::Offer {
        hostname: "h".repeat(EVENT_BYTES_MAX / 3),
        ..Default::default()
    };
    let news = FrameworkOfferBatch {
        offers: vec![offer; 3],
        plan: Some(Default::default()),
    };
    let contents: Vec<_> = (news.into_events().into_iter())
        .map(|event| (event.offers.unwrap().offers.len(), event.plan.is_some()))
        .collect();
    assert_eq!(contents, [(2, true), (1, false)]);
}

#[test]
fn only_its_framework_answers_an_inverse_offer_and_only_once() {
    let (cluster, mut offers) = (ClusterFixture::new(), ClusterFixture::offers());
    let asked = InverseAllocation {
        framework: cluster.framework.clone(),
        agent: cluster.agent.clone(),
        unavailability: Unavailability {
            start: cluster.now,
            duration: None,
        },
    };
    let agent = cluster.tables().agents.get(&cluster.agent).unwrap();
    let (wire, _) = offers.make_inverse(cluster.now, asked, agent);

    let other = FrameworkId::parse("other").unwrap();
    assert_eq!(offers.take_inverse(&other, &wire.id), None);
    assert_eq!(
        offers.take_inverse(&cluster.framework, &wire.id),
        Some(cluster.agent)
    );
    assert_eq!(offers.take_inverse(&cluster.framework, &wire.id), None);
}

#[test]
fn offers_within_the_quiet_period_share_one_event() {
    let ClusterFixture { now, agent, .. } = ClusterFixture::new();
    let send = |news: &mut PendingOfferEvents| {
        news.add(now, OfferOutcome::Sent, 1, &cpus(1), &agent, || {
            "one".to_owned()
        })
    };
    let mut news = PendingOfferEvents::default();
    assert_eq!(send(&mut news), Some(now));
    assert_eq!(news.take_due(now, "web").len(), 1);

    let due = send(&mut news).unwrap();
    assert_eq!(send(&mut news), None);
    assert!(news.take_due(now, "web").is_empty());
    let summaries = news.take_due(due, "web");
    assert!(summaries[0].message.starts_with("web gets 2 offers on one"));
}
