//! The released access to a job's options, as policies.

use allotment_proto::allot::{ClusterSubmission, JobSpec};
use allotment_proto::internal::allot::JobOptions;
use serde::de::DeserializeOwned;

use super::twin::{copy, update};
use crate::internal::job_options::array::{self, ArrayIndices, ArrayRequest};
use crate::internal::job_options::mail::MailRequest;
use crate::internal::job_options::nodes::{self, NodeRequest, PlacedNode};
use crate::internal::job_options::slurm::SlurmJob;
use crate::internal::job_options::{self, SLURM_JOB};
use crate::internal::project::{self, JobProject};

pub fn policy_text<'a>(spec: &'a JobSpec, name: &str) -> Option<&'a str> {
    let mut policies = spec.policies.iter().flat_map(|list| &list.items);
    Some(&policies.find(|policy| policy.name == name)?.value)
}

pub fn get<T: DeserializeOwned>(spec: &JobSpec, name: &str) -> Option<T> {
    serde_json::from_str(policy_text(spec, name)?).ok()
}

pub fn set(spec: &mut JobSpec, name: &str, value: impl Into<serde_json::Value>) {
    let items = &mut spec.policies.get_or_insert_default().items;
    items.retain(|policy| policy.name != name);
    let (name, value) = (name.to_owned(), value.into().to_string());
    items.push(allotment_proto::allot::JobVariable { name, value });
}

pub fn has_any(spec: &JobSpec) -> bool {
    job_options::has_any(&copy(spec))
}

pub fn set_nodes(spec: &mut JobSpec, nodes: &[PlacedNode]) {
    update(spec, |spec| nodes::set_nodes(spec, nodes));
}

fn change(spec: &mut JobSpec, change: impl FnOnce(&mut JobOptions)) {
    update(spec, |spec| change(job_options::of_mut(spec)));
}

impl ArrayIndices {
    pub fn of(template: &JobSpec) -> Option<Self> {
        job_options::array_indices(&copy(template))
    }
}

impl ArrayRequest {
    pub fn apply(&self, cluster: &mut ClusterSubmission) {
        update(cluster, |cluster| array::apply(self, cluster));
    }
}

impl MailRequest {
    pub fn store(&self, spec: &mut JobSpec) {
        change(spec, |it| it.mail = Some(self.clone().into()));
    }
}

impl NodeRequest {
    pub fn of(spec: &JobSpec) -> Option<Self> {
        job_options::node_request(&copy(spec))
    }

    pub fn store(&self, spec: &mut JobSpec) {
        change(spec, |it| it.node_sizing = Some(self.clone().into()));
    }
}

impl SlurmJob {
    pub fn describes(spec: &JobSpec) -> bool {
        policy_text(spec, SLURM_JOB).is_some()
    }

    pub fn of(spec: &JobSpec) -> Option<Self> {
        job_options::slurm_job(&copy(spec))
    }

    pub fn store(&self, spec: &mut JobSpec) {
        change(spec, |it| it.slurm = Some(self.clone().into()));
    }
}

impl JobProject {
    pub fn of(template: &JobSpec) -> Option<Self> {
        project::of(&copy(template))
    }
}
