//! The parallel universe: all `queue` statements of a cluster form one job, whose nodes start
//! together.
//!
//! Each `ProcRun` in `JobParallel::nodes` is a range of `count` consecutive nodes with the same
//! `changes` to the job's description.

use allotment_proto::internal::allot::{ClusterSubmission, JobParallel, JobSpec, ProcRun};

use super::super::commands::SubmitCommand;
use super::super::spec;
use super::super::values::unquoted;
use super::{JobSpecBuilder, SubmitCommandReader};
use crate::internal::core::NODES_MAX;

/// HTCondor's number for the parallel universe.
pub(super) const PARALLEL: u32 = 11;

impl JobSpecBuilder<'_> {
    /// Reads `machine_count` and `+ParallelShutdownPolicy` into `spec.parallel`. In other universes
    /// it only warns about a `machine_count` above 1.
    pub(super) fn read_nodes(
        &mut self,
        reader: &mut SubmitCommandReader<'_, '_>,
        spec: &mut JobSpec,
    ) {
        let is_parallel = spec.universe == Some(PARALLEL);
        reader.macros.is_parallel.set(is_parallel);
        let count = reader.number(SubmitCommand::MachineCount, 1, NODES_MAX.cast_signed());
        let count = count.map_or(1, i32::cast_unsigned);
        if !is_parallel {
            if count > 1 {
                self.warn("`machine_count` has no effect without `universe = parallel`");
            }
            return;
        }
        let policy = reader.macros.command(&["my.parallelshutdownpolicy"]);
        let policy = reader.record_error(policy).flatten();
        spec.parallel = Some(JobParallel {
            nodes: vec![ProcRun {
                count,
                changes: None,
            }],
            wait_for_all: policy
                .map(|policy| unquoted(&policy).eq_ignore_ascii_case("WAIT_FOR_ALL")),
        });
    }
}

/// A cluster has both parallel and other jobs.
#[derive(Debug, thiserror::Error)]
#[error("a parallel job needs its own cluster; set `executable` again before other jobs")]
pub(in crate::internal::submit) struct MixedParallelCluster;

/// Merges a parallel cluster into one job.
///
/// # Errors
/// The cluster also contains jobs that are not parallel.
pub(in crate::internal::submit) fn merge_nodes(
    cluster: &mut ClusterSubmission,
) -> Result<(), MixedParallelCluster> {
    if cluster.template.parallel.is_none() {
        return Ok(());
    }
    let base_spec = JobSpec {
        parallel: None,
        ..cluster.template.clone()
    };
    let mut merged = JobParallel::default();
    for proc_range in std::mem::replace(
        &mut cluster.procs,
        vec![ProcRun {
            count: 1,
            changes: None,
        }],
    ) {
        let mut spec = spec::of_proc(&cluster.template, proc_range.changes.as_ref(), 0);
        let proc_parallel = spec.parallel.take().ok_or(MixedParallelCluster)?;
        merged.wait_for_all = merged.wait_for_all.or(proc_parallel.wait_for_all);
        merged.nodes.push(ProcRun {
            count: proc_parallel
                .nodes
                .iter()
                .map(|nodes| nodes.count * proc_range.count)
                .sum(),
            changes: spec::difference(&base_spec, spec),
        });
    }
    cluster.template.parallel = Some(merged);
    Ok(())
}
