//! Assigns clusters and schedules to another machine: for `allot job relocate`, and after an upgrade
//! or a restore.

use std::collections::BTreeSet;
use std::sync::Arc;

use allotment_proto::internal::allot::{JobActionResponse, JobSelection, JobUser};
use prost::Message as _;
use tonic::{Response, Status};

use super::QueueRequest;
use super::permissions::QueueCaller;
use super::serve::{QueueServer, blocking};
use super::submit_machines::replica_on;
use crate::internal::core::job::{JobCluster, JobKey};
use crate::internal::core::schedules::StoredSchedule;
use crate::internal::core::submit_machine::{ClusterPaths, SubmitMachine};
use crate::internal::core::{QueueCore, QueueRejection};
use crate::internal::protocol::Relocation;
use crate::local_files::LocalFiles;

struct ClusterToMove {
    id: u32,
    /// Its current machine. Clusters from earlier versions have none.
    machine: Option<Arc<SubmitMachine>>,
    paths: ClusterPaths,
    user: Option<JobUser>,
}

/// The selected clusters, except for spooled ones.
fn clusters_to_move(
    core: &QueueCore,
    is_selected: impl Fn(u32, &JobCluster) -> bool,
) -> Vec<ClusterToMove> {
    let clusters = core.unfinished_clusters();
    let clusters = clusters.filter(|(id, it)| it.template.spool.is_none() && is_selected(*id, it));
    Vec::from_iter(clusters.map(|(id, cluster)| ClusterToMove {
        id,
        machine: cluster.machine.clone(),
        paths: ClusterPaths::of_specs(&cluster.template, cluster.descriptions()),
        user: cluster.template.user.clone(),
    }))
}

/// The schedules whose owner and machine are selected.
fn schedules_to_move(
    core: &QueueCore,
    is_selected: impl Fn(&str, &SubmitMachine) -> bool,
) -> Vec<(String, StoredSchedule)> {
    let schedules = core.stored_schedules().filter(|(_, it)| {
        (it.machine.as_ref()).is_some_and(|machine| is_selected(&it.job.owner, machine))
    });
    Vec::from_iter(schedules.map(|(name, it)| (name.clone(), it.clone())))
}

impl QueueServer {
    /// Declares that the files of the selected clusters are now on another machine. A selection of
    /// all clusters includes the schedules.
    pub(super) async fn relocate(
        &self,
        caller: &QueueCaller,
        selection: JobSelection,
        Relocation { from, to }: Relocation,
    ) -> Result<Response<JobActionResponse>, Status> {
        let (has_schedules, only_owner) = (selection.all(), caller.owner_restriction()?);
        let selection = self.own_selection(caller, selection).await?;
        let group = self.directory.group();
        if to != self.local.machine.host && replica_on(group.as_ref(), &to).is_none() {
            let members = group.iter().flat_map(|group| group.members.values());
            let hosts: BTreeSet<&str> = members.map(|member| member.host.as_str()).collect();
            return Err(Status::invalid_argument(format!(
                "the queue has no replica on {to:?}; choose one of: {}",
                Vec::from_iter(hosts).join(", ")
            )));
        }
        if let Some(job) = selection.jobs.first() {
            return Err(Status::invalid_argument(format!(
                "the jobs of a cluster are relocated together; specify {} instead of {}",
                job.cluster,
                JobKey::from(job)
            )));
        }
        let select = move |core: &QueueCore| {
            let mut ids = selection.clusters.iter();
            if let Some(id) = ids.find(|id| core.cluster(**id).is_none()) {
                let rejection = QueueRejection::NoJob(id.to_string());
                return Err(Status::not_found(rejection.to_string()));
            }
            let named: BTreeSet<u32> = selection.clusters.iter().copied().collect();
            let is_from = |machine: Option<&SubmitMachine>| {
                from.is_none() || from.as_ref() == machine.map(|machine| &machine.host)
            };
            let clusters = clusters_to_move(core, |id, cluster| {
                (selection.all() || named.contains(&id)) && is_from(cluster.machine.as_deref())
            });
            let schedules = schedules_to_move(core, |owner, machine| {
                has_schedules
                    && only_owner.as_ref().is_none_or(|it| it == owner)
                    && is_from(Some(machine))
            });
            Ok((clusters, schedules))
        };
        // The schedules come first, so that no run starts on the earlier machine meanwhile.
        let (_, schedules) = self.inspect(select.clone()).await??;
        let n_schedules = self.move_schedules(schedules, &to).await?;
        let (clusters, _) = self.inspect(select).await??;
        let mut response = self.move_clusters(clusters, &to).await?;
        response.get_mut().changed += n_schedules;
        Ok(response)
    }

    /// Returns the number that changed.
    async fn move_schedules(
        &self,
        schedules: Vec<(String, StoredSchedule)>,
        host: &str,
    ) -> Result<u32, Status> {
        let (server, target) = (self.clone(), named(host));
        let moves = blocking(move || {
            let group = server.directory.group();
            Ok(Vec::from_iter(schedules.into_iter().map(|(name, it)| {
                let (paths, user) = (
                    ClusterPaths::of_cluster(&it.job),
                    it.job.template.user.as_ref(),
                );
                let location = server.locate_paths(group.as_ref(), Some(&target), paths, user);
                (name, it, location)
            })))
        });
        let moves = moves.await?.into_iter();
        let apply = move |core: &mut QueueCore| {
            moves
                .map(|(name, read, to)| u32::from(core.relocate_schedule(&name, &read, to)))
                .sum()
        };
        Ok(self.handle.update(apply).await?)
    }

    async fn move_clusters(
        &self,
        clusters: Vec<ClusterToMove>,
        host: &str,
    ) -> Result<Response<JobActionResponse>, Status> {
        let earlier = clusters.iter().filter_map(|it| it.machine.as_deref());
        let earlier = BTreeSet::from_iter(earlier.map(SubmitMachine::encode_to_vec));
        let redirect_events = || {
            (self.local.backlog).redirect(|it| earlier.contains(&it.encode_to_vec()), &named(host));
        };
        // The events that waited for the earlier machine come first.
        redirect_events();
        self.await_events(vec![Arc::new(named(host))]).await;
        let (server, target) = (self.clone(), named(host));
        let moves = blocking(move || {
            let group = server.directory.group();
            Ok(Vec::from_iter(clusters.into_iter().map(|it| {
                let (group, user) = (group.as_ref(), it.user.as_ref());
                (
                    it.id,
                    server.locate_paths(group, Some(&target), it.paths, user),
                )
            })))
        });
        let response = self.change_jobs(QueueRequest::Relocate(moves.await?)).await;
        redirect_events();
        response
    }

    /// Assigns to this machine the clusters of earlier versions, and the clusters and schedules that
    /// a restored queue brought along from its only machine.
    pub(super) async fn adopt_clusters(&self) -> Result<(), Status> {
        let (group, local) = (self.directory.group(), Arc::clone(&self.local));
        let is_restored = move |machine: &SubmitMachine| {
            let ids = machine.sole_group.as_ref().zip(group.as_ref());
            ids.is_some_and(|(earlier, group)| *earlier != group.id)
                && replica_on(group.as_ref(), &machine.host).is_none()
                && !local.sees(machine)
        };
        let was_restored = is_restored.clone();
        let select = move |core: &QueueCore| {
            (
                clusters_to_move(core, |_, it| {
                    it.machine.as_deref().is_none_or(&was_restored)
                }),
                schedules_to_move(core, |_, machine| was_restored(machine)),
            )
        };
        let (mut clusters, mut schedules) = self.inspect(select).await?;
        let local = Arc::clone(&self.local);
        let (clusters, schedules) = blocking(move || {
            clusters.retain(|it| it.machine.as_deref().is_none_or(LocalFiles::has_paths));
            schedules.retain(|(_, it)| it.machine.as_ref().is_some_and(LocalFiles::has_paths));
            // This also covers waiting events, finished jobs, and runs that have just started.
            let of_schedules = schedules.iter().filter_map(|(_, it)| it.machine.clone());
            (local.backlog.machines().into_iter().chain(of_schedules))
                .filter(|machine| is_restored(machine) && LocalFiles::has_paths(machine))
                .for_each(|machine| local.assume_visible(&machine));
            Ok((clusters, schedules))
        })
        .await?;
        if !schedules.is_empty() {
            self.move_schedules(schedules, &self.local.machine.host)
                .await?;
        }
        if !clusters.is_empty() {
            self.move_clusters(clusters, &self.local.machine.host)
                .await?;
        }
        Ok(())
    }
}

/// A machine of which only the name is known.
fn named(host: &str) -> SubmitMachine {
    SubmitMachine {
        host: host.to_owned(),
        ..SubmitMachine::default()
    }
}
