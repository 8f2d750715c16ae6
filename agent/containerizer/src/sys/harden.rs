//! The restrictions applied to a task just before its program runs: capabilities, `no_new_privs`
//! and seccomp. Called between clone and exec, so it uses raw system calls and does not allocate.

use std::ffi::c_ulong;
use std::rc::Rc;

use nix::errno::Errno;

use super::mounts::{MountAttr, MountRestriction};

/// One instruction of a system call filter, as the kernel's `struct sock_filter`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) struct BpfInstruction {
    pub(in super::super) code: u16,
    pub(in super::super) jt: u8,
    pub(in super::super) jf: u8,
    pub(in super::super) k: u32,
}

/// The restrictions for one task.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in super::super) struct Hardening {
    /// Whether `/sys`, and especially its cgroups, is read-only.
    pub(in super::super) sys_read_only: bool,
    /// It sees its own cgroups as the roots of their hierarchies.
    pub(in super::super) cgroup_namespace: bool,
    /// Kind, soft and hard limit, as `setrlimit` takes them.
    pub(in super::super) rlimits: Vec<(RlimitKind, u64, u64)>,
    pub(in super::super) capabilities: Option<TaskCapabilities>,
    pub(in super::super) no_new_privs: bool,
    /// The text for `/proc/self/oom_score_adj`.
    pub(in super::super) oom_score_adj: Option<String>,
    pub(in super::super) seccomp: Option<Rc<[BpfInstruction]>>,
}

impl Hardening {
    /// Whether the task can never gain `CAP_SYS_ADMIN`, which changing mounts requires.
    pub(in super::super) fn denies_sys_admin(&self) -> bool {
        const SYS_ADMIN: u64 = 1 << 21;
        self.capabilities
            .is_some_and(|capabilities| capabilities.bounding & SYS_ADMIN == 0)
    }
}

/// The capabilities of a task, one bit each by their Linux numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) struct TaskCapabilities {
    /// The capabilities that it may ever gain.
    pub(in super::super) bounding: u64,
    /// Its initial capabilities.
    pub(in super::super) effective: u64,
    /// Whether it keeps them across exec although it is not root, or although root would get all
    /// of `bounding`.
    pub(in super::super) ambient: bool,
    /// The highest capability of this kernel.
    pub(in super::super) last: u32,
    /// The current bounding set of this process.
    pub(in super::super) inherited: u64,
}

/// `struct __user_cap_header_struct` with version 3.
#[repr(C)]
struct CapHeader {
    version: u32,
    pid: i32,
}

/// `struct __user_cap_data_struct`.
#[repr(C)]
#[derive(Clone, Copy)]
struct CapData {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

const CAP_VERSION_3: u32 = 0x2008_0522;
/// Root gets no capabilities by being root.
const SECBIT_NOROOT: c_ulong = 1;

#[expect(unsafe_code, reason = "prctl has no safe wrapper for these")]
pub(super) fn prctl(option: libc::c_int, a: c_ulong, b: c_ulong) -> Result<(), Errno> {
    // SAFETY: none of the options used here takes a pointer.
    Errno::result(unsafe { libc::prctl(option, a, b, 0 as c_ulong, 0 as c_ulong) }).map(drop)
}

/// Makes `/sys` and everything below it read-only in this mount namespace.
#[expect(unsafe_code, reason = "mount_setattr has no safe wrapper")]
pub(in super::super) fn make_sys_read_only() -> Result<(), Errno> {
    static ATTR: MountAttr = MountAttr::new(MountRestriction::ReadOnly);
    // SAFETY: the path and the attributes are constants; the size is the true one.
    Errno::result(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            libc::AT_FDCWD,
            c"/sys".as_ptr(),
            libc::AT_RECURSIVE,
            &raw const ATTR,
            size_of::<MountAttr>(),
        )
    })
    .map(drop)
}

/// The C library's type for an rlimit resource.
#[cfg(target_env = "gnu")]
pub(in super::super) type RlimitKind = libc::__rlimit_resource_t;
/// The C library's type for an rlimit resource.
#[cfg(not(target_env = "gnu"))]
pub(in super::super) type RlimitKind = libc::c_int;

/// Sets one POSIX limit of this process.
#[expect(unsafe_code, reason = "the kind is a bare number")]
pub(super) fn set_rlimit(kind: RlimitKind, soft: u64, hard: u64) -> Result<(), Errno> {
    let limit = libc::rlimit {
        rlim_cur: soft,
        rlim_max: hard,
    };
    // SAFETY: the pointer is to a live local that the kernel only reads.
    Errno::result(unsafe { libc::setrlimit(kind, &raw const limit) }).map(drop)
}

impl TaskCapabilities {
    /// Reduces the bounding set and arranges to keep the ambient capabilities. Call it before
    /// changing the user.
    pub(in super::super) fn apply_bounding_set(&self) -> Result<(), Errno> {
        if self.ambient {
            prctl(libc::PR_SET_SECUREBITS, SECBIT_NOROOT, 0)?;
            prctl(libc::PR_SET_KEEPCAPS, 1, 0)?;
        }
        for capability in 0..=self.last {
            if self.inherited & !self.bounding & (1 << capability) != 0 {
                prctl(libc::PR_CAPBSET_DROP, c_ulong::from(capability), 0)?;
            }
        }
        Ok(())
    }

    /// Sets the capability sets. Call it after changing the user: a non-root user has lost all
    /// capabilities by then unless they were kept.
    #[expect(unsafe_code, reason = "capset has no safe wrapper")]
    pub(super) fn apply_sets(&self, is_root: bool) -> Result<(), Errno> {
        if !is_root && !self.ambient {
            return Ok(());
        }
        let header = CapHeader {
            version: CAP_VERSION_3,
            pid: 0,
        };
        let cap_data = |shift: u32| {
            let bits = u32::try_from(self.effective >> shift & 0xffff_ffff).unwrap_or(0);
            CapData {
                effective: bits,
                permitted: bits,
                inheritable: if self.ambient { bits } else { 0 },
            }
        };
        let data = [cap_data(0), cap_data(32)];
        // SAFETY: version 3 takes two data structs; both pointers are to live locals.
        Errno::result(unsafe {
            libc::syscall(libc::SYS_capset, &raw const header, data.as_ptr())
        })?;
        if self.ambient {
            for capability in 0..=self.last {
                if self.effective & (1 << capability) != 0 {
                    let raise = libc::PR_CAP_AMBIENT_RAISE as c_ulong;
                    prctl(libc::PR_CAP_AMBIENT, raise, c_ulong::from(capability))?;
                }
            }
        }
        Ok(())
    }
}

/// Sets this process's priority for the OOM killer. Lowering it needs `CAP_SYS_RESOURCE`.
pub(super) fn set_oom_score_adj(value: &str) -> Result<(), Errno> {
    use nix::fcntl::{OFlag, open};
    let flags = OFlag::O_WRONLY | OFlag::O_CLOEXEC;
    let file = open(
        c"/proc/self/oom_score_adj",
        flags,
        nix::sys::stat::Mode::empty(),
    )?;
    nix::unistd::write(file, value.as_bytes()).map(drop)
}

/// Sets `no_new_privs`, so that executing a program cannot grant this process more privileges.
pub(super) fn forbid_new_privileges() -> Result<(), Errno> {
    prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0)
}

/// Installs a system call filter permanently; needs `CAP_SYS_ADMIN` or [`forbid_new_privileges`].
#[expect(unsafe_code, reason = "seccomp has no safe wrapper")]
pub(in super::super) fn install_filter(filter: &[BpfInstruction]) -> Result<(), Errno> {
    let program = libc::sock_fprog {
        len: libc::c_ushort::try_from(filter.len()).map_err(|_| Errno::EINVAL)?,
        filter: filter.as_ptr().cast_mut().cast(),
    };
    // SAFETY: the program points to `filter`, whose layout is that of `sock_filter`; the kernel
    // only reads and copies it.
    Errno::result(unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            0,
            &raw const program,
        )
    })
    .map(drop)
}

/// Checks whether this process can do what `linux/nnp` and `linux/seccomp` need. Call it in a
/// disposable fork.
pub(in super::super) fn try_filter(filter: Option<&[BpfInstruction]>) -> Result<(), Errno> {
    forbid_new_privileges()?;
    filter.map_or(Ok(()), install_filter)
}
