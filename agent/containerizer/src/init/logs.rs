//! Stdout and stderr: the task writes into pipes, and its init copies them into files, which it
//! rotates if they have a size limit. It records the times in an index ([`crate::log_index`]). This
//! works without an agent.
//!
//! A task never gets the files themselves, because `>/dev/stdout` opens the stream again and would
//! truncate them. A task with a terminal writes to that instead of the pipes.

use std::ffi::CStr;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use allotment_proto::output_files::{HIDDEN, PLAIN};
use allotment_types::Timestamp;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, FcntlArg, OFlag, fcntl, openat, renameat};
use nix::sys::prctl;
use nix::sys::stat::{Mode, fstatat};
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchown, pipe2, read, unlinkat};

use super::super::sys;
use super::super::sys::WindowSize;
use crate::clock;
use crate::log_index::{LogIndexEntry, RESOLUTION, count_lines, file_number, index_name};

/// The number of bytes copied at a time.
const CHUNK_LEN: usize = 16 * 1024;
/// How many chunks of one stream are copied before other work is handled: a full pipe.
const CHUNKS_PER_TURN: usize = 4;

/// The size limit and file settings of one stream.
#[derive(Debug, Clone, Copy, Default)]
pub(in super::super) struct LogStreamSettings {
    /// The size limit in bytes; 0 for none.
    pub(in super::super) size_max: u64,
    pub(in super::super) files_max: u32,
    /// For stderr: the task writes to the pipe of stdout instead, and this file stays empty.
    pub(in super::super) to_stdout: bool,
    /// Whether the file gets its name from `HIDDEN` instead of `PLAIN`.
    pub(in super::super) is_hidden: bool,
}

/// The captured output of one task.
#[derive(Debug)]
pub(in super::super) struct TaskLogs {
    streams: Vec<CapturedStream>,
    /// The task's side of its terminal. Holding it open here keeps the terminal alive whatever the
    /// task does with its own descriptors.
    terminal: Option<OwnedFd>,
    /// The write end of the task's input pipe, and whether its first client takes it over.
    input: Option<(OwnedFd, bool)>,
}

#[derive(Debug)]
struct CapturedStream {
    name: &'static str,
    settings: LogStreamSettings,
    directory: OwnedFd,
    owner: Option<(Uid, Gid)>,
    pipe: OwnedFd,
    file: File,
    len: u64,
    /// The file's index, once it has an entry.
    index: Option<File>,
    /// The first and the latest write since the last entry.
    unindexed: Option<(Timestamp, Timestamp)>,
    /// The line ends in all files of a stream with a size limit.
    n_lines: u64,
    /// Whether the pipe has reached EOF or failed.
    ended: bool,
    /// Why some output could not be written.
    write_error: Option<Errno>,
}

/// The write ends of a task's output pipes.
pub(super) type PipeWriteEnds = [OwnedFd; 2];

impl TaskLogs {
    /// Opens files and pipes in a sandbox that belongs to `owner`.
    pub(in super::super) fn open(
        sandbox: &CStr,
        owner: Option<(u32, u32)>,
        settings: [LogStreamSettings; 2],
    ) -> Result<(Self, PipeWriteEnds), Errno> {
        Self::open_in(&open_sandbox(sandbox)?, owner, settings)
    }

    /// Like `open`, for a sandbox directory that is already open.
    pub(super) fn open_in(
        sandbox: &OwnedFd,
        owner: Option<(u32, u32)>,
        stream_settings: [LogStreamSettings; 2],
    ) -> Result<(Self, PipeWriteEnds), Errno> {
        let owner = ids(owner);
        let open = |name, settings| {
            let (pipe, end) = pipe2(OFlag::O_CLOEXEC)?;
            fcntl(&pipe, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
            if let Some((uid, gid)) = owner {
                // Lets the task open /dev/stdout.
                fchown(&end, Some(uid), Some(gid))?;
            }
            Ok((
                CapturedStream::open(name, sandbox, owner, settings, pipe)?,
                end,
            ))
        };
        let [stdout, stderr] = stream_settings;
        let names = if stdout.is_hidden { HIDDEN } else { PLAIN };
        let (out, out_end) = open(names[0], stdout)?;
        let (err, err_end) = open(names[1], stderr)?;
        let err_end = if stderr.to_stdout {
            out_end.try_clone().map_err(|_| Errno::EMFILE)?
        } else {
            err_end
        };
        let logs = Self {
            streams: vec![out, err],
            terminal: None,
            input: None,
        };
        Ok((logs, [out_end, err_end]))
    }

    /// Opens a terminal, with the init's side at the given descriptor number, and files in a
    /// sandbox that belongs to `owner`. All terminal output goes to `stdout`.
    pub(super) fn open_terminal(
        sandbox: &CStr,
        owner: Option<(u32, u32)>,
        [settings, _]: [LogStreamSettings; 2],
        size: WindowSize,
        master_fd: RawFd,
    ) -> Result<(Self, RawFd), Errno> {
        let owner = ids(owner);
        let opened = sys::open_terminal(size)
            .map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or(nix::libc::EIO)))?;
        let (pipe, original_task_side) = opened;
        // Move the task's side first: it may have the descriptor number that the init's side needs.
        let task_side = sys::dup_above(original_task_side.as_fd(), 10)?;
        drop(original_task_side);
        sys::move_fd_to(pipe, master_fd)?;
        let pipe = sys::adopt_fd(master_fd)?;
        if let Some((uid, gid)) = owner {
            // Lets the task open its terminal by name.
            fchown(&task_side, Some(uid), Some(gid))?;
        }
        let stream =
            CapturedStream::open("stdout", &open_sandbox(sandbox)?, owner, settings, pipe)?;
        // Create an empty `stderr` for readers that expect the file.
        create(stream.directory.as_fd(), "stderr", owner)?;
        let task_fd = task_side.as_raw_fd();
        let logs = Self {
            streams: vec![stream],
            terminal: Some(task_side),
            input: None,
        };
        Ok((logs, task_fd))
    }

    /// As [`Self::open`], with a pipe for input whose write end is at `input_fd`. Also returns its
    /// read end.
    pub(super) fn open_with_input(
        sandbox: &CStr,
        owner: Option<(u32, u32)>,
        settings: [LogStreamSettings; 2],
        (input_fd, closes): (RawFd, bool),
    ) -> Result<(Self, OwnedFd, PipeWriteEnds), Errno> {
        let (original_read_end, write_end) = pipe2(OFlag::O_CLOEXEC)?;
        let read_end = sys::dup_above(original_read_end.as_fd(), 10)?;
        drop(original_read_end);
        sys::move_fd_to(write_end, input_fd)?;
        let input = sys::adopt_fd(input_fd)?;
        if let Some((uid, gid)) = ids(owner) {
            // Lets the task open /dev/stdin.
            fchown(&read_end, Some(uid), Some(gid))?;
        }
        let (mut logs, ends) = Self::open(sandbox, owner, settings)?;
        logs.input = Some((input, closes));
        Ok((logs, read_end, ends))
    }

    pub(super) fn on_input_attached(&mut self) {
        self.input.take_if(|(_, closes)| *closes);
    }

    /// Whether the sandbox has an entry of this name.
    pub(super) fn sandbox_has(&self, name: &str) -> bool {
        let has = |it: &CapturedStream| fstatat(&it.directory, name, AtFlags::AT_SYMLINK_NOFOLLOW);
        self.streams.first().is_some_and(|it| has(it).is_ok())
    }

    /// Leaves an empty file in the sandbox.
    pub(super) fn mark_sandbox(&self, name: &str) {
        if let Some(stream) = self.streams.first() {
            let _disk_is_full = create(stream.directory.as_fd(), name, stream.owner);
        }
    }

    /// The pipes to poll.
    pub(in super::super) fn pipes(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let open_streams = self.streams.iter().filter(|stream| !stream.ended);
        open_streams.map(|stream| stream.pipe.as_fd())
    }

    /// Copies a bounded amount of pending output from each stream.
    pub(super) fn pump(&mut self) {
        for stream in &mut self.streams {
            let mut n_chunks = 0;
            while n_chunks < CHUNKS_PER_TURN && stream.pump() {
                n_chunks += 1;
            }
        }
    }

    /// Copies all remaining output. Call it after all writers have exited.
    pub(in super::super) fn drain(&mut self) {
        self.terminal = None;
        for stream in &mut self.streams {
            while stream.pump() {}
        }
    }

    /// The first write error of a stream without a size limit. Errors of rotated streams are
    /// ignored, because those drop output anyway.
    pub(super) fn write_error(&self) -> Option<Errno> {
        let unlimited_streams = self.streams.iter().filter(|s| s.settings.size_max == 0);
        unlimited_streams
            .filter_map(|stream| stream.write_error)
            .next()
    }
}

impl CapturedStream {
    /// Opens the file `name`, which receives the data from `pipe`.
    fn open(
        name: &'static str,
        sandbox: &OwnedFd,
        owner: Option<(Uid, Gid)>,
        settings: LogStreamSettings,
        pipe: OwnedFd,
    ) -> Result<Self, Errno> {
        let directory = sandbox.try_clone().map_err(|_| Errno::EMFILE)?;
        let file = create(directory.as_fd(), name, owner)?;
        Ok(Self {
            name,
            settings,
            directory,
            owner,
            pipe,
            file,
            len: 0,
            index: None,
            unindexed: None,
            n_lines: 0,
            ended: false,
            write_error: None,
        })
    }

    /// Copies one chunk; returns false if there was none.
    fn pump(&mut self) -> bool {
        if self.ended {
            return false;
        }
        let mut chunk = [0; CHUNK_LEN];
        match read(&self.pipe, &mut chunk) {
            Ok(0) => {
                self.ended = true;
                false
            }
            Ok(n) => {
                self.write_output(chunk.get(..n).unwrap_or_default());
                true
            }
            Err(Errno::EINTR) => true,
            Err(Errno::EAGAIN) => false,
            Err(_) => {
                self.ended = true;
                false
            }
        }
    }

    fn write_output(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let mut part = bytes;
            if self.settings.size_max > 0 {
                if self.len >= self.settings.size_max {
                    self.rotate();
                }
                let bytes_left = self.settings.size_max.saturating_sub(self.len).max(1);
                let bytes_left = usize::try_from(bytes_left).unwrap_or(usize::MAX);
                part = bytes.get(..bytes_left).unwrap_or(bytes);
            }
            self.note_write(clock::now());
            match self.file.write(part) {
                Ok(n) if n > 0 => {
                    if self.settings.size_max > 0 {
                        self.n_lines += count_lines(part.get(..n).unwrap_or_default());
                    }
                    self.len += n as u64;
                    bytes = bytes.get(n..).unwrap_or_default();
                }
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                // The disk is full: drop the output that does not fit. Blocking the task instead
                // might block others too.
                other => {
                    let errno = other.err().and_then(|error| error.raw_os_error());
                    self.write_error = Some(errno.map_or(Errno::EIO, Errno::from_raw));
                    return;
                }
            }
        }
    }

    /// Adds an entry for the earlier writes, unless this one is close enough to share it.
    fn note_write(&mut self, now: Timestamp) {
        let (mut first, latest) = self.unindexed.unwrap_or((now, now));
        if now < first || now.since(first) >= RESOLUTION {
            let (end, time) = (self.len, latest);
            self.add_to_index(LogIndexEntry::Written { end, time });
            first = now;
        }
        self.unindexed = Some((first, now));
    }

    /// Output matters more than its times, so errors are ignored.
    fn add_to_index(&mut self, entry: LogIndexEntry) {
        if self.index.is_none()
            && let Ok(metadata) = self.file.metadata()
        {
            let name = index_name(file_number(&metadata));
            self.index = create(self.directory.as_fd(), &name, self.owner).ok();
        }
        if let Some(index) = &mut self.index {
            let _ = index.write(&entry.encode());
        }
    }

    /// Deletes the index of the file with this name.
    fn remove_index(&self, name: &str) {
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let file = openat(&self.directory, name, flags, Mode::empty()).map(File::from);
        if let Ok(Ok(metadata)) = file.map(|file| file.metadata()) {
            let name = index_name(file_number(&metadata));
            let _ = unlinkat(&self.directory, name.as_str(), UnlinkatFlags::NoRemoveDir);
        }
    }

    /// Renames `stdout` to `stdout.1`, `stdout.1` to `stdout.2`, and so on. The oldest file is
    /// dropped.
    fn rotate(&mut self) {
        let older = |n: u32| format!("{}.{n}", self.name);
        match self.settings.files_max {
            0 => self.remove_index(self.name),
            oldest => self.remove_index(&older(oldest)),
        }
        let directory = self.directory.as_fd();
        for n in (1..self.settings.files_max).rev() {
            let _ = renameat(
                directory,
                older(n).as_str(),
                directory,
                older(n + 1).as_str(),
            );
        }
        let moved = if self.settings.files_max == 0 {
            unlinkat(directory, self.name, UnlinkatFlags::NoRemoveDir)
        } else {
            renameat(directory, self.name, directory, older(1).as_str())
        };
        self.len = 0;
        match moved.and_then(|()| create(directory, self.name, self.owner)) {
            Ok(file) => self.file = file,
            // The task prevented rotation, perhaps with a directory of that name. Truncate the
            // file: the task loses its output, and the limit holds.
            Err(_) => {
                let _ = self.file.set_len(0);
            }
        }
        (self.index, self.unindexed) = (None, None);
        self.add_to_index(LogIndexEntry::LinesBefore(self.n_lines));
    }
}

fn ids(owner: Option<(u32, u32)>) -> Option<(Uid, Gid)> {
    owner.map(|(uid, gid)| (Uid::from_raw(uid), Gid::from_raw(gid)))
}

/// Opens a sandbox directory for creating files in it.
fn open_sandbox(sandbox: &CStr) -> Result<OwnedFd, Errno> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    openat(AT_FDCWD, sandbox, flags, Mode::empty())
}

/// Creates a new file of that name. Anything that a task has put there is unsafe to write to.
fn create(directory: BorrowedFd<'_>, name: &str, owner: Option<(Uid, Gid)>) -> Result<File, Errno> {
    let flags = OFlag::O_WRONLY
        | OFlag::O_CREAT
        | OFlag::O_EXCL
        | OFlag::O_APPEND
        | OFlag::O_NOFOLLOW
        | OFlag::O_CLOEXEC;
    let mode = Mode::from_bits_truncate(0o644);
    let file = match openat(directory, name, flags, mode) {
        Err(Errno::EEXIST) => {
            match unlinkat(directory, name, UnlinkatFlags::NoRemoveDir) {
                Err(Errno::EBUSY) => return open_volume(directory, name, owner),
                other => other?,
            }
            openat(directory, name, flags, mode)?
        }
        other => other?,
    };
    if let Some((uid, gid)) = owner {
        fchown(&file, Some(uid), Some(gid))?;
    }
    Ok(file.into())
}

/// A file that is mounted at that name, opened with the task's permissions.
fn open_volume(
    directory: BorrowedFd<'_>,
    name: &str,
    owner: Option<(Uid, Gid)>,
) -> Result<File, Errno> {
    let flags = OFlag::O_WRONLY | OFlag::O_APPEND | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let user = owner.map(|(uid, gid)| (uid.as_raw(), gid.as_raw(), Vec::new()));
    let on_parent_death = prctl::get_pdeathsig()?;
    let open = || openat(directory, name, flags | OFlag::O_NOFOLLOW, Mode::empty());
    let opened = sys::with_fs_user(user.as_ref(), open);
    prctl::set_pdeathsig(on_parent_death)?;
    Ok(opened??.into())
}

/// The raw descriptors of the pipes' write ends, for a child that cannot own them.
pub(in super::super) fn raw_fds(ends: &PipeWriteEnds) -> [RawFd; 2] {
    let [out, err] = ends;
    [out.as_raw_fd(), err.as_raw_fd()]
}
