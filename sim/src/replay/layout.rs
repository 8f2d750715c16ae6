//! A job of a trace as a submission to the queue, on one node or on several.

use std::collections::BTreeMap;

use allotment_batch::internal::core::NODES_MAX;
use allotment_batch::internal::submit::spec;
use allotment_proto::internal::allot::{
    ClusterSubmission, JobParallel, JobSpec, ProcRun, StringList,
};
use allotment_types::Fixed;

use super::setup::{
    DeclaredRunTimes, GPU_MODEL, ReplayAgent, ReplaySetup, ReplayUsers, role_of_user,
};
use super::trace::{ReplaySize, TraceJob, round_up};

/// The equal nodes of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodeLayout {
    pub(super) count: u32,
    pub(super) each: ReplaySize,
}

impl NodeLayout {
    /// Divides a size, and rounds up. GPUs stay whole, unless the trace gives each node a share.
    pub(super) fn new(total: ReplaySize, count: u32) -> Self {
        let each = |amount: u64| amount.div_ceil(count.into());
        let unit = if total.gpus_milli.is_multiple_of(1000) && count > 1 {
            1000
        } else {
            1
        };
        Self {
            count,
            each: ReplaySize {
                cpus_milli: each(total.cpus_milli),
                memory_mib: each(total.memory_mib),
                gpus_milli: each(total.gpus_milli).next_multiple_of(unit),
            },
        }
    }
}

/// The agents of a cluster, with one example and the number of each kind.
#[derive(Debug)]
pub(super) struct AgentKinds<'a>(Vec<(&'a ReplayAgent, u64)>);

impl<'a> AgentKinds<'a> {
    pub(super) fn new(agents: &'a [ReplayAgent]) -> Self {
        let mut kinds = BTreeMap::new();
        for agent in agents {
            let key = (agent.size, agent.attributes.get(GPU_MODEL));
            kinds.entry(key).or_insert((agent, 0)).1 += 1;
        }
        Self(kinds.into_values().collect())
    }

    /// The layout with the fewest nodes that fits the empty cluster.
    pub(super) fn layout(&self, job: &TraceJob, is_divisible: bool) -> Option<NodeLayout> {
        let least = job.nodes.max(1);
        // The queue has a limit on nodes, so a wider job needs larger ones.
        let counts = if is_divisible {
            least.min(NODES_MAX)..=NODES_MAX
        } else {
            least..=least.min(NODES_MAX)
        };
        let mut layouts = counts.map(|count| NodeLayout::new(job.size, count));
        layouts.find(|layout| {
            let kinds = self.0.iter().filter(|it| it.0.has_model(&job.gpu_models));
            let room = kinds.map(|(agent, count)| agent.size.holds(layout.each) * count);
            room.sum::<u64>() >= layout.count.into()
        })
    }
}

impl DeclaredRunTimes {
    pub(super) const fn of(self, job: &TraceJob) -> Option<f64> {
        match self {
            Self::Requested => job.requested,
            Self::Known => job.run,
            Self::None => None,
        }
    }
}

/// The job as a cluster of its own. Without a run time it never ends.
pub(super) fn submission(
    job: &TraceJob,
    layout: NodeLayout,
    setup: &ReplaySetup,
) -> ClusterSubmission {
    let models = job.gpu_models.iter();
    let models: Vec<String> = models.map(|it| format!("{GPU_MODEL} == {it:?}")).collect();
    let mut template = JobSpec {
        // The model agent reads the run time from the command.
        executable: Some("/bin/sleep".to_owned()),
        arguments: Some(StringList {
            items: vec![job.run.unwrap_or(f64::INFINITY).to_string()],
        }),
        transfer_executable: Some(false),
        initial_dir: Some("/".to_owned()),
        cpus_milli: Some(layout.each.cpus_milli),
        memory_mib: Some(layout.each.memory_mib),
        priority: Some(job.priority),
        runtime_seconds: setup.run_times.of(job).map(|it| round_up(it).max(1)),
        requirements: (job.requirements.clone())
            .or_else(|| (!models.is_empty()).then(|| models.join(" || "))),
        accounting_group: match setup.users {
            ReplayUsers::Recorded => job.account.clone(),
            ReplayUsers::One => None,
            ReplayUsers::Roles => Some(format!("{}.jobs.all", role_of_user(&job.user))),
        },
        parallel: (layout.count > 1).then(|| JobParallel {
            nodes: vec![ProcRun {
                count: layout.count,
                changes: None,
            }],
            wait_for_all: Some(true),
        }),
        ..JobSpec::default()
    };
    if layout.each.gpus_milli > 0 {
        spec::set_gpus(
            &mut template,
            Fixed::from_thousandths(layout.each.gpus_milli),
        );
    }
    ClusterSubmission {
        owner: if setup.users == ReplayUsers::One {
            "all"
        } else {
            &job.user
        }
        .to_owned(),
        template,
        procs: vec![ProcRun {
            count: 1,
            changes: None,
        }],
        ..ClusterSubmission::default()
    }
}
