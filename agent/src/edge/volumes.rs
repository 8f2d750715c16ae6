//! The Volumes service, behind `allot volume`.

mod chunks;
mod listing;
mod snapshots;

use std::collections::BTreeMap;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use allotment_containerizer::internal::{DestroyedVolume, host_uid, record_backup};
use allotment_containerizer::supervisor::named_volumes;
use allotment_containerizer::supervisor::sandbox::destroy_volume;
use allotment_containerizer::supervisor::volume_adoption::adopter;
use allotment_containerizer::supervisor::volume_seal::{LockedVolume, SealError};
use allotment_containerizer::supervisor::volume_transfer::ImportError;
use allotment_proto::internal::allot::volumes_server::Volumes;
use allotment_proto::internal::allot::{
    FindDataRequest, FindDataResponse, ImportVolumeRequest, ListVolumesRequest,
    ListVolumesResponse, SealVolumeRequest, SnapshotChunk, SnapshotVolumesRequest, VolumeChanged,
    VolumeChunk, VolumeRef, VolumeSeal,
};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use self::chunks::ChunkReader;
use super::guard::auth_context;
use super::query::AgentQuery;
use crate::config::AgentConfig;
use crate::internal::core::volume_holders::{VolumeHolders, VolumeKey};
use crate::internal::core::volumes::volume_directory;

const SOURCES_MAX: usize = 1000;

#[derive(Debug)]
pub(super) struct VolumeService {
    settings: Arc<VolumeSettings>,
    queries: mpsc::Sender<AgentQuery>,
}

#[derive(Debug)]
struct VolumeSettings {
    work_dir: PathBuf,
    host_paths: Vec<PathBuf>,
    switch_user: bool,
    /// How long destroyed volumes are kept.
    gc_delay: Duration,
}

fn seal_status(error: SealError) -> Status {
    Status::failed_precondition(error.to_string())
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|join_error| Status::internal(join_error.to_string()))?
}

/// The key and the directory of a persistent, named or destroyed volume.
fn locate(work_dir: &Path, volume: &VolumeRef) -> Option<(VolumeKey, PathBuf)> {
    if let Some((lot, persistent)) = volume.resources().volumes().next() {
        let relative = volume_directory(lot, persistent);
        let directory = work_dir.join(&relative);
        if let Some(named) = adopter(work_dir, &directory) {
            let name = named.file_name()?.to_string_lossy().into_owned();
            return Some((VolumeKey::Named(name), named));
        }
        return Some((VolumeKey::Persistent(relative), directory));
    }
    match named_volumes::locate(work_dir, volume.named()) {
        Some((directory, name)) => Some((VolumeKey::Named(name.to_owned()), directory)),
        None => {
            let kept = DestroyedVolume::find(work_dir, volume.named())?;
            Some((VolumeKey::Named(kept.id()), kept.directory()))
        }
    }
}

/// The keys under which tasks may hold the volume in this directory.
fn keys_of(key: &VolumeKey, directory: &Path) -> Vec<VolumeKey> {
    let with_uid = match (key, directory.parent().and_then(Path::file_name)) {
        (VolumeKey::Named(name), Some(uid)) => {
            Some(VolumeKey::Named(format!("{}/{name}", uid.display())))
        }
        _ => None,
    };
    with_uid.into_iter().chain([key.clone()]).collect()
}

impl VolumeSettings {
    /// Two teams may have volumes of one name. A task whose own is unknown holds both. Blocks.
    fn with_uids(&self, mut holders: VolumeHolders) -> VolumeHolders {
        let mut uids = BTreeMap::new();
        for (key, all) in std::mem::take(&mut holders.by_volume) {
            for holder in all {
                let own = match (&key, holders.host_users.get(&holder)) {
                    (VolumeKey::Named(name), Some(user)) => {
                        let uid = uids
                            .entry(user)
                            .or_insert_with(|| host_uid(user, self.switch_user));
                        uid.map(|uid| format!("{uid}/{name}"))
                    }
                    _ => None,
                };
                let own = own.filter(|id| {
                    named_volumes::locate(&self.work_dir, id).is_some_and(|it| it.0.is_dir())
                });
                let key = own.map_or_else(|| key.clone(), VolumeKey::Named);
                holders.by_volume.entry(key).or_default().insert(holder);
            }
        }
        holders
    }
}

fn exists(
    volume: &VolumeRef,
    key: &VolumeKey,
    locked: &LockedVolume,
    holders: &VolumeHolders,
) -> bool {
    match key {
        VolumeKey::Persistent(_) => holders.disks.contains(&volume.resources()),
        _ => locked.directory.is_dir(),
    }
}

fn not_found(volume: &VolumeRef) -> Status {
    let id = volume.id();
    Status::not_found(format!(
        "this agent has no volume {id}; see `allot volume list`"
    ))
}

impl VolumeService {
    pub(super) fn new(
        work_dir: &Path,
        config: &AgentConfig,
        queries: mpsc::Sender<AgentQuery>,
    ) -> Self {
        let settings = Arc::new(VolumeSettings {
            work_dir: work_dir.to_owned(),
            host_paths: config
                .isolators
                .host_path_volumes
                .iter()
                .map(PathBuf::from)
                .collect(),
            switch_user: config.switch_user,
            gc_delay: config.gc_delay,
        });
        Self { settings, queries }
    }

    async fn holders(&self) -> Result<VolumeHolders, Status> {
        let (reply, answer) = oneshot::channel();
        let _stopping = self.queries.send(AgentQuery::Volumes(reply)).await;
        let mut holders =
            (answer.await).map_err(|_| Status::unavailable("the agent is stopping"))?;
        // A task that holds an adopted volume uses the named one.
        let work_dir = &self.settings.work_dir;
        for (key, users) in holders.by_volume.clone() {
            if let VolumeKey::Persistent(directory) = key
                && let Some(named) = adopter(work_dir, &work_dir.join(directory))
            {
                let name = named
                    .file_name()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned();
                holders
                    .by_volume
                    .entry(VolumeKey::Named(name))
                    .or_default()
                    .extend(users);
            }
        }
        let settings = Arc::clone(&self.settings);
        blocking(move || Ok(settings.with_uids(holders))).await
    }

    fn locate(&self, volume: &VolumeRef) -> Result<(VolumeKey, PathBuf), Status> {
        locate(&self.settings.work_dir, volume).ok_or_else(|| {
            Status::invalid_argument(format!(
                "\"{:.200}\" is neither a persistent volume nor a named one, such as 1000/cache",
                volume.id()
            ))
        })
    }

    /// Locks a volume that no task uses. Also returns whether it exists.
    async fn lock(&self, volume: &VolumeRef) -> Result<(LockedVolume, bool), Status> {
        let (id, work_dir) = (volume.id(), self.settings.work_dir.clone());
        let (key, directory) = self.locate(volume)?;
        let keys = keys_of(&key, &directory);
        let locked =
            blocking(move || LockedVolume::lock(work_dir, directory).map_err(seal_status)).await?;
        let holders = self.holders().await?;
        if let Some((holder, _)) = keys
            .iter()
            .find_map(|it| holders.by_volume.get(it)?.first())
        {
            return Err(Status::failed_precondition(format!(
                "task {holder} uses the volume {id}; scale its owner to 0, or drain the node"
            )));
        }
        let exists = exists(volume, &key, &locked, &holders);
        Ok((locked, exists))
    }

    async fn lock_existing(&self, volume: &VolumeRef) -> Result<LockedVolume, Status> {
        let (locked, exists) = self.lock(volume).await?;
        exists.then_some(locked).ok_or_else(|| not_found(volume))
    }
}

#[tonic::async_trait]
impl Volumes for VolumeService {
    type ExportStream = ReceiverStream<Result<VolumeChunk, Status>>;
    type SnapshotStream = ReceiverStream<Result<SnapshotChunk, Status>>;

    async fn list(
        &self,
        request: Request<ListVolumesRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        let caller = auth_context(&request)?.caller().await?;
        let (holders, settings) = (self.holders().await?, Arc::clone(&self.settings));
        let measure = request.get_ref().measure();
        blocking(move || Ok(Response::new(settings.list(&caller, &holders, measure)?))).await
    }

    async fn find(
        &self,
        request: Request<FindDataRequest>,
    ) -> Result<Response<FindDataResponse>, Status> {
        let caller = auth_context(&request)?.caller().await?;
        let (mut request, settings) = (request.into_inner(), Arc::clone(&self.settings));
        if request.sources.len() > SOURCES_MAX {
            return Err(Status::invalid_argument(format!(
                "cannot look for {} volumes and paths at once; ask for at most {SOURCES_MAX}",
                request.sources.len()
            )));
        }
        request
            .host_user
            .take_if(|it| caller.may_run_as(it).is_err());
        blocking(move || Ok(Response::new(settings.find(request)))).await
    }

    async fn snapshot(
        &self,
        request: Request<SnapshotVolumesRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let ids = Vec::from_iter(request.get_ref().volumes.iter().map(VolumeRef::id));
        auth_context(&request)?.about(format!("volume {}", ids.join(", ")));
        Ok(Response::new(
            self.take_snapshot(request.into_inner()).await?,
        ))
    }

    async fn record_backup(
        &self,
        request: Request<VolumeRef>,
    ) -> Result<Response<VolumeChanged>, Status> {
        auth_context(&request)?.about(format!("volume {}", request.get_ref().id()));
        let ((_, directory), work_dir) = (
            self.locate(request.get_ref())?,
            self.settings.work_dir.clone(),
        );
        blocking(move || Ok(record_backup(&work_dir, &directory)?)).await?;
        Ok(Response::new(VolumeChanged::default()))
    }

    async fn export(
        &self,
        request: Request<VolumeRef>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        auth_context(&request)?.about(format!("volume {}", request.get_ref().id()));
        let locked = self.lock_existing(request.get_ref()).await?;
        locked.require_complete().map_err(seal_status)?;
        let message = |data| {
            let mut chunk = VolumeChunk::default();
            chunk.data = data;
            chunk
        };
        let stream =
            chunks::stream(move |sender| locked.export(&mut chunks::writer(sender, message)));
        Ok(Response::new(stream))
    }

    async fn import(
        &self,
        request: Request<Streaming<ImportVolumeRequest>>,
    ) -> Result<Response<VolumeChanged>, Status> {
        let (auth, mut stream) = (auth_context(&request)?, request.into_inner());
        let first = stream.message().await?.unwrap_or_default();
        let (replace, volume) = (first.replace(), first.volume.unwrap_or_default());
        auth.about(format!("volume {}", volume.id()));
        let locked = match volume.persistent {
            Some(_) => self.lock_existing(&volume).await?,
            None => self.lock(&volume).await?.0,
        };
        let rest = first.data.unwrap_or_default();
        let mut input = BufReader::new(ChunkReader { stream, rest });
        blocking(move || match locked.import(&mut input, replace) {
            Ok(()) => Ok(Response::new(VolumeChanged::default())),
            Err(error @ ImportError::NotEmpty) => Err(Status::already_exists(error.to_string())),
            Err(error @ ImportError::Archive(_)) => {
                Err(Status::invalid_argument(error.to_string()))
            }
            Err(error @ ImportError::Io(_)) => Err(Status::internal(error.to_string())),
        })
        .await
    }

    async fn seal(
        &self,
        request: Request<SealVolumeRequest>,
    ) -> Result<Response<VolumeChanged>, Status> {
        let (volume, seal) = (&request.get_ref().volume, request.get_ref().seal());
        auth_context(&request)?.about(format!("volume {}", volume.id()));
        if let (Some(_), Some((VolumeKey::Named(name), _))) =
            (&volume.persistent, locate(&self.settings.work_dir, volume))
        {
            return Err(Status::failed_precondition(format!(
                "this volume has become the named volume {name}; move or remove that one"
            )));
        }
        let (locked, exists) = self.lock(volume).await?;
        blocking(move || {
            match seal {
                VolumeSeal::Incomplete if exists => {
                    return Err(Status::already_exists(
                        "the volume already exists on this agent",
                    ));
                }
                _ if exists => locked.require_complete().map_err(seal_status)?,
                _ => {}
            }
            locked.set_seal(seal)?;
            Ok(Response::new(VolumeChanged::default()))
        })
        .await
    }

    async fn remove(&self, request: Request<VolumeRef>) -> Result<Response<VolumeChanged>, Status> {
        let volume = VolumeRef::of_named(request.get_ref().named().to_owned());
        auth_context(&request)?.about(format!("volume {}", volume.id()));
        let (locked, _) = self.lock(&volume).await?;
        blocking(move || {
            match DestroyedVolume::find(&locked.work_dir, volume.named()) {
                Some(kept) => kept.delete(&locked.work_dir)?,
                None => destroy_volume(&locked.work_dir, &locked.directory.to_string_lossy())?,
            }
            Ok(Response::new(VolumeChanged::default()))
        })
        .await
    }
}
