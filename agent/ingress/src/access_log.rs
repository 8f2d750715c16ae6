//! The access log: a thread writes the workers' lines, so that a slow disk delays no request.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use allotment_routes::internal::wire::AccessLogRequest;

use crate::lock;

const FILE: &str = "access.log";
const PREVIOUS_FILE: &str = "access.log.1";
/// The file is renamed at this size, which replaces the previous one.
const FILE_LEN_MAX: u64 = 64 << 20;
/// A worker drops its lines while this many bytes wait.
const BUFFER_LEN_MAX: usize = 8 << 20;
/// How long lines are collected before a write.
const WRITE_DELAY: Duration = Duration::from_millis(20);
/// How much of each file's end a query reads.
const TAIL_LEN: u64 = 8 << 20;
/// Keeps a reply below gRPC's limit.
const REPLY_LEN_MAX: usize = 2 << 20;

#[derive(Debug, Clone)]
pub(crate) struct AccessLog {
    state: Arc<LogState>,
    wake: mpsc::SyncSender<()>,
}

#[derive(Debug)]
struct LogState {
    directory: PathBuf,
    /// By worker.
    buffers: Box<[Mutex<Vec<u8>>]>,
    /// The open file and its length.
    file: Mutex<Option<(File, u64)>>,
    n_dropped: AtomicU64,
    failure: Mutex<Option<String>>,
}

impl AccessLog {
    pub(crate) fn start(directory: &Path, n_workers: usize) -> io::Result<Self> {
        let state = Arc::new(LogState {
            directory: directory.to_owned(),
            buffers: (0..n_workers).map(|_| Mutex::default()).collect(),
            file: Mutex::default(),
            n_dropped: AtomicU64::new(0),
            failure: Mutex::default(),
        });
        let (wake, woken) = mpsc::sync_channel(1);
        let writer = Arc::clone(&state);
        std::thread::Builder::new()
            .name("access-log".into())
            .spawn(move || {
                let mut spare = Vec::new();
                for () in woken {
                    std::thread::sleep(WRITE_DELAY);
                    writer.flush(&mut spare);
                }
            })?;
        Ok(Self { state, wake })
    }

    pub(crate) fn append(&self, worker: usize, write_line: impl FnOnce(&mut Vec<u8>)) {
        let mut buffer = lock(&self.state.buffers[worker]);
        if buffer.is_empty() {
            // A full channel means that the writer will wake anyway.
            let _ = self.wake.try_send(());
        }
        match buffer.len() < BUFFER_LEN_MAX {
            true => write_line(&mut buffer),
            false => drop(self.state.n_dropped.fetch_add(1, Relaxed)),
        }
    }

    /// Writes all lines so far. Blocks.
    pub(crate) fn flush(&self) {
        self.state.flush(&mut Vec::new());
    }

    pub(crate) fn take_n_dropped(&self) -> u64 {
        self.state.n_dropped.swap(0, Relaxed)
    }

    pub(crate) fn problem(&self) -> Option<String> {
        lock(&self.state.failure).clone()
    }

    /// The last lines that match, oldest first. `only` has pairs of a team and a workload. Blocks.
    pub(crate) fn tail(
        &self,
        request: &AccessLogRequest,
        only: Option<&BTreeSet<(String, String)>>,
    ) -> Vec<String> {
        self.flush();
        let is_wanted = |line: &&str| {
            let Ok(fields) = serde_json::from_str::<serde_json::Value>(line) else {
                return false;
            };
            let text = |key: &str| fields[key].as_str().unwrap_or_default();
            let host = text("host").split(':').next().unwrap_or_default();
            let owner = || (text("team").to_owned(), text("workload").to_owned());
            (request.host.is_empty() || host.eq_ignore_ascii_case(&request.host))
                && only.is_none_or(|only| only.contains(&owner()))
        };
        let ends = [FILE, PREVIOUS_FILE]
            .map(|name| read_end(&self.state.directory.join(name)).unwrap_or_default());
        let mut len = 0;
        let newest_first = ends
            .iter()
            .flat_map(|end| end.lines().rev())
            .filter(is_wanted);
        let fitting = newest_first
            .take(request.lines as usize)
            .take_while(|line| {
                len += line.len();
                len < REPLY_LEN_MAX
            });
        let mut lines = Vec::from_iter(fitting.map(str::to_owned));
        lines.reverse();
        lines
    }
}

fn read_end(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(
        file.metadata()?.len().saturating_sub(TAIL_LEN),
    ))?;
    let mut bytes = Vec::new();
    file.take(TAIL_LEN).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

impl LogState {
    fn flush(&self, spare: &mut Vec<u8>) {
        let file = &mut *lock(&self.file);
        for buffer in &self.buffers {
            std::mem::swap(spare, &mut lock(buffer));
            if spare.is_empty() {
                continue;
            }
            let failure = self.write(file, spare).err().map(|error| {
                let n_lines = spare.iter().filter(|byte| **byte == b'\n').count();
                self.n_dropped.fetch_add(n_lines as u64, Relaxed);
                format!("cannot write the access log: {error}; check the agent's work directory")
            });
            *lock(&self.failure) = failure;
            spare.clear();
        }
    }

    fn write(&self, open: &mut Option<(File, u64)>, lines: &[u8]) -> io::Result<()> {
        let path = self.directory.join(FILE);
        let (mut file, mut len) = match open.take() {
            Some(open) => open,
            None => {
                let file = File::options()
                    .create(true)
                    .append(true)
                    .mode(0o600)
                    .open(&path)?;
                let len = file.metadata()?.len();
                (file, len)
            }
        };
        file.write_all(lines)?;
        len += lines.len() as u64;
        if len >= FILE_LEN_MAX {
            return fs::rename(path, self.directory.join(PREVIOUS_FILE));
        }
        *open = Some((file, len));
        Ok(())
    }
}
