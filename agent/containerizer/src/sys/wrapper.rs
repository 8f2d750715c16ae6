//! Runs this very program inside a container, in front of the task's command.
//!
//! The program is executed through a descriptor, so its path need not be reachable or still exist.
//! An image may have another C library or none, so there a dynamically linked program is started by
//! the host's loader, which preloads the host's libraries from descriptors too.
//!
//! A task can reopen those descriptors and `/proc/PID/exe`. They therefore belong to read-only
//! mounts, or the root of an image could overwrite the host's files (as in runc's CVE-2019-5736).

use std::cell::OnceCell;
use std::env;
use std::ffi::{CStr, CString, OsStr, c_char, c_int, c_void};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl, open};
use nix::sys::prctl;
use nix::sys::stat::{Mode, fstat};
use nix::unistd::geteuid;

use super::starter::{LoadedStarter, WrapperStarter};
use super::{MountRestriction, clone_tree, close_from, dup_above, move_fd_to, restrict};

/// Marks a wrapper's environment, and starts the names of the task's variables that are hidden
/// from the loader.
const WRAPPED: &str = "ALLOT_WRAPPED_";
/// A wrapper's environment starts with this many variables that its starter does not get.
const N_OWN_VARIABLES: usize = 2;

/// The files of this program: the executable, and unless it is static the loader and the libraries.
#[derive(Debug)]
pub(in super::super) struct OwnProgram {
    files: Vec<OwnedFd>,
    /// Why they are not on read-only mounts, which need `CAP_SYS_ADMIN`.
    unprotected: Option<Errno>,
    starter: Option<WrapperStarter>,
    loaded_starter: OnceCell<Option<LoadedStarter>>,
}

impl OwnProgram {
    /// Opens them. Keep the result: dropping a mount waits for the kernel.
    pub(in super::super) fn open(starter: Option<WrapperStarter>) -> Result<Self, Errno> {
        let paths = [c"/proc/self/exe".to_owned()]
            .into_iter()
            .chain(shared_objects());
        let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
        let files = paths.map(|path| open(path.as_c_str(), flags, Mode::empty()));
        let files: Vec<OwnedFd> = files.collect::<Result<_, _>>()?;
        let mounts = files
            .iter()
            .map(|file| read_only(clone_tree(file.as_fd())?));
        let (files, unprotected) = match mounts.collect() {
            Ok(mounts) => (mounts, None),
            Err(errno) => (files, Some(errno)),
        };
        Ok(Self {
            files,
            unprotected,
            starter,
            loaded_starter: OnceCell::new(),
        })
    }

    /// The wrapper of one task.
    pub(in super::super) fn wrapper(&self, is_in_image: bool) -> Result<TaskWrapper, Errno> {
        // Without an image the task sees the host's files anyway, and the host's loader finds them.
        let needed = self
            .files
            .iter()
            .take(if is_in_image { usize::MAX } else { 1 });
        let unprotected = self.unprotected.filter(|_| is_in_image);
        if let Some(errno) = unprotected.filter(|_| geteuid().is_root()) {
            return Err(errno);
        }
        let starter = self.starter.filter(|_| !is_in_image);
        let starter = starter.and_then(|it| self.loaded_starter.get_or_init(|| it.load()).as_ref());
        let mut wrapper = TaskWrapper {
            is_in_image,
            starter: starter.map(LoadedStarter::try_clone).transpose()?,
            starter_input: None,
            files: Vec::new(),
            exposed: Vec::new(),
        };
        for file in needed {
            let stat = fstat(file)?;
            let is_writable = stat.st_uid == geteuid().as_raw() || stat.st_mode & 0o022 != 0;
            if unprotected.is_some() && is_writable {
                wrapper.exposed.push(wrapper.files.len());
            }
            wrapper.files.push(dup_above(file.as_fd(), 10)?);
        }
        Ok(wrapper)
    }
}

fn read_only(mount: OwnedFd) -> Result<OwnedFd, Errno> {
    restrict(mount.as_fd(), MountRestriction::ReadOnly).map(|()| mount)
}

/// The paths of the loader and then of the libraries in this process.
#[expect(unsafe_code, reason = "dl_iterate_phdr has no safe wrapper")]
fn shared_objects() -> Vec<CString> {
    type LoadedObjects = Vec<(u64, CString)>;
    extern "C" fn add(info: *mut libc::dl_phdr_info, _: usize, objects: *mut c_void) -> c_int {
        // SAFETY: the C library passes a valid entry, and `objects` is the vector below.
        let (info, objects) = unsafe { (&*info, &mut *objects.cast::<LoadedObjects>()) };
        if !info.dlpi_name.is_null() {
            // SAFETY: the name is a C string that outlives this call.
            let name = unsafe { CStr::from_ptr(info.dlpi_name) };
            objects.push((info.dlpi_addr, name.to_owned()));
        }
        0
    }
    // SAFETY: the call has no memory arguments.
    let loader = unsafe { libc::getauxval(libc::AT_BASE) };
    let mut objects = LoadedObjects::new();
    if loader != 0 {
        // SAFETY: `add` uses the pointer only during the call.
        unsafe { libc::dl_iterate_phdr(Some(add), (&raw mut objects).cast()) };
    }
    // The executable and the vDSO have no path.
    objects.retain(|(_, name)| name.as_bytes().contains(&b'/'));
    objects.sort_by_key(|(address, _)| *address != loader);
    objects.into_iter().map(|(_, name)| name).collect()
}

/// The descriptors through which one task's wrapper is executed, in the order of [`OwnProgram`].
#[derive(Debug)]
pub(in super::super) struct TaskWrapper {
    files: Vec<OwnedFd>,
    /// The indices of those that the task of a rootless agent could write to.
    exposed: Vec<usize>,
    is_in_image: bool,
    starter: Option<LoadedStarter>,
    /// Set if the starter runs first.
    starter_input: Option<OwnedFd>,
}

impl TaskWrapper {
    /// Lets the starter run first, if it can handle this task.
    pub(in super::super) fn try_starter(&mut self, arguments: &[String], variables: &[String]) {
        self.starter_input = (self.starter.as_ref()).and_then(|it| it.input(arguments, variables));
    }

    /// What an init keeps for its next container. None of the host's files stays open in an image.
    pub(super) fn for_reuse(mut self) -> Option<Self> {
        self.starter_input = None;
        (!self.is_in_image).then_some(self)
    }

    /// The arguments that precede the program's own.
    pub(in super::super) fn command(&self) -> Vec<String> {
        let program = match &self.files[..] {
            [program, _loader, ..] => Some(proc_fd_path(program)),
            _ => None,
        };
        ["allot".to_owned()].into_iter().chain(program).collect()
    }

    /// The task's `NAME=value` list, changed so that it cannot affect the loader.
    /// [`restore_wrapped_task`] reverses that.
    pub(in super::super) fn environment(&self, task_variables: &[String]) -> Vec<String> {
        let hide = |variable: &String| match variable.starts_with("LD_")
            || variable.starts_with(WRAPPED)
        {
            true => format!("{WRAPPED}{variable}"),
            false => variable.clone(),
        };
        // Libraries that are already loaded satisfy the program's needs, so none is searched for.
        let libraries: Vec<String> = self.files.iter().skip(2).map(proc_fd_path).collect();
        let wrapper_variables: [String; N_OWN_VARIABLES] = [
            format!("{WRAPPED}="),
            format!("LD_PRELOAD={}", libraries.join(":")),
        ];
        let hidden = task_variables.iter().map(hide);
        wrapper_variables.into_iter().chain(hidden).collect()
    }

    pub(super) fn descriptors(&self) -> impl Iterator<Item = RawFd> {
        let starter = self.starter.iter().map(|starter| &starter.file);
        let files = self.files.iter().chain(starter).chain(&self.starter_input);
        files.map(AsRawFd::as_raw_fd)
    }

    /// Moves the exposed files to read-only mounts, once a rootless init has its user namespace.
    /// `clone_mount` clones a file's mount there.
    pub(in super::super) fn protect(
        &self,
        clone_mount: impl Fn(&OwnedFd) -> Result<OwnedFd, Errno>,
    ) -> Result<(), Errno> {
        for file in self
            .exposed
            .iter()
            .filter_map(|index| self.files.get(*index))
        {
            match clone_mount(file) {
                Ok(mount) => move_fd_to(read_only(mount)?, file.as_raw_fd())?,
                // An upgrade has replaced it: nothing will start from it again, and the kernel
                // rejects writes to a program that runs.
                Err(_) if fstat(file)?.st_nlink == 0 => {}
                Err(errno) => return Err(errno),
            }
        }
        Ok(())
    }

    /// Executes it; returns with `errno` set if that fails. Allocates nothing.
    ///
    /// # Safety
    /// `argv` and `env` are null-terminated arrays of C strings, and `env` is the result of
    /// [`Self::environment`].
    #[expect(
        unsafe_code,
        reason = "execveat has no safe wrapper that allocates nothing"
    )]
    pub(super) unsafe fn execute(&self, argv: *const *const c_char, env: *const *const c_char) {
        let executed = match &self.files[..] {
            [] => return Errno::EBADF.set(),
            [program] => program,
            [program, loader, libraries @ ..] => {
                let inherit = |file| fcntl(file, FcntlArg::F_SETFD(FdFlag::empty())).is_ok();
                if !libraries.iter().chain([program]).all(inherit) {
                    return;
                }
                loader
            }
        };
        if let Some((starter, input)) = self.starter.as_ref().zip(self.starter_input.as_ref()) {
            // SAFETY: the array is that long, and the wrapper's descriptors have higher numbers.
            unsafe { starter.execute([executed, input], env.add(N_OWN_VARIABLES)) };
        }
        let (fd, flags) = (executed.as_raw_fd(), libc::AT_EMPTY_PATH);
        // SAFETY: the path is a static string, and the caller guarantees that the arrays are valid.
        unsafe { libc::syscall(libc::SYS_execveat, fd, c"".as_ptr(), argv, env, flags) };
    }
}

fn proc_fd_path(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// If this process is a task's wrapper (`CommandInfo.wrapper`), restores the task's environment
/// and closes the descriptors that it was loaded from. Otherwise it does nothing.
///
/// Must be the first call in `main`, before any thread is started or file opened.
#[expect(
    unsafe_code,
    reason = "the environment can be changed only without threads"
)]
pub fn restore_wrapped_task() {
    if env::var_os(WRAPPED).is_none() {
        return;
    }
    close_from(3);
    // The kernel has named it after the loader or a descriptor.
    let _ = prctl::set_name(c"allot");
    let hidden = env::vars_os().filter(|(name, _)| name.as_bytes().starts_with(WRAPPED.as_bytes()));
    let hidden: Vec<_> = hidden.collect();
    // SAFETY: the process has one thread.
    unsafe {
        env::remove_var("LD_PRELOAD");
        for (name, _) in &hidden {
            env::remove_var(name);
        }
        for (name, value) in &hidden {
            if let Some(name @ [_, ..]) = name.as_bytes().strip_prefix(WRAPPED.as_bytes()) {
                env::set_var(OsStr::from_bytes(name), value);
            }
        }
    }
}
