//! A replica's identity and progress, in the subdirectory `replica` of its data directory.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use super::error::ReplicationError;
use super::group::LocalReplica;
use super::tree::DataTree;

/// A file in the data directory that makes the next start use whatever the directory holds, in
/// place of the state that the masters know. It is deleted then.
pub const FORCE_START_FILE: &str = "force-start";
/// The subdirectory with everything that is specific to one replica.
pub(super) const PRIVATE_DIR: &str = "replica";
const ID_FILE: &str = "id";
const STATE_FILE: &str = "state.json";

/// Processes that share a data directory are one replica, so nothing here is cached.
impl DataTree {
    pub(super) fn private(&self, name: &str) -> PathBuf {
        self.root.join(PRIVATE_DIR).join(name)
    }

    /// Creates the identity if it is missing, or if the database that it stood for is.
    pub(super) fn initialize(&self) -> Result<LocalReplica, ReplicationError> {
        let directory = self.root.join(PRIVATE_DIR);
        let created = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory);
        created.map_err(ReplicationError::io("create", &directory))?;
        let path = self.private(ID_FILE);
        if !path.exists() {
            let draft = self.write_draft(uuid::Uuid::new_v4().simple().to_string().as_bytes())?;
            // A hard link is atomic and the first of several processes wins, even over NFS.
            let linked = fs::hard_link(&draft, &path).or_else(|error| match error.kind() {
                ErrorKind::AlreadyExists => Ok(()),
                _ => Err(error),
            });
            let done = linked.and_then(|()| fs::remove_file(&draft));
            let done = done.and_then(|()| sync_directory(&directory));
            let done = done.and_then(|()| sync_directory(&self.root));
            done.map_err(ReplicationError::io("write", &path))?;
        }
        let local = self.load()?;
        if local.term > 0 && !local.has_data {
            return self.reset();
        }
        Ok(local)
    }

    /// Leaves the group, and takes a new identity.
    pub(super) fn reset(&self) -> Result<LocalReplica, ReplicationError> {
        for name in [ID_FILE, STATE_FILE] {
            let path = self.private(name);
            unless_missing(fs::remove_file(&path))
                .map_err(ReplicationError::io("remove", &path))?;
        }
        self.initialize()
    }

    pub(super) fn load(&self) -> Result<LocalReplica, ReplicationError> {
        let path = self.private(STATE_FILE);
        let read = unless_missing(fs::read(&path)).and_then(|bytes| {
            let parsed = bytes.map(|bytes| serde_json::from_slice::<LocalReplica>(&bytes));
            Ok(parsed.transpose()?.unwrap_or_default())
        });
        let mut local = read.map_err(ReplicationError::io("read", &path))?;
        let path = self.private(ID_FILE);
        local.id = fs::read_to_string(&path).map_err(ReplicationError::io("read", &path))?;
        local.has_data = match self.database_path() {
            Some(database) => {
                let found = unless_missing(fs::metadata(&database));
                let found = found.map_err(ReplicationError::io("read", &database))?;
                found.is_some_and(|metadata| metadata.len() > 0)
            }
            None => local.term > 0 || !self.scan(Path::new(""))?.is_empty(),
        };
        Ok(local)
    }

    pub(super) fn save(&self, local: &LocalReplica) -> Result<(), ReplicationError> {
        let path = self.private(STATE_FILE);
        let draft = self.write_draft(serde_json::json!(local).to_string().as_bytes())?;
        let saved = fs::rename(draft, &path).and_then(|()| sync_directory(&self.private("")));
        saved.map_err(ReplicationError::io("write", &path))
    }

    fn write_draft(&self, contents: &[u8]) -> Result<PathBuf, ReplicationError> {
        let path = self.private(&format!("draft-{}", uuid::Uuid::new_v4()));
        let written = File::create(&path).and_then(|mut file| {
            file.write_all(contents)?;
            file.sync_all()
        });
        if let Err(error) = written {
            let _maybe_missing = fs::remove_file(&path);
            return Err(ReplicationError::io("write", &path)(error));
        }
        Ok(path)
    }
}

pub(super) fn sync_directory(path: &Path) -> io::Result<()> {
    match File::open(path).and_then(|directory| directory.sync_all()) {
        // Not every network file system can sync a directory.
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
        result => result,
    }
}

/// `None` if the path, or a directory above it, does not exist.
pub(super) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}
