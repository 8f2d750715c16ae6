//! Mesos' operator API of agents, `POST /api/v1`: decodes a call, checks its permission and answers.
//!
//! The `guard` middleware has already checked that the caller may view something.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;

use allotment_client::guard::AuthContext;
use allotment_client::mesos::{Codec, Failure, process};
use allotment_images::ImageReference;
use allotment_proto::agent::call::Type;
use allotment_proto::agent::{Call, Response as WireResponse, call, response};
use allotment_security::{Object, Right};
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::{Extension, Router};

use super::super::guard::{audited, may_run_as};
use super::containers::{self, AcceptedEncoding};
use super::statistics::ContainerSelection;
use super::view::AuthorizedAgentView;
use super::{AgentOperatorApi, blocking, internal, required, sandboxes};

pub(super) fn routes() -> Router<Arc<AgentOperatorApi>> {
    Router::new().route("/api/v1", post(serve))
}

async fn serve(
    State(operator): State<Arc<AgentOperatorApi>>,
    Extension(auth): Extension<AuthContext>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Failure> {
    if containers::is_stream(&headers) {
        auth.about(Type::AttachContainerInput.as_str_name());
        may_use_containers(&auth).await?;
        let attached = containers::attach_input(&operator.sessions, &headers, body);
        return Ok(audited(attached.await));
    }
    let codec = Codec::of_request(&headers)?;
    let accepted = AcceptedEncoding::of(&headers)?;
    let call: Call = codec.read(body).await?;
    let kind = call.r#type();
    match kind {
        Type::GetHealth
        | Type::GetFlags
        | Type::GetVersion
        | Type::GetMetrics
        | Type::GetLoggingLevel
        | Type::ListFiles
        | Type::ReadFile
        | Type::GetContainers
        | Type::GetOperations
        | Type::GetResourceProviders => Ok(accepted
            .codec
            .respond(&answer_read(&operator, &auth, call).await?)),
        Type::GetState
        | Type::GetFrameworks
        | Type::GetExecutors
        | Type::GetTasks
        | Type::GetAgent => {
            let respond = move |view: AuthorizedAgentView| {
                accepted.codec.respond(&answer_listing(kind, &view))
            };
            operator.with_view(&auth, respond).await
        }
        Type::SetLoggingLevel => {
            auth.about(kind.as_str_name());
            auth.may_in(Right::Operate, Object::Cluster).await?;
            let set = required(call.set_logging_level, "set_logging_level");
            Ok(audited(set.and_then(|set| {
                process::set_logging_level(set.level, set.duration)
            })))
        }
        Type::PruneImages => {
            auth.about(kind.as_str_name());
            auth.may_in(Right::Operate, Object::Cluster).await?;
            let pruned = prune_images(&operator, call.prune_images.unwrap_or_default());
            Ok(audited(pruned.await))
        }
        Type::LaunchNestedContainer
        | Type::WaitNestedContainer
        | Type::KillNestedContainer
        | Type::RemoveNestedContainer
        | Type::LaunchNestedContainerSession
        | Type::AttachContainerInput
        | Type::AttachContainerOutput
        | Type::LaunchContainer
        | Type::WaitContainer
        | Type::KillContainer
        | Type::RemoveContainer => {
            auth.about(kind.as_str_name());
            may_use_containers(&auth).await?;
            Ok(audited(
                containers::serve(&operator.sessions, call, accepted).await,
            ))
        }
        Type::AddResourceProviderConfig
        | Type::UpdateResourceProviderConfig
        | Type::RemoveResourceProviderConfig
        | Type::MarkResourceProviderGone => {
            let message = format!(
                "{} is not supported, because Allotment has no resource providers or CSI; declare \
                 PATH and MOUNT disks with `allot agent --resources`, or use a Docker volume plugin",
                kind.as_str_name()
            );
            Ok(Failure::new(StatusCode::NOT_IMPLEMENTED, message).into_response())
        }
        Type::Unknown => Err(unsupported()),
    }
}

pub(super) fn unsupported() -> Failure {
    let message =
        "field `type` is missing, or its value is not supported; use a call of Mesos 1.11";
    Failure::new(StatusCode::NOT_IMPLEMENTED, message)
}

/// Container calls can run commands in any task, as any user.
async fn may_use_containers(auth: &AuthContext) -> Result<(), Failure> {
    auth.may_in(Right::Run, Object::Cluster).await?;
    Ok(may_run_as(auth, "*").await?)
}

/// Answers the reads that need no [`AuthorizedAgentView`].
async fn answer_read(
    operator: &AgentOperatorApi,
    auth: &AuthContext,
    call: Call,
) -> Result<WireResponse, Failure> {
    let mut answer = WireResponse::default();
    let work_dir = &operator.process.work_dir;
    let kind = match call.r#type() {
        Type::GetHealth => {
            operator.overview().await?;
            answer.get_health = Some(response::GetHealth { healthy: true });
            response::Type::GetHealth
        }
        Type::GetFlags => {
            auth.may_in(Right::View, Object::Cluster).await?;
            let flags = operator.process.flags.clone();
            answer.get_flags = Some(response::GetFlags { flags });
            response::Type::GetFlags
        }
        Type::GetVersion => {
            let version_info = process::version_info();
            answer.get_version = Some(response::GetVersion { version_info });
            response::Type::GetVersion
        }
        Type::GetMetrics => {
            let metrics = process::metric_messages(operator.metrics().await?);
            answer.get_metrics = Some(response::GetMetrics { metrics });
            response::Type::GetMetrics
        }
        Type::GetLoggingLevel => {
            let level = process::logging_level();
            answer.get_logging_level = Some(response::GetLoggingLevel { level });
            response::Type::GetLoggingLevel
        }
        Type::ListFiles => {
            let path = required(call.list_files, "list_files")?.path;
            let found = sandboxes::find(auth, work_dir, &path).await?;
            let file_infos = blocking(move || found.list(&path)).await?;
            answer.list_files = Some(response::ListFiles { file_infos });
            response::Type::ListFiles
        }
        Type::ReadFile => {
            let read = required(call.read_file, "read_file")?;
            let found = sandboxes::find(auth, work_dir, &read.path).await?;
            let (size, data) = blocking(move || found.read(read.offset, read.length)).await?;
            let data = data.into();
            answer.read_file = Some(response::ReadFile { size, data });
            response::Type::ReadFile
        }
        Type::GetContainers => {
            let options = call.get_containers.unwrap_or_default();
            let wanted = ContainerSelection {
                nested: options.show_nested(),
                standalone: options.show_standalone(),
                id: None,
            };
            let measured = operator.measure(auth, wanted).await?.into_iter();
            let containers = measured.map(|measured| measured.container).collect();
            answer.get_containers = Some(response::GetContainers { containers });
            response::Type::GetContainers
        }
        // The master applies operations and tracks their status.
        Type::GetOperations => {
            answer.get_operations = Some(response::GetOperations::default());
            response::Type::GetOperations
        }
        Type::GetResourceProviders => {
            answer.get_resource_providers = Some(response::GetResourceProviders {});
            response::Type::GetResourceProviders
        }
        _ => return Err(unsupported()),
    };
    answer.set_type(kind);
    Ok(answer)
}

/// Answers the reads of an [`AuthorizedAgentView`].
fn answer_listing(kind: Type, view: &AuthorizedAgentView) -> WireResponse {
    let mut answer = WireResponse::default();
    let kind = match kind {
        Type::GetFrameworks => {
            answer.get_frameworks = Some(view.get_frameworks());
            response::Type::GetFrameworks
        }
        Type::GetExecutors => {
            answer.get_executors = Some(view.get_executors());
            response::Type::GetExecutors
        }
        Type::GetTasks => {
            answer.get_tasks = Some(view.get_tasks());
            response::Type::GetTasks
        }
        Type::GetAgent => {
            let agent_info = Some(view.agent.clone());
            answer.get_agent = Some(response::GetAgent { agent_info });
            response::Type::GetAgent
        }
        _ => {
            answer.get_state = Some(response::GetState {
                get_tasks: Some(view.get_tasks()),
                get_executors: Some(view.get_executors()),
                get_frameworks: Some(view.get_frameworks()),
            });
            response::Type::GetState
        }
    };
    answer.set_type(kind);
    answer
}

/// Deletes the images that no container uses and that are not excluded.
async fn prune_images(
    operator: &AgentOperatorApi,
    prune: call::PruneImages,
) -> Result<(), Failure> {
    let store = Arc::clone(operator.images.store());
    blocking(move || {
        let mut excluded = BTreeSet::new();
        for (i, image) in prune.excluded_images.iter().enumerate() {
            let field = format!("prune_images.excluded_images[{i}].docker");
            let image_name = &required(image.docker.as_ref(), &field)?.name;
            let name: ImageReference = image_name.parse().map_err(|error| {
                Failure::bad_request(format!("field `{field}.name` is invalid: {error}"))
            })?;
            let found = store
                .find(&name.to_string())
                .or_else(|| store.find(image_name));
            // An image that was pulled by tag can be excluded by digest.
            let found = found.or_else(|| store.find(image_name.split_once('@')?.1));
            excluded.extend(found.map(|image| image.id));
        }
        for (image, _) in store.list() {
            if excluded.contains(&image.id) {
                continue;
            }
            match store.remove(&image.id) {
                Ok(()) => tracing::info!(image = ?image.names, "pruned an unused image"),
                Err(e) if matches!(e.kind(), ErrorKind::ResourceBusy | ErrorKind::NotFound) => {}
                Err(e) => return Err(internal(format!("cannot remove image {}: {e}", image.id))),
            }
        }
        Ok(())
    })
    .await
}
