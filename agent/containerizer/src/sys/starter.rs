//! A small program that runs in place of a task's wrapper, and executes the wrapper on demand.

use std::ffi::{CStr, c_char};
use std::fs::File;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;

use nix::errno::Errno;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};

use super::dup_above;

const NAME: &CStr = c"allot-starter";

/// Gets a wrapper's arguments and its task's `NAME=value` list. Returns the starter's input, or
/// `None` if the wrapper must run at once.
///
/// It runs with the agent's privileges, so it must not touch the task's files.
pub type StarterInput = fn(&[String], &[String]) -> Option<Vec<u8>>;

/// A program that starts faster than this one. It runs as the task, with this program as
/// descriptor 3 and its input as descriptor 4. Tasks with an image do not use it.
#[derive(Debug, Clone, Copy)]
pub struct WrapperStarter {
    executable: &'static [u8],
    input: StarterInput,
}

impl WrapperStarter {
    /// `executable` is the content of an executable file.
    pub const fn new(executable: &'static [u8], input: StarterInput) -> Self {
        Self { executable, input }
    }

    /// `None` if the host forbids programs in memory.
    pub(super) fn load(self) -> Option<LoadedStarter> {
        let file = |flags| sealed_file(self.executable, flags);
        Some(LoadedStarter {
            // Kernels before 6.3 reject the flag, and do not need it.
            file: file(MemfdFlags::EXEC).or_else(|| file(MemfdFlags::empty()))?,
            input: self.input,
        })
    }
}

/// A file in memory. The tasks of all users can open the starter's, so nobody may change it.
fn sealed_file(content: &[u8], flags: MemfdFlags) -> Option<OwnedFd> {
    let flags = flags | MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let file = File::from(memfd_create(NAME, flags).ok()?);
    file.write_all_at(content, 0).ok()?;
    let seals = SealFlags::WRITE | SealFlags::GROW | SealFlags::SHRINK | SealFlags::SEAL;
    fcntl_add_seals(&file, seals).ok()?;
    dup_above(file.as_fd(), 10).ok()
}

#[derive(Debug)]
pub(super) struct LoadedStarter {
    pub(super) file: OwnedFd,
    input: StarterInput,
}

impl LoadedStarter {
    pub(super) fn try_clone(&self) -> Result<Self, Errno> {
        let file = dup_above(self.file.as_fd(), 10)?;
        Ok(Self { file, ..*self })
    }

    /// The input for one task.
    pub(super) fn input(&self, arguments: &[String], variables: &[String]) -> Option<OwnedFd> {
        // A bug that a task triggers must end that task, and not the launcher.
        let input = std::panic::catch_unwind(|| (self.input)(arguments, variables));
        sealed_file(&input.ok()??, MemfdFlags::empty())
    }

    /// Executes it, and returns if that fails. Allocates nothing.
    ///
    /// # Safety
    /// `env` is a null-terminated array of C strings, and descriptors 3 and 4 are not needed.
    #[expect(
        unsafe_code,
        reason = "execveat has no safe wrapper that allocates nothing"
    )]
    pub(super) unsafe fn execute(&self, passed: [&OwnedFd; 2], env: *const *const c_char) {
        let argv = [NAME.as_ptr(), std::ptr::null()];
        let (fd, flags) = (self.file.as_raw_fd(), libc::AT_EMPTY_PATH);
        // SAFETY: the strings are static, and the caller guarantees the rest.
        unsafe {
            if (passed.iter().zip(3..)).all(|(file, to)| libc::dup2(file.as_raw_fd(), to) == to) {
                libc::syscall(
                    libc::SYS_execveat,
                    fd,
                    c"".as_ptr(),
                    argv.as_ptr(),
                    env,
                    flags,
                );
            }
        }
    }
}
