//! The operations on one agent's volumes. Persistent ones are created and destroyed by the master.

use std::time::Duration;

use allotment_proto::convert::{resources_from_wire, resources_to_wire};
use allotment_proto::internal::allot::volumes_client::VolumesClient;
use allotment_proto::internal::allot::{
    AgentView, FindDataRequest, FindDataResponse, ImportVolumeRequest, ListVolumesRequest,
    ListVolumesResponse, ReserveRequest, SealVolumeRequest, SnapshotChunk, SnapshotVolumesRequest,
    VolumeRef, VolumeSeal,
};
use allotment_proto::mesos::{
    self,
    master::{Call, call},
};
use allotment_types::resources::{DiskSource, ReservationKind};
use allotment_types::{Lot, ResourceName, Resources};
use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures_util::stream::LocalBoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use hyper::Method;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::context::CliContext;
use crate::http;
use crate::rpc::{self, PeerComponent};

/// An import responds only at its end. Keep-alive pings detect a dead agent.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 3600);
const POLL: Duration = Duration::from_millis(100);
const POLLS_MAX: u32 = 300;
const SNAPSHOT_RETRIES: u32 = 2;

/// An archive as a stream of chunks.
pub(crate) type ArchiveChunks<'a> = LocalBoxStream<'a, anyhow::Result<Bytes>>;

#[derive(Debug)]
pub(crate) struct AgentVolumeClient {
    pub(crate) agent: AgentView,
    channel: Channel,
}

impl AgentVolumeClient {
    pub(crate) async fn connect(agent: &AgentView) -> anyhow::Result<Self> {
        let channel =
            rpc::connect_with_timeout(PeerComponent::Agent, &agent.url, TRANSFER_TIMEOUT).await?;
        Ok(Self {
            agent: agent.clone(),
            channel,
        })
    }

    fn client(&self) -> VolumesClient<Channel> {
        VolumesClient::new(self.channel.clone())
    }

    fn refused(&self, status: &tonic::Status) -> anyhow::Error {
        if status.code() == tonic::Code::Unimplemented {
            return anyhow::anyhow!(
                "the agent of {} is too old for this; upgrade it",
                self.agent.hostname
            );
        }
        rpc::call_error(PeerComponent::Agent, &self.agent.url, status)
    }

    pub(crate) async fn list(&self, measure: bool) -> anyhow::Result<ListVolumesResponse> {
        let mut request = ListVolumesRequest::default();
        request.measure = Some(measure);
        let response = self.client().list(request).await;
        Ok(response.map_err(|it| self.refused(&it))?.into_inner())
    }

    pub(crate) async fn seal(&self, volume: &VolumeRef, seal: VolumeSeal) -> anyhow::Result<()> {
        let mut request = SealVolumeRequest::default();
        (request.volume, request.seal) = (volume.clone(), seal.into());
        let response = self.client().seal(request).await;
        response.map(drop).map_err(|it| self.refused(&it))
    }

    pub(crate) async fn export(&self, volume: &VolumeRef) -> anyhow::Result<ArchiveChunks<'_>> {
        let response = self.client().export(volume.clone()).await;
        let chunks = response.map_err(|it| self.refused(&it))?.into_inner();
        Ok(chunks
            .map_ok(|it| it.data)
            .map_err(|it| self.refused(&it))
            .boxed_local())
    }

    /// Returns once the agent has copied the volumes. Their tasks are frozen for at most `freeze`.
    pub(crate) async fn snapshot(
        &self,
        volumes: Vec<VolumeRef>,
        freeze: Option<Duration>,
    ) -> anyhow::Result<LocalBoxStream<'_, anyhow::Result<SnapshotChunk>>> {
        let freeze_seconds = freeze.map(|it| it.as_secs_f64());
        let (request, mut n_retries) = (
            SnapshotVolumesRequest {
                volumes,
                freeze_seconds,
            },
            0,
        );
        loop {
            match self.client().snapshot(request.clone()).await {
                Ok(chunks) => {
                    return Ok(chunks
                        .into_inner()
                        .map_err(|it| self.refused(&it))
                        .boxed_local());
                }
                Err(status)
                    if status.code() == tonic::Code::Aborted && n_retries < SNAPSHOT_RETRIES =>
                {
                    n_retries += 1
                }
                Err(status) => return Err(self.refused(&status)),
            }
        }
    }

    /// An export counts even if this fails, as it does on a read-only disk.
    pub(crate) async fn record_backup(&self, volume: &VolumeRef) {
        if let Err(status) = self.client().record_backup(volume.clone()).await {
            let cause = self.refused(&status);
            crate::output::note(&format!(
                "`allot status` will not know of this backup: {cause}"
            ));
        }
    }

    /// `None` from an agent of release 0.3.0.
    pub(crate) async fn find(
        &self,
        request: FindDataRequest,
    ) -> anyhow::Result<Option<FindDataResponse>> {
        match self.client().find(request).await {
            Err(status) if status.code() == tonic::Code::Unimplemented => Ok(None),
            answer => Ok(Some(answer.map_err(|it| self.refused(&it))?.into_inner())),
        }
    }

    pub(crate) async fn import(
        &self,
        volume: &VolumeRef,
        replace: bool,
        mut chunks: ArchiveChunks<'_>,
    ) -> anyhow::Result<()> {
        let (messages, queue) = mpsc::channel(4);
        let send = async move {
            let mut message = ImportVolumeRequest::default();
            (message.volume, message.replace) = (Some(volume.clone()), Some(replace));
            while messages.send(std::mem::take(&mut message)).await.is_ok() {
                message.data = chunks.try_next().await?;
                if message.data.is_none() {
                    break;
                }
            }
            anyhow::Ok(())
        };
        let mut client = self.client();
        let mut call = std::pin::pin!(client.import(ReceiverStream::new(queue)));
        let (sent, response) = tokio::select! {
            // After a read error, the agent finds the archive truncated and discards it.
            sent = send => (sent, call.await),
            response = &mut call => (Ok(()), response),
        };
        sent?;
        response.map(drop).map_err(|it| self.refused(&it))
    }

    /// Creates a volume like `model`. No task can use it until an import has finished.
    pub(crate) async fn create(
        &self,
        ctx: &CliContext,
        model: &VolumeRef,
    ) -> anyhow::Result<VolumeRef> {
        if model.persistent.is_none() {
            self.seal(model, VolumeSeal::Incomplete).await?;
            return Ok(model.clone());
        }
        let (model, host) = (model.resources(), &self.agent.hostname);
        let disks = resources_from_wire(&self.list(false).await?.disks)?;
        let placed = place_volume(&model, &disks).with_context(|| {
            format!("node {host} has no free disk for {model}; choose another node")
        })?;
        let volume = VolumeRef::of_persistent(&placed);
        self.seal(&volume, VolumeSeal::Incomplete).await?;
        let mut operator = ctx.operator().await?;
        let reservation = self.reservation(&placed);
        if let Some(request) = reservation.clone() {
            operator
                .reserve(request)
                .await
                .map_err(|it| ctx.refused(&it))?;
        }
        if let Err(error) = self.convert(ctx, call::Type::CreateVolumes, &volume).await {
            if let Some(request) = reservation {
                let _best_effort = operator.unreserve(request).await;
            }
            return Err(error);
        }
        self.wait_for(&volume, true).await?;
        Ok(volume)
    }

    /// Deletes a volume's data, and releases its disk.
    pub(crate) async fn destroy(&self, ctx: &CliContext, volume: &VolumeRef) -> anyhow::Result<()> {
        if volume.persistent.is_none() {
            let response = self.client().remove(volume.clone()).await;
            return response.map(drop).map_err(|it| self.refused(&it));
        }
        if let Err(error) = self.convert(ctx, call::Type::DestroyVolumes, volume).await {
            // The framework also destroys a volume that it has abandoned.
            return self.wait_for(volume, false).await.or(Err(error));
        }
        if let Some(request) = self.reservation(&volume.resources()) {
            let released = ctx.operator().await?.unreserve(request).await;
            released.map_err(|it| ctx.refused(&it)).context("the volume is destroyed, but its disk is still reserved; run `allot node unreserve`")?;
        }
        self.wait_for(volume, false).await
    }

    /// The dynamic reservation under a volume.
    fn reservation(&self, volume: &Resources) -> Option<ReserveRequest> {
        let disk = volume
            .relotted(Lot::without_volume)
            .filter(|_, lot| is_dynamic(lot));
        (!disk.is_empty()).then(|| ReserveRequest {
            agent: self.agent.id.clone(),
            resources: resources_to_wire(&disk, None),
        })
    }

    async fn convert(
        &self,
        ctx: &CliContext,
        kind: call::Type,
        volume: &VolumeRef,
    ) -> anyhow::Result<()> {
        let agent_id = mesos::AgentId {
            value: self.agent.id.clone(),
        };
        let (mut call, volumes) = (Call::default(), Vec::from_iter(volume.persistent.clone()));
        call.set_type(kind);
        if kind == call::Type::CreateVolumes {
            call.create_volumes = Some(call::CreateVolumes { agent_id, volumes });
        } else {
            call.destroy_volumes = Some(call::DestroyVolumes { agent_id, volumes });
        }
        let url = rpc::find_leader(&ctx.masters).await?.url + "/api/v1";
        let body = allotment_proto::json::encode(&call).into();
        http::request(PeerComponent::Master, Method::POST, &url, Some(body))
            .await?
            .ok()
            .map(drop)
    }

    /// Waits until the agent has applied the master's change.
    async fn wait_for(&self, volume: &VolumeRef, exists: bool) -> anyhow::Result<()> {
        for _ in 0..POLLS_MAX {
            let listed = self.list(false).await?.volumes;
            if listed
                .iter()
                .any(|it| it.volume.resources() == volume.resources())
                == exists
            {
                return Ok(());
            }
            tokio::time::sleep(POLL).await;
        }
        bail!(
            "node {} has not applied the change to {}; check its agent's log",
            self.agent.hostname,
            volume.id()
        )
    }
}

fn is_dynamic(lot: &Lot) -> bool {
    (lot.reservations().last()).is_some_and(|it| it.kind == ReservationKind::Dynamic)
}

/// Places the volume on the smallest of `disks` that has its type and size, and is available to its
/// role.
fn place_volume(volume: &Resources, disks: &Resources) -> Option<Resources> {
    let (old, persistence) = volume.volumes().next()?;
    let role = old.reserved_for()?;
    let kind = |lot: &Lot| lot.disk_source().map(DiskSource::kind);
    let sizes = disks
        .iter()
        .map(|(_, lot, _)| (disks.filter(|_, it| it == lot).disk(), lot));
    let (disk_size, lot) = sizes
        .filter(|(size, lot)| *size >= volume.disk() && kind(lot) == kind(old))
        .filter(|(_, lot)| !is_dynamic(lot) && lot.reserved_for().is_none_or(|it| it == role))
        .min()?;
    let size = if lot.is_unchoppable() {
        disk_size
    } else {
        volume.disk()
    };
    let mut disk = Resources::EMPTY
        .with_scalar(ResourceName::DISK, size)
        .relotted(|_| lot.clone());
    if lot.reserved_for().is_none() {
        // A framework may recognise its reservation by its principal and labels.
        let mut reservation = old.reservations().last()?.clone();
        reservation.kind = ReservationKind::Dynamic;
        disk = disk.relotted(|lot| lot.with(|info| info.reservations = vec![reservation.clone()]));
    }
    let new = disk.as_volume(
        &persistence.id,
        &persistence.container_path,
        persistence.principal.as_deref(),
    );
    Some(new.relotted(|lot| lot.with(|info| info.shared = old.is_shared())))
}
