//! The routes of the batch framework, with their permissions.

use allotment_framework_sdk::runtime::{Access, Audit, Leader, Routes};
use allotment_proto::MESSAGE_LEN_MAX;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, get, post};
use std::sync::Arc;
use tonic::codegen::Service as _;

use super::http::{not_found, serve_input};
use super::service::BatchQueueService;
use super::submit_files::links;
use crate::summary::SUMMARIZE_PATH;
use crate::wire::batch_server::BatchServer;

/// The methods whose calls go to the audit log even if they are allowed.
const MUTATING_METHODS: [&str; 8] = [
    "SubmitJobs",
    "RemoveJobs",
    "HoldJobs",
    "ReleaseJobs",
    "VacateJobs",
    "EditJobs",
    "SetAccount",
    "SpoolFiles",
];
const OTHER_METHODS: [&str; 12] = [
    "ReserveClusters",
    "ListClusters",
    "ListJobs",
    "ShowJob",
    "ListHistory",
    "WaitJobs",
    "ListAccounts",
    "ReadJobLog",
    "FetchOutput",
    "ReportDag",
    "ShowDag",
    "WhyJob",
];

pub(super) fn declare(routes: Routes<BatchQueueService>) -> Routes<BatchQueueService> {
    let routes = super::projects::routes::declare(routes);
    let changes = MUTATING_METHODS.map(|method| (method, Access::PerObject, Audit::Always));
    let others = OTHER_METHODS.map(|method| (method, Access::PerObject, Audit::IfDenied));
    let chirp = ("Chirp", Access::Token, Audit::IfDenied);
    let methods = changes.into_iter().chain(others).chain([chirp]);
    methods
        .fold(
            super::slurm_jobs::declare(super::schedules::declare(routes)),
            |routes, (method, access, audit)| {
                routes.rpc(
                    &format!("/allot.v1.Batch/{method}"),
                    access,
                    audit,
                    any(grpc),
                )
            },
        )
        .rpc(
            SUMMARIZE_PATH,
            Access::PerObject,
            Audit::IfDenied,
            any(super::summaries::grpc),
        )
        .route(
            "/v1/jobs",
            Access::PerObject,
            post(super::command_jobs::submit),
        )
        .route(
            "/v1/awaited-machines",
            Access::PerObject,
            get(super::submit_machines::awaited),
        )
        // A standby must not forward it, because it would read the endless body first.
        .local(links::LINK_PATH, Access::PerObject, any(links::grpc))
        .route("/spool/{token}/{at}", Access::Token, get(serve_input))
        .fallback(Access::Public, any(not_found))
}

async fn grpc(leader: Leader<BatchQueueService>, request: Request) -> Response {
    let mut server = BatchServer::from_arc(Arc::clone(&leader.state))
        .max_decoding_message_size(MESSAGE_LEN_MAX)
        .max_encoding_message_size(MESSAGE_LEN_MAX);
    let Ok(response) = server.call(request).await;
    response.into_response()
}
