//! The calls of users about their snapshots, and the route at which agents fetch one.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use allotment_framework_sdk::runtime::{Access, Audit, Leader, Routes};
use allotment_projects::digest::Digest;
use allotment_projects::packs::BATCH_LEN;
use allotment_proto::MESSAGE_LEN_MAX;
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::IntoResponse as _;
use axum::routing::{any, get};
use futures_util::future::BoxFuture;
use http::StatusCode;
use tonic::server::{Grpc, UnaryService};
use tonic::{Code, Request, Response, Status};

use super::directory_of;
use crate::edge::permissions;
use crate::edge::serve::{QueueServer, blocking};
use crate::edge::service::BatchQueueService;
use crate::internal::project::{LIST_PATH, PRUNE_PATH, ProjectCall, ProjectReply, UPLOAD_PATH};

#[derive(Clone, Copy)]
enum ProjectMethod {
    Upload,
    List,
    Prune,
}

pub(in crate::edge) fn declare(routes: Routes<BatchQueueService>) -> Routes<BatchQueueService> {
    let grpc = |method| {
        any(
            move |leader: Leader<BatchQueueService>, request: axum::extract::Request| async move {
                let mut grpc = Grpc::new(tonic_prost::ProstCodec::default())
                    .max_decoding_message_size(MESSAGE_LEN_MAX);
                grpc.unary(ProjectRpc(Arc::clone(&leader.state), method), request)
                    .await
                    .into_response()
            },
        )
    };
    routes
        .rpc(
            UPLOAD_PATH,
            Access::PerObject,
            Audit::Always,
            grpc(ProjectMethod::Upload),
        )
        .rpc(
            LIST_PATH,
            Access::PerObject,
            Audit::IfDenied,
            grpc(ProjectMethod::List),
        )
        .rpc(
            PRUNE_PATH,
            Access::PerObject,
            Audit::Always,
            grpc(ProjectMethod::Prune),
        )
        .call(
            "/v1/projects/{owner}/{snapshot}/{token}",
            Access::Token,
            get(serve).post(serve),
        )
}

struct ProjectRpc(Arc<QueueServer>, ProjectMethod);

impl UnaryService<ProjectCall> for ProjectRpc {
    type Response = ProjectReply;
    type Future = BoxFuture<'static, Result<Response<ProjectReply>, Status>>;

    fn call(&mut self, request: Request<ProjectCall>) -> Self::Future {
        let (server, method) = (Arc::clone(&self.0), self.1);
        Box::pin(async move {
            let caller = permissions::authenticate(&request, &server.rules).await?;
            // This is the owner that the caller's jobs get.
            let owner =
                (caller.owner_restriction()?).unwrap_or_else(|| request.get_ref().owner.clone());
            permissions::set_audit_object(&request, |_| format!("projects of {owner:.100}"));
            let directory = directory_of(&owner);
            let snapshots = match method {
                ProjectMethod::Upload => {
                    let team = caller.confined_to().into_iter().next();
                    return (server.upload(&directory, team, request.into_inner()).await)
                        .map(Response::new);
                }
                ProjectMethod::List => server.list_snapshots(&directory).await?,
                ProjectMethod::Prune => server.collect_snapshots(&directory, i64::MAX).await?,
            };
            Ok(Response::new(ProjectReply {
                snapshots,
                ..ProjectReply::default()
            }))
        })
    }
}

/// Returns the chunks whose digests are in the body, or the manifest if that is empty.
async fn serve(
    Leader { state: server, .. }: Leader<BatchQueueService>,
    Path((directory, snapshot, token)): Path<(String, String, String)>,
    digests: Bytes,
) -> Result<Vec<u8>, (StatusCode, String)> {
    let read = async {
        let is_signed = server
            .tokens
            .is_signed(&format!("{directory}/{snapshot}"), &token);
        let id = snapshot.parse().ok().filter(|_| is_signed);
        let id: Digest =
            id.ok_or_else(|| Status::not_found("this queue has not issued the URL"))?;
        let snapshots = server.snapshots_in(&directory).await?.read_owned().await;
        let counters = Arc::clone(&server.projects.counters);
        blocking(move || {
            // The URL is valid only while its snapshot is stored.
            let (manifest, mut data) = (snapshots.manifest(id)?, Vec::new());
            for digest in Digest::split(&digests) {
                if data.len() as u64 >= BATCH_LEN {
                    break;
                }
                data.extend(snapshots.chunk(digest)?);
            }
            (counters.sent_bytes).fetch_add(data.len() as u64, Ordering::Relaxed);
            Ok(if digests.is_empty() { manifest } else { data })
        })
        .await
    };
    read.await.map_err(|status| match status.code() {
        Code::NotFound => (StatusCode::NOT_FOUND, status.message().to_owned()),
        _ => (StatusCode::SERVICE_UNAVAILABLE, status.message().to_owned()),
    })
}
