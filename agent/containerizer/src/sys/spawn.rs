//! Starts a task: clone, a few system calls in the child, exec.

use std::cell::Cell;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::unistd::{Pid, chdir, fchdir};

use super::exit_now;
use super::harden;
use super::harden::Hardening;
use super::startup::{self, ChildMemory, StartupSteps};
use super::wrapper::TaskWrapper;

/// At which step the start of a task failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
pub(in super::super) enum SpawnStage {
    Cgroup = 1,
    Session,
    Directory,
    Output,
    Limits,
    Credentials,
    Exec,
    Clone,
    Mount,
    Journal,
    Volume,
    Sys,
    Capabilities,
    Seccomp,
    Enter,
    Root,
    Network,
    WorkingDir,
    UserNamespace,
    Sandbox,
    Logs,
    Devices,
    Populate,
    Sysctl,
    Hook,
    ImageDirectory,
    Wrapper,
}

impl SpawnStage {
    /// The stage of this number.
    pub(in super::super) fn from_number(number: i32) -> Option<Self> {
        [
            Self::Cgroup,
            Self::Session,
            Self::Directory,
            Self::Output,
            Self::Limits,
            Self::Credentials,
            Self::Exec,
            Self::Clone,
            Self::Mount,
            Self::Journal,
            Self::Volume,
            Self::Sys,
            Self::Capabilities,
            Self::Seccomp,
            Self::Enter,
            Self::Root,
            Self::Network,
            Self::WorkingDir,
            Self::UserNamespace,
            Self::Sandbox,
            Self::Logs,
            Self::Devices,
            Self::Populate,
            Self::Sysctl,
            Self::Hook,
            Self::ImageDirectory,
            Self::Wrapper,
        ]
        .into_iter()
        .find(|stage| *stage as i32 == number)
    }
}

/// The user that a task runs as, by host ids.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct TaskCredentials {
    pub(in super::super) uid: u32,
    pub(in super::super) gid: u32,
    pub(in super::super) groups: Vec<u32>,
    /// Its uid and gid inside the container's user namespace, if there is one.
    pub(in super::super) inside: Option<(u32, u32)>,
}

/// A file that moves its writer into a cgroup when `0` is written to it.
#[derive(Debug)]
pub(in super::super) enum CgroupJoinHandle {
    /// Opened by the child.
    Path(CString),
    /// Opened in advance, because the child can no longer open cgroup files for writing.
    Open(OwnedFd),
}

impl CgroupJoinHandle {
    /// Its descriptor, if it is open.
    pub(in super::super) fn descriptor(&self) -> Option<c_int> {
        match self {
            Self::Path(_) => None,
            Self::Open(fd) => Some(fd.as_raw_fd()),
        }
    }
}

/// A program's standard streams.
#[derive(Debug, Clone, Copy)]
pub(in super::super) enum TaskStreams {
    /// These descriptors as stdout and stderr. Stdin is empty unless the plan names a file.
    Outputs([c_int; 2]),
    /// These descriptors as stdin, stdout and stderr.
    All([c_int; 3]),
    /// This terminal, which also becomes the controlling terminal.
    Terminal(c_int),
}

/// Everything needed to start a task, prepared before the fork so that nothing is allocated after
/// it.
#[derive(Debug)]
pub(in super::super) struct TaskPlan {
    cgroups: Vec<CgroupJoinHandle>,
    directory: CString,
    /// The working directory, if it is not the sandbox.
    working_dir: Option<CString>,
    /// Paths to try in turn, as `execvp` would.
    programs: Vec<CString>,
    argv: Vec<CString>,
    env: Vec<CString>,
    credentials: Option<TaskCredentials>,
    open_files: (u64, u64),
    /// Whether to die with the container's init. Needed if no PID namespace ensures that.
    die_with_init: bool,
    hardening: Hardening,
    /// The sandbox file to use as stdin if no other is given; `None`: empty input.
    stdin: Option<CString>,
    umask: libc::mode_t,
    /// Entered if [`TaskCredentials::inside`] is set.
    user_namespace: Option<OwnedFd>,
    /// No link is followed on the way to `directory`.
    refuses_links: bool,
    startup: Option<Box<StartupSteps>>,
    /// Executed instead of `programs`.
    wrapper: Option<TaskWrapper>,
}

/// A null-terminated array of pointers to C strings, as the kernel expects.
fn pointers<'a>(texts: impl IntoIterator<Item = &'a CString>) -> Vec<Cell<*const c_char>> {
    texts
        .into_iter()
        .map(|text| text.as_ptr())
        .chain([std::ptr::null()])
        .map(Cell::new)
        .collect()
}

impl TaskPlan {
    #[expect(clippy::too_many_arguments, reason = "one private caller, plain data")]
    pub(in super::super) fn new(
        cgroups: Vec<CgroupJoinHandle>,
        (directory, working_dir): (CString, Option<CString>),
        programs: Vec<CString>,
        argv: Vec<CString>,
        env: Vec<CString>,
        credentials: Option<TaskCredentials>,
        open_files: (u64, u64),
        die_with_init: bool,
        hardening: Hardening,
    ) -> Self {
        Self {
            cgroups,
            directory,
            working_dir,
            programs,
            argv,
            env,
            credentials,
            open_files,
            die_with_init,
            hardening,
            stdin: None,
            umask: 0o022,
            user_namespace: None,
            refuses_links: false,
            startup: None,
            wrapper: None,
        }
    }

    pub(in super::super) fn with_umask(self, umask: libc::mode_t) -> Self {
        Self { umask, ..self }
    }

    /// Sets a file of the sandbox as standard input.
    pub(in super::super) fn with_stdin(self, stdin: Option<CString>) -> Self {
        Self { stdin, ..self }
    }

    /// Sets the steps that run before the program.
    pub(in super::super) fn with_startup(self, startup: Option<Box<StartupSteps>>) -> Self {
        Self { startup, ..self }
    }

    /// Sets a wrapper, whose arguments and environment replace the task's.
    pub(in super::super) fn wrapped(
        self,
        wrapper: TaskWrapper,
        argv: Vec<CString>,
        env: Vec<CString>,
    ) -> Self {
        Self {
            wrapper: Some(wrapper),
            argv,
            env,
            ..self
        }
    }

    /// Takes its wrapper, for the next container.
    pub(in super::super) const fn take_wrapper(&mut self) -> Option<TaskWrapper> {
        self.wrapper.take()
    }

    /// Its wrapper.
    pub(in super::super) const fn wrapper(&self) -> Option<&TaskWrapper> {
        self.wrapper.as_ref()
    }

    /// Sets the container's user namespace.
    pub(in super::super) fn with_user_namespace(self, user_namespace: Option<OwnedFd>) -> Self {
        Self {
            user_namespace,
            ..self
        }
    }

    /// Takes the container's user namespace, for the next container.
    pub(in super::super) const fn take_user_namespace(&mut self) -> Option<OwnedFd> {
        self.user_namespace.take()
    }

    /// Forbids symlinks in the sandbox's path. For a sandbox inside another, whose task may have
    /// replaced it with a symlink.
    pub(in super::super) fn refusing_links(self, refuses_links: bool) -> Self {
        Self {
            refuses_links,
            ..self
        }
    }

    /// The sandbox.
    pub(in super::super) fn directory(&self) -> &CStr {
        &self.directory
    }

    /// The restrictions applied just before it runs.
    pub(in super::super) const fn hardening(&self) -> &Hardening {
        &self.hardening
    }

    /// The user and group that it runs as, if they differ from this process's.
    pub(in super::super) fn owner(&self) -> Option<(u32, u32)> {
        self.credentials.as_ref().map(|user| (user.uid, user.gid))
    }

    /// Descriptors that have to stay open until it is started.
    pub(in super::super) fn descriptors(&self) -> impl Iterator<Item = c_int> {
        let cgroups = self.cgroups.iter().filter_map(CgroupJoinHandle::descriptor);
        let wrapper = self.wrapper.iter().flat_map(TaskWrapper::descriptors);
        cgroups
            .chain(wrapper)
            .chain(self.user_namespace.iter().map(AsRawFd::as_raw_fd))
    }

    /// Closes the files that only its start needed.
    pub(in super::super) fn close_launch_fds(&mut self) {
        self.cgroups = Vec::new();
        self.wrapper = self.wrapper.take().and_then(TaskWrapper::for_reuse);
    }

    /// The paths that are tried, in order.
    #[cfg(test)]
    pub(in super::super) fn programs(&self) -> &[CString] {
        &self.programs
    }
}

/// Memory for the stack of a child between clone and exec.
#[derive(Debug)]
pub(in super::super) struct ChildStack(Vec<u8>);

impl ChildStack {
    /// Enough for a few frames of system calls.
    pub(in super::super) fn new() -> Self {
        Self(Vec::with_capacity(64 * 1024))
    }
}

/// The data that the child reads between clone and exec, and the slot for its failure.
struct SpawnContext<'a> {
    plan: &'a TaskPlan,
    streams: TaskStreams,
    argv: &'a [Cell<*const c_char>],
    /// The arguments for `/bin/sh`, for scripts without a `#!` line. Slot 1 is filled in with the
    /// program.
    shell_argv: &'a [Cell<*const c_char>],
    env: &'a [Cell<*const c_char>],
    /// A child with borrowed memory sets it to ask for its own.
    memory: Cell<ChildMemory>,
    failure: Cell<Option<(SpawnStage, i32)>>,
}

const SHELL: &CStr = c"/bin/sh";

/// Starts the task of `plan` as a child of this process; returns once it runs.
///
/// As `posix_spawn`: the child borrows this process' memory until it executes the program, which
/// costs no copying of page tables and lets it report a failure through a plain variable.
///
/// # Errors
/// The step that failed and its `errno`.
#[expect(
    unsafe_code,
    reason = "a child that shares memory until exec has no safe wrapper"
)]
pub(in super::super) fn spawn_task(
    plan: &TaskPlan,
    streams: TaskStreams,
    stack: &mut ChildStack,
) -> Result<Pid, (SpawnStage, Errno)> {
    let argv = pointers(&plan.argv);
    let env = pointers(&plan.env);
    let shell_argv: Vec<Cell<*const c_char>> = [SHELL.as_ptr(), std::ptr::null()]
        .into_iter()
        .map(Cell::new)
        .chain(argv.iter().skip(1).cloned())
        .collect();
    let context = SpawnContext {
        plan,
        streams,
        argv: &argv,
        shell_argv: &shell_argv,
        env: &env,
        memory: Cell::new(ChildMemory::Borrowed),
        failure: Cell::new(None),
    };
    // SAFETY: one past the end of the allocation, rounded down for the ABI.
    let top = unsafe { stack.0.as_mut_ptr().add(stack.0.capacity() & !15) };
    // SAFETY: CLONE_VFORK suspends this thread (the only one) until the child has executed the
    // program or exited, so the borrowed stack, `context` and everything it points to stay alive
    // and unaliased for as long as the child uses them. The child runs `child_main`, which only
    // makes async-signal-safe calls and never returns. All signals are blocked, so no handler can
    // run on the shared memory. Without CLONE_VM, the child has a copy of all this instead.
    let clone = |flags| unsafe {
        libc::clone(
            child_main,
            top.cast(),
            flags | libc::SIGCHLD,
            (&raw const context).cast_mut().cast(),
        )
    };
    let mut pid = clone(libc::CLONE_VM | libc::CLONE_VFORK);
    if context.memory.get() == ChildMemory::Copied {
        // The first child has exited and is reaped with the task's processes.
        pid = clone(0);
    }
    let pid = Errno::result(pid).map_err(|errno| (SpawnStage::Clone, errno))?;
    match context.failure.get() {
        None => Ok(Pid::from_raw(pid)),
        Some((stage, errno)) => Err((stage, Errno::from_raw(errno))),
    }
}

extern "C" fn child_main(context: *mut c_void) -> c_int {
    #[expect(unsafe_code, reason = "clone passes its argument as a bare pointer")]
    // SAFETY: `spawn_task` passes a pointer to a live `SpawnContext` and is suspended meanwhile.
    let context: &SpawnContext<'_> = unsafe { &*context.cast::<SpawnContext<'_>>() };
    let stage = become_task(context);
    context.failure.set(Some((stage, Errno::last_raw())));
    exit_now(127)
}

/// Turns this process into the task; returns only the step that failed, with `errno` set.
#[expect(
    unsafe_code,
    reason = "between clone and exec only bare system calls are safe"
)]
fn become_task(context: &SpawnContext<'_>) -> SpawnStage {
    let plan = context.plan;
    // SAFETY (all blocks of this function): the pointers are to NUL-terminated strings and
    // null-terminated arrays of `plan` and `context`, alive until exec; the calls are
    // async-signal-safe and act on this process alone, because descriptors, directory, signal
    // handlers, credentials and limits are not shared with the parent (no CLONE_FILES, CLONE_FS,
    // CLONE_SIGHAND, CLONE_THREAD). The credential calls are made bare because the C library's
    // wrappers walk a list of threads.
    for handle in &plan.cgroups {
        // `tasks` (v1) takes one thread and so spares the kernel a lock over all processes; this
        // child is one thread.
        let moved = unsafe {
            let fd = match handle {
                CgroupJoinHandle::Path(path) => {
                    libc::open(path.as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC)
                }
                CgroupJoinHandle::Open(fd) => fd.as_raw_fd(),
            };
            // Those that were open already are closed on exec.
            fd >= 0
                && libc::write(fd, c"0".as_ptr().cast(), 1) == 1
                && (matches!(handle, CgroupJoinHandle::Open(_)) || libc::close(fd) == 0)
        };
        if !moved {
            return SpawnStage::Cgroup;
        }
    }
    let hardening = &plan.hardening;
    if let Some(value) = &hardening.oom_score_adj {
        // An agent in another container may be unable to lower it, and the task works without.
        let _ = harden::set_oom_score_adj(value);
    }
    if hardening.cgroup_namespace
        && !plan.cgroups.is_empty()
        && unsafe { libc::unshare(libc::CLONE_NEWCGROUP) } != 0
    {
        return SpawnStage::Cgroup;
    }
    // This must follow joining the cgroups, which happens through `/sys`.
    if hardening.sys_read_only && harden::make_sys_read_only().is_err() {
        return SpawnStage::Sys;
    }
    if unsafe { libc::setsid() } < 0 {
        return SpawnStage::Session;
    }
    let is_id_mapped = plan
        .credentials
        .as_ref()
        .is_some_and(|user| user.inside.is_some());
    // As root, because the user may have no permission for the directories above the sandbox.
    if !is_id_mapped && !enter_sandbox(plan) {
        return SpawnStage::Directory;
    }
    if let Some(user) = &plan.credentials {
        // Its input may be a volume, so it is opened as the user.
        if super::act_as(user.uid, user.gid, &user.groups).is_err() {
            return SpawnStage::Credentials;
        }
    }
    if is_id_mapped && !enter_sandbox(plan) {
        return SpawnStage::Directory;
    }
    unsafe { libc::umask(plan.umask) };
    if !redirect_input(context) || !redirect_outputs(context) {
        return SpawnStage::Output;
    }
    let enter_working_dir = || {
        let directory = plan.working_dir.as_ref();
        directory.is_none_or(|directory| unsafe { libc::chdir(directory.as_ptr()) } == 0)
    };
    let is_in_working_dir = enter_working_dir();
    let limit = libc::rlimit {
        rlim_cur: plan.open_files.0,
        rlim_max: plan.open_files.1,
    };
    if unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) } != 0 {
        return SpawnStage::Limits;
    }
    for (kind, soft, hard) in &hardening.rlimits {
        if harden::set_rlimit(*kind, *soft, *hard).is_err() {
            return SpawnStage::Limits;
        }
    }
    let mut ids = None;
    if let Some(user) = &plan.credentials {
        if user.inside.is_some() {
            let namespace = plan.user_namespace.as_ref().map_or(-1, AsRawFd::as_raw_fd);
            // The kernel drops capabilities only when the namespace's own root changes its uid.
            let entered = unsafe {
                libc::setns(namespace, libc::CLONE_NEWUSER) == 0
                    && libc::syscall(libc::SYS_setresgid, 0, 0, 0) == 0
                    && libc::syscall(libc::SYS_setresuid, 0, 0, 0) == 0
            };
            if !entered {
                return SpawnStage::UserNamespace;
            }
        }
        ids = user.inside.or(Some((user.uid, user.gid)));
    }
    if !is_in_working_dir {
        // As in Docker, it is enough that the container's root can enter it.
        unsafe { libc::syscall(libc::SYS_setfsuid, 0) };
        if !enter_working_dir() {
            return SpawnStage::WorkingDir;
        }
    }
    let install_filter = || hardening.seccomp.as_deref().map(harden::install_filter);
    // Without `no_new_privs`, only a process that still has CAP_SYS_ADMIN may install a filter.
    if !hardening.no_new_privs && matches!(install_filter(), Some(Err(_))) {
        return SpawnStage::Seccomp;
    }
    let bounded = hardening
        .capabilities
        .as_ref()
        .map_or(Ok(()), |c| c.apply_bounding_set());
    if bounded.is_err() {
        return SpawnStage::Capabilities;
    }
    if let Some((uid, gid)) = ids {
        let switched = unsafe {
            libc::syscall(libc::SYS_setresgid, gid, gid, gid) == 0
                && libc::syscall(libc::SYS_setresuid, uid, uid, uid) == 0
        };
        if !switched {
            return SpawnStage::Credentials;
        }
    }
    let is_root = ids.is_none_or(|(uid, _)| uid == 0);
    let sets_applied = hardening
        .capabilities
        .as_ref()
        .map_or(Ok(()), |c| c.apply_sets(is_root));
    if sets_applied.is_err() {
        return SpawnStage::Capabilities;
    }
    if plan.die_with_init {
        // After the credentials, whose change clears it.
        unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
    }
    unsafe {
        // No descriptor of the agent's reaches the task (runc's CVE-2024-21626).
        libc::syscall(
            libc::SYS_close_range,
            3,
            c_int::MAX,
            libc::CLOSE_RANGE_CLOEXEC,
        );
        // The launcher has reset every signal to its default action, once for all tasks.
        let mut none: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut none);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut());
    }
    if hardening.no_new_privs
        && (harden::forbid_new_privileges().is_err() || matches!(install_filter(), Some(Err(_))))
    {
        return SpawnStage::Seccomp;
    }
    if let Some(wrapper) = &plan.wrapper {
        unsafe { wrapper.execute(context.argv.as_ptr().cast(), context.env.as_ptr().cast()) };
        return match Errno::last() {
            Errno::E2BIG => SpawnStage::Exec,
            _ => SpawnStage::Wrapper,
        };
    }
    if let Some(startup) = &plan.startup {
        start_up(context, startup);
    }
    execute(context, &plan.programs);
    SpawnStage::Exec
}

/// Performs the task's own steps and executes its program. A failure is the task's exit.
fn start_up(context: &SpawnContext<'_>, startup: &StartupSteps) -> ! {
    let Some(completed) = startup.perform(context.memory.get()) else {
        context.memory.set(ChildMemory::Copied);
        exit_now(0)
    };
    let replace = |list: &[Cell<_>], index: usize, text: &CString| {
        if let Some(slot) = list.get(index) {
            slot.set(text.as_ptr());
        }
    };
    if let Some((index, variable)) = completed.variable {
        replace(context.env, *index, variable);
    }
    match completed.local_program {
        Some(program) => {
            replace(context.argv, 0, program);
            execute(context, std::slice::from_ref(program));
        }
        None => execute(context, &context.plan.programs),
    }
    completed.fail_to_execute(Errno::last())
}

/// Makes the sandbox the current directory; false with `errno` set when that fails.
fn enter_sandbox(plan: &TaskPlan) -> bool {
    if !plan.refuses_links {
        return chdir(plan.directory.as_c_str()).is_ok();
    }
    let open_how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
    openat2(AT_FDCWD, plan.directory.as_c_str(), open_how)
        .and_then(fchdir)
        .is_ok()
}

/// Redirects stdin. Returns false with `errno` set on failure.
#[expect(
    unsafe_code,
    reason = "between clone and exec only bare system calls are safe"
)]
fn redirect_input(context: &SpawnContext<'_>) -> bool {
    // SAFETY (all blocks of this function): as in `become_task`.
    match context.streams {
        TaskStreams::Outputs(_) => unsafe {
            // Do not follow a symlink, which could lead to a file that the task may not read, and
            // do not block on a pipe.
            let (path, flags) = match &context.plan.stdin {
                Some(name) => (name.as_ptr(), libc::O_NOFOLLOW | libc::O_NONBLOCK),
                None => (c"/dev/null".as_ptr(), 0),
            };
            let input = libc::open(path, libc::O_RDONLY | libc::O_CLOEXEC | flags);
            input >= 0 && libc::dup2(input, 0) >= 0
        },
        TaskStreams::All([input, ..]) => unsafe { libc::dup2(input, 0) >= 0 },
        // This process leads a session of its own by now.
        TaskStreams::Terminal(terminal) => unsafe {
            libc::dup2(terminal, 0) >= 0 && libc::ioctl(0, libc::TIOCSCTTY, 0) == 0
        },
    }
}

/// Redirects stdout and stderr. Returns false with `errno` set on failure.
#[expect(
    unsafe_code,
    reason = "between clone and exec only bare system calls are safe"
)]
fn redirect_outputs(context: &SpawnContext<'_>) -> bool {
    let (out, err) = match context.streams {
        TaskStreams::Outputs([out, err]) | TaskStreams::All([_, out, err]) => (out, err),
        TaskStreams::Terminal(terminal) => (terminal, terminal),
    };
    // SAFETY: as in `become_task`.
    unsafe { libc::dup2(out, 1) >= 0 && libc::dup2(err, 2) >= 0 }
}

/// Tries every program in turn as `execvp` does; returns with `errno` set when none could run.
#[expect(
    unsafe_code,
    reason = "execve has no safe wrapper that allocates nothing"
)]
fn execute(context: &SpawnContext<'_>, programs: &[CString]) {
    let mut errno = libc::ENOENT;
    let is_only_candidate = programs.len() == 1;
    for program in programs {
        // SAFETY: as in `become_task`. An execve that finds nothing costs a new address space.
        if !is_only_candidate && unsafe { libc::access(program.as_ptr(), libc::F_OK) } != 0 {
            if Errno::last_raw() == libc::EACCES {
                errno = libc::EACCES;
            }
            continue;
        }
        // SAFETY: as in `become_task`; `Cell<T>` has the layout of `T`.
        unsafe {
            libc::execve(
                program.as_ptr(),
                context.argv.as_ptr().cast(),
                context.env.as_ptr().cast(),
            )
        };
        match Errno::last_raw() {
            libc::ENOENT | libc::ENOTDIR => {}
            // Found but not permitted. A later directory may have another; otherwise this is the
            // error.
            libc::EACCES => errno = libc::EACCES,
            libc::ENOEXEC if context.plan.startup.is_some() && startup::is_binary(program) => {
                return Errno::ENOEXEC.set();
            }
            libc::ENOEXEC => {
                if let Some(slot) = context.shell_argv.get(1) {
                    slot.set(program.as_ptr());
                }
                // SAFETY: as above.
                unsafe {
                    libc::execve(
                        SHELL.as_ptr(),
                        context.shell_argv.as_ptr().cast(),
                        context.env.as_ptr().cast(),
                    )
                };
                return;
            }
            _ => return,
        }
    }
    Errno::set_raw(errno);
}
