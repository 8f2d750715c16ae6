//! `http` and `https` downloads, streamed to disk. Detects servers that stall or disconnect midway.

use std::io::Write;
use std::time::Duration;

use allotment_images::DownloadClient;
use allotment_images::web::HttpResponseBody;
use http::HeaderMap;
use http_body_util::BodyExt;

use super::destination::PartialFetchFile;
use super::error::{FetchFileError, FetchWriteError};

/// Whether a URI is downloaded rather than copied.
pub(super) fn is_http(uri: &str) -> bool {
    uri.split_once("://").is_some_and(|(scheme, _)| {
        scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https")
    })
}

/// Downloads a file and returns its length.
///
/// # Errors
/// The reason, with the number of bytes received if the transfer stopped midway.
pub(super) async fn download(
    web: &DownloadClient,
    uri: &str,
    mut partial: PartialFetchFile,
    mode: u32,
    size_max: u64,
    stall_timeout: Duration,
) -> Result<u64, FetchFileError> {
    let response = web.get(uri, &HeaderMap::new(), stall_timeout).await?;
    let status = response.status();
    if !status.is_success() {
        return Err(FetchFileError::Status { status });
    }
    let received = receive(response.into_body(), &mut partial, size_max, stall_timeout).await?;
    partial.finish(mode)?;
    Ok(received)
}

/// Streams a body to disk and returns its length.
async fn receive(
    mut body: HttpResponseBody,
    partial: &mut PartialFetchFile,
    size_max: u64,
    stall_timeout: Duration,
) -> Result<u64, FetchFileError> {
    let mut received = 0_u64;
    while let Some(frame) = tokio::time::timeout(stall_timeout, body.frame())
        .await
        .map_err(|_| FetchFileError::Stalled {
            stall_timeout,
            received,
        })?
    {
        let frame = frame.map_err(|error| FetchFileError::Receive { error, received })?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        received = received.saturating_add(data.len() as u64);
        if received > size_max {
            return Err(FetchFileError::TooLarge {
                size: received,
                size_max,
            });
        }
        // A blocking write is acceptable: it only reaches the page cache, and this task is not the
        // main loop.
        partial
            .file
            .write_all(&data)
            .map_err(|error| FetchFileError::WriteDownload {
                error: FetchWriteError(error),
                received,
            })?;
    }
    Ok(received)
}
