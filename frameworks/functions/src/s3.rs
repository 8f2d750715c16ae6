//! A small S3 client: it creates and lists a bucket, with path-style addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::runtime::now;
use allotment_framework_sdk::security::sigv4::{self, AccessKey};
use allotment_framework_sdk::security::{Pool, web_client};
use axum::body::Body;
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use crate::internal::core::{ENTRIES_MAX, WatchedListing, WatchedObjectVersion};
use crate::internal::definition::REGION;
use crate::trigger::s3_endpoint;

const TIMEOUT: Duration = Duration::from_secs(10);
/// A page has 1,000 keys of up to 1 KiB.
const PAGE_LEN_MAX: usize = 8 * 1024 * 1024;
const UNRESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Why a bucket cannot be found, created or listed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each message describes its variant")]
pub enum S3BucketError {
    #[error("no S3 server is known: set AWS_ENDPOINT_URL_S3")]
    NoEndpoint,
    /// The SDK cannot create an HTTPS client. It reports the reason as text.
    #[error("{message}")]
    ClientSetup { message: String },
    #[error("cannot reach {url}: {}; check AWS_ENDPOINT_URL_S3", error.root_cause())]
    Unreachable { url: String, error: anyhow::Error },
    #[error("cannot {verb} the bucket {url}: HTTP {status}; {}", fix_for(*status))]
    Rejected {
        verb: &'static str,
        url: String,
        status: StatusCode,
    },
    #[error("{url} did not return an S3 listing; check AWS_ENDPOINT_URL_S3")]
    InvalidListing { url: String },
    #[error("{url} has more than {ENTRIES_MAX} objects below {prefix:?}; use a longer prefix")]
    TooManyObjects { url: String, prefix: String },
}

const fn fix_for(status: StatusCode) -> &'static str {
    match status {
        StatusCode::NOT_FOUND => "create the bucket first",
        StatusCode::FORBIDDEN => "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        _ => "check AWS_ENDPOINT_URL_S3 and the server's log",
    }
}

/// One bucket on one server.
#[derive(Debug)]
pub struct Bucket {
    url: String,
    region: String,
    key: Option<AccessKey>,
    pool: Pool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct S3ListPage {
    /// Required, so that no other document passes for an empty bucket.
    is_truncated: bool,
    next_continuation_token: Option<String>,
    #[serde(default)]
    contents: Vec<S3Object>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct S3Object {
    key: String,
    size: u64,
    last_modified: String,
    #[serde(default)]
    e_tag: String,
}

impl Bucket {
    /// The bucket on the server, and with the credentials, that AWS's variables name.
    ///
    /// # Errors
    /// They name no server.
    pub fn new(
        bucket: &str,
        environment: &BTreeMap<String, String>,
    ) -> Result<Self, S3BucketError> {
        let get = |name: &str| environment.get(name).cloned();
        let endpoint = s3_endpoint(environment).ok_or(S3BucketError::NoEndpoint)?;
        let key = get("AWS_ACCESS_KEY_ID").zip(get("AWS_SECRET_ACCESS_KEY"));
        let session_token = get("AWS_SESSION_TOKEN");
        let region = get("AWS_REGION").or_else(|| get("AWS_DEFAULT_REGION"));
        Ok(Self {
            url: format!("{endpoint}/{}", utf8_percent_encode(bucket, UNRESERVED)),
            region: region.unwrap_or_else(|| REGION.to_owned()),
            key: key.map(|(id, secret)| AccessKey {
                id,
                secret,
                session_token,
            }),
            pool: web_client().map_err(|message| S3BucketError::ClientSetup { message })?,
        })
    }

    /// Whether the bucket exists.
    ///
    /// # Errors
    /// The server is unreachable, or rejects the credentials.
    pub async fn exists(&self) -> Result<bool, S3BucketError> {
        match self.send(Method::HEAD, "").await?.0 {
            StatusCode::OK => Ok(true),
            StatusCode::NOT_FOUND => Ok(false),
            status => Err(self.rejection("find", status)),
        }
    }

    /// Creates the bucket, unless it exists.
    ///
    /// # Errors
    /// As [`Self::exists`].
    pub async fn create(&self) -> Result<(), S3BucketError> {
        if self.exists().await? {
            return Ok(());
        }
        match self.send(Method::PUT, "").await?.0 {
            StatusCode::OK => Ok(()),
            status => Err(self.rejection("create", status)),
        }
    }

    /// All objects whose keys start with `prefix`.
    pub(crate) async fn list(&self, prefix: &str) -> Result<WatchedListing, S3BucketError> {
        let (mut entries, mut rest) = (WatchedListing::new(), String::new());
        // Servers may return short pages, and a faulty one may never end.
        for _ in 0..ENTRIES_MAX / 100 {
            let page = self.page(prefix, &rest).await?;
            entries.extend(page.contents.into_iter().map(S3Object::into_entry));
            match page.next_continuation_token.filter(|_| page.is_truncated) {
                _ if entries.len() > ENTRIES_MAX => break,
                Some(token) => {
                    rest = format!(
                        "&continuation-token={}",
                        utf8_percent_encode(&token, UNRESERVED)
                    );
                }
                None => return Ok(entries),
            }
        }
        Err(S3BucketError::TooManyObjects {
            url: self.url.clone(),
            prefix: prefix.to_owned(),
        })
    }

    /// The object with this key, in the form that a listing gives it.
    pub(crate) async fn find(
        &self,
        key: &str,
    ) -> Result<Option<(String, WatchedObjectVersion)>, S3BucketError> {
        let page = self.page(key, "&max-keys=1").await?;
        Ok(page
            .contents
            .into_iter()
            .find(|it| it.key == key)
            .map(S3Object::into_entry))
    }

    async fn page(&self, prefix: &str, rest: &str) -> Result<S3ListPage, S3BucketError> {
        let query = format!(
            "?list-type=2&prefix={}{rest}",
            utf8_percent_encode(prefix, UNRESERVED)
        );
        match self.send(Method::GET, &query).await? {
            (StatusCode::OK, body) => {
                quick_xml::de::from_reader(&body[..]).map_err(|_| S3BucketError::InvalidListing {
                    url: self.url.clone(),
                })
            }
            (status, _) => Err(self.rejection("list", status)),
        }
    }

    fn rejection(&self, verb: &'static str, status: StatusCode) -> S3BucketError {
        S3BucketError::Rejected {
            verb,
            url: self.url.clone(),
            status,
        }
    }

    async fn send(
        &self,
        method: Method,
        query: &str,
    ) -> Result<(StatusCode, Bytes), S3BucketError> {
        let exchange = async {
            let request = Request::builder()
                .method(method)
                .uri(format!("{}{query}", self.url));
            let (mut head, ()) = request.body(())?.into_parts();
            if let Some(key) = &self.key {
                sigv4::sign(&mut head, &[], key, &self.region, "s3", now());
            }
            let response = self
                .pool
                .request(Request::from_parts(head, Body::empty()))
                .await?;
            let (head, body) = response.into_parts();
            anyhow::Ok((
                head.status,
                axum::body::to_bytes(Body::new(body), PAGE_LEN_MAX).await?,
            ))
        };
        let result = tokio::time::timeout(TIMEOUT, exchange).await;
        result
            .unwrap_or_else(|late| Err(late.into()))
            .map_err(|error| S3BucketError::Unreachable {
                url: self.url.clone(),
                error,
            })
    }
}

impl S3Object {
    fn into_entry(self) -> (String, WatchedObjectVersion) {
        let entry = WatchedObjectVersion {
            size: self.size,
            modified: self.last_modified,
            etag: self.e_tag.trim_matches('"').to_owned(),
        };
        (self.key, entry)
    }
}

/// The buckets and keys in a notification of SeaweedFS, or in AWS's format, which MinIO uses.
pub(crate) fn notified(body: &serde_json::Value) -> Vec<(String, String)> {
    let of_record = |record: &serde_json::Value| {
        let key = record["s3"]["object"]["key"].as_str()?.replace('+', " ");
        let key = percent_encoding::percent_decode_str(&key)
            .decode_utf8()
            .ok()?;
        Some((
            record["s3"]["bucket"]["name"].as_str()?.to_owned(),
            key.into_owned(),
        ))
    };
    let path = body["key"]
        .as_str()
        .and_then(|path| path.strip_prefix("/buckets/")?.split_once('/'));
    let records = body["Records"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(of_record);
    records
        .chain(path.map(|(bucket, key)| (bucket.to_owned(), key.to_owned())))
        .collect()
}
