//! Checks the dependencies of a submission against the queue and the history.

use std::collections::BTreeSet;

use allotment_proto::internal::allot::{ClusterSubmission, SubmitJobsRequest};
use tonic::Status;

use super::serve::{QueueServer, blocking, store_error};
use crate::internal::core::job::JobKey;
use crate::internal::job_options;
use crate::internal::job_options::dependency::DependencyKind;
use crate::internal::store::HistoryReader;
use crate::summary::JobReference;

impl QueueServer {
    /// Replaces the ids of array jobs by their cluster and proc, and returns the awaited jobs that
    /// have already failed.
    pub(super) async fn resolve_dependencies(
        &self,
        mut request: SubmitJobsRequest,
    ) -> Result<(SubmitJobsRequest, Vec<JobKey>), Status> {
        let waits = |it: &ClusterSubmission| job_options::of(&it.template).dependencies.is_some();
        if !request.clusters.iter().any(waits) {
            return Ok((request, Vec::new()));
        }
        let reader = self.reader.clone();
        blocking(move || {
            let (mut awaited, mut failed) = (BTreeSet::new(), Vec::new());
            for cluster in &mut request.clusters {
                awaited.extend(resolve(&reader, cluster)?);
            }
            for cluster in awaited {
                failed.extend(reader.failures(cluster).map_err(|it| store_error(&it))?);
            }
            Ok((request, failed))
        })
        .await
    }
}

/// Returns the awaited clusters. The core rejects options that cannot be parsed.
fn resolve(reader: &HistoryReader, cluster: &mut ClusterSubmission) -> Result<Vec<u32>, Status> {
    // Without indices, the jobs of a cluster count from 0.
    let n_jobs: u64 = cluster.procs.iter().map(|it| u64::from(it.count)).sum();
    let numbered = || (n_jobs > 1).then(|| format!("0-{}", n_jobs - 1).parse().ok())?;
    let own = job_options::array_indices(&cluster.template).or_else(numbered);
    let Some(mut all) = job_options::dependencies(&cluster.template) else {
        return Ok(Vec::new());
    };
    for condition in &mut all.conditions {
        let (id, index) = (condition.cluster, condition.proc);
        let found = reader.resolve(JobReference { id, index });
        let found = found.map_err(|it| store_error(&it))?.ok_or_else(|| {
            Status::not_found(format!(
                "the job in the dependency {condition} is in neither the queue nor the history"
            ))
        })?;
        (condition.cluster, condition.proc) = (found.id, found.proc);
        if condition.kind != DependencyKind::Corresponding {
            continue;
        }
        let is_array = found.cluster.array.is_some() || found.cluster.total > 1;
        match &own {
            Some(own) if is_array && found.proc.is_none() => {
                if let Some(index) = own.iter().find(|index| !found.cluster.has_proc(*index)) {
                    return Err(Status::invalid_argument(format!(
                        "the array in the dependency {condition} has no index {index}; use the \
                         same indices, or afterok"
                    )));
                }
            }
            _ => condition.kind = DependencyKind::Succeeded,
        }
    }
    let resolved = all.to_string();
    let submitted =
        (job_options::of_mut(&mut cluster.template).dependencies).replace(resolved.clone());
    for changes in job_options::replacing_changes(cluster) {
        if job_options::of(changes).dependencies == submitted {
            job_options::of_mut(changes).dependencies = Some(resolved.clone());
        }
    }
    Ok(all.conditions.iter().map(|it| it.cluster).collect())
}
