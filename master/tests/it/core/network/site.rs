//! A cluster whose agents keep a copy of the table, and remember their tasks for a new leader.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use allotment_master::internal::core::{MasterReply, MasterRequest};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::scheduler::{Event, call};
use allotment_proto::{details, json};
use bytes::Bytes;
use serde_json::{Value, json};

use super::super::cluster::{
    CoreTestCluster, TestAgentHandle, TestFrameworkHandle, call_of, record, task,
};
use super::replica::{EndpointTableCopy, EndpointTableRows};

pub(super) const BATCH: Duration = Duration::from_millis(10);

pub(super) struct NetworkTestNode {
    pub(super) ag: TestAgentHandle,
    pub(super) report: allot::NetworkReport,
    pub(super) replica: EndpointTableCopy,
    pub(super) is_connected: bool,
    pub(super) acknowledges: bool,
    pub(super) kills: Vec<String>,
}

pub(super) struct NetworkTestTask {
    pub(super) node: usize,
    pub(super) fw: usize,
    info: mesos::TaskInfo,
    pub(super) status: mesos::TaskStatus,
}

pub(super) struct NetworkTestCluster {
    pub(super) c: CoreTestCluster,
    pub(super) nodes: Vec<NetworkTestNode>,
    pub(super) fws: Vec<TestFrameworkHandle>,
    pub(super) runs: BTreeMap<String, NetworkTestTask>,
    /// The events that frameworks received.
    pub(super) framework_events: Vec<Event>,
    n_launched: u8,
}

pub(super) fn range(text: &str) -> allot::Ipv4Range {
    let (address, length) = text.split_once('/').unwrap();
    allot::Ipv4Range {
        address: address.parse::<Ipv4Addr>().unwrap().into(),
        prefix_length: length.parse().unwrap(),
    }
}

pub(super) fn labels(pairs: &[(&str, &str)]) -> Value {
    json!({"labels": Vec::from_iter(pairs.iter().map(|(k, v)| json!({"key": k, "value": v})))})
}

/// A task on a bridge, as an instance of `NAME.services.allot`.
pub(super) fn instance(name: &str, more: &[(&str, &str)]) -> Value {
    let service = format!("{name}.services.allot");
    json!({
        "name": name,
        "labels": labels(&[&[("allot.service", service.as_str())], more].concat()),
        "container": {"type": "MESOS", "network_infos": [{"name": "bridge"}]},
    })
}

impl NetworkTestCluster {
    /// Subscribed agents, and the framework `services`.
    pub(super) fn new(n_nodes: usize) -> Self {
        Self::on(CoreTestCluster::new(), n_nodes)
    }

    pub(super) fn on(c: CoreTestCluster, n_nodes: usize) -> Self {
        let mut site = Self {
            c,
            nodes: Vec::new(),
            fws: Vec::new(),
            runs: BTreeMap::new(),
            framework_events: Vec::new(),
            n_launched: 0,
        };
        for _ in 0..n_nodes {
            site.add_node(|_| {});
        }
        site.add_framework("services", |info| info.hostname = Some("fw.example".into()));
        site
    }

    pub(super) fn add_node(&mut self, change: impl FnOnce(&mut allot::NetworkReport)) -> usize {
        let n = self.nodes.len();
        let mut report = allot::NetworkReport {
            address: Some(0xc000_0201 + u32::try_from(n).unwrap()),
            machine: format!("machine{n}"),
            pool: Some(range("10.213.0.0/16")),
            has_tunnel: Some(true),
            ..Default::default()
        };
        change(&mut report);
        self.nodes.push(NetworkTestNode {
            ag: self.c.agent(
                &format!("n{n}"),
                "cpus:1000; mem:100000; ports:[31000-31999, 40000-40000]",
            ),
            report,
            replica: EndpointTableCopy::default(),
            is_connected: true,
            acknowledges: true,
            kills: Vec::new(),
        });
        self.report(n);
        let node = &mut self.nodes[n];
        node.report.subnet = node.report.subnet.or(node.replica.settings.subnet);
        self.report(n);
        n
    }

    pub(super) fn report(&mut self, n: usize) {
        let node = &self.nodes[n];
        self.c
            .agent_sends(&node.ag, AgentMessageKind::Network(node.report.clone()));
        self.pass(BATCH);
    }

    pub(super) fn add_framework(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut mesos::FrameworkInfo),
    ) -> usize {
        let fw = self.c.framework_with(name, |info| {
            info.failover_timeout = Some(1e7);
            change(info);
        });
        self.c.suppresses(&fw);
        self.fws.push(fw);
        self.pass(BATCH);
        self.fws.len() - 1
    }

    /// Advances time, and delivers the messages that the master has sent by then.
    pub(super) fn pass(&mut self, time: Duration) {
        let alive = self.nodes.iter().filter(|node| node.is_connected);
        self.c
            .pass(time, &Vec::from_iter(alive.map(|node| &node.ag)));
        // An acknowledgement may release a kill to an agent that was served before.
        for n in (0..self.nodes.len()).chain(0..self.nodes.len()) {
            self.deliver(n);
        }
        for fw in &self.fws {
            self.framework_events
                .extend(self.c.drain_framework_inbox(fw));
        }
    }

    fn deliver(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        for message in self.c.drain_agent_inbox(&node.ag) {
            match message {
                Message::Network(update) => {
                    if let Some(revision) =
                        node.replica.on_update(update).filter(|_| node.acknowledges)
                    {
                        self.c.agent_sends(
                            &node.ag,
                            AgentMessageKind::NetworkApplied(allot::NetworkApplied { revision }),
                        );
                    }
                }
                Message::Kill(kill) => node.kills.push(kill.task_id.value),
                _ => {}
            }
        }
    }

    /// The first agent's copy.
    pub(super) fn rows(&self) -> &EndpointTableRows {
        &self.nodes[0].replica.rows
    }

    /// Accepts a node's offer with the operation that `operation` builds. `Err` holds the message
    /// of a `TASK_ERROR`.
    pub(super) fn accept(
        &mut self,
        (fw, node): (usize, usize),
        operation: impl FnOnce(&mesos::Offer) -> mesos::offer::Operation,
    ) -> Result<(), String> {
        let fw = self.fws[fw].clone();
        self.c.revives(&fw);
        self.c.turn();
        self.c.suppresses(&fw);
        let events = self.c.drain_framework_inbox(&fw).into_iter();
        let offers = events.flat_map(|event| event.offers.unwrap_or_default().offers);
        let (own, others): (Vec<_>, Vec<_>) =
            offers.partition(|offer| offer.agent_id.value == self.nodes[node].ag.id);
        for offer in &others {
            self.c.declines(&fw, offer, Some(0.0));
        }
        self.c
            .accepts_all(&fw, &own, vec![operation(&own[0])], Some(0.0));
        let refusal = self
            .c
            .drain_framework_inbox(&fw)
            .into_iter()
            .find_map(|event| event.update);
        refusal.map_or(Ok(()), |update| {
            assert_eq!(update.status.state(), TaskState::TaskError);
            Err(update.status.message.unwrap())
        })
    }

    /// A task with the fields of `given`. Its key `ports` has port resources, such as `31000-31001`.
    pub(super) fn describe(id: &str, offer: &mesos::Offer, given: &Value) -> mesos::TaskInfo {
        let ports = given["ports"]
            .as_str()
            .map(|ports| format!("; ports:[{ports}]"));
        let base = task(
            id,
            offer,
            &format!("cpus:0.1; mem:1{}", ports.unwrap_or_default()),
        );
        let mut whole = json!({"name": id, "task_id": {"value": id}, "agent_id": {"value": offer.agent_id.value}});
        whole
            .as_object_mut()
            .unwrap()
            .extend(given.as_object().unwrap().clone());
        mesos::TaskInfo {
            resources: base.resources,
            command: base.command,
            ..json::decode(whole.to_string().as_bytes()).unwrap()
        }
    }

    /// Launches a task, which reports that it runs. No time passes after that.
    pub(super) fn launch(
        &mut self,
        on: (usize, usize),
        id: &str,
        given: &Value,
    ) -> Result<(), String> {
        let mut info = None;
        self.accept(on, |offer| {
            super::super::cluster::launch(vec![
                info.insert(Self::describe(id, offer, given)).clone(),
            ])
        })?;
        self.started(on, info.unwrap());
        Ok(())
    }

    /// The task reports that it runs, with the address 10.213.NODE.N for the N-th one.
    pub(super) fn started(&mut self, (fw, node): (usize, usize), info: mesos::TaskInfo) {
        self.n_launched += 1;
        let id = info.task_id.value.clone();
        let address = json!({"ip_address": format!("10.213.{node}.{}", self.n_launched)});
        let status = json!({
            "task_id": {"value": id}, "state": "TASK_RUNNING",
            "agent_id": {"value": self.nodes[node].ag.id},
            "container_status": {"network_infos": [{"ip_addresses": [address]}]},
        });
        let status = json::decode(status.to_string().as_bytes()).unwrap();
        self.runs.insert(
            id.clone(),
            NetworkTestTask {
                node,
                fw,
                info,
                status,
            },
        );
        self.update(&id, |_| {});
    }

    /// Launches a task of `services`, and waits for the batch.
    pub(super) fn start(&mut self, node: usize, id: &str, given: &Value) {
        self.launch((0, node), id, given).unwrap();
        self.pass(BATCH);
    }

    /// Changes a task's status, and reports it if its agent is connected.
    pub(super) fn update(&mut self, id: &str, change: impl FnOnce(&mut mesos::TaskStatus)) {
        let run = self.runs.get_mut(id).unwrap();
        change(&mut run.status);
        run.status.uuid = Some(Bytes::from_static(&[7; 16]));
        let update = allot::StatusUpdate {
            framework_id: self.fws[run.fw].info.id.clone().unwrap(),
            status: run.status.clone(),
            latest_state: run.status.state,
        };
        self.c
            .agent_sends(&self.nodes[run.node].ag, AgentMessageKind::Update(update));
    }

    pub(super) fn end(&mut self, id: &str) {
        self.update(id, |status| status.set_state(TaskState::TaskKilled));
        self.runs.remove(id);
        self.pass(BATCH);
    }

    pub(super) fn readiness(&mut self, fw: usize, id: &str, is_ready: bool) {
        let mut readiness = allot::Readiness::default();
        let list = if is_ready {
            &mut readiness.ready
        } else {
            &mut readiness.not_ready
        };
        list.push(id.to_owned());
        let mut call = call_of(call::Type::Request);
        call.readiness = Some(readiness);
        self.c.calls(&self.fws[fw], call);
    }

    pub(super) fn disconnect(&mut self, n: usize) {
        self.c.loses_session(&self.nodes[n].ag);
        self.nodes[n].is_connected = false;
    }

    /// The agent registers with its tasks, and has not sent its report yet.
    pub(super) fn reregister(&mut self, n: usize) {
        let own = self.runs.values().filter(|run| run.node == n);
        let records = own.map(|run| allot::TaskRecord {
            details: Some(details::encode(mesos::Task {
                statuses: vec![run.status.clone()],
                ..details::task(&run.info)
            })),
            ..record(&self.fws[run.fw], &run.info, run.status.state())
        });
        let fws = Vec::from_iter(&self.fws);
        self.nodes[n].ag = self
            .c
            .reregisters(&self.nodes[n].ag, records.collect(), &fws);
        self.nodes[n].is_connected = true;
        self.pass(BATCH);
    }

    pub(super) fn reconnect(&mut self, n: usize) {
        self.reregister(n);
        self.report(n);
    }

    /// A new leader, to which the frameworks subscribe in reverse order, and no agent yet.
    pub(super) fn fail_over(&mut self) {
        self.c.master_restarts();
        for node in &mut self.nodes {
            node.is_connected = false;
        }
        for fw in self.fws.iter_mut().rev() {
            *fw = self.c.resubscribes(fw);
            self.c.suppresses(fw);
        }
    }

    pub(super) fn view(&mut self, service: Option<&str>) -> allot::NetworkView {
        let service = service.map(str::to_owned);
        match self
            .c
            .ask(MasterRequest::GetNetwork(allot::GetNetworkRequest {
                service,
            })) {
            Ok(MasterReply::Network(view)) => *view,
            other => panic!("{other:?}"),
        }
    }

    /// The messages of the problems of one kind, one a line.
    pub(super) fn problems(&mut self, kind: &str) -> String {
        let problems = self
            .view(None)
            .problems
            .into_iter()
            .filter(|p| p.kind == kind);
        Vec::from_iter(problems.map(|problem| problem.message)).join("\n")
    }
}

impl Drop for NetworkTestCluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.pass(Duration::ZERO);
        }
    }
}
