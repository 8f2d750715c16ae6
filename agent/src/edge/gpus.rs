//! Takes GPUs out of service: `/gpus`, the operator's check, and the file that outlasts a restart.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use allotment_client::guard::AuthContext;
use allotment_files::internal::{FileMode, replace};
use axum::extract::{self, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use bytes::Bytes;
use serde::Deserialize;
use tokio::sync::mpsc;

use super::guard::audited;
use super::query::{self, AgentQuery, ask};
use crate::internal::core::changes::AgentChange;
use crate::internal::core::gpu_health::{GpuStatus, WithdrawnBy, WithdrawnGpus};

const FILE_NAME: &str = "deactivated-gpus.json";
/// The pause between two rounds of checks. A broken GPU fails tasks for at most this long.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// NVIDIA's tools hang on some broken GPUs.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
const REASON_CHARS_MAX: usize = 200;

type Queries = mpsc::Sender<AgentQuery>;
type Reply = Result<Response, (StatusCode, String)>;

/// The GPUs that an earlier process had withdrawn.
pub(super) fn load(work_dir: &Path) -> WithdrawnGpus {
    let read = fs::read(work_dir.join(FILE_NAME));
    match read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(withdrawn) => withdrawn,
        Err(error) if error.kind() == io::ErrorKind::NotFound => WithdrawnGpus::new(),
        Err(error) => {
            tracing::error!(file = FILE_NAME, %error, "cannot read which GPUs were deactivated, so all are active");
            WithdrawnGpus::new()
        }
    }
}

/// Blocks.
pub(super) fn save(work_dir: &Path, withdrawn: &WithdrawnGpus) -> io::Result<()> {
    let bytes = serde_json::to_vec(withdrawn)?;
    replace(&work_dir.join(FILE_NAME), &bytes, FileMode::Umask)
}

pub(super) fn router(queries: Queries) -> Router {
    Router::new()
        .route("/gpus", get(list))
        .route("/gpus/{number}/deactivate", post(deactivate))
        .route("/gpus/{number}/activate", post(activate))
        .with_state(queries)
}

async fn list(State(queries): State<Queries>) -> Result<Json<Vec<GpuStatus>>, StatusCode> {
    let statuses = ask(&queries, AgentQuery::Gpus).await;
    statuses.map(Json).ok_or(StatusCode::SERVICE_UNAVAILABLE)
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Deactivation {
    reason: Option<String>,
}

async fn deactivate(
    State(queries): State<Queries>,
    Extension(auth): Extension<AuthContext>,
    extract::Path(number): extract::Path<usize>,
    body: Bytes,
) -> Reply {
    let request: Deactivation = match body.is_empty() {
        true => Deactivation::default(),
        false => serde_json::from_slice(&body)
            .map_err(|error| (StatusCode::BAD_REQUEST, format!("invalid request: {error}")))?,
    };
    let reason = request.reason.as_deref().unwrap_or("no reason was given");
    if reason.chars().count() > REASON_CHARS_MAX {
        let text = format!("the reason is longer than {REASON_CHARS_MAX} characters; shorten it");
        return Err((StatusCode::BAD_REQUEST, text));
    }
    change_by_operator(&queries, &auth, number, Some(reason.to_owned())).await
}

async fn activate(
    State(queries): State<Queries>,
    Extension(auth): Extension<AuthContext>,
    extract::Path(number): extract::Path<usize>,
) -> Reply {
    change_by_operator(&queries, &auth, number, None).await
}

async fn change_by_operator(
    queries: &Queries,
    auth: &AuthContext,
    number: usize,
    problem: Option<String>,
) -> Reply {
    auth.about(format!("GPU {number}"));
    let by = WithdrawnBy::Operator;
    query::change(
        queries,
        AgentChange::Gpu {
            number,
            by,
            problem,
        },
    )
    .await?;
    Ok(audited(list(State(queries.clone())).await))
}

/// Checks every GPU until the agent stops. Without a program, this only lifts the verdicts that an
/// earlier process' check has left.
pub(super) async fn run_checks(program: Option<PathBuf>, queries: Queries) {
    while let Some(gpus) = ask(&queries, AgentQuery::Gpus).await {
        for GpuStatus { number, .. } in gpus {
            let problem = match &program {
                Some(program) => check(program, number).await,
                None => None,
            };
            let by = WithdrawnBy::Check;
            let _stopping = query::change(
                &queries,
                AgentChange::Gpu {
                    number,
                    by,
                    problem,
                },
            )
            .await;
        }
        if program.is_none() {
            return;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// What is wrong with a GPU, if anything.
async fn check(program: &Path, number: usize) -> Option<String> {
    let mut command = tokio::process::Command::new(program);
    command.arg(number.to_string());
    command.stdin(Stdio::null()).kill_on_drop(true);
    let name = program.display();
    let output = match tokio::time::timeout(CHECK_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => return None,
        Ok(Ok(output)) => output,
        Ok(Err(error)) => return Some(format!("cannot run {name}: {error}")),
        Err(_) => return Some(format!("{name} did not end within {CHECK_TIMEOUT:?}")),
    };
    let printed = [output.stdout, output.stderr].join(&b'\n');
    let printed = String::from_utf8_lossy(&printed);
    Some(
        match printed.lines().map(str::trim).find(|it| !it.is_empty()) {
            Some(line) => line.chars().take(REASON_CHARS_MAX).collect(),
            None => format!("{name} failed with {}", output.status),
        },
    )
}
