//! Containers with their resource usage, for `GET_CONTAINERS`, `/containers` and
//! `/monitor/statistics`.

use std::collections::BTreeMap;

use allotment_client::guard::AuthContext;
use allotment_client::mesos::Failure;
use allotment_containerizer::{clock, statistics};
use allotment_proto::agent::response::get_containers::Container;
use allotment_proto::mesos::{ExecutorInfo, ResourceStatistics};

use super::super::query::AgentQuery;
use super::view::AuthorizedAgentView;
use super::{AgentOperatorApi, query_event_loop};
use crate::internal::core::{ContainerId, ContainerPart, ListedContainer};

/// Selects the containers to list. Executors' containers are always listed.
#[derive(Debug, Default)]
pub(super) struct ContainerSelection {
    pub(super) nested: bool,
    pub(super) standalone: bool,
    /// Only the container with this id.
    pub(super) id: Option<String>,
}

#[derive(Debug)]
pub(super) struct MeasuredContainer {
    pub(super) container: Container,
    /// Its executor's `source`; `None` for a standalone container.
    pub(super) source: Option<String>,
}

impl AgentOperatorApi {
    /// Measures the containers that the caller may view.
    pub(super) async fn measure(
        &self,
        auth: &AuthContext,
        selection: ContainerSelection,
    ) -> Result<Vec<MeasuredContainer>, Failure> {
        let (containers, disks) = query_event_loop(&self.queries, AgentQuery::Containers).await?;
        let work = move |view: AuthorizedAgentView| {
            let executors = view
                .executors()
                .map(|e| (&e.listed.executor_run.container, &e.listed.info));
            let executors: BTreeMap<_, _> = executors.collect();
            let visible = |listed: ListedContainer| {
                let executor = match &listed.executor_container {
                    Some(run) => Some(*executors.get(run)?),
                    None if selection.standalone && view.is_complete => None,
                    None => return None,
                };
                let id = listed.status.container_id.as_ref()?;
                let is_wanted = (selection.nested || id.parent.is_none())
                    && selection.id.as_ref().is_none_or(|only| *only == id.value);
                is_wanted.then(|| measured(listed, executor, &disks))
            };
            containers
                .into_iter()
                .filter_map(visible)
                .collect::<Vec<_>>()
        };
        self.with_view(auth, work).await
    }
}

fn measured(
    listed: ListedContainer,
    executor: Option<&ExecutorInfo>,
    disks: &BTreeMap<ContainerId, u64>,
) -> MeasuredContainer {
    let container = Container {
        framework_id: executor.and_then(|e| e.framework_id.clone()),
        executor_id: executor.map(|e| e.executor_id.clone()),
        executor_name: executor.map(|e| e.name().to_owned()),
        container_id: listed.status.container_id.clone().unwrap_or_default(),
        resource_statistics: usage(&listed.parts, disks),
        container_status: Some(listed.status),
    };
    let source = executor.map(|e| e.source().to_owned());
    MeasuredContainer { container, source }
}

/// The container's resource usage, or `None` while none of its processes runs.
fn usage(
    parts: &[ContainerPart],
    disks: &BTreeMap<ContainerId, u64>,
) -> Option<ResourceStatistics> {
    let mut sum = ResourceStatistics::default();
    let mut is_running = false;
    for part in parts {
        let mut part_usage = part.limits;
        part_usage.disk_used_bytes = disks.get(&part.container).copied();
        is_running |= part
            .init
            .is_some_and(|init| statistics(&part.container, init, &mut part_usage));
        add(&mut sum, &part_usage);
    }
    sum.timestamp = clock::now().as_secs_f64();
    is_running.then_some(sum)
}

fn add(sum: &mut ResourceStatistics, part: &ResourceStatistics) {
    macro_rules! combine {
        ($with:expr; $($field:ident),*) => {
            $(sum.$field = sum.$field.into_iter().chain(part.$field).reduce($with);)*
        };
    }
    combine!(|a, b| a + b; cpus_user_time_secs, cpus_system_time_secs, cpus_throttled_time_secs,
        cpus_limit, cpus_soft_limit);
    combine!(u32::saturating_add; processes, threads, cpus_nr_periods, cpus_nr_throttled);
    combine!(u64::saturating_add; mem_total_bytes, mem_total_memsw_bytes, mem_limit_bytes,
        mem_soft_limit_bytes, mem_file_bytes, mem_anon_bytes, mem_cache_bytes, mem_rss_bytes,
        mem_mapped_file_bytes, mem_swap_bytes, mem_unevictable_bytes, disk_limit_bytes,
        disk_used_bytes);
    // The tasks of a group share a network, so each of them reports all of its traffic.
    combine!(u64::max; net_rx_packets, net_rx_bytes, net_rx_errors, net_rx_dropped, net_tx_packets,
        net_tx_bytes, net_tx_errors, net_tx_dropped);
}
