//! Labels, and the requests of `group_control.proto`.

use allotment_agent::internal::core::AgentEffect;
use allotment_proto::groups::{BLOCKED, FIREWALL_EXECUTOR_ID, OOM_SCORE_ADJ, STDIN};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::{json, mesos};
use prost::Message as _;
use serde_json::{Value, json};

use super::group::{GroupFixture, member};
use crate::support::story::framework;

fn labelled(key: &str, value: &str, lifecycle: &Value) -> GroupFixture {
    let mut task = member("t", lifecycle);
    let (key, value) = (key.to_owned(), Some(value.to_owned()));
    task.labels = Some(mesos::Labels {
        labels: vec![mesos::Label { key, value }],
    });
    GroupFixture::of(vec![task])
}

impl GroupFixture {
    fn requests(&mut self, executor: &str, request: &Value) {
        let request: allot::GroupRequest = json::decode(request.to_string().as_bytes()).unwrap();
        self.agent
            .receives(MasterMessageKind::ExecutorMessage(allot::ExecutorMessage {
                framework_id: framework(),
                executor_id: mesos::ExecutorId {
                    value: executor.to_owned(),
                },
                data: request.encode_to_vec().into(),
            }));
    }

    pub(super) fn sets_variable(&mut self, name: &str, value: &str) {
        let next = json!({"task_id": "t", "variables": {name: value}});
        self.requests("pod", &json!({"id": 1, "next_run": next}));
    }

    fn password(&self) -> &str {
        let mut variables = self.launches["t"].environment.iter();
        &variables.find(|(name, _)| name == "PASSWORD").unwrap().1
    }
}

#[test]
fn a_blocked_task_waits_for_its_variables_and_a_restart_gets_the_latest() {
    let mut g = labelled(BLOCKED, "true", &json!({"restart": "ALWAYS"}));
    g.wait(60);
    g.agent_restarts();
    g.sets_variable("DVDI_VOLUME_NAME", "another-teams");
    g.did(&[]);
    g.sets_variable("PASSWORD", "wrong");
    g.did(&["start t"]);
    assert_eq!(g.password(), "wrong");

    g.started("t");
    g.sets_variable("PASSWORD", "right");
    g.did(&[]);
    g.agent_restarts();
    g.exits("t", 1);
    g.did(&["start t"]);
    assert_eq!(g.password(), "right");
}

#[test]
fn an_invalid_label_fails_the_launch_and_names_the_valid_values() {
    for (key, value, valid) in [
        (STDIN, "yes", "open or once"),
        (OOM_SCORE_ADJ, "-1000", "to 1000"),
    ] {
        let mut g = labelled(key, value, &json!({}));
        let status = g.status("t");
        assert!(
            status.message().contains(key) && status.message().contains(valid),
            "{status:?}"
        );
        assert!(g.launches.is_empty());
    }
}

#[test]
fn a_firewall_reaches_only_the_frameworks_own_groups() {
    let mut g = GroupFixture::running("t", &json!({}));
    let mut installed = |groups: Value| {
        g.agent.effects.clear();
        g.requests(
            FIREWALL_EXECUTOR_ID,
            &json!({"id": 1, "firewall": {"groups": groups}}),
        );
        g.agent.effects.iter().find_map(|effect| match effect {
            AgentEffect::SetFirewall { firewall, .. } => Some(firewall.groups.len()),
            _ => None,
        })
    };
    let closed = |id: &str| json!({"executor_id": id, "incoming": {}});
    assert_eq!(
        installed(json!([closed("pod"), closed("unknown")])),
        Some(1)
    );
    assert_eq!(
        installed(json!([{"executor_id": "pod", "incoming": {"allow": [{"peers": 7}]}}])),
        None
    );
}
