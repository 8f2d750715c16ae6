//! Ephemeral containers. Each is a pod of its own (`spec::ephemeral`), which is launched like a
//! bound pod and reports through the real one.

use k8s_openapi::api::core::v1::ContainerStatus;

use super::error::PodAdmissionError;
use super::pod::{PodRunState, PodState, PodUid};
use super::{KubernetesCore, KubernetesSyncWork};
use crate::spec::{ContainerStage, ephemeral, list, spec_of, status};

impl KubernetesCore {
    /// The uids of a real pod's ephemeral containers.
    pub(super) fn ephemeral_uids(&self, uid: &str) -> Vec<PodUid> {
        let real = self.pods.get(uid).filter(|it| !it.is_ephemeral());
        let count = real.map_or(0, |it| list(&spec_of(&it.pod).ephemeral_containers).len());
        (0..count).map(|index| ephemeral::uid(uid, index)).collect()
    }

    /// Adds a pod's new ephemeral containers, and ends all of them with its main containers.
    pub(super) fn sync_ephemeral(&mut self, uid: &PodUid) {
        for (index, own_uid) in self.ephemeral_uids(uid).into_iter().enumerate() {
            let Some(real) = self.pods.get(uid) else {
                return;
            };
            let mut main = real
                .containers
                .iter()
                .filter(|it| it.stage == ContainerStage::Main);
            let is_over = real.is_deleted() || real.is_finished() || main.all(|it| it.has_ended);
            if !self.pods.contains_key(&own_uid)
                && let Some(pod) = ephemeral::pod(&real.pod, index, &self.objects)
            {
                let mut state = PodState::new(Box::new(pod));
                state.node.clone_from(&real.node);
                if state.is_finished() {
                    state.run = PodRunState::Ended;
                }
                self.pods.insert(own_uid.clone(), state);
                self.mark(KubernetesSyncWork::Pod(own_uid.clone()));
            }
            if let Some(state) = self
                .pods
                .get_mut(&own_uid)
                .filter(|it| is_over && !it.is_deleted())
            {
                state.pod.metadata.deletion_timestamp = Some(status::time(self.now.as_secs_f64()));
                self.mark(KubernetesSyncWork::Pod(own_uid));
            }
        }
    }

    /// An ephemeral container needs the executor of its pod.
    pub(super) fn check_joinable(&self, state: &PodState) -> Result<(), PodAdmissionError> {
        let Some(real) = self
            .pods
            .get(state.real_uid())
            .filter(|_| state.is_ephemeral())
        else {
            return Ok(());
        };
        match &real.run {
            PodRunState::Launched(agent) if self.nodes.is_outdated(agent) => {
                Err(PodAdmissionError::OutdatedAgent {
                    agent: agent.to_string(),
                })
            }
            PodRunState::Launched(_) => Ok(()),
            PodRunState::Unlaunched(_) | PodRunState::Ended => {
                Err(PodAdmissionError::NothingToJoin)
            }
        }
    }

    pub(super) fn ephemeral_statuses(&self, uid: &str) -> Vec<ContainerStatus> {
        let states = self
            .ephemeral_uids(uid)
            .into_iter()
            .filter_map(|it| self.pods.get(&it));
        states.flat_map(PodState::shown_statuses).collect()
    }

    /// Has the real pod write the container's status, and then acknowledge its end.
    pub(super) fn report_ephemeral(&mut self, uid: &PodUid) {
        let ended = self
            .pods
            .get_mut(uid)
            .filter(|it| it.run == PodRunState::Ended);
        let calls = ended.map(|it| std::mem::take(&mut it.unacknowledged));
        let real_uid = ephemeral::real_uid(uid).to_owned();
        if let Some(real) = self.pods.get_mut(&real_uid) {
            real.unacknowledged.extend(calls.into_iter().flatten());
            self.mark(KubernetesSyncWork::Pod(real_uid));
        }
    }
}
