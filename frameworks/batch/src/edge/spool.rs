//! Serves input files to agents. Each run gets unguessable URLs.
//!
//! A file is sent as is. A directory, or a file with permissions that HTTP cannot convey, is sent
//! as an archive that the agent extracts. Directories are sent that way to local agents too.
//! A launch does not wait for another machine, so an input there is archived unless it must be a file.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use allotment_framework_sdk::{Call, Uri};
use allotment_proto::internal::allot::JobUser;
use allotment_types::TaskId;
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::internal::core::spool::is_single_file;
use crate::internal::core::submit_machine::SubmitMachine;
use crate::internal::core::{ARCHIVE_PREFIX, QueueCore, SPOOL_SCHEME};
use crate::owner::{self, act_as};

/// The number of archive bytes that are sent at a time.
const CHUNK_BYTES: usize = 64 * 1024;
/// The maximum directory depth that is sent, because symlinks can form cycles.
const DEPTH_MAX: usize = 64;

/// It precedes the name of a missing input in that input's URL.
pub(super) const NOT_UPLOADED: &str = "?not-uploaded=";

/// The input files that agents may fetch, by URL.
#[derive(Debug)]
pub(crate) struct InputFileServer {
    url: String,
    granted: Mutex<InputGrants>,
}

#[derive(Debug, Default)]
struct InputGrants {
    files: BTreeMap<String, Vec<InputGrant>>,
    tokens: BTreeMap<TaskId, String>,
}

/// One input of a run.
#[derive(Debug, Clone)]
pub(crate) struct InputGrant {
    pub(crate) input: ServedInput,
    pub(crate) task: TaskId,
    /// The user as whom it is read.
    pub(crate) user: Option<JobUser>,
    /// The machine that has it, if the leader does not see it.
    pub(crate) machine: Option<Arc<SubmitMachine>>,
}

/// The content behind a URL.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum ServedInput {
    /// A plain file.
    File(PathBuf),
    /// An archive of a file or directory under the given name. `None` archives the directory's
    /// contents.
    Archive(PathBuf, Option<String>),
}

impl ServedInput {
    pub(crate) fn path(&self) -> &Path {
        let (Self::File(path) | Self::Archive(path, _)) = self;
        path
    }

    /// Sends the content in chunks. Blocks while the receiver does not read.
    pub(crate) fn send(&self, user: Option<&JobUser>, out: &mpsc::Sender<io::Result<Bytes>>) {
        if let Self::Archive(path, name) = self {
            return send_archive(user, path, name.as_deref(), out);
        }
        let sent = owner::read(user, self.path()).and_then(|file| {
            let mut file = io::BufReader::with_capacity(CHUNK_BYTES, file);
            io::copy(&mut file, &mut ChannelWriter(out.clone()))
        });
        if let Err(error) = sent {
            let _gone = out.blocking_send(Err(error));
        }
    }
}

impl InputFileServer {
    /// Creates an instance whose files are served below `url`.
    pub(crate) fn new(url: String) -> Self {
        Self {
            url,
            granted: Mutex::default(),
        }
    }

    /// Replaces the `spool://` URIs of a launch with fetchable URLs.
    pub(crate) fn publish_inputs(&self, call: &mut Call, core: &QueueCore) {
        let Call::Accept { tasks, .. } = call else {
            return;
        };
        for task in tasks.iter_mut().filter(|task| !task.uris.is_empty()) {
            // The task's job was stopped in the same turn that launched it.
            let Some(access) = core.access_of(&task.id) else {
                continue;
            };
            let remote = core
                .job_of(&task.id)
                .and_then(|key| core.remote_machine(key.cluster));
            let mut items = Vec::new();
            let token = uuid::Uuid::new_v4().simple().to_string();
            for uri in &mut task.uris {
                let path = uri.value.strip_prefix(SPOOL_SCHEME).unwrap_or(&uri.value);
                let (user, machine) = (
                    access.user_for(path),
                    remote.filter(|_| !access.is_in_spool(path)),
                );
                let is_missing = access.is_in_spool(path) && !Path::new(path).exists();
                let item = match machine {
                    Some(_) => Ok(remote_input(uri)),
                    None => act_as(user, || Ok(served_input(uri))),
                };
                let Ok(Some(item)) = item else {
                    continue;
                };
                let index = items.len();
                uri.value = match item {
                    // The agent's error quotes the URL, and nothing else would name the file.
                    ServedInput::File(ref path) if is_missing => {
                        let name = path.file_name().unwrap_or_default().to_string_lossy();
                        let name =
                            name.replace(|it: char| !it.is_ascii_alphanumeric() && it != '.', "_");
                        format!("{}/spool/{token}/{index}{NOT_UPLOADED}{name}", self.url)
                    }
                    ServedInput::File(_) => format!("{}/spool/{token}/{index}", self.url),
                    ServedInput::Archive(..) => {
                        uri.extract = true;
                        uri.executable = false;
                        uri.output_file = Some(format!("{ARCHIVE_PREFIX}{index}.tar"));
                        format!("{}/spool/{token}/{index}.tar", self.url)
                    }
                };
                items.push(InputGrant {
                    input: item,
                    task: task.id.clone(),
                    user: user.cloned(),
                    machine: machine.cloned(),
                });
            }
            if items.is_empty() {
                continue;
            }
            if let Ok(mut granted) = self.granted.lock() {
                granted.files.insert(token.clone(), items);
                granted.tokens.insert(task.id.clone(), token);
            }
        }
    }

    /// Revokes the URLs of a run that has ended.
    pub(crate) fn revoke(&self, task: &TaskId) {
        if let Ok(mut granted) = self.granted.lock()
            && let Some(token) = granted.tokens.remove(task)
        {
            granted.files.remove(&token);
        }
    }

    /// The input behind a URL.
    pub(crate) fn find(&self, token: &str, index: &str) -> Option<InputGrant> {
        let index: usize = index.strip_suffix(".tar").unwrap_or(index).parse().ok()?;
        let granted = self.granted.lock().ok()?;
        granted.files.get(token)?.get(index).cloned()
    }
}

/// Determines how an input is served. `None` if the agent fetches it by itself.
fn served_input(uri: &mut Uri) -> Option<ServedInput> {
    let spooled = uri.value.strip_prefix(SPOOL_SCHEME);
    let path = spooled.unwrap_or(&uri.value);
    if !path.starts_with('/') {
        return None;
    }
    let metadata = fs::metadata(path);
    let name = uri.output_file.clone();
    if metadata.as_ref().is_ok_and(Metadata::is_dir) {
        let name = name.filter(|_| !path.ends_with('/'));
        return Some(ServedInput::Archive(PathBuf::from(path), name));
    }
    spooled?;
    let mode = metadata.map_or(0o644, |metadata| metadata.permissions().mode() & 0o777);
    uri.executable |= mode == 0o755;
    if uri.executable || mode == 0o644 {
        return Some(ServedInput::File(PathBuf::from(path)));
    }
    Some(ServedInput::Archive(PathBuf::from(path), name))
}

/// As [`served_input`], for an input whose type and permissions are unknown.
fn remote_input(uri: &Uri) -> Option<ServedInput> {
    let path = uri.value.strip_prefix(SPOOL_SCHEME).unwrap_or(&uri.value);
    let name = uri.output_file.clone().filter(|_| !path.ends_with('/'));
    path.starts_with('/').then(|| match is_single_file(uri) {
        true => ServedInput::File(path.into()),
        false => ServedInput::Archive(path.into(), name),
    })
}

/// Sends an archive in chunks. Blocks while the receiver does not read.
pub(crate) fn send_archive(
    user: Option<&JobUser>,
    path: &Path,
    name: Option<&str>,
    out: &mpsc::Sender<Result<Bytes, io::Error>>,
) {
    let pieces = io::BufWriter::with_capacity(CHUNK_BYTES, ChannelWriter(out.clone()));
    let mut archive = tar::Builder::new(pieces);
    let written = add_to_archive(&mut archive, user, path, name.map(Path::new), 0)
        .and_then(|()| archive.into_inner())
        .and_then(|mut pieces| pieces.flush());
    if let Err(error) = written {
        // The agent receives a truncated response and reports the failure.
        let _gone = out.blocking_send(Err(error));
    }
}

/// Adds a file, or a directory with its contents. Symlinks are followed, as in HTCondor.
fn add_to_archive<W: io::Write>(
    archive: &mut tar::Builder<W>,
    user: Option<&JobUser>,
    path: &Path,
    name: Option<&Path>,
    depth: usize,
) -> io::Result<()> {
    let metadata = act_as(user, || fs::metadata(path))?;
    if metadata.is_file() {
        let mut file = owner::read(user, path)?;
        return archive.append_file(name.unwrap_or_else(|| Path::new("input")), &mut file);
    }
    if !metadata.is_dir() {
        return Ok(());
    }
    if depth > DEPTH_MAX {
        let text = format!(
            "{} is nested too deeply; check for a symlink loop",
            path.display()
        );
        return Err(io::Error::other(text));
    }
    if let Some(name) = name {
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&metadata);
        archive.append_data(&mut header, name, io::empty())?;
    }
    let mut entries = act_as(user, || fs::read_dir(path)?.collect::<io::Result<Vec<_>>>())?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let below = name
            .unwrap_or_else(|| Path::new(""))
            .join(entry.file_name());
        match add_to_archive(archive, user, &entry.path(), Some(&below), depth + 1) {
            // Skip dangling symlinks.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            added => added?,
        }
    }
    Ok(())
}

struct ChannelWriter(mpsc::Sender<Result<Bytes, io::Error>>);

impl io::Write for ChannelWriter {
    fn write(&mut self, piece: &[u8]) -> io::Result<usize> {
        self.0
            .blocking_send(Ok(Bytes::copy_from_slice(piece)))
            .map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uri(value: String, name: &str) -> Uri {
        Uri {
            value,
            executable: false,
            extract: false,
            cache: false,
            output_file: Some(name.to_owned()),
        }
    }

    #[test]
    fn inputs_keep_their_permissions_and_directories_are_archived() {
        let directory = tempfile::tempdir().unwrap();
        let make = |name: &str, mode: u32| {
            let path = directory.path().join(name);
            fs::write(&path, "x").unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            path
        };
        let away = |path: &Path| format!("{SPOOL_SCHEME}{}", path.display());
        let (plain, tool, secret) = (make("a", 0o644), make("b", 0o755), make("c", 0o600));
        let mut metadata = uri(away(&plain), "a");
        assert_eq!(served_input(&mut metadata), Some(ServedInput::File(plain)));
        assert!(!metadata.executable);
        let mut metadata = uri(away(&tool), "b");
        assert_eq!(
            served_input(&mut metadata),
            Some(ServedInput::File(tool.clone()))
        );
        assert!(metadata.executable);
        let named = |name: &str| Some(name.to_owned());
        let packed = ServedInput::Archive(secret.clone(), named("c"));
        assert_eq!(served_input(&mut uri(away(&secret), "c")), Some(packed));
        // A local agent copies files by itself, but not directories.
        assert_eq!(
            served_input(&mut uri(tool.display().to_string(), "b")),
            None
        );
        let here = directory.path().display().to_string();
        let whole = ServedInput::Archive(here.clone().into(), named("f"));
        assert_eq!(served_input(&mut uri(here.clone(), "f")), Some(whole));
        let contents = ServedInput::Archive(format!("{here}/").into(), None);
        assert_eq!(
            served_input(&mut uri(format!("{here}/"), "f")),
            Some(contents)
        );
        assert_eq!(served_input(&mut uri("http://x/y".to_owned(), "y")), None);
    }

    #[test]
    fn an_archive_holds_the_directory_or_its_contents() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::create_dir(path("sub")).unwrap();
        fs::write(path("sub/tool"), "#!").unwrap();
        fs::set_permissions(path("sub/tool"), fs::Permissions::from_mode(0o750)).unwrap();
        std::os::unix::fs::symlink("nowhere", path("broken")).unwrap();
        std::os::unix::fs::symlink("sub/tool", path("link")).unwrap();
        let names = |name: Option<&str>| {
            let (out, mut pieces) = mpsc::channel(64);
            send_archive(None, directory.path(), name, &out);
            drop(out);
            let mut bytes = Vec::new();
            while let Some(piece) = pieces.blocking_recv() {
                bytes.extend_from_slice(&piece.unwrap());
            }
            let mut archive = tar::Archive::new(bytes.as_slice());
            let entries = archive.entries().unwrap().map(|entry| {
                let entry = entry.unwrap();
                let mode = entry.header().mode().unwrap() & 0o777;
                (entry.path().unwrap().display().to_string(), mode)
            });
            entries.collect::<Vec<_>>()
        };
        let inside = names(None);
        let inside: Vec<&str> = inside.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(inside, ["link", "sub", "sub/tool"]);
        let whole = names(Some("data"));
        assert_eq!(whole.last(), Some(&("data/sub/tool".to_owned(), 0o750)));
    }
}
