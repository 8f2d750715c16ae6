//! A pod: one executor or driver that Spark requested.

use std::collections::BTreeMap;
use std::fmt;

use allotment_framework_sdk::{AgentId, Fixed, Resources, TaskId, Timestamp, demand};
use serde::{Deserialize, Serialize};

use super::manifest::PodProgram;
use super::record::{instant, text};

/// The label that names a pod's application.
pub(super) const APP: &str = "spark-app-selector";
/// The label that distinguishes drivers from executors.
pub(super) const KIND: &str = "spark-role";

pub(super) type Labels = BTreeMap<String, String>;

/// The resources that a pod needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct SparkPodShape {
    pub(super) milli_cpus: u64,
    pub(super) mem_mib: u64,
    pub(super) n_ports: u8,
    /// Whether the pod runs only on relayed agents. Otherwise it runs only on the others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_relayed: bool,
}

impl SparkPodShape {
    pub(super) fn scalars(self) -> Resources {
        Resources::cpus_mem(
            Fixed::from_thousandths(self.milli_cpus),
            Fixed::units(self.mem_mib),
        )
    }

    /// The shape as it is stated to the master.
    pub(super) fn stated(self) -> demand::Shape {
        let mut shape = demand::Shape::new(self.scalars());
        shape.any_ports = self.n_ports.into();
        shape
    }

    /// The key of an application's waiting pods of this shape.
    pub(super) fn demand_key(self, app: &str) -> String {
        format!("{app} ({self})")
    }

    pub(super) fn fits(self, room: &Resources) -> bool {
        room.cpus().thousandths() >= self.milli_cpus
            && room.mem().whole() >= self.mem_mib
            && (self.n_ports == 0 || room.ports().count() >= u64::from(self.n_ports))
    }
}

impl fmt::Display for SparkPodShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpus = Fixed::from_thousandths(self.milli_cpus);
        write!(f, "cpus {cpus}, mem {} MiB", self.mem_mib)?;
        if self.is_relayed {
            f.write_str(", relayed")?;
        }
        match self.n_ports {
            0 => Ok(()),
            n => write!(f, ", {n} ports"),
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SparkPod {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) app: String,
    pub(super) is_driver: bool,
    /// The resource version at its creation, which serves as its UID and its queue position.
    pub(super) number: u64,
    pub(super) version: u64,
    #[serde(with = "instant")]
    pub(super) created: Timestamp,
    pub(super) labels: Labels,
    pub(super) container: String,
    pub(super) image: String,
    pub(super) shape: SparkPodShape,
    /// The program, kept only until it runs: it makes up most of a pod's size, and holds its
    /// secrets.
    pub(super) program: Option<Box<PodProgram>>,
    pub(super) state: SparkPodState,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum SparkPodState {
    /// A driver whose settings have not arrived. Spark sends them after the pod.
    Incomplete,
    Waiting,
    Launched(SparkPodRun),
    Ended(Option<SparkPodRun>, SparkPodExit),
}

/// A pod's task.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SparkPodRun {
    #[serde(with = "text")]
    pub(super) task: TaskId,
    #[serde(with = "text")]
    pub(super) agent: AgentId,
    /// The host name or address at which its agent is reached.
    pub(super) host: String,
    pub(super) ports: Vec<u64>,
    /// When the task started running or, until then, when it was launched.
    #[serde(with = "instant")]
    pub(super) since: Timestamp,
    pub(super) started: bool,
    pub(super) leaving: Option<PodStopRequest>,
}

/// A request to stop a task.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PodStopRequest {
    pub(super) why: String,
    /// The grace period, or `None` for the one that the pod requested.
    pub(super) grace_secs: Option<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SparkPodExit {
    #[serde(with = "instant")]
    pub(super) at: Timestamp,
    pub(super) code: i32,
    /// The Kubernetes reason: `Completed`, `Error`, `OOMKilled` or `Evicted`.
    pub(super) reason: String,
    pub(super) message: String,
}

pub(super) fn key(namespace: &str, name: &str) -> String {
    format!("{namespace}/{name}")
}

impl SparkPod {
    pub(super) fn key(&self) -> String {
        key(&self.namespace, &self.name)
    }

    pub(super) fn run(&self) -> Option<&SparkPodRun> {
        match &self.state {
            SparkPodState::Launched(run) => Some(run),
            SparkPodState::Ended(run, _) => run.as_ref(),
            SparkPodState::Incomplete | SparkPodState::Waiting => None,
        }
    }

    /// The pod's Kubernetes phase.
    pub(super) fn phase(&self) -> &'static str {
        match &self.state {
            SparkPodState::Launched(run) if run.started => "Running",
            SparkPodState::Incomplete | SparkPodState::Waiting | SparkPodState::Launched(_) => {
                "Pending"
            }
            SparkPodState::Ended(_, exit) if exit.code == 0 => "Succeeded",
            SparkPodState::Ended(..) => "Failed",
        }
    }
}
