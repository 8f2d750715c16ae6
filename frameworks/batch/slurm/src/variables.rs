//! The variables that Slurm sets for a job and for a step.

use allotment_batch::internal::job_options::slurm::NodeLaunch;

use crate::hostlist::{compress, repeated};
use crate::node::ledger::StepPlan;
use crate::payload::{Environment, Lookup};

/// The index of this node within its job.
pub(crate) const NODE_VARIABLE: &str = "ALLOT_JOB_NODE";
pub(crate) const CUDA_DEVICES: &str = "CUDA_VISIBLE_DEVICES";
/// The variables that name a task's GPUs, each with the one that keeps all those of its node.
pub(crate) const GPU_VARIABLES: [(&str, &str); 3] = [
    (CUDA_DEVICES, "ALLOT_JOB_CUDA_DEVICES"),
    ("SLURM_STEP_GPUS", "ALLOT_JOB_CUDA_DEVICES"),
    ("NVIDIA_VISIBLE_DEVICES", "ALLOT_JOB_NVIDIA_DEVICES"),
];

/// A job that is submitted from a step must not inherit these.
const OF_STEP: &str = "SLURM_STEPID SLURM_STEP_ID SLURM_STEP_NODELIST SLURM_STEP_NUM_NODES \
    SLURM_STEP_NUM_TASKS SLURM_STEP_TASKS_PER_NODE SLURM_LABELIO SLURM_OVERLAP PMI_FD PMI_RANK \
    PMI_SIZE ALLOT_STEP ALLOT_JOB_SOCKET SLURM_TASK_PID SLURM_STEP_GPUS SLURM_JOB_GPUS";

impl Environment {
    fn set_all(&mut self, names: &str, value: &dyn ToString) {
        names
            .split(' ')
            .for_each(|name| self.set(name, value.to_string()));
    }

    /// Describes a job, as `salloc` does.
    pub(crate) fn describe_allocation(&mut self, launch: &NodeLaunch) {
        let (job, nodes, array) = (&launch.job, &launch.nodes, launch.array);
        OF_STEP
            .split_whitespace()
            .for_each(|name| self.set_or_remove(name, None::<u32>));
        let names = Vec::from_iter(nodes.iter().map(|node| &node.name));
        self.set_all("SLURM_JOB_ID SLURM_JOBID", &launch.job_id);
        self.set_all("SLURM_JOB_NODELIST SLURM_NODELIST", &compress(&names));
        self.set_all("SLURM_JOB_NUM_NODES SLURM_NNODES", &nodes.len());
        self.set("SLURM_CLUSTER_NAME", crate::CLUSTER_NAME);
        self.set("SLURM_JOB_NAME", &launch.name);
        self.set("SLURM_JOB_PARTITION", &job.partition);
        self.set(
            "SLURM_JOB_QOS",
            job.labels.get("qos").map_or("normal", String::as_str),
        );
        self.set(
            "SLURM_JOB_CPUS_PER_NODE",
            repeated(nodes.iter().map(|node| node.cpus)),
        );
        self.set("SLURM_TASKS_PER_NODE", repeated(slots(launch)));
        self.set("SLURM_SUBMIT_DIR", &job.submit_dir);
        self.set("SLURM_SUBMIT_HOST", &job.submit_host);
        self.set_or_remove("SLURM_JOB_ACCOUNT", launch.account.as_ref());
        self.set_or_remove("SLURM_MEM_PER_CPU", job.mem_per_cpu);
        let per_node = nodes.first().filter(|_| job.mem_per_cpu.is_none());
        self.set_or_remove("SLURM_MEM_PER_NODE", per_node.map(|node| node.memory));
        for option in [
            "gpus",
            "gpus-per-node",
            "gpus-per-task",
            "cpus-per-gpu",
            "mem-per-gpu",
        ] {
            let name = format!("SLURM_{}", option.replace('-', "_").to_ascii_uppercase());
            self.set_or_remove(&name, job.labels.get(option));
        }
        self.set_or_remove("SLURM_JOB_DEPENDENCY", job.labels.get("dependency"));
        let n_tasks = job.has_task_count.then(|| job.tasks_per_node.iter().sum());
        for (name, value) in [
            ("SLURM_NTASKS", n_tasks),
            ("SLURM_NPROCS", n_tasks),
            ("SLURM_NTASKS_PER_NODE", job.ntasks_per_node),
            ("SLURM_CPUS_PER_TASK", job.cpus_per_task),
            (
                "SLURM_RESTART_COUNT",
                Some(launch.restarts).filter(|n| *n > 0),
            ),
            ("SLURM_ARRAY_JOB_ID", array.map(|_| launch.cluster)),
            ("SLURM_ARRAY_TASK_ID", array.map(|it| it.index)),
            ("SLURM_ARRAY_TASK_COUNT", array.map(|it| it.count)),
            ("SLURM_ARRAY_TASK_MIN", array.map(|it| it.bounds.0)),
            ("SLURM_ARRAY_TASK_MAX", array.map(|it| it.bounds.1)),
            ("SLURM_ARRAY_TASK_STEP", array.map(|it| it.bounds.2)),
        ] {
            self.set_or_remove(name, value);
        }
    }

    /// Adds the variables that identify a job, if a script has removed them.
    pub(crate) fn restore_job(&mut self, launch: &NodeLaunch) {
        let mut all = Self::default();
        all.describe_allocation(launch);
        for (name, value) in all.0 {
            if name.as_encoded_bytes().starts_with(b"SLURM_JOB") || name == "SLURM_NODELIST" {
                self.0.entry(name).or_insert(value);
            }
        }
    }

    /// Describes a step to all its tasks.
    pub(crate) fn describe_step(&mut self, launch: &NodeLaunch, plan: &StepPlan) {
        let nodes = plan.nodes.iter();
        let names = Vec::from_iter(nodes.clone().map(|it| &launch.nodes[it.node].name));
        let counts = nodes.map(|it| u32::try_from(it.ranks.len()).unwrap_or(u32::MAX));
        self.set_all("SLURM_STEP_ID SLURM_STEPID", &plan.id);
        self.set_all("SLURM_STEP_NUM_NODES SLURM_NNODES", &plan.nodes.len());
        self.set_all(
            "SLURM_STEP_NUM_TASKS SLURM_NTASKS SLURM_NPROCS",
            &plan.n_tasks(),
        );
        self.set_all(
            "SLURM_STEP_TASKS_PER_NODE SLURM_TASKS_PER_NODE",
            &repeated(counts),
        );
        self.set("SLURM_STEP_NODELIST", compress(&names));
    }

    /// Describes a node, and names its GPUs. `of_task` has the variables from the agent.
    pub(crate) fn describe_node(&mut self, launch: &NodeLaunch, of_task: Lookup<'_>) {
        let own = launch.nodes.get(launch.node as usize);
        self.set("SLURMD_NODENAME", own.map_or("", |node| &node.name));
        self.set("SLURM_JOB_USER", &launch.user);
        self.set_or_remove("SLURM_CPUS_ON_NODE", own.map(|node| node.cpus));
        self.set_or_remove(
            "SLURM_GPUS_ON_NODE",
            own.map(|it| it.gpus).filter(|n| *n > 0),
        );
        self.set(NODE_VARIABLE, launch.node);
        self.set_or_remove("ALLOT_GPU_SHARE", of_task("ALLOT_GPU_SHARE"));
        for (name, of_node) in [GPU_VARIABLES[0], GPU_VARIABLES[2]] {
            let devices = of_task(name);
            self.set_or_remove(of_node, devices.as_ref());
            if let Some(devices) = devices {
                self.set(name, devices);
            }
        }
    }

    /// Narrows those to a task's `own`. Both lists have positions, and `of_step` is empty if the step
    /// has not asked for any.
    pub(crate) fn select_gpus(&mut self, own: &[u32], of_step: &[u32]) {
        for (name, of_node) in GPU_VARIABLES {
            if let Some(all) = self.text(of_node) {
                let devices = own
                    .iter()
                    .filter_map(|position| all.split(',').nth(*position as usize));
                self.set(name, Vec::from_iter(devices).join(","));
            }
        }
        if own.is_empty() || !of_step.is_empty() {
            self.set_or_remove("SLURM_GPUS_ON_NODE", Some(of_step.len()).filter(|n| *n > 0));
        }
    }

    /// Describes one task. `ranks` are those of all tasks on the step's node `node_id`.
    pub(crate) fn describe_task(&mut self, node_id: usize, ranks: &[u32], local_id: usize) {
        let all = Vec::from_iter(ranks.iter().map(ToString::to_string));
        self.set("SLURM_NODEID", node_id);
        self.set("SLURM_LOCALID", local_id);
        self.set("SLURM_PROCID", ranks[local_id]);
        self.set("SLURM_GTIDS", all.join(","));
    }
}

/// How many tasks each node has room for, unless the submitter chose their number.
fn slots(launch: &NodeLaunch) -> impl Iterator<Item = u32> {
    let job = &launch.job;
    let nodes = launch.nodes.iter().zip(&job.tasks_per_node);
    nodes.map(|(node, tasks)| match job.has_task_count {
        true => *tasks,
        false => (node.cpus / job.cpus_per_task.unwrap_or(1).max(1)).max(1),
    })
}
