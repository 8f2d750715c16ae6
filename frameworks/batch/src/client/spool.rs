//! File transfer to and from a queue that does not share this machine's file system.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use allotment_files::internal::{Draft, FileMode};
use allotment_proto::internal::allot::{
    ClusterSubmission, FilePiece, ShowJobRequest, SpoolFilesRequest,
};
use anyhow::Context as _;

use super::BatchConnection;
use super::newer_files::{FetchedJob, NewerFiles};
use crate::file_chunks::{self, CHUNK_BYTES_MAX, FileChunks};
use crate::internal::client::QueueCalls as _;
use crate::internal::core::outside_machine::{self, AUTOMATIC_SPOOL, OutsideRejection};
use crate::internal::core::{job::n_nodes, spool};
use crate::internal::project::{ResultsArchive, UNFINISHED_HEADER};
use crate::internal::submit::spec;
use crate::internal::table::{ROWS_FILE, ROWS_SPOOL};

/// The maximum number of chunks per call. Each may cost the queue a disk write.
const CHUNKS_PER_CALL_MAX: usize = 200;

/// The local input paths of all jobs in a cluster.
fn inputs(cluster: &ClusterSubmission) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    for proc_range in &cluster.procs {
        let job = spec::of_proc(&cluster.template, proc_range.changes.as_ref(), 0);
        for node in (0..).take_while(|node| u64::from(*node) < n_nodes(&job).unwrap_or(1)) {
            paths.extend(spool::inputs(&mut spec::of_node(job.clone(), node)).map(std::mem::take));
        }
    }
    paths
}

/// Uploads the input files of a cluster whose id is assigned, and records the spool in its
/// template.
pub(super) async fn send(
    batch: &mut BatchConnection,
    cluster: &mut ClusterSubmission,
) -> anyhow::Result<()> {
    send_as(batch, cluster.cluster().to_string(), cluster).await
}

/// Uploads the input files of a cluster, if it has any, for a queue that cannot reach this machine.
pub(super) async fn send_if_needed(
    batch: &mut BatchConnection,
    cluster: &mut ClusterSubmission,
) -> anyhow::Result<()> {
    if cluster.template.spool.is_none()
        && let Err(OutsideRejection::NeedsUpload(_)) = outside_machine::admit(cluster, false)
    {
        let spool = format!("{AUTOMATIC_SPOOL}{}", uuid::Uuid::new_v4().simple());
        send_as(batch, spool, cluster).await?;
    }
    Ok(())
}

async fn send_as(
    batch: &mut BatchConnection,
    spool: String,
    cluster: &mut ClusterSubmission,
) -> anyhow::Result<()> {
    let mut all = inputs(cluster).into_iter().flat_map(|path| {
        FileChunks::new(&path, &path)
            .map(move |piece| piece.with_context(|| format!("cannot read {path}")))
    });
    loop {
        let (mut pieces, mut bytes) = (Vec::new(), 0);
        while bytes < 4 * CHUNK_BYTES_MAX
            && pieces.len() < CHUNKS_PER_CALL_MAX
            && let Some(piece) = all.next().transpose()?
        {
            bytes += piece.data().len();
            pieces.push(piece);
        }
        if pieces.is_empty() {
            break;
        }
        let request = SpoolFilesRequest {
            spool: spool.clone(),
            pieces,
        };
        batch
            .queue()
            .spool_files(request)
            .await
            .map_err(|s| batch.call_error(&s))?;
    }
    cluster.template.spool = Some(spool);
    Ok(())
}

/// Sends the rows of a cluster's large job tables ahead, because they may not fit in a message.
pub(super) async fn send_rows(
    batch: &mut BatchConnection,
    cluster: &mut ClusterSubmission,
) -> anyhow::Result<()> {
    const PIECES_PER_CALL: usize = 4;
    let id = cluster.cluster();
    for table in &mut cluster.tables {
        let Some(rows) = table.rows.take_if(|rows| rows.len() > CHUNK_BYTES_MAX / 4) else {
            continue;
        };
        let spool = table
            .spool
            .insert(format!("{ROWS_SPOOL}{id}x{}", table.first));
        // A short chunk, even an empty one, marks the end of the file.
        let piece = |offset: usize| FilePiece {
            path: ROWS_FILE.to_owned(),
            mode: 0o600,
            offset: Some(offset as u64),
            data: Some(rows.slice(offset..rows.len().min(offset + CHUNK_BYTES_MAX))),
            ..FilePiece::default()
        };
        let pieces: Vec<FilePiece> = (0..=rows.len())
            .step_by(CHUNK_BYTES_MAX)
            .map(piece)
            .collect();
        for pieces in pieces.chunks(PIECES_PER_CALL) {
            let request = SpoolFilesRequest {
                spool: spool.clone(),
                pieces: pieces.to_vec(),
            };
            let sent = batch.queue().spool_files(request).await;
            sent.map_err(|status| batch.call_error(&status))?;
        }
    }
    Ok(())
}

/// Downloads a job's output to the paths in its submit file. Returns the permission error if the
/// job belongs to another user.
pub(crate) async fn fetch(
    batch: &mut BatchConnection,
    job: &FetchedJob,
    newer: &mut NewerFiles,
) -> anyhow::Result<Option<tonic::Status>> {
    let mut request = tonic::Request::new(ShowJobRequest {
        job: job.key.into(),
    });
    if job.ended.is_none() {
        request.metadata_mut().insert(UNFINISHED_HEADER, 1.into());
    }
    let mut pieces = match batch.queue().fetch_output(request).await {
        Err(status) if status.code() == tonic::Code::PermissionDenied => return Ok(Some(status)),
        // Release 0.3.0 has the output only of finished jobs.
        Err(status) if status.code() == tonic::Code::NotFound && job.ended.is_none() => {
            return Ok(None);
        }
        answer => answer.map_err(|s| batch.call_error(&s))?.into_inner(),
    };
    let mut draft = None;
    while let Some(piece) = pieces.message().await.map_err(|s| batch.call_error(&s))? {
        write_chunk(&piece, job, &mut draft, newer).with_context(|| {
            let path = Path::new(&piece.path);
            match ResultsArchive::at(path).and_then(|_| path.parent()) {
                Some(directory) => format!("cannot write the results to {}", directory.display()),
                None => format!("cannot write {}", piece.path),
            }
        })?;
    }
    Ok(None)
}

fn create_directory(path: &Path, mode: u32, newer: &mut NewerFiles) -> io::Result<()> {
    let missing = path.ancestors().take_while(|it| !it.exists());
    missing.for_each(|directory| newer.on_created(directory));
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(path)
}

/// `pending` is the draft of the file whose last chunk has not arrived.
fn write_chunk(
    piece: &FilePiece,
    job: &FetchedJob,
    pending: &mut Option<Draft>,
    newer: &mut NewerFiles,
) -> io::Result<()> {
    let path = Path::new(&piece.path);
    if piece.folder() {
        return create_directory(path, piece.mode & 0o777 | 0o700, newer);
    }
    if piece.events() {
        create_directory(&path.with_file_name(""), 0o777, newer)?;
        let mut log = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(path)?;
        let mut existing = Vec::new();
        log.read_to_end(&mut existing)?;
        let is_present =
            String::from_utf8_lossy(&existing).contains(&*String::from_utf8_lossy(piece.data()));
        newer.on_logged(path);
        return if is_present {
            Ok(())
        } else {
            log.write_all(piece.data())
        };
    }
    // Write through symlinks and to devices instead of replacing them.
    let target = path.canonicalize().unwrap_or_else(|_| PathBuf::from(path));
    if target.exists() && !target.is_file() {
        return std::fs::write(target, piece.data());
    }
    let is_stream = job.keeps_edits && ResultsArchive::at(path).is_none();
    let draft = match pending.take().filter(|_| piece.offset() > 0) {
        Some(draft) => draft,
        None if is_stream => draft_as_by_shell(&target)?,
        None => Draft::create(&target, FileMode::Private)?,
    };
    let mut piece = piece.clone();
    if is_stream {
        piece.mode = draft.file().metadata()?.permissions().mode();
    }
    if !file_chunks::write_into(&piece, draft.file())? {
        *pending = Some(draft);
        return Ok(());
    }
    if let Some(archive) = ResultsArchive::at(path) {
        let (file, root) = (
            File::open(draft.path())?,
            File::open(path.with_file_name(""))?,
        );
        drop(draft);
        return archive.unpack(file, &root).map_err(io::Error::other);
    }
    newer.place(job, draft, &target)
}

/// A draft with the permissions that a shell's `>` would leave.
fn draft_as_by_shell(target: &Path) -> io::Result<Draft> {
    let Ok(existing) = File::open(target) else {
        return Draft::create(target, FileMode::Umask);
    };
    let draft = Draft::create(target, FileMode::Private)?;
    allotment_projects::internal::inherit_access(draft.file(), &existing);
    draft
        .file()
        .set_permissions(existing.metadata()?.permissions())?;
    Ok(draft)
}
