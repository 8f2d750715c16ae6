//! What one endpoint change costs the master among 50 and among 5,000 services:
//! `cargo bench -p allotment-master --bench network`.
//!
//! One change is a health update, its batch to ten agents, and their acknowledgements.

#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "a benchmark prints what it measured in real time"
)]

use std::time::{Duration, Instant};

use allotment_allocator::{AllocatorSettings, Drf};
use allotment_master::MasterConfig;
use allotment_master::internal::core::registry::MasterRegistry;
use allotment_master::internal::core::{
    ConnId, CoreConfig, DetectionConfig, MasterCore, MasterEffect, MasterInput,
};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::{convert, details, json, mesos};
use allotment_types::Timestamp;
use anyhow::ensure;
use serde_json::json;

const AGENTS: u64 = 10;
const CHANGES: u64 = 1000;

fn main() -> anyhow::Result<()> {
    let (few, many) = (median(50)?, median(5000)?);
    println!("one endpoint change among 50 services: {few:.1?}");
    println!("one endpoint change among 5,000 services: {many:.1?}");
    println!("ratio: {:.2}", many.div_duration_f64(few));
    Ok(())
}

fn median(n_services: u64) -> anyhow::Result<Duration> {
    let mut master = NetworkBenchMaster::new();
    for agent in 0..AGENTS {
        master.step(MasterInput::AgentOpened {
            conn: ConnId(agent),
        });
        master.on_agent_message(
            agent,
            AgentMessageKind::Register(registration(agent, n_services)?),
        );
        master.on_agent_message(
            agent,
            AgentMessageKind::Network(allot::NetworkReport::default()),
        );
    }
    while master.batch() > 0 {}
    let mut times = Vec::new();
    for change in 0..CHANGES {
        let task = change / 2 * 7 % n_services;
        let update = allot::StatusUpdate {
            framework_id: mesos::FrameworkId { value: "f".into() },
            status: status(task, change % 2 == 1)?,
            latest_state: mesos::TaskState::TaskRunning.into(),
        };
        let start = Instant::now();
        master.on_agent_message(task % AGENTS, AgentMessageKind::Update(update));
        let n_sent = master.batch();
        times.push(start.elapsed());
        ensure!(n_sent == AGENTS, "change {change} reached {n_sent} agents");
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}

struct NetworkBenchMaster {
    core: MasterCore,
    now: Timestamp,
}

impl NetworkBenchMaster {
    fn new() -> Self {
        let defaults = MasterConfig::default();
        let config = CoreConfig {
            info: mesos::MasterInfo::default(),
            heartbeat_interval: defaults.heartbeat_interval,
            agent_ping_interval: defaults.agent_ping_interval,
            agent_ping_misses: defaults.agent_ping_misses,
            agent_timeout: defaults.agent_timeout,
            detection: DetectionConfig::default(),
            offer_timeout: defaults.offer_timeout,
            allocation_coalesce: defaults.allocation_coalesce,
            allocation_interval: defaults.allocation_interval,
            preempt_after: None,
            network: defaults.network,
        };
        let (now, allocator) = (
            Timestamp::ZERO,
            Box::new(Drf::new(AllocatorSettings::default())),
        );
        let core = MasterCore::new(config, now, MasterRegistry::default(), allocator);
        Self { core, now }
    }

    fn step(&mut self, input: MasterInput) -> Vec<MasterEffect> {
        self.core.step(self.now, input).then
    }

    fn on_agent_message(&mut self, agent: u64, payload: AgentMessageKind) {
        let message = allot::AgentMessage {
            message: Some(payload),
        };
        self.step(MasterInput::AgentMessage {
            conn: ConnId(agent),
            message,
        });
    }

    /// Runs the next batch, and returns how many messages it had.
    fn batch(&mut self) -> u64 {
        self.now = self.now + Duration::from_millis(10);
        let mut n_sent = 0;
        for effect in self.step(MasterInput::Tick) {
            if let MasterEffect::ToAgent { conn, message } = effect
                && let Some(Message::Network(allot::NetworkUpdate { revision, .. })) =
                    message.message
            {
                self.on_agent_message(
                    conn.0,
                    AgentMessageKind::NetworkApplied(allot::NetworkApplied { revision }),
                );
                n_sent += 1;
            }
        }
        n_sent
    }
}

fn status(task: u64, is_healthy: bool) -> anyhow::Result<mesos::TaskStatus> {
    let address = json!({"ip_address": format!("10.213.{}.{}", task / 250, task % 250 + 2)});
    let status = json!({
        "task_id": {"value": format!("t{task}")}, "agent_id": {"value": format!("a{}", task % AGENTS)},
        "state": "TASK_RUNNING", "healthy": is_healthy, "uuid": "AAAAAAAAAAAAAAAAAAAAAA==",
        "container_status": {"network_infos": [{"ip_addresses": [address]}]},
    });
    Ok(json::decode(status.to_string().as_bytes())?)
}

/// An agent with its share of the services, each of which has one task.
fn registration(agent: u64, n_services: u64) -> anyhow::Result<allot::Register> {
    let framework_id = mesos::FrameworkId { value: "f".into() };
    let mut tasks = Vec::new();
    for n in (0..n_services).filter(|n| n % AGENTS == agent) {
        let task = json!({
            "name": format!("app{n}"), "task_id": {"value": format!("t{n}")}, "agent_id": {"value": "a"},
            "labels": {"labels": [{"key": "allot.service", "value": format!("app{n}.services.allot")}]},
            "container": {"type": "MESOS", "network_infos": [{"name": "bridge"}]},
        });
        let mut task: mesos::TaskInfo = json::decode(task.to_string().as_bytes())?;
        task.resources = convert::resources_to_wire(&"cpus:0.1".parse()?, None);
        let statuses = vec![status(n, true)?];
        tasks.push(allot::TaskRecord {
            framework_id: framework_id.clone(),
            state: mesos::TaskState::TaskRunning.into(),
            details: Some(details::encode(mesos::Task {
                statuses,
                ..details::task(&task)
            })),
            task,
        });
    }
    Ok(allot::Register {
        agent: mesos::AgentInfo {
            id: Some(mesos::AgentId {
                value: format!("a{agent}"),
            }),
            hostname: format!("a{agent}"),
            resources: convert::resources_to_wire(&"cpus:100".parse()?, None),
            ..Default::default()
        },
        url: format!("http://a{agent}:5051"),
        version: allotment_proto::VERSION.to_owned(),
        tasks,
        frameworks: vec![mesos::FrameworkInfo {
            id: Some(framework_id),
            name: "services".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    })
}
