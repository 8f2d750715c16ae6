//! The lower bound on task launch time: the kernel's cost for a process with its own namespaces and
//! cgroups. Benchmarks compare the agent with it in the same run.

use std::ffi::CString;
use std::fs;
use std::io;
use std::path::PathBuf;

use nix::errno::Errno;
use nix::sched::{CloneFlags, clone};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{execv, getpid};

/// The cgroup settings of one container, by controller (cgroups v1).
const SETTINGS: [(&str, &str, &str); 3] = [
    ("cpu", "cpu.shares", "102"),
    ("memory", "memory.limit_in_bytes", "67108864"),
    ("pids", "pids.max", "4096"),
];

/// The namespaces that a container gets with the default isolators.
const NAMESPACES: CloneFlags = CloneFlags::CLONE_NEWPID
    .union(CloneFlags::CLONE_NEWNS)
    .union(CloneFlags::CLONE_NEWIPC)
    .union(CloneFlags::CLONE_NEWUTS);

/// Starts and reaps `/bin/true` `times` times in sequence, each in new PID, mount, IPC and UTS
/// namespaces and in its own cpu, memory and pids cgroups.
///
/// There is no sandbox, output file, init or mount. The calling process must do nothing else. Needs
/// root and cgroups v1.
///
/// # Errors
/// The first operation that fails.
#[expect(
    unsafe_code,
    reason = "only `clone` creates a process in a new pid namespace"
)]
pub(crate) fn run_floor(times: usize) -> io::Result<()> {
    let program = CString::from(c"/bin/true");
    let mut stack = vec![0; 64 << 10];
    for _ in 0..times {
        let groups: Vec<PathBuf> = SETTINGS
            .iter()
            .map(|(controller, ..)| {
                format!("/sys/fs/cgroup/{controller}/allotment-floor-{}", getpid()).into()
            })
            .collect();
        for (group, (_, file, value)) in groups.iter().zip(SETTINGS) {
            fs::create_dir(group)?;
            fs::write(group.join(file), value)?;
        }
        let tasks_files: Vec<PathBuf> = groups.iter().map(|group| group.join("tasks")).collect();
        let child = Box::new(|| {
            if tasks_files
                .iter()
                .all(|tasks_file| fs::write(tasks_file, "0").is_ok())
            {
                let _ = execv(&program, std::slice::from_ref(&program));
            }
            1
        });
        // SAFETY: this process has one thread, and the child gets a copy of its memory, in which
        // `stack` is large enough for the calls above.
        let pid = unsafe { clone(child, &mut stack, NAMESPACES, Some(Signal::SIGCHLD as i32)) }?;
        let status = waitpid(pid, None)?;
        if status != WaitStatus::Exited(pid, 0) {
            return Err(io::Error::other(format!(
                "a trial process exited with {status:?}"
            )));
        }
        for group in groups {
            // The cgroup stays busy briefly after its last process exits.
            while let Err(error) = fs::remove_dir(&group) {
                if error.raw_os_error() != Some(Errno::EBUSY as i32) {
                    return Err(error);
                }
                std::thread::yield_now();
            }
        }
    }
    Ok(())
}
