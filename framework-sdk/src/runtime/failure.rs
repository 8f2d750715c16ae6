//! A request that failed in the runtime.

use axum::Json;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use serde_json::json;
use tonic::{Code, Status};

use crate::security::{Caller, Denied};
use crate::store::limits::LimitError;

/// An error for the client. It converts to HTTP and to gRPC.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The HTTP status.
    pub status: StatusCode,
    /// A description of the failure and its fix.
    pub message: String,
}

impl Failure {
    /// An error with this status.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { status, message }
    }

    /// A 400 Bad Request error.
    pub fn invalid(reason: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason.to_string())
    }

    /// A 503 Service Unavailable error.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// 403, or 401 for an anonymous caller, whose client then asks for credentials.
    pub fn denied(caller: &Caller, reason: &Denied) -> Self {
        match caller.name() {
            Some(_) => Self::new(StatusCode::FORBIDDEN, reason.to_string()),
            None => Self::new(StatusCode::UNAUTHORIZED, reason.to_string()),
        }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.status, Json(json!({ "message": self.message }))).into_response()
    }
}

/// 507 for a full namespace, 400 for an invalid key, and 413 for anything that is too large.
impl From<LimitError> for Failure {
    fn from(error: LimitError) -> Self {
        let status = match error {
            LimitError::NamespaceFull { .. } => StatusCode::INSUFFICIENT_STORAGE,
            LimitError::InvalidKey { .. } => StatusCode::BAD_REQUEST,
            LimitError::KeyTooLong { .. }
            | LimitError::ValueTooLarge { .. }
            | LimitError::GroupTooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        };
        Self::new(status, format!("the request was not applied: {error}"))
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(code, status.message())
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let code = match failure.status.as_u16() {
            401 | 426 => Code::Unauthenticated,
            403 => Code::PermissionDenied,
            404 => Code::NotFound,
            413 => Code::OutOfRange,
            400..500 => Code::InvalidArgument,
            500 => Code::Internal,
            507 => Code::ResourceExhausted,
            _ => Code::Unavailable,
        };
        Self::new(code, failure.message)
    }
}
