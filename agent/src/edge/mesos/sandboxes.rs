//! Finds, lists and reads the files of sandboxes by the paths that Mesos' clients use.
//!
//! A path is an executor's `directory` and what follows inside it:
//! `<work_dir>/slaves/A/frameworks/F/executors/E/runs/C/stdout`, or Mesos' virtual
//! `/frameworks/F/executors/E/runs/latest/stdout`. Everything is opened beneath the sandbox, as
//! in [`super::super::files`].

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use allotment_client::guard::AuthContext;
use allotment_client::mesos::Failure;
use allotment_proto::mesos::{FileInfo, TimeInfo};
use allotment_security::{Object, Right, accounts};
use allotment_types::{AgentId, ExecutorId, FrameworkId};
use axum::http::StatusCode;
use nix::fcntl::OFlag;

use super::super::files::{ENTRIES_MAX, open_beneath, open_file};
use super::{blocking, internal};
use crate::internal::core::{STANDALONE, SandboxId};

/// The most that one read returns: 16 pages, as in Mesos.
const READ_MAX: u64 = 16 * 4096;

/// The parts of a path. Both the permission check and the lookup use these.
#[derive(Debug)]
struct SandboxPathParts {
    /// Virtual paths name no agent.
    agent: Option<String>,
    framework: FrameworkId,
    executor: ExecutorId,
    run: String,
    inside: String,
}

/// A path in a sandbox that the caller may read. Its methods block.
#[derive(Debug)]
pub(super) struct ResolvedSandboxPath {
    sandbox: PathBuf,
    inside: String,
}

/// Checks that the caller may read the sandbox that `path` is in, and finds it.
pub(super) async fn find(
    auth: &AuthContext,
    work_dir: &Path,
    path: &str,
) -> Result<ResolvedSandboxPath, Failure> {
    let path_parts = SandboxPathParts::parse(work_dir, path);
    match path_parts
        .as_ref()
        .filter(|path_parts| path_parts.framework.as_str() != STANDALONE)
    {
        Some(SandboxPathParts {
            framework,
            executor,
            ..
        }) => {
            auth.may(Right::Run, framework.as_str(), executor.as_str())
                .await?;
        }
        None => auth.may_in(Right::Run, Object::Cluster).await?,
    }
    let work_dir = work_dir.to_owned();
    let found =
        blocking(move || Ok(path_parts.and_then(|path_parts| path_parts.locate(&work_dir))))
            .await?;
    found.ok_or_else(|| {
        let message = format!("\"{path:.400}\" is not in any sandbox of this agent");
        Failure::new(StatusCode::NOT_FOUND, message)
    })
}

impl SandboxPathParts {
    fn parse(work_dir: &Path, path: &str) -> Option<Self> {
        let below = Path::new(path).strip_prefix(work_dir).ok();
        let below = below.and_then(Path::to_str).unwrap_or(path);
        let mut parts = below.trim_start_matches('/').splitn(9, '/').peekable();
        let mut named = |segment: &str| {
            parts.next_if_eq(&segment)?;
            parts.next()
        };
        let agent = named("slaves").map(str::to_owned);
        let framework = FrameworkId::parse(named("frameworks")?).ok()?;
        let executor = ExecutorId::parse(named("executors")?).ok()?;
        let run = named("runs").filter(|run| !["", ".", ".."].contains(run))?;
        Some(Self {
            agent,
            framework,
            executor,
            run: run.to_owned(),
            inside: parts.collect::<Vec<_>>().join("/"),
        })
    }

    fn locate(self, work_dir: &Path) -> Option<ResolvedSandboxPath> {
        let agents = match self.agent {
            Some(agent) => vec![agent],
            // This work directory may have had several ids over time.
            None => names(&work_dir.join("slaves")),
        };
        let agents = agents.iter().filter_map(|agent| AgentId::parse(agent).ok());
        let mut sandboxes = agents.map(|agent| {
            let directory =
                SandboxId::executor_directory(&agent, &self.framework, self.executor.as_str());
            work_dir.join(directory).join("runs").join(&self.run)
        });
        Some(ResolvedSandboxPath {
            sandbox: sandboxes.find(|sandbox| sandbox.is_dir())?,
            inside: self.inside,
        })
    }
}

impl ResolvedSandboxPath {
    /// Lists a directory. The entries' paths start with `path`.
    pub(super) fn list(&self, path: &str) -> Result<Vec<FileInfo>, Failure> {
        let directory =
            open_beneath(&self.sandbox, &self.inside, OFlag::O_DIRECTORY).map_err(failure)?;
        // Through the descriptor, so that a directory that replaced it meanwhile is not listed.
        let entries = fs::read_dir(format!("/proc/self/fd/{}", directory.as_raw_fd()));
        let entries = entries.map_err(internal)?.take(ENTRIES_MAX).flatten();
        let path = path.trim_end_matches('/');
        let describe = |entry: fs::DirEntry| {
            let path = format!("{path}/{}", entry.file_name().to_string_lossy());
            Some(info(path, &entry.metadata().ok()?))
        };
        let mut listed: Vec<FileInfo> = entries.filter_map(describe).collect();
        listed.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(listed)
    }

    /// Opens a file, and returns its size too.
    pub(super) fn open(&self) -> Result<(File, u64), Failure> {
        let file = open_file(&self.sandbox, &self.inside).map_err(failure)?;
        let size = file.metadata().map_err(internal)?.len();
        Ok((file, size))
    }

    /// The size of a file, and its bytes from `offset` on.
    pub(super) fn read(&self, offset: u64, length: Option<u64>) -> Result<(u64, Vec<u8>), Failure> {
        let (mut file, size) = self.open()?;
        let mut bytes = Vec::new();
        if offset < size {
            file.seek(SeekFrom::Start(offset)).map_err(internal)?;
            let length = length.unwrap_or(READ_MAX).min(READ_MAX).min(size - offset);
            file.take(length)
                .read_to_end(&mut bytes)
                .map_err(internal)?;
        }
        Ok((size, bytes))
    }
}

fn info(path: String, metadata: &fs::Metadata) -> FileInfo {
    let (uid, gid) = (metadata.uid(), metadata.gid());
    FileInfo {
        path,
        nlink: Some(i32::try_from(metadata.nlink()).unwrap_or(i32::MAX)),
        size: Some(metadata.len()),
        mtime: Some(TimeInfo {
            nanoseconds: metadata.mtime().saturating_mul(1_000_000_000),
        }),
        mode: Some(metadata.mode()),
        uid: Some(accounts::user_name(uid).unwrap_or_else(|| uid.to_string())),
        gid: Some(accounts::group_name(gid).unwrap_or_else(|| gid.to_string())),
    }
}

pub(super) fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .take(ENTRIES_MAX)
        .collect()
}

fn failure(status: tonic::Status) -> Failure {
    match status.code() {
        tonic::Code::NotFound => Failure::new(StatusCode::NOT_FOUND, status.message()),
        _ => status.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(work_dir: &Path, path: &str) -> Option<(PathBuf, String)> {
        let found = SandboxPathParts::parse(work_dir, path)?.locate(work_dir)?;
        Some((found.sandbox, found.inside))
    }

    #[test]
    fn only_sandboxes_are_found() {
        let work_dir = tempfile::tempdir().unwrap();
        let run = "slaves/A/frameworks/F/executors/t/runs/c1";
        fs::create_dir_all(work_dir.path().join(run).join("deep")).unwrap();
        fs::create_dir_all(work_dir.path().join("meta")).unwrap();
        let full = work_dir.path().join(run).display().to_string();
        for (path, inside) in [
            (format!("{full}/deep/x"), "deep/x"),
            (format!("/{run}"), ""),
            (
                "/frameworks/F/executors/t/runs/c1/a/b/c/d".to_owned(),
                "a/b/c/d",
            ),
        ] {
            let (sandbox, rest) = find(work_dir.path(), &path).unwrap();
            assert_eq!(sandbox, work_dir.path().join(run), "{path}");
            assert_eq!(rest, inside, "{path}");
        }
        for bad in [
            "/etc/passwd",
            "/meta/agent.json",
            "/slaves/A/frameworks/F/executors/t/runs/..",
            "/slaves/../frameworks/F/executors/t/runs/c1",
            "/frameworks/F/executors/../executors/t/runs/c1",
            "",
        ] {
            assert!(find(work_dir.path(), bad).is_none(), "{bad} was found");
        }
    }
}
