//! The files of a master's data directory that `allot backup` saves beside the registry.
//!
//! A `Backup` call selects one in its metadata, and the response repeats the selection. An older
//! master ignores it and sends the registry, which the caller detects by the missing repetition.

use std::io::ErrorKind;
use std::path::Path;
use std::pin::Pin;

use allotment_proto::allot::{BackupChunk, BackupRequest};
use allotment_security::Peer;
use bytes::BytesMut;
use futures_util::{Stream, stream};
use tokio::io::AsyncReadExt as _;
use tonic::{Request, Response, Status};

use super::access::cert_renewal::MasterSealingKeys;
use super::access::gate::AuthenticatedCall;

/// The metadata key with which a `Backup` call requests `secret` or `audit.log` instead of the
/// registry. Every master answers such a call, with no bytes if it has none. It sends the secret
/// that it uses.
pub const BACKUP_FILE_METADATA: &str = "allot-backup-file";
/// The size of a backup chunk.
pub(super) const CHUNK_LEN: usize = 256 * 1024;

pub(super) type BackupChunks = Pin<Box<dyn Stream<Item = Result<BackupChunk, Status>> + Send>>;

/// Streams the file that the request selects, up to its current length. `None` if it selects none.
pub(super) async fn serve(
    request: &Request<BackupRequest>,
    data_dir: &Path,
    (keys, is_secured): (&MasterSealingKeys, bool),
) -> Result<Option<Response<BackupChunks>>, Status> {
    let Some(selection) = request.metadata().get(BACKUP_FILE_METADATA) else {
        return Ok(None);
    };
    let mut names = [super::data_dir::SECRET_FILE, super::access::audit::FILE].into_iter();
    let name = names.find(|name| selection == *name).ok_or_else(|| {
        Status::invalid_argument(format!(
            "{BACKUP_FILE_METADATA} must be `secret` or `audit.log`"
        ))
    })?;
    AuthenticatedCall::from_request(request).set_audit_object(name.to_owned());
    let peer = request.extensions().get::<Peer>();
    if is_secured && !peer.is_some_and(|peer| peer.is_encrypted) {
        return Err(Status::permission_denied(format!(
            "a secured cluster sends its `{name}` only over TLS; run `allot login TOKEN`, or pass \
             an administrator's file with --credentials"
        )));
    }
    let chunks = match name {
        super::data_dir::SECRET_FILE => secret_chunks(keys),
        _ => file_chunks(data_dir, name).await?,
    };
    let mut response = Response::new(chunks);
    let metadata = response.metadata_mut();
    metadata.insert(BACKUP_FILE_METADATA, selection.clone());
    Ok(Some(response))
}

/// The secret in use. Its file may be missing or changed by now.
fn secret_chunks(keys: &MasterSealingKeys) -> BackupChunks {
    let data = keys
        .secret_in_use()
        .map(|secret| format!("{secret}\n").into());
    let chunks = data.map(|data| Ok(BackupChunk { data }));
    Box::pin(stream::iter(chunks))
}

async fn file_chunks(data_dir: &Path, name: &'static str) -> Result<BackupChunks, Status> {
    let unreadable =
        move |error: std::io::Error| Status::internal(format!("cannot read {name}: {error}"));
    let file = match tokio::fs::File::open(data_dir.join(name)).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Box::pin(stream::empty())),
        opened => opened.map_err(unreadable)?,
    };
    let len = file.metadata().await.map_err(unreadable)?.len();
    let next = move |mut rest: tokio::io::Take<tokio::fs::File>| async move {
        let mut data = BytesMut::with_capacity(CHUNK_LEN);
        let n_read = rest.read_buf(&mut data).await.map_err(unreadable)?;
        let data = data.freeze();
        Ok::<_, Status>((n_read > 0).then_some((BackupChunk { data }, rest)))
    };
    Ok(Box::pin(stream::try_unfold(file.take(len), next)))
}
