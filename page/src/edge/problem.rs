//! An error response: a status and `{"message": sentence}`.

use allotment_security::Denied;
use axum::Json;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use serde_json::{Value, json};
use tonic::{Code, Status};

/// The result type of most routes.
pub(super) type WebUiResult = Result<Json<Value>, WebUiError>;

#[derive(Debug, Clone)]
pub(super) struct WebUiError {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl WebUiError {
    pub(super) fn new(status: StatusCode, message: impl ToString) -> Self {
        let message = message.to_string();
        Self { status, message }
    }

    pub(super) fn invalid(reason: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason)
    }

    pub(super) fn bug(reason: impl ToString) -> Self {
        let reason = format!("{}; this is a bug", reason.to_string());
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, reason)
    }
}

impl From<Status> for WebUiError {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::FailedPrecondition => StatusCode::CONFLICT,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            _ => StatusCode::BAD_GATEWAY,
        };
        Self::new(code, status.message())
    }
}

impl From<Denied> for WebUiError {
    fn from(reason: Denied) -> Self {
        Self::new(StatusCode::FORBIDDEN, reason)
    }
}

impl IntoResponse for WebUiError {
    fn into_response(self) -> Response {
        (self.status, Json(json!({ "message": self.message }))).into_response()
    }
}
