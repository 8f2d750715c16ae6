//! Builds a small image from local files, and serves it as a registry. For trying things out where
//! no registry is reachable.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use allotment_security::{Credentials, Incoming};
use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use ring::digest::{SHA256, digest};
use serde_json::json;
use tokio::net::TcpListener;

use crate::process::ImageProcess;
use crate::pull::host_platform;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// Builds an image with a single layer.
pub struct LocalImageBuilder {
    archive: tar::Builder<Vec<u8>>,
    paths: BTreeSet<PathBuf>,
}

impl std::fmt::Debug for LocalImageBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder")
            .field("there", &self.paths)
            .finish_non_exhaustive()
    }
}

impl Default for LocalImageBuilder {
    fn default() -> Self {
        Self {
            archive: tar::Builder::new(Vec::new()),
            paths: BTreeSet::new(),
        }
    }
}

/// An image, ready to be served.
#[derive(Debug, Clone)]
pub struct LocalImage {
    /// The blobs by digest, including the manifest.
    blobs: Arc<BTreeMap<String, Bytes>>,
    manifest: String,
}

impl LocalImageBuilder {
    /// Adds a file to the image.
    ///
    /// # Errors
    /// The archive rejects the file, for example because of its limits on paths.
    pub fn file(&mut self, path: &str, mode: u32, bytes: &[u8]) -> io::Result<()> {
        let path = Path::new(path.trim_start_matches('/'));
        for directory in path.ancestors().skip(1).collect::<Vec<_>>().iter().rev() {
            if !directory.as_os_str().is_empty() && self.paths.insert((*directory).to_owned()) {
                let mut header = tar::Header::new_gnu();
                header.set_entry_type(tar::EntryType::Directory);
                header.set_mode(0o755);
                header.set_size(0);
                self.archive
                    .append_data(&mut header, directory, io::empty())?;
            }
        }
        if self.paths.insert(path.to_owned()) {
            let mut header = tar::Header::new_gnu();
            header.set_mode(mode);
            header.set_size(bytes.len() as u64);
            self.archive.append_data(&mut header, path, bytes)?;
        }
        Ok(())
    }

    /// Adds a local program to the image under `name`, and the libraries that it needs under their
    /// own paths. Blocks.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn program(&mut self, program: &Path, name: &str) -> io::Result<()> {
        self.file(name, 0o755, &fs::read(program)?)?;
        // `ldd` lists nothing for static programs.
        let Ok(listed) = Command::new("ldd").arg(program).output() else {
            return Ok(());
        };
        for line in String::from_utf8_lossy(&listed.stdout).lines() {
            let library = line.split_whitespace().find(|word| word.starts_with('/'));
            if let Some(library) = library {
                self.file(library, 0o755, &fs::read(library)?)?;
            }
        }
        Ok(())
    }

    /// Finishes the image, with `process` as its program.
    ///
    /// # Errors
    /// The archive cannot be written.
    pub fn finish(self, process: &ImageProcess) -> io::Result<LocalImage> {
        let layer = Bytes::from(self.archive.into_inner()?);
        let env = process
            .env
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        let config = json!({
            "architecture": host_platform().0,
            "os": "linux",
            "config": {
                "Entrypoint": process.entrypoint,
                "Cmd": process.cmd,
                "Env": env.collect::<Vec<_>>(),
                "User": process.user,
                "WorkingDir": process.working_dir,
                "StopSignal": process.stop_signal,
            },
            "rootfs": {"type": "layers", "diff_ids": [name_of(&layer)]},
        });
        let config = Bytes::from(config.to_string());
        let blob = |kind: &str, bytes: &Bytes| json!({"mediaType": kind, "digest": name_of(bytes), "size": bytes.len()});
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": blob("application/vnd.oci.image.config.v1+json", &config),
            "layers": [blob("application/vnd.oci.image.layer.v1.tar", &layer)],
        });
        let manifest = Bytes::from(manifest.to_string());
        let name = name_of(&manifest);
        let blobs = [layer, config, manifest];
        Ok(LocalImage {
            blobs: Arc::new(blobs.map(|bytes| (name_of(&bytes), bytes)).into()),
            manifest: name,
        })
    }
}

fn name_of(bytes: &[u8]) -> String {
    let hash = digest(&SHA256, bytes);
    let hex: String = hash
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    format!("sha256:{hex}")
}

impl LocalImage {
    /// Serves the image read-only under every name and tag, until the future is dropped.
    ///
    /// # Errors
    /// The listener fails.
    pub async fn serve(self, listener: TcpListener) -> io::Result<()> {
        let router = Router::new().fallback(answer).with_state(self);
        let incoming = Incoming::new(listener, Credentials::none());
        incoming.serve_until_dropped(router).await
    }
}

async fn answer(State(image): State<LocalImage>, uri: Uri, headers: HeaderMap) -> Response {
    let path = uri.path();
    if path.trim_end_matches('/') == "/v2" {
        return StatusCode::OK.into_response();
    }
    let mut parts = path.rsplit('/');
    let (version, kind) = (parts.next().unwrap_or_default(), parts.next());
    let wanted = match kind {
        Some("blobs") => version,
        Some("manifests") if version.starts_with("sha256:") => version,
        Some("manifests") => &image.manifest,
        _ => "",
    };
    let Some(bytes) = image.blobs.get(wanted) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let kind = match kind {
        Some("manifests") => MANIFEST,
        _ => "application/octet-stream",
    };
    let range = headers
        .get(header::RANGE)
        .and_then(|range| range.to_str().ok());
    let from: Option<usize> = range.and_then(|range| {
        range
            .strip_prefix("bytes=")?
            .strip_suffix('-')?
            .parse()
            .ok()
    });
    match from {
        Some(from) if from < bytes.len() => {
            let total = bytes.len();
            let range = format!("bytes {from}-{}/{total}", total - 1);
            let headers = [
                (header::CONTENT_TYPE, kind),
                (header::CONTENT_RANGE, &range),
            ];
            (StatusCode::PARTIAL_CONTENT, headers, bytes.slice(from..)).into_response()
        }
        Some(_) => StatusCode::RANGE_NOT_SATISFIABLE.into_response(),
        None => ([(header::CONTENT_TYPE, kind)], bytes.clone()).into_response(),
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{LocalImage as Made, LocalImageBuilder as Builder};
