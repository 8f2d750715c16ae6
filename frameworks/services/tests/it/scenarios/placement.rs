//! Where instances are placed, and the explanation when they cannot be.

use serde_json::json;

use crate::common::{AGENT, ServicesScenario};
use crate::scenarios::{WEB, web};

#[test]
fn instances_of_one_turn_are_spread_over_agents() {
    let w = web();
    let on = |agent: &str| {
        w.tasks
            .values()
            .filter(|t| t.agent.as_str() == agent)
            .count()
    };
    assert_eq!((on("a1"), on("a2")), (2, 1));
}

#[test]
fn an_app_that_fits_no_agent_reports_the_nearest_shortfall() {
    let mut w = ServicesScenario::new()
        .agent("a1", "cpus:2; mem:1024; ports:[31000-31099]")
        .agent("a2", "cpus:4; mem:512; ports:[31000-31099]");
    w.post(r#"{"id":"/big","cmd":"serve","cpus":8,"mem":1024}"#);
    w.settle();
    let why = w.why("/big");
    assert_eq!(why["verdict"], "fits-no-agent");
    assert_eq!(why["nearest"]["agent"], w.agents["a1"].as_str());
    assert_eq!(
        why["nearest"]["lacks"],
        json!([{"resource":"cpus","asked":8.0,"held":2.0,"unit":""}])
    );
    let lines: Vec<&str> = why["lines"]
        .as_array()
        .unwrap()
        .iter()
        .map(|l| l.as_str().unwrap())
        .collect();
    insta::assert_snapshot!(lines.join("\n").replace(w.agents["a1"].as_str(), "a1").split("deployment ").next().unwrap(), @r"
    /big wants 1 instances: 0 ready, 1 waiting for an offer, 0 in progress
    each instance requests cpus:8; mem:1024; 1 port(s)
    it fits no agent, not even an empty one (checked all 2 agents); the closest match is host-a1 (a1), whose total resources fall short: cpus: requested 8, available 2
    reduce the app's resource requests, or add a larger agent
    ");
    let summary = &w.queue()[0]["processedOffersSummary"];
    assert_eq!(summary["processedOffersCount"], 2);
    assert_eq!(summary["unusedOffersCount"], 2);
    let cpus = &summary["rejectSummaryLastOffers"][2];
    assert_eq!(
        *cpus,
        json!({"reason":"InsufficientCpus","declined":2,"processed":2})
    );
    assert_eq!(w.queue()[0]["delay"]["overdue"], true);
}

#[test]
fn an_app_that_does_not_fit_now_is_distinguished_and_starts_later() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.post(r#"{"id":"/full","cmd":"serve","cpus":4}"#);
    w.settle();
    w.post(r#"{"id":"/next","cmd":"serve","cpus":2}"#);
    w.settle();
    let why = w.why("/next");
    assert_eq!(why["verdict"], "fits-not-now");
    assert_eq!(why["nearest"]["lacks"][0]["resource"], "cpus");
    w.ask("DELETE", "/v2/apps/full", "");
    w.settle();
    // The master keeps the room of an ended service for half a second.
    w.run_for(1);
    assert_eq!(w.running().len(), 1);
    assert_eq!(w.why("/next")["verdict"], "running");
}

#[test]
fn without_agents_why_says_so() {
    let mut w = ServicesScenario::new();
    w.post(WEB);
    let why = w.why("/web");
    assert_eq!(why["verdict"], "no-agents");
}

#[test]
fn why_names_the_blocking_constraint() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.post(r#"{"id":"/one","cmd":"serve","cpus":0.1,"instances":2,"constraints":[["hostname","UNIQUE"]]}"#);
    w.settle();
    assert_eq!(w.running().len(), 1);
    let why = w.why("/one");
    assert_eq!(why["verdict"], "fits-not-now");
    let constraint = why["nearest"]["constraint"].as_str().unwrap();
    assert!(
        constraint.contains("host-a1") && constraint.contains("UNIQUE"),
        "{constraint}"
    );
    w.add_agent("a2", AGENT, &[]);
    w.settle();
    assert_eq!(w.running().len(), 2);
}

#[test]
fn why_names_an_unsatisfiable_constraint_and_the_available_values() {
    let mut w = ServicesScenario::new();
    for (agent, rack) in [("a1", "rack:r1"), ("a2", "rack:r1"), ("a3", "rack:r2")] {
        w.add_agent(agent, AGENT, &[rack]);
    }
    let mut said = |constraints: serde_json::Value| {
        w.ask("DELETE", "/v2/apps/x", "");
        w.post(&json!({"id": "/x", "cmd": "serve", "constraints": constraints}).to_string());
        let why = w.why("/x");
        assert_eq!(why["verdict"], "fits-no-agent");
        let text = why["lines"].to_string();
        assert!(!text.contains("reduce"), "{text}");
        text
    };
    let text = said(json!([["rack", "IS", "r9"]]));
    assert!(
        text.contains("rack IS r9: agents have rack r1 (2), r2 (1)"),
        "{text}"
    );
    let text = said(json!([["zone", "GROUP_BY"]]));
    assert!(
        text.contains("no agent has the attribute zone; available attributes: hostname, rack"),
        "{text}"
    );
    let text = said(json!([["rack", "IS", "r1"], ["hostname", "IS", "host-a3"]]));
    assert!(text.contains("no agent satisfies all"), "{text}");
}

#[test]
fn group_by_spreads_over_racks_across_turns() {
    let mut w = ServicesScenario::new();
    w.add_agent("a1", AGENT, &["rack:r1"]);
    w.add_agent("a2", AGENT, &["rack:r2"]);
    w.post(r#"{"id":"/s","cmd":"serve","cpus":0.1,"instances":6,"constraints":[["rack","GROUP_BY","2"]]}"#);
    w.settle();
    let on = |agent: &str| {
        w.tasks
            .values()
            .filter(|t| t.agent.as_str() == agent)
            .count()
    };
    assert_eq!((on("a1"), on("a2")), (3, 3));
}

#[test]
fn zones_are_those_that_offers_name() {
    let mut w = ServicesScenario::new();
    for (agent, domain) in [("a1", "eu/one"), ("a2", "eu/two")] {
        w.add_agent_with(agent, AGENT, |it| it.domain(domain));
    }
    w.post(r#"{"id":"/s","cmd":"serve","cpus":0.1,"instances":2,"constraints":[["@zone","IS","two"]]}"#);
    w.offer_until_earmarked();
    w.settle();
    assert!(w.tasks.values().all(|live| live.agent.as_str() == "a2"));
    assert_eq!(w.running().len(), 2);
    w.post(r#"{"id":"/t","cmd":"serve","cpus":0.1,"constraints":[["@zone","IS","three"]]}"#);
    w.offer();
    let lines = w.why("/t")["lines"].to_string();
    assert!(
        lines.contains("agents have @zone one (1), two (1)"),
        "{lines}"
    );
}

#[test]
fn a_large_app_does_not_keep_a_small_one_waiting() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.post(r#"{"id":"/large","cmd":"serve","cpus":1,"instances":100}"#);
    w.post(r#"{"id":"/small","cmd":"serve","cpus":1}"#);
    w.offer();
    assert!(
        w.staging()
            .iter()
            .any(|task| task.as_str().starts_with("small."))
    );
    w.offer_until_earmarked();
    assert_eq!(w.staging().len(), 4);
}

#[test]
fn only_apps_without_inbound_connections_or_with_a_constraint_use_relayed_agents() {
    let mut w = ServicesScenario::new();
    w.add_agent("nat", AGENT, &["allot.relay:true", "allot.ephemeral:true"]);
    w.post(r#"{"id":"/web","cmd":"serve","cpus":0.1}"#);
    w.run_for(3);
    assert_eq!(w.running().len(), 0);
    let why = w.why("/web")["lines"].to_string();
    assert!(why.contains("behind NAT"), "{why}");
    w.post(r#"{"id":"/worker","cmd":"work","cpus":0.1,"portDefinitions":[]}"#);
    w.post(
        r#"{"id":"/allowed","cmd":"serve","cpus":0.1,
            "constraints":[["allot.relay","UNLIKE","false"]]}"#,
    );
    w.run_for(3);
    assert_eq!(w.running().len(), 2);
    // Apps ran on such an agent before there was a relay.
    w.add_agent("firewalled", AGENT, &["allot.relay:true"]);
    w.run_for(10);
    assert_eq!(w.running().len(), 3);
}
