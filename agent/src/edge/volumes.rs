//! The Volumes service, behind `allot volume`.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use allotment_containerizer::supervisor::named_volumes;
use allotment_containerizer::supervisor::sandbox::destroy_volume;
use allotment_containerizer::supervisor::volume_adoption::adopter;
use allotment_containerizer::supervisor::volume_seal::{self, LockedVolume, SealError};
use allotment_containerizer::supervisor::volume_transfer::{ImportError, used_bytes};
use allotment_proto::allot::volumes_server::Volumes;
use allotment_proto::allot::{
    ImportVolumeRequest, ListVolumesRequest, ListVolumesResponse, SealVolumeRequest, VolumeChanged,
    VolumeChunk, VolumeRef, VolumeSeal, VolumeStatus,
};
use allotment_proto::convert::resources_to_wire;
use allotment_security::{Object, Right};
use bytes::{Buf as _, Bytes};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::guard::auth_context;
use super::query::AgentQuery;
use crate::internal::core::volume_holders::{VolumeHolders, VolumeKey};
use crate::internal::core::volumes::volume_directory;

const CHUNK_LEN: usize = 256 << 10;
/// An export waits when its reader is this many chunks behind.
const CHUNKS_QUEUED: usize = 4;

#[derive(Debug)]
pub(super) struct VolumeService {
    pub(super) work_dir: PathBuf,
    pub(super) queries: mpsc::Sender<AgentQuery>,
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

/// The key and the directory of a persistent or named volume.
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
    let (directory, name) = named_volumes::locate(work_dir, volume.named())?;
    Some((VolumeKey::Named(name.to_owned()), directory))
}

fn not_found(volume: &VolumeRef) -> Status {
    let id = volume.id();
    Status::not_found(format!(
        "this agent has no volume {id}; see `allot volume list`"
    ))
}

impl VolumeService {
    async fn holders(&self) -> Result<VolumeHolders, Status> {
        let (reply, answer) = oneshot::channel();
        let _stopping = self.queries.send(AgentQuery::Volumes(reply)).await;
        (answer.await).map_err(|_| Status::unavailable("the agent is stopping"))
    }

    /// Locks a volume that no task uses. Also returns whether it exists.
    async fn lock(&self, volume: &VolumeRef) -> Result<(LockedVolume, bool), Status> {
        let (id, work_dir) = (volume.id(), self.work_dir.clone());
        let (key, directory) = locate(&work_dir, volume).ok_or_else(|| {
            Status::invalid_argument(format!(
                "\"{id:.200}\" is neither a persistent volume nor a named one, such as 1000/cache"
            ))
        })?;
        let locked =
            blocking(move || LockedVolume::lock(work_dir, directory).map_err(seal_status)).await?;
        let holders = self.holders().await?;
        if let Some(holder) = holders.by_volume.get(&key).and_then(|all| all.first()) {
            return Err(Status::failed_precondition(format!(
                "task {holder} uses the volume {id}; scale its owner to 0, or drain the node"
            )));
        }
        let exists = match key {
            VolumeKey::Persistent(_) => holders.disks.contains(&volume.resources()),
            _ => locked.directory.is_dir(),
        };
        Ok((locked, exists))
    }

    async fn lock_existing(&self, volume: &VolumeRef) -> Result<LockedVolume, Status> {
        let (locked, exists) = self.lock(volume).await?;
        exists.then_some(locked).ok_or_else(|| not_found(volume))
    }
}

/// A volume's seal, path and holders, and with `measure` its size. Blocks.
fn status_of(
    work_dir: &Path,
    volume: VolumeRef,
    holders: &VolumeHolders,
    measure: bool,
) -> io::Result<VolumeStatus> {
    let mut status = VolumeStatus::default();
    let mut key = VolumeKey::External(volume.external().to_owned());
    if let Some((local, directory)) = locate(work_dir, &volume) {
        key = local;
        status.set_seal(volume_seal::read_seal(work_dir, &directory)?);
        status.used_bytes = measure.then(|| used_bytes(&directory)).flatten();
        status.path = Some(directory.to_string_lossy().into_owned());
    }
    status
        .holders
        .extend(holders.by_volume.get(&key).into_iter().flatten().cloned());
    status.volume = volume;
    Ok(status)
}

#[tonic::async_trait]
impl Volumes for VolumeService {
    type ExportStream = ReceiverStream<Result<VolumeChunk, Status>>;

    async fn list(
        &self,
        request: Request<ListVolumesRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        let caller = auth_context(&request)?.caller().await?;
        let (holders, work_dir) = (self.holders().await?, self.work_dir.clone());
        blocking(move || {
            let (mut volumes, mut response) = (Vec::new(), ListVolumesResponse::default());
            for (lot, _) in holders.disks.volumes() {
                let role = lot.reserved_for().map_or("*", |role| role.as_str());
                if caller.can(Right::View, Object::Role(role)) {
                    volumes.push(VolumeRef::of_persistent(
                        &holders.disks.filter(|_, it| it == lot),
                    ));
                }
            }
            // These volumes have no role.
            if caller.can(Right::View, Object::Cluster) {
                volumes.extend(
                    named_volumes::list(&work_dir)
                        .into_iter()
                        .map(VolumeRef::of_named),
                );
                volumes.extend(holders.by_volume.keys().filter_map(|key| match key {
                    VolumeKey::External(id) => Some(VolumeRef::of_external(id.clone())),
                    _ => None,
                }));
                let disks = holders.disks.filter(|_, lot| lot.volume().is_none());
                response.disks = resources_to_wire(&disks, None);
            }
            let measure = request.get_ref().measure();
            for volume in volumes {
                response
                    .volumes
                    .push(status_of(&work_dir, volume, &holders, measure)?);
            }
            Ok(Response::new(response))
        })
        .await
    }

    async fn export(
        &self,
        request: Request<VolumeRef>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        auth_context(&request)?.about(format!("volume {}", request.get_ref().id()));
        let locked = self.lock_existing(request.get_ref()).await?;
        locked.require_complete().map_err(seal_status)?;
        let (chunks, stream) = mpsc::channel(CHUNKS_QUEUED);
        tokio::task::spawn_blocking(move || {
            let exported = locked.export(&mut BufWriter::with_capacity(
                CHUNK_LEN,
                ChunkWriter(&chunks),
            ));
            // Before the stream ends, so that the caller's next call finds it unlocked.
            drop(locked);
            if let Err(error) = exported {
                let status = Status::data_loss(format!("cannot read the volume: {error}"));
                let _gone = chunks.blocking_send(Err(status));
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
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
            (&volume.persistent, locate(&self.work_dir, volume))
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
            destroy_volume(&locked.work_dir, &locked.directory.to_string_lossy())?;
            Ok(Response::new(VolumeChanged::default()))
        })
        .await
    }
}

/// Writes chunks to an export stream. Use it only on a blocking thread.
struct ChunkWriter<'a>(&'a mpsc::Sender<Result<VolumeChunk, Status>>);

impl Write for ChunkWriter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let (mut chunk, len) = (VolumeChunk::default(), data.len().min(CHUNK_LEN));
        chunk.data = Bytes::copy_from_slice(&data[..len]);
        let sent = self.0.blocking_send(Ok(chunk));
        sent.map(|()| len)
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads chunks from an import stream. Use it only on a blocking thread.
struct ChunkReader {
    stream: Streaming<ImportVolumeRequest>,
    rest: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            let next = tokio::runtime::Handle::current().block_on(self.stream.message());
            match next.map_err(io::Error::other)? {
                Some(message) => self.rest = message.data.unwrap_or_default(),
                None => break,
            }
        }
        (&mut self.rest).reader().read(buffer)
    }
}
