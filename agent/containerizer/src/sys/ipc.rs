//! Detects whether anything was created in this process's IPC namespace.

use std::ffi::c_int;
use std::os::fd::OwnedFd;

use rustix::fs::fstat;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

const MSG_INFO: c_int = 12;
const SHM_INFO: c_int = 14;
const SEM_INFO: c_int = 19;

/// Watches an IPC namespace that started empty.
#[derive(Debug)]
pub(in super::super) struct IpcWatch {
    /// The directory of its POSIX message queues, whose size grows with each queue.
    queues: OwnedFd,
    empty: QueueDirectory,
}

/// The size, mode, owner and group of the directory of message queues.
type QueueDirectory = (i64, u32, u32, u32);

impl IpcWatch {
    /// Starts watching. `None` if the kernel has no message queues, or a filter forbids mounts.
    pub(in super::super) fn new() -> Option<Self> {
        let context = fsopen("mqueue", FsOpenFlags::FSOPEN_CLOEXEC).ok()?;
        fsconfig_create(&context).ok()?;
        let read_only = MountAttrFlags::MOUNT_ATTR_RDONLY;
        let queues = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, read_only).ok()?;
        let empty = describe(&queues)?;
        Some(Self { queues, empty })
    }

    /// Whether the namespace has no message queue, semaphore or shared memory segment.
    pub(in super::super) fn is_empty(&self) -> bool {
        describe(&self.queues) == Some(self.empty) && count_system_v_objects() == Some(0)
    }
}

fn describe(queues: &OwnedFd) -> Option<QueueDirectory> {
    let stat = fstat(queues).ok()?;
    Some((stat.st_size, stat.st_mode, stat.st_uid, stat.st_gid))
}

#[expect(unsafe_code, reason = "the *ctl calls have no safe wrappers")]
fn count_system_v_objects() -> Option<c_int> {
    let [mut shm, mut msg, mut sem]: [[c_int; 16]; 3] = Default::default();
    // SAFETY: each buffer is larger than the `shm_info`, `msginfo` or `seminfo` that the kernel
    // writes into it.
    let results = unsafe {
        [
            libc::syscall(libc::SYS_shmctl, 0, SHM_INFO, shm.as_mut_ptr()),
            libc::syscall(libc::SYS_msgctl, 0, MSG_INFO, msg.as_mut_ptr()),
            libc::syscall(libc::SYS_semctl, 0, 0, SEM_INFO, sem.as_mut_ptr()),
        ]
    };
    // The fields `used_ids`, `msgpool` and `semusz`.
    let n_objects = shm[0] + msg[0] + sem[7];
    results.iter().all(|n| *n >= 0).then_some(n_objects)
}
