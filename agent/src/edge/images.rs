//! The Images service: lists, pulls and removes this agent's images.

use std::time::{Duration, SystemTime};

use allotment_containerizer::clock;
use allotment_images::{ImagePuller, ImageReference, StoredImage};
use allotment_proto::allot::images_server::Images as Service;
use allotment_proto::allot::{
    ImageView, ListImagesRequest, ListImagesResponse, PullImageEvent, PullImageRequest,
    RemoveImageRequest, RemoveImageResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// How often a client that waits for a pull receives its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct ImageService {
    pub(super) images: ImagePuller,
}

type PullEventResult = Result<PullImageEvent, Status>;

#[tonic::async_trait]
impl Service for ImageService {
    type PullStream = ReceiverStream<PullEventResult>;

    async fn list(
        &self,
        _: Request<ListImagesRequest>,
    ) -> Result<Response<ListImagesResponse>, Status> {
        let images = self.images.store().list();
        let images = images.iter().map(|(image, used)| view(image, *used));
        Ok(Response::new(ListImagesResponse {
            images: images.collect(),
        }))
    }

    async fn pull(
        &self,
        request: Request<PullImageRequest>,
    ) -> Result<Response<Self::PullStream>, Status> {
        let request = request.into_inner();
        let name: ImageReference = request
            .name
            .parse()
            .map_err(|error| Status::invalid_argument(format!("{error}")))?;
        let (events, stream) = mpsc::channel(4);
        let images = self.images.clone();
        // Ends when the client disconnects. Data already downloaded is kept for the next pull.
        tokio::spawn(async move {
            tokio::select! {
                () = events.closed() => {}
                () = pull_with_progress(&images, &name, request.anew(), &events) => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn remove(
        &self,
        request: Request<RemoveImageRequest>,
    ) -> Result<Response<RemoveImageResponse>, Status> {
        let name = request.into_inner().name;
        let store = std::sync::Arc::clone(self.images.store());
        let known = name.parse().map(|name: ImageReference| name.to_string());
        let image = known.ok().and_then(|name| store.find(&name));
        let image = image.or_else(|| store.find(&name)).or_else(|| {
            let mut images = store.list().into_iter().map(|(image, _)| image);
            let hex = |image: &StoredImage| image.id.trim_start_matches("sha256:").to_owned();
            images.find(|image| name.len() >= 6 && hex(image).starts_with(&name))
        });
        let image = image.ok_or_else(|| {
            Status::not_found(format!(
                "this agent has no image {name:?}; see `allot image list`"
            ))
        })?;
        let id = image.id.clone();
        let removed = tokio::task::spawn_blocking(move || store.remove(&id)).await;
        removed
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(|error| {
                Status::failed_precondition(format!("cannot remove {name}: {error}"))
            })?;
        Ok(Response::new(RemoveImageResponse {
            image: view(&image, system_time_now()),
        }))
    }
}

async fn pull_with_progress(
    images: &ImagePuller,
    name: &ImageReference,
    force: bool,
    events: &mpsc::Sender<PullEventResult>,
) {
    let pulling = images.pull(name, force);
    tokio::pin!(pulling);
    let pulled = loop {
        tokio::select! {
            pulled = &mut pulling => break pulled,
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                let progress = images.progress(name).map(|progress| progress.to_string());
                let _ = events.send(Ok(PullImageEvent { progress, image: None })).await;
            }
        }
    };
    let last = match pulled {
        Ok(image) => Ok(PullImageEvent {
            progress: None,
            image: Some(view(&image, system_time_now())),
        }),
        Err(error) => Err(Status::failed_precondition(error.to_string())),
    };
    let _ = events.send(last).await;
}

/// The current time, as the time of an image's last use.
fn system_time_now() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_nanos(clock::now().as_nanos())
}

fn view(image: &StoredImage, used: SystemTime) -> ImageView {
    let used_at = used.duration_since(SystemTime::UNIX_EPOCH);
    ImageView {
        id: image.id.clone(),
        digest: image.digest.clone(),
        names: image.names.clone(),
        size_bytes: image.bytes,
        used_at: used_at.unwrap_or_default().as_secs_f64(),
    }
}
