//! Drains with a deadline.

use allotment_master::internal::core::{MasterReply, MasterRequest, MasterRequestError};
use allotment_proto::allot::set_agent_request::Activity;
use allotment_proto::{allot, json, mesos};
use serde_json::json;

use super::super::cluster::SECOND;
use super::site::{BATCH, NetworkTestCluster, labels};

/// `app` migrates by its framework's label, and `pinned` and `job` do not.
fn site() -> NetworkTestCluster {
    let mut s = NetworkTestCluster::new(1);
    let migrate = labels(&[("allot.drain", "migrate")]).to_string();
    let apps = s.add_framework("apps", |info| {
        info.labels = Some(json::decode(migrate.as_bytes()).unwrap())
    });
    s.launch((apps, 0), "app", &json!({})).unwrap();
    s.launch(
        (apps, 0),
        "pinned",
        &json!({"labels": labels(&[("allot.drain", "kill")])}),
    )
    .unwrap();
    s.start(0, "job", &json!({}));
    s
}

fn set(
    s: &mut NetworkTestCluster,
    activity: Activity,
    deadline_seconds: Option<f64>,
) -> Result<allot::AgentView, MasterRequestError> {
    let reply = s.c.ask(MasterRequest::SetAgent(allot::SetAgentRequest {
        agent: "n0".to_owned(),
        activity: activity.into(),
        grace_seconds: None,
        deadline_seconds,
    }))?;
    s.pass(BATCH);
    let MasterReply::Agent(view) = reply else {
        panic!("{reply:?}");
    };
    Ok(*view)
}

fn take_inverse_offers(s: &mut NetworkTestCluster) -> Vec<mesos::Unavailability> {
    let offers = s
        .framework_events
        .drain(..)
        .filter_map(|event| event.inverse_offers);
    let offers = offers.flat_map(|event| event.inverse_offers);
    let own = offers.filter(|offer| offer.framework_id.value == s.fws[1].id);
    own.map(|offer| offer.unavailability).collect()
}

#[test]
fn a_task_that_migrates_has_until_the_deadline_even_across_a_failover() {
    let mut s = site();
    let start = s.c.now;
    let view = set(&mut s, Activity::Drained, Some(600.0)).unwrap();
    assert_eq!(
        view.drain_deadline,
        Some((start + 600 * SECOND).as_secs_f64())
    );
    assert_eq!(s.nodes[0].kills, ["job", "pinned"]);
    let asked = take_inverse_offers(&mut s);
    let start = allotment_proto::convert::time_to_wire(start);
    assert_eq!(
        asked,
        [mesos::Unavailability {
            start,
            duration: None
        }]
    );
    s.end("job");
    s.end("pinned");
    s.fail_over();
    s.reconnect(0);
    s.pass(599 * SECOND);
    assert_eq!(take_inverse_offers(&mut s), asked);
    assert_eq!(s.nodes[0].kills, ["job", "pinned"]);
    s.pass(SECOND);
    assert_eq!(s.nodes[0].kills, ["job", "pinned", "app"]);
}

#[test]
fn activation_cancels_a_drain_and_one_without_a_deadline_kills_at_once() {
    let mut s = site();
    set(&mut s, Activity::Drained, Some(60.0)).unwrap();
    assert!(set(&mut s, Activity::Active, Some(60.0)).is_err());
    assert!(set(&mut s, Activity::Drained, Some(-1.0)).is_err());
    assert_eq!(
        set(&mut s, Activity::Active, None).unwrap().drain_deadline,
        None
    );
    assert!(
        s.framework_events
            .iter()
            .any(|event| event.rescind_inverse_offer.is_some())
    );
    s.pass(120 * SECOND);
    assert!(!s.nodes[0].kills.contains(&"app".to_owned()));
    set(&mut s, Activity::Drained, None).unwrap();
    assert!(s.nodes[0].kills.contains(&"app".to_owned()));
}

#[test]
fn a_task_that_drains_last_outlives_the_others_even_across_a_failover() {
    let mut s = NetworkTestCluster::new(1);
    s.start(
        0,
        "shipper",
        &json!({"labels": labels(&[("allot.drain", "last")])}),
    );
    s.start(0, "job", &json!({}));
    set(&mut s, Activity::Drained, None).unwrap();
    s.fail_over();
    s.reconnect(0);
    s.pass(SECOND);
    assert!(s.nodes[0].kills.iter().all(|task| task == "job"));
    s.end("job");
    let mut updates = s
        .framework_events
        .iter()
        .filter_map(|event| event.update.clone());
    let end = updates.next_back().unwrap().status;
    s.c.acknowledges(&s.fws[0], &end);
    s.pass(SECOND);
    assert_eq!(s.nodes[0].kills.last().unwrap(), "shipper");
}
