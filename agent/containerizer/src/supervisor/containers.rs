//! The agent's containers, from the command to start them until their exit is persisted.

use std::collections::BTreeMap;
use std::path::PathBuf;

use tokio::task::AbortHandle;

use super::super::protocol::messages::{RecoverRequest, ResizeRequest};
use super::provision::ProvisionedResources;
use crate::spec::{ContainerId, Nesting};

/// The containers, by the number under which the launcher knows them.
#[derive(Debug, Default)]
pub(in super::super) struct LiveContainers {
    n_numbers: u64,
    numbers: BTreeMap<ContainerId, u64>,
    containers: BTreeMap<u64, LiveContainer>,
}

/// One container.
#[derive(Debug)]
pub(in super::super) struct LiveContainer {
    pub(in super::super) id: ContainerId,
    pub(in super::super) sandbox: PathBuf,
    /// The run of the default executor that it belongs to.
    group_run: Option<ContainerId>,
    /// Its parent container, if it is nested.
    parent: Option<ContainerId>,
    /// Aborts its staging; set while that is in progress.
    pub(super) staging: Option<AbortHandle>,
    /// Whether it was sent to a launcher, in this run or an earlier one.
    pub(super) launched: bool,
    pub(in super::super) ended: bool,
    /// The disk limit of its sandbox in bytes; `None`: it is not measured.
    pub(super) disk_limit_bytes: Option<u64>,
    /// Bytes in its sandbox at the last measurement.
    pub(super) disk_used_bytes: Option<u64>,
    /// The limit and the usage in bytes, once its sandbox has exceeded the limit.
    pub(super) disk_exceeded: Option<(u64, u64)>,
    /// The strongest action requested so far, for resending to a new launcher.
    pub(in super::super) requested: RequestedAction,
    /// Its new resource limits, if they changed before it was launched.
    pub(super) pending_resize: Option<ResizeRequest>,
    /// Whether an image or a network was requested for it or has been provided.
    pub(super) is_provisioned: bool,
    /// The image and network that were provided.
    pub(super) provided: Option<ProvisionedResources>,
}

/// The action requested for a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in super::super) enum RequestedAction {
    Run,
    Terminate,
    Destroy,
}

impl LiveContainers {
    /// Adds a container, which may already be launched.
    pub(in super::super) fn add(
        &mut self,
        id: &ContainerId,
        sandbox: PathBuf,
        launched: bool,
        (group_run, nested): (Option<&ContainerId>, Option<&Nesting>),
    ) {
        let number = self.n_numbers;
        self.n_numbers += 1;
        self.numbers.insert(id.clone(), number);
        let container = LiveContainer {
            id: id.clone(),
            sandbox,
            group_run: group_run.cloned(),
            parent: nested.map(|nesting| nesting.parent.clone()),
            staging: None,
            launched,
            ended: false,
            disk_limit_bytes: None,
            disk_used_bytes: None,
            disk_exceeded: None,
            requested: RequestedAction::Run,
            pending_resize: None,
            is_provisioned: false,
            provided: None,
        };
        self.containers.insert(number, container);
    }

    /// A container with its number.
    pub(in super::super) fn get(&mut self, id: &ContainerId) -> Option<(u64, &mut LiveContainer)> {
        let number = *self.numbers.get(id)?;
        Some((number, self.containers.get_mut(&number)?))
    }

    /// Sandboxes to measure, with their limits and whether their containers have images.
    pub(super) fn with_disk_limit(&self) -> Vec<(ContainerId, PathBuf, u64, bool)> {
        let live = self.containers.values();
        live.filter(|container| container.launched && !container.ended)
            .filter_map(|container| {
                let limit = container.disk_limit_bytes?;
                let has_image = container
                    .provided
                    .as_ref()
                    .is_some_and(|p| p.image.is_some());
                let (id, sandbox) = (container.id.clone(), container.sandbox.clone());
                Some((id, sandbox, limit, has_image))
            })
            .collect()
    }

    /// Records the size of a sandbox; true if its container runs and exceeds `limit`.
    pub(super) fn record_disk_usage(
        &mut self,
        id: &ContainerId,
        (limit, used): (u64, u64),
    ) -> bool {
        let Some((_, container)) = self.get(id).filter(|(_, container)| !container.ended) else {
            return false;
        };
        container.disk_used_bytes = Some(used);
        if used > limit {
            container.disk_exceeded.get_or_insert((limit, used));
        }
        used > limit
    }

    /// The last measurement of each sandbox, in bytes.
    pub(super) fn disk_usage(&self) -> BTreeMap<ContainerId, u64> {
        let containers = self.containers.values();
        containers
            .filter_map(|c| Some((c.id.clone(), c.disk_used_bytes?)))
            .collect()
    }

    /// Records the action requested for a container, before it is carried out.
    pub(in super::super) fn record_request(&mut self, id: &ContainerId, action: RequestedAction) {
        if let Some((_, container)) = self.get(id) {
            container.requested = container.requested.max(action);
        }
    }

    /// The container with this launcher number, unless it has already terminated.
    pub(super) fn running(&mut self, number: u64) -> Option<&mut LiveContainer> {
        let container = self.containers.get_mut(&number);
        container.filter(|container| !container.ended)
    }

    /// Removes a container.
    pub(in super::super) fn remove(&mut self, id: &ContainerId) -> Option<(u64, LiveContainer)> {
        let number = self.numbers.remove(id)?;
        Some((number, self.containers.remove(&number)?))
    }

    /// Removes all containers.
    pub(in super::super) fn drain(&mut self) -> impl Iterator<Item = LiveContainer> + use<> {
        self.numbers.clear();
        std::mem::take(&mut self.containers).into_values()
    }

    /// The containers that a launcher must recover. This includes those whose exit is not persisted
    /// yet, which the journal must keep until then.
    pub(super) fn to_recover(&self) -> Vec<RecoverRequest> {
        let launched = self.containers.iter().filter(|(_, c)| c.launched);
        launched
            .map(|(number, container)| RecoverRequest {
                id: *number,
                name: container.id.as_str().to_owned(),
                parent: container
                    .group_run
                    .as_ref()
                    .map(|id| id.as_str().to_owned()),
                beside: container.parent.as_ref().map(|id| id.as_str().to_owned()),
            })
            .collect()
    }

    /// The actions requested for running containers, for a launcher that may not have received
    /// them.
    pub(in super::super) fn requested_actions(&self) -> Vec<(u64, RequestedAction)> {
        let running = self
            .containers
            .iter()
            .filter(|(_, c)| c.launched && !c.ended);
        running.map(|(number, c)| (*number, c.requested)).collect()
    }

    /// The containers whose launch was in transit when the launcher was lost: neither launched nor
    /// being prepared.
    pub(super) fn stranded(&self) -> Vec<ContainerId> {
        let stranded = self
            .containers
            .values()
            .filter(|c| !c.launched && !c.ended && c.staging.is_none());
        stranded.map(|container| container.id.clone()).collect()
    }
}
