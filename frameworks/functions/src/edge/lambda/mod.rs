//! AWS Lambda's API: its routes, names and errors.
//!
//! - `fields`: its JSON as definitions. `functions`: creating, reading and changing a function.
//! - `absent`: empty answers about the features that functions cannot have.
//! - `settings`: concurrency, retries, URLs and tags. `logs`: CloudWatch's `FilterLogEvents`.

mod absent;
mod fields;
mod functions;
mod logs;
mod settings;

use allotment_framework_sdk::runtime::{Access, Failure, Routes};
use allotment_framework_sdk::security::sigv4;
use axum::Json;
use axum::extract::{FromRequestParts, Path};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post, put};
use http::request::Parts;
use http::{Method, StatusCode, Uri};
use serde_json::json;

use super::Functions;
use super::invoke::invoke;

/// A word in a path, and the feature that it belongs to.
const UNSUPPORTED: [(&str, &str); 14] = [
    ("versions", "versions"),
    ("aliases", "aliases"),
    ("layers", "layers"),
    ("policy", "resource-based permissions"),
    ("event-source-mappings", "event source mappings"),
    ("response-streaming-invocations", "response streaming"),
    ("invoke-async", "InvokeAsync"),
    ("provisioned-concurrency", "provisioned concurrency"),
    ("code-signing-config", "code signing"),
    ("code-signing-configs", "code signing"),
    ("runtime-management-config", "runtime management"),
    ("recursion-config", "recursive loop detection"),
    ("account-settings", "account settings"),
    ("durable-executions", "durable functions"),
];

pub(super) fn routes(routes: Routes<Functions>) -> Routes<Functions> {
    use functions as f;
    use settings as s;
    let access = Access::PerObject;
    let retries = get(s::retries)
        .put(s::put_retries)
        .post(s::update_retries)
        .delete(s::delete_retries);
    let url = get(s::url)
        .post(s::create_url)
        .put(s::update_url)
        .delete(s::delete_url);
    absent::routes(routes)
        .route(
            "/2015-03-31/functions",
            access,
            get(f::list).post(f::create),
        )
        .route(
            "/2015-03-31/functions/{name}",
            access,
            get(f::show).delete(f::delete),
        )
        .route(
            "/2015-03-31/functions/{name}/code",
            access,
            put(f::update_code),
        )
        .route(
            "/2015-03-31/functions/{name}/configuration",
            access,
            get(f::configuration).put(f::update_configuration),
        )
        .call(
            "/2015-03-31/functions/{name}/invocations",
            access,
            post(invoke),
        )
        .route(
            "/2017-10-31/functions/{name}/concurrency",
            access,
            put(s::put_concurrency).delete(s::delete_concurrency),
        )
        .route(
            "/2019-09-30/functions/{name}/concurrency",
            access,
            get(s::concurrency),
        )
        .route(
            "/2019-09-25/functions/{name}/event-invoke-config",
            access,
            retries,
        )
        .route("/2021-10-31/functions/{name}/url", access, url)
        .route("/2021-10-31/functions/{name}/urls", access, get(s::urls))
        .route(
            "/2019-09-25/functions/{name}/event-invoke-config/list",
            access,
            get(s::retry_list),
        )
        .route(
            "/2017-03-31/tags/{name}",
            access,
            get(s::tags).post(s::tag).delete(s::untag),
        )
        .call("/", access, post(logs::filter))
        .fallback(Access::Public, any(unknown))
}

async fn unknown(method: Method, uri: Uri) -> LambdaApiError {
    let path = uri.path();
    let is_in_path = |word: &str| path.split('/').any(|segment| segment == word);
    let is_layer = is_in_path("layers");
    let feature = UNSUPPORTED
        .iter()
        .find(|(word, _)| is_in_path(word) && (!is_layer || *word == "layers"));
    LambdaApiError::from(match feature {
        Some((_, feature)) => unsupported(feature),
        None => Failure::new(
            StatusCode::NOT_FOUND,
            format!("the functions framework has no operation {method} {path}"),
        ),
    })
}

fn unsupported(feature: &str) -> Failure {
    Failure::invalid(format!(
        "Allotment does not support {feature}; see docs/reference/lambda-compatibility.md"
    ))
}

/// An error in the form that AWS's clients read.
#[derive(Debug)]
pub(super) struct LambdaApiError {
    failure: Failure,
    kind: &'static str,
}

impl LambdaApiError {
    pub(super) fn content(message: String) -> Self {
        Self {
            failure: Failure::invalid(message),
            kind: "InvalidRequestContentException",
        }
    }
}

/// Why a signed request was rejected. The SDK reports it as the start of a message, as AWS does.
enum SignatureRejection {
    UnknownKey,
    Mismatch,
    Expired,
}

impl SignatureRejection {
    fn parse(message: &str) -> Option<Self> {
        let prefixes = [
            (sigv4::UNKNOWN_KEY, Self::UnknownKey),
            (sigv4::MISMATCH, Self::Mismatch),
            (sigv4::EXPIRED, Self::Expired),
        ];
        prefixes
            .into_iter()
            .find_map(|(prefix, rejection)| message.starts_with(prefix).then_some(rejection))
    }
}

impl From<Failure> for LambdaApiError {
    fn from(failure: Failure) -> Self {
        let kind = match failure.status.as_u16() {
            403 => match SignatureRejection::parse(&failure.message) {
                Some(SignatureRejection::UnknownKey) => "UnrecognizedClientException",
                Some(SignatureRejection::Mismatch | SignatureRejection::Expired) => {
                    "InvalidSignatureException"
                }
                None => "AccessDeniedException",
            },
            401 | 426 => "AccessDeniedException",
            404 => "ResourceNotFoundException",
            409 => "ResourceConflictException",
            412 => "PreconditionFailedException",
            413 => "RequestTooLargeException",
            429 => "TooManyRequestsException",
            400..500 => "InvalidParameterValueException",
            _ => "ServiceException",
        };
        Self { failure, kind }
    }
}

impl IntoResponse for LambdaApiError {
    fn into_response(self) -> Response {
        let Self {
            failure: Failure { status, message },
            kind,
        } = self;
        let side = if status.is_server_error() {
            "Service"
        } else {
            "User"
        };
        let body = json!({ "message": message, "Type": side, "__type": kind });
        (status, [("x-amzn-errortype", kind)], Json(body)).into_response()
    }
}

pub(super) fn render(failure: &Failure) -> Response {
    LambdaApiError::from(failure.clone()).into_response()
}

/// The function that a request's path names.
pub(super) struct LambdaFunctionName(pub(super) String);

/// The name in `NAME`, `ACCOUNT:function:NAME` or an ARN, each with an optional `:$LATEST`.
fn plain_name(raw_name: &str) -> Result<String, Failure> {
    let qualified = raw_name
        .split_once(":function:")
        .map_or(raw_name, |(_, name)| name);
    match qualified.split_once(':') {
        None => Ok(qualified.to_owned()),
        Some((name, "$LATEST")) => Ok(name.to_owned()),
        Some((_, qualifier)) => Err(unsupported(&format!(
            "versions and aliases, such as {qualifier:?}"
        ))),
    }
}

impl<S: Send + Sync> FromRequestParts<S> for LambdaFunctionName {
    type Rejection = LambdaApiError;

    async fn from_request_parts(request: &mut Parts, state: &S) -> Result<Self, LambdaApiError> {
        let path = Path::<String>::from_request_parts(request, state).await;
        let Path(raw_name) = path.map_err(|error| Failure::invalid(error.body_text()))?;
        Ok(Self::parse(&raw_name, &request.uri)?)
    }
}

impl LambdaFunctionName {
    pub(super) fn parse(raw_name: &str, uri: &Uri) -> Result<Self, Failure> {
        let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
        if let Some((_, qualifier)) = query.find(|(name, _)| name == "Qualifier") {
            plain_name(&format!(":{qualifier}"))?;
        }
        plain_name(raw_name).map(Self)
    }
}
