//! The path of a submission: its uploads, its checks, and the request to the core.

use std::path::Path;
use std::sync::Arc;

use allotment_framework_sdk::security::AuthContext;
use allotment_proto::internal::allot::{self, JobSelection};
use tonic::metadata::MetadataValue;
use tonic::{Response, Status};

use super::permissions::{self, QueueCaller};
use super::serve::{QueueServer, blocking, rejection_status};
use super::spool_space::on_disk;
use super::{QueueRequest, output_paths, spool_dir};
use crate::internal::core::file_names::{environment_note, submission_notes};
use crate::internal::core::outside_machine::is_spooled_automatically;
use crate::internal::core::remote_files::FileLocation;
use crate::internal::core::submit_machine::SubmitMachine;
use crate::internal::core::{QueueCore, QueueRejection, QueueReply};
use crate::internal::protocol::{self, DEFERRED_HEADER};
use crate::internal::store::HistoryReader;
use crate::summary::JobReference;

impl QueueServer {
    /// Stores a part of a submission's input files, if they fit.
    pub(super) async fn store_upload(
        &self,
        caller: &QueueCaller,
        request: allot::SpoolFilesRequest,
    ) -> Result<(), Status> {
        let (name, team) = (
            caller.spool_dir_name(&request.spool)?,
            caller.confined_to().into_iter().next(),
        );
        let len = (request.pieces.iter())
            .map(|it| on_disk(it.data().len() as u64))
            .sum();
        let directory = Path::new(&self.spool_dir).join(&name);
        let is_used = blocking(move || Ok(directory.is_dir())).await?
            && (self.inspect(QueueCore::spool_dir_names).await?).contains(&name);
        let admit = || {
            let (space, team) = (Arc::clone(&self.space), team.clone());
            let directory = Path::new(&self.spool_dir).join(&name);
            blocking(move || Ok(space.admit(&directory, team.as_deref(), len)))
        };
        if admit().await?.is_err() {
            // The files of removed jobs would otherwise stay for a day.
            let submitted = self.space.submitted().clone();
            self.sweep(submitted).await?;
            if let Err(full) = admit().await? {
                // So would the earlier parts of this upload.
                self.space.uploads().remove(&name);
                self.sweep([name.clone()].into()).await?;
                return Err(Status::resource_exhausted(full.to_string()));
            }
        }
        let (replicas, root) = (self.directory.clone(), self.spool_dir.clone());
        self.space.on_upload(&name);
        blocking(move || spool_dir::store_inputs(&replicas, &root, &name, &request, is_used)).await
    }

    /// Authorizes and checks a submission, and locates the files of its clusters.
    pub(super) async fn prepare_submission(
        &self,
        caller: QueueCaller,
        origin: Option<SubmitMachine>,
        mut request: allot::SubmitJobsRequest,
    ) -> Result<(allot::SubmitJobsRequest, Vec<FileLocation>), Status> {
        self.assign_groups(&caller, &mut request).await?;
        let server = self.clone();
        let (request, locations) = blocking(move || {
            caller.authorize_submission(&mut request)?;
            spool_dir::take_rows(&server.spool_dir, &caller, &mut request)?;
            let (group, mut locations) = (server.directory.group(), Vec::new());
            for cluster in &mut request.clusters {
                let location = server.locate(group.as_ref(), origin.as_ref(), cluster)?;
                if !location.is_remote {
                    let checked = output_paths::check(cluster);
                    checked.map_err(|error| Status::failed_precondition(error.to_string()))?;
                }
                locations.push(location);
            }
            Ok((request, locations))
        })
        .await?;
        for (cluster, location) in request.clusters.iter().zip(&locations) {
            if let Some(machine) = location.machine.as_ref().filter(|_| location.is_remote) {
                self.check_remote_paths(machine, cluster).await?;
            }
        }
        Ok((request, locations))
    }

    /// Authorizes a submission and queues its jobs.
    pub(super) async fn submit(
        &self,
        caller: QueueCaller,
        auth: Option<AuthContext>,
        origin: Option<SubmitMachine>,
        request: allot::SubmitJobsRequest,
    ) -> Result<Response<allot::SubmitJobsResponse>, Status> {
        // The commands describe their machine, and send each job's environment as it is meant.
        let is_by_hand = origin.is_none();
        let mut written_by_hand = request.clusters.iter().filter(|_| is_by_hand);
        let dropped = written_by_hand.find_map(environment_note);
        let prepared = self.prepare_submission(caller, origin, request);
        let (mut request, locations) = prepared.await?;
        let _pinned = self.pin_snapshots(&request.clusters).await?;
        let spools = (request.clusters.iter()).filter_map(|cluster| cluster.template.spool.clone());
        let spools = Vec::from_iter(spools);
        for spool in &spools {
            self.mirror(&Path::new(&self.spool_dir).join(spool)).await?;
        }
        let remote = locations.iter().find(|location| location.is_remote);
        let remote = remote.and_then(|location| location.machine.clone().map(Arc::new));
        let is_spooled = (request.clusters.iter()).any(|it| is_spooled_automatically(&it.template));
        let mut notes = submission_notes(&request.clusters);
        notes.extend(dropped);
        // Only a caller that chose its spool, or copied a listed job's, can lack an upload.
        if (is_by_hand || !is_spooled) && !spools.is_empty() {
            let (space, root) = (Arc::clone(&self.space), self.spool_dir.clone());
            let find = move || {
                let mut clusters = request.clusters.iter();
                let note = clusters.find_map(|it| spool_dir::input_note(&space, &root, it));
                Ok((request, note))
            };
            let note;
            (request, note) = blocking(find).await?;
            notes.extend(note);
        }
        let (request, failures) = self.resolve_dependencies(request).await?;
        // A submission is atomic, so its first cluster stands for all.
        let first = (request.clusters.first()).and_then(|it| Some((it.cluster?, it.owner.clone())));
        let request = QueueRequest::SubmitFrom(request, locations, failures);
        let reply = self.send_request(request).await;
        if let Some((id, owner)) = first.filter(|_| reply.as_ref().is_err_and(protocol::is_expired))
        {
            self.reject_if_finished(id, &owner).await?;
        }
        match reply? {
            QueueReply::Submitted(clusters) => {
                self.space.on_submitted(spools);
                let submitted = JobSelection {
                    clusters: clusters.iter().map(|new| new.cluster).collect(),
                    ..JobSelection::default()
                };
                auth.inspect(|auth| auth.about(permissions::describe_selection(&submitted)));
                let mut response = Response::new(allot::SubmitJobsResponse { clusters, notes });
                let is_deferred = !self.await_events(Vec::from_iter(remote)).await;
                for (header, is_set) in [
                    (DEFERRED_HEADER, is_deferred),
                    (protocol::SPOOLED_HEADER, is_spooled),
                ] {
                    if is_set {
                        (response.metadata_mut()).insert(header, MetadataValue::from_static("1"));
                    }
                }
                Ok(response)
            }
            _ => Err(Status::internal("unexpected response from the queue")),
        }
    }

    /// The core forgets a finished cluster, and would advise its owner to submit it a second time.
    async fn reject_if_finished(&self, id: u32, owner: &str) -> Result<(), Status> {
        let find = move |reader: &HistoryReader| reader.resolve(JobReference { id, index: None });
        match self.read_history(find).await? {
            Some(found) if found.id == id && *found.cluster.owner == *owner => {
                Err(rejection_status(&QueueRejection::Exists(id)))
            }
            _ => Ok(()),
        }
    }
}
