//! The parts of the submitting machine that a submit file can access.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use allotment_types::text;

use super::queue::QueueItems;

/// The kind of file that a path names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubmitPathKind {
    /// A regular file, or anything else that can be read.
    File,
    /// A directory.
    Directory,
}

/// The submitting machine as submit files see it. Tests provide a fake.
pub trait SubmitEnvironment {
    /// The absolute directory against which relative paths resolve.
    ///
    /// You must implement this. Its default only calls the name that it had in release 0.1.0.
    fn working_dir(&self) -> &Path {
        self.folder()
    }

    /// The former name of [`Self::working_dir`].
    #[doc(hidden)]
    fn folder(&self) -> &Path {
        self.working_dir()
    }
    /// One environment variable.
    fn variable(&self, name: &str) -> Option<String>;
    /// All environment variables, sorted by name.
    fn variables(&self) -> Vec<(String, String)>;
    /// The text of a file.
    ///
    /// # Errors
    /// The underlying I/O error.
    fn read(&self, path: &Path) -> io::Result<String>;
    /// The lines of a file, as the items of `queue ... from`.
    ///
    /// # Errors
    /// The underlying I/O error.
    fn items(&self, path: &Path) -> io::Result<Arc<QueueItems>> {
        Ok(Arc::new(QueueItems::lines(self.read(path)?)))
    }
    /// The first `n` bytes of a file, or fewer if it is shorter.
    ///
    /// # Errors
    /// The underlying I/O error.
    fn head(&self, _path: &Path, _n: usize) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }
    /// Whether a file has any execute permission bit.
    fn is_executable(&self, _path: &Path) -> bool {
        true
    }
    /// The kind of file at a path. `None` if it does not exist.
    fn kind(&self, path: &Path) -> Option<SubmitPathKind>;
    /// The names in a directory.
    ///
    /// # Errors
    /// The underlying I/O error.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;
    /// Runs a shell command in [`Self::working_dir`] and returns its output.
    ///
    /// # Errors
    /// The command cannot be started or fails. The error includes its standard error.
    fn run(&self, command: &str) -> io::Result<String>;
    /// Seconds since the Unix epoch at submission.
    fn time(&self) -> i64;
    /// Year, month and day at submission, local time.
    fn date(&self) -> (i16, i8, i8);
    /// A number below `bound`, for `$RANDOM_CHOICE` and `$RANDOM_INTEGER`.
    fn random(&self, bound: u64) -> u64;
}

/// The machine this process runs on.
#[derive(Debug, Clone)]
pub struct LocalSubmitEnvironment {
    working_dir: PathBuf,
    now: jiff::Timestamp,
    extra_variables: BTreeMap<String, String>,
    /// The output of commands: a file is expanded twice, and each must run only once.
    command_outputs: Arc<Mutex<BTreeMap<String, String>>>,
    /// The item list that was read last, so that the second expansion need not read it again.
    list: Arc<Mutex<Option<CachedItemList>>>,
}

/// A file and its items.
type CachedItemList = (PathBuf, Arc<QueueItems>);

impl LocalSubmitEnvironment {
    /// Creates an instance that resolves relative paths against `working_dir`, which must be
    /// absolute.
    pub fn new(working_dir: PathBuf, now: jiff::Timestamp) -> Self {
        Self {
            working_dir,
            now,
            extra_variables: BTreeMap::new(),
            command_outputs: Arc::default(),
            list: Arc::default(),
        }
    }

    /// Adds these variables to those of the process.
    #[must_use]
    pub fn with_variables(mut self, set: &[(String, String)]) -> Self {
        self.extra_variables.extend(set.iter().cloned());
        self
    }
}

impl SubmitEnvironment for LocalSubmitEnvironment {
    fn working_dir(&self) -> &Path {
        &self.working_dir
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.extra_variables
            .get(name)
            .cloned()
            .or_else(|| std::env::var(name).ok())
    }

    fn variables(&self) -> Vec<(String, String)> {
        let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        };
        let mut merged: BTreeMap<_, _> = std::env::vars_os().filter_map(text).collect();
        // A job that submits other jobs, as a DAG does, must not pass on the variables of its own
        // run.
        if merged.contains_key("_CONDOR_SCRATCH_DIR") {
            merged.retain(|name, _| !crate::internal::core::is_run_variable(name));
        }
        merged.extend(self.extra_variables.clone());
        merged.into_iter().collect()
    }

    fn read(&self, path: &Path) -> io::Result<String> {
        let size = std::fs::metadata(path)?.len();
        if size > super::LIST_MAX as u64 {
            return Err(io::Error::other(format!(
                "the file is {size} bytes; the limit is {}",
                super::LIST_MAX
            )));
        }
        let bytes = std::fs::read(path)?;
        match text::decode(&bytes).map_err(io::Error::other)? {
            // Nothing was converted, and a long list is not worth copying.
            Cow::Borrowed(text) if text.len() == bytes.len() => {}
            text => return Ok(text.into_owned()),
        }
        String::from_utf8(bytes).map_err(io::Error::other)
    }

    fn items(&self, path: &Path) -> io::Result<Arc<QueueItems>> {
        let mut list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
        let items = match list.take().filter(|(read, _)| read == path) {
            Some((_, items)) => items,
            None => Arc::new(QueueItems::lines(self.read(path)?)),
        };
        *list = Some((path.to_owned(), Arc::clone(&items)));
        Ok(items)
    }

    fn head(&self, path: &Path, n: usize) -> io::Result<Vec<u8>> {
        let mut head = Vec::new();
        let file = std::fs::File::open(path)?;
        file.take(n as u64).read_to_end(&mut head)?;
        Ok(head)
    }

    fn is_executable(&self, path: &Path) -> bool {
        std::fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & 0o111 != 0)
    }

    fn kind(&self, path: &Path) -> Option<SubmitPathKind> {
        let metadata = std::fs::metadata(path).ok()?;
        Some(if metadata.is_dir() {
            SubmitPathKind::Directory
        } else {
            SubmitPathKind::File
        })
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(directory)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn run(&self, command: &str) -> io::Result<String> {
        let mut outputs = self
            .command_outputs
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(text) = outputs.get(command) {
            return Ok(text.clone());
        }
        // The command may change the list.
        *self.list.lock().unwrap_or_else(PoisonError::into_inner) = None;
        let mut shell = std::process::Command::new("/bin/sh");
        shell.args(["-c", command]).current_dir(&self.working_dir);
        let output = shell.stdin(std::process::Stdio::null()).output()?;
        if !output.status.success() {
            let message = String::from_utf8_lossy(&output.stderr);
            let message = format!("{} ({})", message.trim(), output.status);
            return Err(io::Error::other(message));
        }
        let text = text::decode(&output.stdout).map_err(io::Error::other)?;
        outputs.insert(command.to_owned(), text.to_string());
        Ok(text.into_owned())
    }

    fn time(&self) -> i64 {
        self.now.as_second()
    }

    fn date(&self) -> (i16, i8, i8) {
        let local = self.now.to_zoned(jiff::tz::TimeZone::system());
        (local.year(), local.month(), local.day())
    }

    fn random(&self, bound: u64) -> u64 {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        (high ^ low).checked_rem(bound).unwrap_or(0)
    }
}
