//! The steps of `ContainerInfo.startup`, performed by the task's process after it has dropped its
//! privileges and before it executes the program. Nothing here allocates except
//! [`StartupSteps::new`].
//!
//! The process usually borrows the memory of its init, which is suspended meanwhile. It then must
//! neither wait for a named pipe nor keep a file of `/proc`: `/proc/self/mem` would be the init's
//! memory. In these cases it gives up, and the init starts it again with memory of its own.

use std::ffi::{CStr, CString, NulError};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{IoSlice, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use allotment_proto::allot;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, open, openat};
use nix::sys::prctl;
use nix::sys::stat::{FileStat, Mode, fstat, fstatat, stat};
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};
use nix::sys::uio::writev;
use nix::unistd::{AccessFlags, UnlinkatFlags, access, chdir, geteuid, mkdir, read};
use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout, symlinkat, unlinkat, write};
use rustix::fs::RawDir;

use super::{borrow_fd, close_from, exit_now};

/// The kernel reads this much of a script's first line.
const HEAD_LEN: usize = 256;
/// The mode of new files, before the umask.
const FILE_MODE: Mode = Mode::from_bits_truncate(0o666);
/// Pruning examines at most this many links. The kernel charges the inodes on the way to each
/// link's target to the task's memory.
const PRUNED_MAX: usize = 512;

/// The steps of one task, as C strings.
#[derive(Debug)]
pub(in super::super) struct StartupSteps {
    /// The working directory with `/.` appended, which only a searchable directory has.
    directory: Option<CString>,
    stdin: Option<CString>,
    stdout: Option<StartupOutput>,
    stderr: Option<StartupOutput>,
    stderr_to_stdout: bool,
    remove_prefix: Option<String>,
    link: Option<TmpdirLink>,
    files: Vec<(CString, bytes::Bytes)>,
    /// The program as the task names it.
    program: CString,
    /// Its absolute path in the working directory, if that is preferred.
    local_program: Option<CString>,
    failure_prefix: Option<String>,
}

#[derive(Debug)]
struct StartupOutput {
    path: CString,
    directory: CString,
    keep: bool,
}

#[derive(Debug)]
struct TmpdirLink {
    directory: CString,
    name: CString,
    target: CString,
    prune: bool,
    /// The position of `TMPDIR` in the environment, and its replacement.
    variable: (usize, CString),
}

/// Whether the process shares its init's memory or has its own copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChildMemory {
    Borrowed,
    Copied,
}

/// The state after the steps are done, when the process is in its working directory.
#[derive(Debug)]
pub(super) struct CompletedStartup<'a> {
    startup: &'a StartupSteps,
    sandbox: Option<OwnedFd>,
    /// An entry of the environment to replace.
    pub(super) variable: Option<&'a (usize, CString)>,
    /// The program to execute instead of searching for one.
    pub(super) local_program: Option<&'a CString>,
}

/// The directory and the last component of a path.
fn split_path(path: &str) -> (&str, &str) {
    match path.rsplit_once('/') {
        Some(("", name)) => ("/", name),
        Some(parts) => parts,
        None => (".", path),
    }
}

impl StartupSteps {
    /// Prepares the steps for a task with this sandbox, program and environment.
    pub(in super::super) fn new(
        requested: &allot::Startup,
        stderr_to_stdout: bool,
        (sandbox, program, env): (&[u8], &str, &[String]),
    ) -> Result<Self, NulError> {
        let output = |requested: &allot::startup::Output| {
            Ok(StartupOutput {
                path: CString::new(&*requested.path)?,
                directory: CString::new(split_path(&requested.path).0)?,
                keep: requested.keep(),
            })
        };
        let tmpdir = (env.iter().enumerate().rev())
            .find_map(|(index, variable)| Some((index, variable.strip_prefix("TMPDIR=")?)));
        let link = requested.tmpdir_link.as_ref().zip(tmpdir);
        let link = link.map(|(requested, (index, target))| {
            let (directory, name) = split_path(&requested.path);
            Ok(TmpdirLink {
                directory: CString::new(directory)?,
                name: CString::new(name)?,
                target: CString::new(target)?,
                prune: requested.prune(),
                variable: (index, CString::new(format!("TMPDIR={}", requested.path))?),
            })
        });
        let directory = requested.directory.as_deref();
        let local_program = (requested.local_program() && !program.starts_with('/')).then(|| {
            let name = program.strip_prefix("./").unwrap_or(program);
            let directory = directory.map_or(sandbox, str::as_bytes);
            CString::new([directory, b"/", name.as_bytes()].concat())
        });
        let file = |f: &allot::startup::File| Ok((CString::new(&*f.name)?, f.content.clone()));
        let stderr = requested.stderr.as_ref().filter(|_| !stderr_to_stdout);
        Ok(Self {
            directory: (directory.map(|path| CString::new(format!("{path}/.")))).transpose()?,
            stdin: requested.stdin.as_deref().map(CString::new).transpose()?,
            stdout: requested.stdout.as_ref().map(output).transpose()?,
            stderr: stderr.map(output).transpose()?,
            stderr_to_stdout,
            remove_prefix: requested.remove_prefix.clone(),
            link: link.transpose()?,
            files: requested.files.iter().map(file).collect::<Result<_, _>>()?,
            program: CString::new(program)?,
            local_program: local_program.transpose()?,
            failure_prefix: requested.failure_prefix.clone(),
        })
    }

    /// Performs the steps, starting in the sandbox, and exits if one fails. `None`: they need
    /// [`ChildMemory::Copied`], and can be repeated.
    pub(super) fn perform(&self, memory: ChildMemory) -> Option<CompletedStartup<'_>> {
        // The task's paths could reach the init's descriptors through `/proc/self/fd`.
        close_from(3);
        if memory == ChildMemory::Copied {
            // The memory is a copy of the init's until exec, which resets this flag.
            let _ = prctl::set_dumpable(false);
        }
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let mut completed = CompletedStartup {
            startup: self,
            sandbox: open(c".", flags, Mode::empty()).ok(),
            variable: None,
            local_program: None,
        };
        if let Some(directory) = &self.directory
            && access(&**directory, AccessFlags::X_OK).is_err()
        {
            completed.fail_on_directory(directory);
        }
        self.redirect(&completed, memory)?;
        if let Some((prefix, sandbox)) = self.remove_prefix.as_ref().zip(completed.sandbox.as_ref())
        {
            remove_from(sandbox, |name| {
                name.to_bytes().starts_with(prefix.as_bytes())
            });
        }
        let link = self.link.as_ref().filter(|link| link.create().is_ok());
        completed.variable = link.map(|link| &link.variable);
        for (name, content) in &self.files {
            let _ = write_file(AT_FDCWD, name, content);
        }
        if let Some(directory) = &self.directory
            && chdir(&**directory).is_err()
        {
            completed.fail_on_directory(directory);
        }
        let local = self.local_program.as_ref();
        completed.local_program =
            local.filter(|path| has_file_type(path, libc::S_IFREG) && is_executable(path));
        Some(completed)
    }

    fn redirect(&self, completed: &CompletedStartup<'_>, memory: ChildMemory) -> Option<()> {
        let is_borrowed = memory == ChildMemory::Borrowed;
        let outputs = self.stdout.iter().chain(&self.stderr);
        let mut paths = self.stdin.iter().chain(outputs.map(|output| &output.path));
        if is_borrowed && paths.any(|path| has_file_type(path, libc::S_IFIFO)) {
            return None;
        }
        let connect = |step, (path, probed): (&CStr, &CStr), flags, to: fn(_) -> _| {
            let Ok(file) = open(path, flags | OFlag::O_CLOEXEC, FILE_MODE) else {
                completed.fail(step, path, probed)
            };
            let is_safe =
                || fstatfs(&file).is_ok_and(|fs| fs.filesystem_type() != PROC_SUPER_MAGIC);
            if is_borrowed && !is_safe() {
                return None;
            }
            let connected: nix::Result<()> = to(file);
            connected.unwrap_or_else(|_| completed.fail(step, path, probed));
            Some(())
        };
        if let Some(path) = &self.stdin {
            connect(
                "input",
                (path, path),
                OFlag::O_RDONLY,
                dup2_stdin::<OwnedFd>,
            )?;
        }
        if let Some(file) = &self.stdout {
            let paths = (&*file.path, &*file.directory);
            connect("output", paths, file.flags(), dup2_stdout::<OwnedFd>)?;
        }
        if let Some(file) = &self.stderr {
            let paths = (&*file.path, &*file.directory);
            connect("error", paths, file.flags(), dup2_stderr::<OwnedFd>)?;
        }
        if self.stderr_to_stdout {
            let _ = dup2_stderr(borrow_fd(1));
        }
        Some(())
    }
}

impl StartupOutput {
    fn flags(&self) -> OFlag {
        let mut flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_APPEND;
        flags.set(OFlag::O_TRUNC, !self.keep);
        flags
    }
}

impl TmpdirLink {
    fn create(&self) -> nix::Result<()> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let open = || open(&*self.directory, flags, Mode::empty());
        let directory = open().or_else(|_| {
            let _ = mkdir(&*self.directory, Mode::S_IRWXU);
            open()
        })?;
        if fstat(&directory)?.st_uid != geteuid().as_raw() {
            return Err(Errno::EPERM);
        }
        if self.prune {
            self.remove_dangling(&directory);
        }
        symlinkat(&*self.target, &directory, &*self.name)
    }

    /// Examines every n-th link. The first depends on the new link's name, so that live links
    /// cannot hide the others from all tasks.
    fn remove_dangling(&self, directory: &OwnedFd) {
        let mut n_links = 0_usize;
        for_each_entry(directory, |_| n_links += 1);
        let stride = n_links.div_ceil(PRUNED_MAX).max(1);
        let mut hasher = DefaultHasher::new();
        self.name.hash(&mut hasher);
        let mut position = usize::try_from(hasher.finish()).unwrap_or_default() % stride;
        let _ = rustix::fs::seek(directory, rustix::fs::SeekFrom::Start(0));
        remove_from(directory, |name| {
            position += 1;
            position.is_multiple_of(stride) && fstatat(directory, name, AtFlags::empty()).is_err()
        });
    }
}

impl CompletedStartup<'_> {
    /// Exits after the program could not be executed, with the status of a shell unless the
    /// program or its interpreter is missing or not executable.
    pub(super) fn fail_to_execute(&self, errno: Errno) -> ! {
        let program = self.local_program.unwrap_or(&self.startup.program);
        if !program.to_bytes().contains(&b'/') {
            if matches!(errno, Errno::ENOENT | Errno::EACCES) {
                self.fail("program", program, program);
            }
        } else if !is_executable(program) {
            self.fail("program", program, program);
        } else if let Some(path) = interpreter(program, &mut [0; HEAD_LEN + 1])
            && !is_executable(path)
        {
            self.fail("interpreter", path, path);
        }
        print_failure("program", program, errno);
        exit_now(if errno == Errno::ENOENT { 127 } else { 126 })
    }

    /// [`Self::fail`] for [`StartupSteps::directory`].
    fn fail_on_directory(&self, directory: &CStr) -> ! {
        let errno = match Errno::last() {
            Errno::ENOENT => Errno::ENOENT,
            _ => {
                // The directory itself may be visible although its `.` is not.
                let mut buffer = [0; libc::PATH_MAX as usize];
                let path = directory.to_bytes().strip_suffix(b"/.");
                let _ = (&mut buffer[..]).write_all(path.unwrap_or_default());
                CStr::from_bytes_until_nul(&buffer).map_or(Errno::ENOENT, errno_for_path)
            }
        };
        self.exit("directory", directory, errno)
    }

    /// Exits because `step` failed on `path`. The errno shows whether `probed` exists.
    fn fail(&self, step: &str, path: &CStr, probed: &CStr) -> ! {
        self.exit(step, path, errno_for_path(probed))
    }

    fn exit(&self, step: &str, path: &CStr, errno: Errno) -> ! {
        let marked = self.startup.failure_prefix.as_ref().and_then(|prefix| {
            let mut name = [0; 256];
            write!(&mut name[..], "{prefix}{step}_{}", errno as i32).ok()?;
            let name = CStr::from_bytes_until_nul(&name).ok()?;
            write_file(self.sandbox.as_ref()?.as_fd(), name, &[]).ok()
        });
        if marked.is_none() {
            print_failure(step, path, errno);
        }
        exit_now(1)
    }
}

/// The errno to report for a path that could not be used: `EACCES` if it exists, otherwise
/// `ENOENT`.
fn errno_for_path(path: &CStr) -> Errno {
    stat(path).map_or(Errno::ENOENT, |_| Errno::EACCES)
}

fn print_failure(step: &str, path: &CStr, errno: Errno) {
    let parts: [&[u8]; 7] = [
        b"cannot start the task: ",
        step.as_bytes(),
        b" ",
        path.to_bytes(),
        b": ",
        errno.desc().as_bytes(),
        b"\n",
    ];
    let _ = writev(borrow_fd(2), &parts.map(IoSlice::new));
}

fn has_file_type(path: &CStr, kind: libc::mode_t) -> bool {
    stat(path).is_ok_and(|metadata: FileStat| metadata.st_mode & libc::S_IFMT == kind)
}

fn is_executable(path: &CStr) -> bool {
    access(path, AccessFlags::X_OK).is_ok()
}

/// Follows no link, so that it cannot write to the init's memory either.
fn write_file(directory: BorrowedFd<'_>, name: &CStr, mut content: &[u8]) -> nix::Result<()> {
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_TRUNC | OFlag::O_CLOEXEC;
    let flags = flags | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let file = openat(directory, name, flags, FILE_MODE)?;
    while !content.is_empty() {
        content = content.get(write(&file, content)?..).unwrap_or_default();
    }
    Ok(())
}

fn for_each_entry(directory: &OwnedFd, mut visit: impl FnMut(&CStr)) {
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut entries = RawDir::new(directory, &mut buffer);
    while let Some(Ok(entry)) = entries.next() {
        visit(entry.file_name());
    }
}

/// Deletes the matching entries of a directory, except subdirectories.
fn remove_from(directory: &OwnedFd, mut matches: impl FnMut(&CStr) -> bool) {
    for_each_entry(directory, |name| {
        if matches(name) {
            let _ = unlinkat(directory, name, UnlinkatFlags::NoRemoveDir);
        }
    });
}

/// Reads the start of a file and returns its length. The last byte of `buffer` is not touched.
fn read_head(path: &CStr, buffer: &mut [u8; HEAD_LEN + 1]) -> usize {
    let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let [bytes @ .., _] = buffer;
    let file = open(path, flags, Mode::empty());
    file.and_then(|file| read(file, bytes)).unwrap_or(0)
}

/// The program that a script names after `#!`.
fn interpreter<'a>(script: &CStr, buffer: &'a mut [u8; HEAD_LEN + 1]) -> Option<&'a CStr> {
    read_head(script, buffer);
    let [b'#', b'!', line @ ..] = buffer else {
        return None;
    };
    let start = line.iter().position(|byte| !b" \t".contains(byte))?;
    let word = line.get_mut(start..)?;
    *word.iter_mut().find(|byte| b" \t\n\0".contains(byte))? = 0;
    CStr::from_bytes_until_nul(word).ok()
}

/// Whether a file that the kernel cannot execute is no shell script either.
pub(super) fn is_binary(path: &CStr) -> bool {
    let mut buffer = [0; HEAD_LEN + 1];
    let len = read_head(path, &mut buffer);
    let mut first_line = buffer.iter().take(len).take_while(|byte| **byte != b'\n');
    first_line.any(|byte| *byte == 0)
}
