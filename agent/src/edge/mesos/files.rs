//! Mesos' `/files/{browse,read,download,debug}`, for tools and web pages that know them.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Seek, SeekFrom};
use std::sync::Arc;

use allotment_client::guard::AuthContext;
use allotment_client::mesos::{Failure, Parameters};
use allotment_proto::mesos::FileInfo;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use futures_util::stream;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::legacy::QueryString;
use super::sandboxes::{ResolvedSandboxPath, find, names};
use super::{AgentOperatorApi, blocking};

const CHUNK_LEN: usize = 64 * 1024;

pub(super) fn routes() -> Router<Arc<AgentOperatorApi>> {
    Router::new()
        .route("/files/browse", get(browse))
        .route("/files/read", get(read))
        .route("/files/download", get(download))
        .route("/files/debug", get(debug))
}

/// The `path` parameter, and its resolved location if the caller may read it.
async fn resolve_requested_path(
    operator: &AgentOperatorApi,
    auth: &AuthContext,
    query: &Parameters,
) -> Result<(String, ResolvedSandboxPath), Failure> {
    let path = query.get("path").filter(|path| !path.is_empty());
    let path = path.ok_or_else(|| Failure::bad_request("Expecting 'path=value' in query."))?;
    let resolved = find(auth, &operator.process.work_dir, path).await?;
    Ok((path.to_owned(), resolved))
}

async fn browse(
    State(operator): State<Arc<AgentOperatorApi>>,
    Extension(auth): Extension<AuthContext>,
    QueryString(query): QueryString,
) -> Result<Json<Value>, Failure> {
    let (path, resolved) = resolve_requested_path(&operator, &auth, &query).await?;
    blocking(move || {
        Ok(Json(
            resolved.list(&path)?.iter().map(file_info_json).collect(),
        ))
    })
    .await
}

#[expect(
    clippy::cast_precision_loss,
    reason = "Mesos reports seconds as a double"
)]
fn file_info_json(file: &FileInfo) -> Value {
    let seconds = file
        .mtime
        .map_or(0, |time| time.nanoseconds / 1_000_000_000);
    json!({
        "gid": file.gid,
        "mode": mode_text(file.mode()),
        "mtime": seconds as f64,
        "nlink": file.nlink,
        "path": file.path,
        "size": file.size,
        "uid": file.uid,
    })
}

/// Formats a file mode as `ls -l` does.
fn mode_text(mode: u32) -> String {
    let kind = match mode & 0o170_000 {
        0o040_000 => 'd',
        0o120_000 => 'l',
        0o010_000 => 'p',
        0o140_000 => 's',
        0o060_000 => 'b',
        0o020_000 => 'c',
        _ => '-',
    };
    let bits = "rwxrwxrwx".chars().enumerate().map(|(i, letter)| {
        if mode & (0o400 >> i) != 0 {
            letter
        } else {
            '-'
        }
    });
    std::iter::once(kind).chain(bits).collect()
}

/// Without `offset`, the response only has the file's size, as its `offset`.
async fn read(
    State(operator): State<Arc<AgentOperatorApi>>,
    Extension(auth): Extension<AuthContext>,
    QueryString(query): QueryString,
) -> Result<Json<Value>, Failure> {
    let (_, resolved) = resolve_requested_path(&operator, &auth, &query).await?;
    let bytes = |name: &str| match query.number::<i64>(name)? {
        None | Some(-1) => Ok(None),
        Some(n) => u64::try_from(n).map(Some).map_err(|_| {
            Failure::bad_request(format!("{name} is {n}; give -1 or a number of bytes"))
        }),
    };
    let (offset, length) = (bytes("offset")?.unwrap_or(u64::MAX), bytes("length")?);
    let (size, bytes) = blocking(move || resolved.read(offset, length)).await?;
    let offset = offset.min(size);
    let data = whole_characters(bytes, offset, size);
    Ok(Json(json!({ "data": data, "offset": offset })))
}

/// Decodes text, dropping an incomplete character at its end if more data follows: readers continue
/// from where the text ended.
fn whole_characters(mut bytes: Vec<u8>, offset: u64, size: u64) -> String {
    let more = offset + (bytes.len() as u64) < size;
    if more
        && let Err(error) = std::str::from_utf8(&bytes)
        && error.error_len().is_none()
        && error.valid_up_to() > 0
    {
        bytes.truncate(error.valid_up_to());
    }
    String::from_utf8(bytes)
        .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
}

async fn download(
    State(operator): State<Arc<AgentOperatorApi>>,
    Extension(auth): Extension<AuthContext>,
    QueryString(query): QueryString,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let (path, resolved) = resolve_requested_path(&operator, &auth, &query).await?;
    let (file, size) = blocking(move || resolved.open()).await?;
    let name = path.rsplit('/').next().unwrap_or_default();
    let range_header = headers
        .get(header::RANGE)
        .and_then(|range| range.to_str().ok());
    let (status, first, length) = match range_header.and_then(|text| parse_range(text, size)) {
        None => (StatusCode::OK, 0, size),
        Some(RequestedByteRange::Unsatisfiable) => {
            let range = [(header::CONTENT_RANGE, format!("bytes */{size}"))];
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, range).into_response());
        }
        Some(RequestedByteRange::Inclusive { first, last }) => {
            (StatusCode::PARTIAL_CONTENT, first, last - first + 1)
        }
    };
    // Characters that would end the header or its quotes are removed from the name.
    let name: String = name
        .chars()
        .filter(|c| !c.is_control() && *c != '"' && *c != '\\' && c.is_ascii())
        .collect();
    let mut response =
        axum::body::Body::from_stream(stream_chunks(file, first, length)).into_response();
    *response.status_mut() = status;
    let mut set = |name, value: String| {
        if let Ok(value) = value.parse() {
            response.headers_mut().insert(name, value);
        }
    };
    set(header::CONTENT_TYPE, "application/octet-stream".to_owned());
    set(
        header::CONTENT_DISPOSITION,
        format!("attachment; filename=\"{name}\""),
    );
    set(header::ACCEPT_RANGES, "bytes".to_owned());
    set(header::CONTENT_LENGTH, length.to_string());
    if status == StatusCode::PARTIAL_CONTENT {
        let last = first + length - 1;
        set(
            header::CONTENT_RANGE,
            format!("bytes {first}-{last}/{size}"),
        );
    }
    Ok(response)
}

/// Streams part of a file in chunks, as fast as the client reads them.
fn stream_chunks(
    file: fs::File,
    first: u64,
    length: u64,
) -> impl stream::Stream<Item = std::io::Result<bytes::Bytes>> {
    stream::try_unfold((file, first, length), async |(mut file, at, left)| {
        if left == 0 {
            return Ok(None);
        }
        let read = spawn_blocking(move || {
            let len = usize::try_from(left).unwrap_or(CHUNK_LEN).min(CHUNK_LEN);
            let mut data = vec![0; len];
            file.seek(SeekFrom::Start(at))?;
            let n = file.read(&mut data)?;
            data.truncate(n);
            Ok::<_, std::io::Error>((file, data))
        });
        let (file, data) = read.await.map_err(std::io::Error::other)??;
        let n = data.len() as u64;
        if n == 0 {
            // The file was truncated meanwhile, so the declared length cannot be delivered.
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Some((bytes::Bytes::from(data), (file, at + n, left - n))))
    })
}

/// The part of a file that a valid `Range` header selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestedByteRange {
    Inclusive { first: u64, last: u64 },
    Unsatisfiable,
}

/// Parses a `Range` header. `None` means that it is invalid, and the whole file is sent.
fn parse_range(text: &str, size: u64) -> Option<RequestedByteRange> {
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    let end = size.checked_sub(1);
    if first.is_empty() {
        let length: u64 = last.trim().parse().ok()?;
        return Some(match end {
            Some(last) if length > 0 => RequestedByteRange::Inclusive {
                first: size.saturating_sub(length),
                last,
            },
            _ => RequestedByteRange::Unsatisfiable,
        });
    }
    let first: u64 = first.trim().parse().ok()?;
    let last: u64 = match last.trim() {
        "" => u64::MAX,
        last => last.parse().ok()?,
    };
    if last < first {
        return None;
    }
    Some(match end {
        Some(end) if first <= end => RequestedByteRange::Inclusive {
            first,
            last: last.min(end),
        },
        _ => RequestedByteRange::Unsatisfiable,
    })
}

/// Maps the virtual and the real path of every sandbox to the real one. Toil looks for a key that
/// contains the agent's id, which only the real path has.
async fn debug(
    State(operator): State<Arc<AgentOperatorApi>>,
) -> Result<Json<BTreeMap<String, String>>, Failure> {
    let work_dir = operator.process.work_dir.clone();
    blocking(move || {
        let mut real_paths = BTreeMap::new();
        for agent in names(&work_dir.join("slaves")) {
            let frameworks = work_dir.join("slaves").join(&agent).join("frameworks");
            for framework in names(&frameworks) {
                let executors = frameworks.join(&framework).join("executors");
                for executor in names(&executors) {
                    for run in names(&executors.join(&executor).join("runs")) {
                        let path = executors.join(&executor).join("runs").join(&run);
                        let path = path.display().to_string();
                        let virtual_path =
                            format!("/frameworks/{framework}/executors/{executor}/runs/{run}");
                        real_paths.insert(virtual_path, path.clone());
                        real_paths.insert(path.clone(), path);
                    }
                }
            }
        }
        Ok(Json(real_paths))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_follow_http() {
        let bytes = |first, last| Some(RequestedByteRange::Inclusive { first, last });
        assert_eq!(parse_range("bytes=0-4", 10), bytes(0, 4));
        assert_eq!(parse_range("bytes=4-", 10), bytes(4, 9));
        assert_eq!(parse_range("bytes=-3", 10), bytes(7, 9));
        assert_eq!(parse_range("bytes=-30", 10), bytes(0, 9));
        assert_eq!(
            parse_range("bytes=10-", 10),
            Some(RequestedByteRange::Unsatisfiable)
        );
        assert_eq!(
            parse_range("bytes=0-", 0),
            Some(RequestedByteRange::Unsatisfiable)
        );
        for odd in ["bytes=4-2", "lines=1-2", "bytes=a-b", "bytes=0-1,3-4"] {
            assert_eq!(parse_range(odd, 10), None, "{odd}");
        }
    }

    #[test]
    fn a_character_is_not_split_while_more_data_follows() {
        let text = "aé".as_bytes().to_vec();
        let cut = text.get(..2).unwrap().to_vec();
        assert_eq!(whole_characters(cut.clone(), 0, 3), "a");
        assert_eq!(whole_characters(text, 0, 3), "aé");
        assert_eq!(whole_characters(cut, 0, 2), "a\u{fffd}");
        assert_eq!(whole_characters(vec![0xff, b'a'], 0, 9), "\u{fffd}a");
    }
}
