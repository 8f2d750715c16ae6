//! File operations on the queue's spool directory ([`crate::internal::core::spool`]).
//!
//! It receives files from remote submitters, sends their output back and deletes unused files. The
//! directory holds only regular files and directories.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_proto::internal::allot::{
    ClusterSubmission, FilePiece, SpoolFilesRequest, SubmitJobsRequest,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::dag_status::DAGS_DIRECTORY;
use super::http::Streamed;
use super::permissions::QueueCaller;
use super::spool_space::{SpoolSpace, TEAM_FILE};
use crate::file_chunks::{self, FileChunks};
use crate::internal::core::file_names::first_jobs;
use crate::internal::core::job::JobKey;
use crate::internal::core::spool::{self, JobFileAccess, rebase_path};
use crate::internal::core::submit_machine::placeholder_at;
use crate::internal::protocol::expired;
use crate::internal::table::{ROWS_FILE, ROWS_MAX, ROWS_SPOOL};
use allotment_framework_sdk::runtime;
use allotment_framework_sdk::runtime::replication::ReplicatedDirectory;

/// How long files that belong to no job are kept, because their submission may be about to arrive.
pub(super) const ORPHAN_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Creates the spool in the queue's data directory and returns its absolute path.
pub(crate) fn make_root(data: &Path) -> io::Result<String> {
    let root = fs::canonicalize(data)?.join("files");
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&root)?;
    Ok(root.to_string_lossy().into_owned())
}

/// Creates a directory and its missing parents, durably.
pub(super) fn create_dir_durably(directory: &Path) -> io::Result<()> {
    let missing = directory
        .ancestors()
        .take_while(|directory| !directory.is_dir())
        .count();
    fs::create_dir_all(directory)?;
    directory.ancestors().skip(1).take(missing).for_each(sync);
    Ok(())
}

fn sync(directory: &Path) {
    // Not every network file system can sync a directory.
    let _ = File::open(directory).and_then(|directory| directory.sync_all());
}

/// Removes a file or directory if it exists.
pub(super) fn discard(replicas: &ReplicatedDirectory, path: &Path) {
    if let Err(error) = replicas.remove(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot remove spooled files");
    }
}

/// The spool's directories in which a file is missing or damaged. Blocks.
pub(super) fn damaged(replicas: &ReplicatedDirectory, root: &str) -> BTreeSet<String> {
    let directory_of = |file: &PathBuf| {
        let name = file.strip_prefix(root).ok()?.iter().next()?;
        Some(name.to_string_lossy().into_owned())
    };
    replicas
        .damaged_files()
        .iter()
        .filter_map(directory_of)
        .collect()
}

/// Removes the entries that belong to no directory in `used`: immediately if the directory is in
/// `finished`, and otherwise after a day. Returns their paths.
pub(super) fn sweep(
    replicas: &ReplicatedDirectory,
    root: &str,
    used: &BTreeSet<String>,
    finished: &BTreeSet<String>,
) -> Vec<PathBuf> {
    let mut removed = Vec::new();
    let cutoff = (runtime::now().as_millis() / 1000).saturating_sub(ORPHAN_LIFETIME.as_secs());
    // A deleted directory still has checksum records, which must be removed too.
    let mut names = damaged(replicas, root);
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    names.extend(entries.map(|entry| entry.file_name().to_string_lossy().into_owned()));
    for name in names {
        let path = Path::new(root).join(&name);
        let directory = name.split('.').next().unwrap_or_default();
        let is_old = || match path.symlink_metadata() {
            Ok(metadata) => metadata.mtime() < cutoff.cast_signed(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        let is_used = used.contains(directory)
            || directory == DAGS_DIRECTORY
            || directory.starts_with(super::projects::DIRECTORY_PREFIX);
        if !is_used && (finished.contains(directory) || is_old()) {
            discard(replicas, &path);
            removed.push(path);
        }
    }
    removed
}

/// Stores input files in the spool directory of a cluster that is about to be submitted. If
/// unfinished jobs use the directory already, its files can be repeated but not replaced.
pub(super) fn store_inputs(
    replicas: &ReplicatedDirectory,
    root: &str,
    directory: &str,
    request: &SpoolFilesRequest,
    is_used: bool,
) -> Result<(), Status> {
    let inputs = JobFileAccess {
        user: None,
        spool_dir: format!("{root}/{directory}"),
    }
    .inputs();
    for piece in &request.pieces {
        let path = rebase_path(&inputs, &piece.path);
        let path = Path::new(&path);
        let is_rows = directory.starts_with(ROWS_SPOOL) && piece.path == ROWS_FILE;
        if piece.offset.is_none()
            && path
                .metadata()
                .is_ok_and(|it| file_chunks::is_incomplete(&it))
            && stored_chunk(piece, path).is_some_and(|it| it.is_ok_and(|it| it != piece.data()))
        {
            return Err(Status::invalid_argument(format!(
                "a chunk of the incomplete {} has no offset; set it, or to 0 to start the file again",
                piece.path
            )));
        }
        if is_used && let Some(stored) = stored_chunk(piece, path) {
            if stored.is_ok_and(|it| it == piece.data()) {
                continue;
            }
            return Err(Status::failed_precondition(format!(
                "unfinished jobs read another version of {} from the spool {}; upload it under \
                 a new spool name",
                piece.path, request.spool
            )));
        }
        if piece.offset() == 0 && path.is_file() && !piece.folder() {
            discard(replicas, path);
        }
        let stored = match path.parent().filter(|_| !piece.folder()) {
            Some(parent) if is_rows => {
                fs::create_dir_all(parent).and_then(|()| write_rows(piece, path))
            }
            Some(parent) => create_dir_durably(parent)
                .and_then(|()| file_chunks::write(piece, path))
                .map(|is_last| {
                    if is_last {
                        sync(parent);
                    }
                }),
            None => create_dir_durably(path),
        };
        stored.map_err(|error| {
            let message = format!("the queue cannot store {}: {error}", piece.path);
            mark_if_missing(Status::failed_precondition(message), &error)
        })?;
    }
    Ok(())
}

/// The warning for the inputs of a spooled cluster that may differ from what was meant. Blocks.
pub(super) fn input_note(
    space: &SpoolSpace,
    root: &str,
    cluster: &ClusterSubmission,
) -> Option<String> {
    const NAMED_MAX: usize = 10;
    let name = cluster.template.spool.as_ref()?;
    let was_submitted = space.submitted().contains(name);
    let is_reused = was_submitted && space.uploads().contains_key(name);
    let stored = JobFileAccess::of_cluster(root, cluster.cluster(), &cluster.template).inputs();
    if let Some(path) = first_incomplete(stored.clone().into()) {
        return Some(format!(
            "the upload of /{} lacks its last chunk, so a job may read only a part; end each file \
             with a chunk of less than 1 MiB, even an empty one",
            path.strip_prefix(&stored).unwrap_or(&path).display()
        ));
    }
    let mut paths = BTreeSet::new();
    for mut job in first_jobs(cluster) {
        paths.extend(spool::inputs(&mut job).map(std::mem::take));
    }
    paths.retain(|path| placeholder_at(path).is_none());
    let (mut missing, mut directory) = (Vec::new(), None);
    for path in paths {
        match fs::metadata(rebase_path(&stored, &path)) {
            Ok(metadata) if metadata.is_dir() => directory = directory.or(Some(path)),
            Ok(_) => {}
            Err(_) => missing.push(path),
        }
    }
    let others = match missing.len() {
        0 => {
            return directory.filter(|_| is_reused).map(|path| {
                format!(
                    "the spool was used before, so all its jobs get both the earlier and the new \
                     uploads in {path}; use a new spool name for each submission"
                )
            });
        }
        1 => String::new(),
        2..=NAMED_MAX => format!(", and also {}", missing[1..].join(", ")),
        n => format!(", and also {} more", n - 1),
    };
    Some(format!(
        "the input {} is not in the spool, so its job will be held; upload it with SpoolFiles{others}",
        missing[0]
    ))
}

fn first_incomplete(root: PathBuf) -> Option<PathBuf> {
    let mut pending = vec![root];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending.push(entry.path()),
                Ok(metadata) if file_chunks::is_incomplete(&metadata) => return Some(entry.path()),
                Ok(_) | Err(_) => {}
            }
        }
    }
    None
}

/// The whole chunk that `piece` would replace in the file at `path`, if there is one.
fn stored_chunk(piece: &FilePiece, path: &Path) -> Option<io::Result<Vec<u8>>> {
    let metadata = path.metadata().ok().filter(fs::Metadata::is_file)?;
    let remaining = metadata.len().saturating_sub(piece.offset());
    let len_max = piece.data().len().max(file_chunks::CHUNK_BYTES_MAX);
    let is_complete = !file_chunks::is_incomplete(&metadata);
    (piece.offset() == 0 || remaining > 0 || is_complete).then(|| {
        let mut stored = vec![0; usize::try_from(remaining).map_or(len_max, |it| it.min(len_max))];
        File::open(path)?.read_exact_at(&mut stored, piece.offset())?;
        Ok(stored)
    })
}

/// Uploads are replicated only with their submission, so a missing one went to an earlier leader.
fn mark_if_missing(status: Status, error: &io::Error) -> Status {
    match error.kind() {
        io::ErrorKind::NotFound => expired(status),
        _ => status,
    }
}

/// Writes a chunk of rows without syncing it. The submission persists them in the database, and
/// fails after a restart because its cluster id is no longer reserved.
fn write_rows(piece: &FilePiece, path: &Path) -> io::Result<()> {
    let is_first = piece.offset() == 0;
    let mut options = File::options();
    options.write(true).create(is_first).truncate(is_first);
    let file = options.mode(0o600).open(path)?;
    if file.metadata()?.len() < piece.offset() {
        return Err(io::Error::other("an earlier chunk is missing"));
    }
    file.write_all_at(piece.data(), piece.offset())
}

/// Moves the spooled rows of job tables into a submission.
pub(super) fn take_rows(
    root: &str,
    caller: &QueueCaller,
    request: &mut SubmitJobsRequest,
) -> Result<(), Status> {
    let mut remaining_bytes = ROWS_MAX as u64;
    for table in request.clusters.iter_mut().flat_map(|it| &mut it.tables) {
        let Some(name) = table.spool.take() else {
            continue;
        };
        let directory = format!("{root}/{}", caller.spool_dir_name(&name)?);
        let path = format!("{directory}/in{ROWS_FILE}");
        let read = fs::metadata(&path).and_then(|metadata| {
            remaining_bytes = remaining_bytes.checked_sub(metadata.len()).ok_or_else(|| {
                io::Error::other(format!(
                    "the submission's rows exceed the limit of {ROWS_MAX} bytes"
                ))
            })?;
            fs::read(&path)
        });
        // A directory that contains other files is kept.
        let _ = fs::remove_file(&path)
            .and_then(|()| fs::remove_dir(format!("{directory}/in")))
            .and_then(|()| {
                let _not_a_team = fs::remove_file(format!("{directory}/{TEAM_FILE}"));
                fs::remove_dir(&directory)
            });
        let rows = read.map_err(|error| {
            let message = format!("cannot read the rows spooled as {name}: {error}; submit again");
            mark_if_missing(Status::failed_precondition(message), &error)
        })?;
        table.rows = Some(rows.into());
    }
    Ok(())
}

/// Streams a job's spooled output, followed by its events for `log`.
pub(super) fn stream_output(
    replicas: ReplicatedDirectory,
    access: JobFileAccess,
    job: JobKey,
    log: Option<String>,
) -> Streamed<FilePiece> {
    let (out, pieces) = mpsc::channel(2);
    tokio::task::spawn_blocking(move || {
        let paths = [access.outputs(job), access.log(job)];
        if let Err(error) = paths.iter().try_for_each(|it| replicas.verify(it.as_ref())) {
            // The client tries again only if another replica can take over.
            let status = match replicas.group().is_some_and(|it| it.n_in_sync() > 1) {
                true => Status::unavailable(error.to_string()),
                false => Status::data_loss(error.to_string()),
            };
            return out.blocking_send(Err(status)).is_ok();
        }
        let outputs = Some(access.outputs(job)).filter(|directory| Path::new(directory).is_dir());
        // Skip the first entry, which is the root.
        let files = outputs
            .into_iter()
            .flat_map(|directory| FileChunks::new(&directory, "").skip(1));
        let events = log.map(|path| {
            Ok(FilePiece {
                path,
                data: Some(fs::read(access.log(job))?.into()),
                events: Some(true),
                ..FilePiece::default()
            })
        });
        let mut results = files.chain(events).map(|piece| {
            piece.map_err(|error| {
                Status::internal(format!("cannot read the output of job {job}: {error}"))
            })
        });
        results.all(|piece| out.blocking_send(piece).is_ok())
    });
    Box::pin(ReceiverStream::new(pieces))
}
