//! Swarm's templates, and the slots of instances.

use std::collections::BTreeMap;

use allotment_framework_sdk::api::TaskState;
use allotment_types::Random;
use serde_json::json;

use super::data::{cluster, deploy};
use crate::common::ServicesScenario;

#[test]
fn every_placeholder_of_swarm_is_expanded() {
    let mut w = cluster(&[]);
    deploy(
        &mut w,
        r#"
services:
  zk:
    image: x
    hostname: "{{.Service.Name}}-{{.Task.Slot}}"
    deploy: {labels: {a.b: c}}
    volumes: ["/srv/{{.Service.Name}}/{{ .Task.Slot }}:/data"]
    environment:
      ALL: '{{.Service.ID}} {{index .Service.Labels "a.b"}} {{.Node.ID}} {{.Node.Hostname}} {{.Node.Platform.OS}} {{.Other}}'
      NAME: "{{.Task.Name}}"
      ID: "{{.Task.ID}}"
"#,
    );
    w.offer_only("a2");
    let task = &w.tasks.values().next().unwrap().task;
    assert_eq!(
        task.env["ALL"],
        format!("shop-zk c {} host-a2 linux {{{{.Other}}}}", w.agents["a2"])
    );
    assert_eq!(
        (task.env["ID"].len(), &task.env["NAME"]),
        (25, &format!("shop_zk.1.{}", task.env["ID"]))
    );
    let container = format!("{:?}", task.command);
    assert!(
        container.contains(r#""shop_zk-1""#) && container.contains(r#""/srv/shop_zk/1""#),
        "{container}"
    );
    let aliases = &task.labels[allotment_proto::network::ALIASES];
    assert!(
        aliases.contains("shop_zk-1.shop.") && aliases.contains("shop_zk.shop."),
        "{aliases}"
    );
}

#[test]
fn a_marathon_app_keeps_templates_as_text_and_is_warned() {
    let mut w = cluster(&[]);
    let answer = w.post(r#"{"id": "/a", "cmd": "serve", "env": {"N": "{{.Task.Slot}}"}}"#);
    assert!(
        answer.body.unwrap()["warnings"]
            .to_string()
            .contains("stays text")
    );
    w.settle();
    assert_eq!(
        w.tasks.values().next().unwrap().task.env["N"],
        "{{.Task.Slot}}"
    );
    let docker =
        json!({ "image": "x", "parameters": [{ "key": "hostname", "value": "a{{.Task.Slot}}" }] });
    assert_eq!(
        w.post(&json!({ "id": "/b", "container": { "docker": docker } }).to_string())
            .status,
        422
    );
}

/// Each task's slot, with its agent and its persistent volumes.
fn slots(w: &ServicesScenario) -> Vec<(u64, String)> {
    let all = w.tasks.values().map(|it| {
        let volumes = Vec::from_iter(it.task.resources.volumes().map(|(_, volume)| &volume.id));
        (
            it.task.env["SLOT"].parse().unwrap(),
            format!("{} {volumes:?}", it.agent),
        )
    });
    let mut all = Vec::from_iter(all);
    all.sort();
    all
}

#[test]
fn slots_count_from_one_and_stay_with_their_data() {
    for (keys, has_data) in [
        ("tty: true", false),
        ("deploy: {update_config: {order: stop-first}}", false),
        ("volumes: ['/srv/zk{{.Task.Slot}}:/data']", true),
        ("volumes: ['data:/data']", true),
    ] {
        let (mut w, mut random) = (cluster(&[]), Random::new(3));
        let (mut homes, mut edition) = (BTreeMap::new(), 0);
        for round in 0..25 {
            let n = 1 + random.below(4);
            edition += random.below(2);
            let env = json!({ "SLOT": "{{.Task.Slot}}", "EDITION": edition.to_string() });
            deploy(
                &mut w,
                &format!(
                    "services: {{zk: {{image: x, scale: {n}, environment: {env}, {keys}}}}}\nvolumes: {{data: }}"
                ),
            );
            match random.below(3) {
                0 => w.restart(),
                1 => w
                    .running()
                    .iter()
                    .take(2)
                    .for_each(|it| w.update(it, TaskState::TaskGone)),
                _ => {}
            }
            w.run_for(if has_data { 3 } else { 30 });
            let found = slots(&w);
            assert_eq!(
                Vec::from_iter(found.iter().map(|it| it.0)),
                Vec::from_iter(1..=n),
                "{keys}, round {round}"
            );
            for (slot, home) in found.into_iter().filter(|_| has_data) {
                assert_eq!(
                    *homes.entry(slot).or_insert_with(|| home.clone()),
                    home,
                    "{keys}, round {round}, slot {slot}"
                );
            }
        }
    }
}

#[test]
fn each_slot_of_a_job_runs_once() {
    let mut w = cluster(&[]);
    for agent in ["a2", "a3", "a4"] {
        w.remove_agent(agent);
    }
    deploy(
        &mut w,
        "services: {job: {image: x, cpus: 4, environment: {SLOT: '{{.Task.Slot}}'}, deploy: {mode: replicated-job, replicas: 3}}}",
    );
    for slot in 1..=3 {
        w.settle();
        assert_eq!(Vec::from_iter(slots(&w).into_iter().map(|it| it.0)), [slot]);
        w.update(&w.running()[0], TaskState::TaskFinished);
        w.restart();
    }
}
