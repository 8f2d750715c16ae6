//! The sources of calls that a function declares.

use std::collections::BTreeMap;
use std::fmt;

use allotment_framework_sdk::schedule::Timetable;
use serde::{Deserialize, Serialize};

use crate::internal::definition::{FunctionDefinitionError, check_name};

pub(crate) const METHODS: [&str; 8] = [
    "ANY", "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS",
];

/// One source of calls.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum Trigger {
    /// Requests to the API's own port, or below `/http/API`.
    Http(Http),
    /// The clock.
    Schedule {
        /// `rate(5 minutes)` or `cron(0 12 * * ? *)`, in UTC.
        expression: String,
        /// JSON that replaces the scheduled event.
        #[serde(default)]
        input: Option<String>,
    },
    /// New and changed files in a directory of the framework's host, without subdirectories.
    Directory {
        /// An absolute path.
        path: String,
        /// Only names that end with this.
        #[serde(default)]
        suffix: String,
    },
    /// Objects in a bucket, on the server and with the credentials of the function's environment.
    S3 {
        /// The bucket.
        bucket: String,
        /// Only keys that start with this.
        #[serde(default)]
        prefix: String,
        /// Only keys that end with this.
        #[serde(default)]
        suffix: String,
        /// Fire for deleted objects, instead of new and changed ones.
        #[serde(default)]
        removed: bool,
    },
}

/// A route of an HTTP API. The default is Lambda's function URL.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Http {
    /// The API, which functions of one role can share. Default: the function's name.
    pub api: Option<String>,
    /// Such as `GET`. Default: `ANY`.
    pub method: Option<String>,
    /// Such as `/items/{id}` or `/{proxy+}`. Default: every path that no other route matches.
    pub path: Option<String>,
    /// Requests need no authentication.
    pub public: bool,
    /// The format of events and results.
    pub format: GatewayPayloadFormat,
    /// A host name in the ingress that leads to the whole API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Which pages of other origins may call the route.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cors: Option<Box<Cors>>,
    /// The API's stage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stage: Option<Box<ApiStage>>,
}

/// The settings for cross-origin resource sharing. Each list may have `*`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Cors {
    /// Such as `https://app.example` or `https://*`.
    pub origins: Vec<String>,
    /// The methods that pages may use.
    pub methods: Vec<String>,
    /// The headers that pages may send.
    pub headers: Vec<String>,
    /// The headers that pages may read.
    pub expose_headers: Vec<String>,
    /// How long a browser may keep the response to a preflight request.
    pub max_age_secs: Option<u32>,
    /// Pages may send cookies.
    pub credentials: bool,
}

/// The stage of an API, with the settings that show in events.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ApiStage {
    /// On the API's own port, paths may start with it. Empty for `$default`.
    pub name: String,
    /// The event's `stageVariables`.
    pub variables: BTreeMap<String, String>,
    /// The request bodies that a REST API encodes in Base64, such as `image/*`.
    pub binary_media_types: Vec<String>,
}

impl Cors {
    /// Allows these origins to use all methods and headers, without credentials.
    pub fn for_origins(origins: Vec<String>) -> Self {
        let all = || vec!["*".to_owned()];
        Self {
            origins,
            methods: all(),
            headers: all(),
            expose_headers: all(),
            ..Self::default()
        }
    }

    /// A REST API sends its origin as it is, whatever the request's.
    fn validate(&self, is_rest: bool) -> Result<(), FunctionDefinitionError> {
        let is_origin = |text: &&String| {
            let host = text.split_once("://").map(|(_, host)| host);
            ["*", "null"].contains(&text.as_str()) || host.is_some_and(|it| !it.contains('/'))
        };
        let lists = [
            &self.origins,
            &self.methods,
            &self.headers,
            &self.expose_headers,
        ];
        let mut values = lists.into_iter().flatten();
        let invalid = (self.origins.iter().find(|it| !is_rest && !is_origin(it)))
            .or_else(|| values.find(|it| !it.bytes().all(|byte| byte.is_ascii_graphic())));
        invalid.cloned().map_or(Ok(()), |value| {
            Err(FunctionDefinitionError::InvalidCors { value })
        })
    }
}

/// A payload format of API Gateway.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GatewayPayloadFormat {
    /// REST APIs.
    #[serde(rename = "1.0")]
    V1,
    /// HTTP APIs with format 1.0, whose headers and bodies are encoded as in format 2.0.
    #[serde(rename = "1.0-http")]
    V1Http,
    /// HTTP APIs and function URLs.
    #[default]
    #[serde(rename = "2.0")]
    V2,
}

/// The S3 server that an environment names.
pub fn s3_endpoint(environment: &BTreeMap<String, String>) -> Option<&str> {
    let names = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"];
    let url = names.into_iter().find_map(|name| environment.get(name))?;
    Some(url.trim_end_matches('/'))
}

impl Http {
    /// The name of its stage, unless that is `$default`.
    pub fn stage_name(&self) -> Option<&str> {
        Some(self.stage.as_ref()?.name.as_str()).filter(|name| !name.is_empty())
    }

    fn validate(&self) -> Result<(), FunctionDefinitionError> {
        self.api.as_deref().map_or(Ok(()), check_name)?;
        self.stage_name().map_or(Ok(()), check_name)?;
        let is_rest = self.format == GatewayPayloadFormat::V1;
        self.cors.iter().try_for_each(|it| it.validate(is_rest))?;
        self.host
            .as_deref()
            .map(allotment_routes::route::parse_host)
            .transpose()?;
        if let Some(method) = self.method.as_deref().filter(|it| !METHODS.contains(it)) {
            return Err(FunctionDefinitionError::InvalidMethod {
                method: method.to_owned(),
            });
        }
        let Some(path) = &self.path else {
            return Ok(());
        };
        let is_valid = |segment: &str| {
            let name = segment
                .strip_prefix('{')
                .and_then(|it| it.strip_suffix('}'));
            !name.unwrap_or(segment).contains(['{', '}', '?', '#']) && name != Some("")
        };
        let is_greedy_last = path.find("+}").is_none_or(|at| at + 2 == path.len());
        if path.starts_with('/') && is_greedy_last && path.split('/').all(is_valid) {
            return Ok(());
        }
        Err(FunctionDefinitionError::InvalidRoute { path: path.clone() })
    }
}

impl Trigger {
    pub(crate) fn validate(
        &self,
        environment: &BTreeMap<String, String>,
    ) -> Result<(), FunctionDefinitionError> {
        match self {
            Self::Http(route) => route.validate(),
            Self::Schedule { expression, input } => {
                Timetable::parse_eventbridge(expression)?;
                let input = input.as_deref().unwrap_or("{}");
                serde_json::from_str::<serde::de::IgnoredAny>(input)
                    .map(drop)
                    .map_err(|error| FunctionDefinitionError::InvalidScheduleInput {
                        expression: expression.clone(),
                        error,
                    })
            }
            Self::Directory { path, .. } if !path.starts_with('/') => {
                Err(FunctionDefinitionError::RelativeDirectory { path: path.clone() })
            }
            Self::Directory { .. } => Ok(()),
            Self::S3 { bucket, .. } => {
                let is_allowed = |c| matches!(c, 'a'..='z' | '0'..='9' | '.' | '-');
                if !(3..=63).contains(&bucket.len()) || !bucket.chars().all(is_allowed) {
                    return Err(FunctionDefinitionError::InvalidBucketName {
                        bucket: bucket.clone(),
                    });
                }
                s3_endpoint(environment).map(drop).ok_or_else(|| {
                    FunctionDefinitionError::MissingS3Endpoint {
                        bucket: bucket.clone(),
                    }
                })
            }
        }
    }
}

impl fmt::Display for Trigger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(route) => {
                f.write_str(if route.public { "public http" } else { "http" })?;
                let words = [&route.method, &route.path].into_iter().flatten();
                words
                    .into_iter()
                    .try_for_each(|word| write!(f, " {word}"))?;
                if route.cors.is_some() {
                    f.write_str(" with CORS")?;
                }
                route
                    .host
                    .iter()
                    .try_for_each(|host| write!(f, " at {host}"))
            }
            Self::Schedule { expression, .. } => f.write_str(expression),
            Self::Directory { path, suffix } => write!(f, "{path}/*{suffix}"),
            Self::S3 {
                bucket,
                prefix,
                suffix,
                removed,
            } => {
                let change = if *removed { " removed" } else { "" };
                write!(f, "s3://{bucket}/{prefix}*{suffix}{change}")
            }
        }
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::GatewayPayloadFormat as Format;
