//! `linux/seccomp`: rejects system calls that tasks do not need.
//!
//! This is a denylist, not an allowlist: the kernel then allows all other calls from a cache at no
//! cost, and new calls work. It lists calls whose own checks have failed before or that reach
//! outside namespaces: machine-wide kernel state (keys, modules, clocks, swap), powerful interfaces
//! with a long record of vulnerabilities (io_uring, bpf, userfaultfd, perf events), mounts, and
//! user namespaces, in which a task would be root again. Follows Docker's default profile.

use std::collections::BTreeMap;
use std::rc::Rc;

use nix::libc;
use nix::sched::CloneFlags;

use super::super::protocol::messages::LaunchRequest;
use super::super::sys;
use super::super::sys::BpfInstruction;
use super::error::{IsolateError, IsolatorProbeError, SeccompArchitectureError};
use super::filter::{SeccompAction, filter};
use super::{Isolate, IsolationSpec, IsolatorHost, namespaces};
use crate::isolation::Isolator;

/// The crate `libc` lacks it for musl on aarch64.
#[cfg(target_arch = "aarch64")]
const SYS_KEXEC_FILE_LOAD: i64 = 294;
#[cfg(not(target_arch = "aarch64"))]
const SYS_KEXEC_FILE_LOAD: i64 = libc::SYS_kexec_file_load;

/// The calls that are always denied.
const ALWAYS_DENIED: [i64; 11] = [
    libc::SYS_add_key,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    libc::SYS_io_uring_setup,
    SYS_KEXEC_FILE_LOAD,
    libc::SYS_kexec_load,
    libc::SYS_keyctl,
    libc::SYS_lookup_dcookie,
    libc::SYS_nfsservctl,
    libc::SYS_request_key,
    libc::SYS_userfaultfd,
];

/// The calls that are denied unless the task has the capability with this number.
const GUARDED: [(u32, &[i64]); 7] = [
    (2, &[libc::SYS_open_by_handle_at]),
    (
        16,
        &[
            libc::SYS_delete_module,
            libc::SYS_finit_module,
            libc::SYS_init_module,
        ],
    ),
    (20, &[libc::SYS_acct]),
    (
        SYS_ADMIN,
        &[
            libc::SYS_bpf,
            libc::SYS_fsconfig,
            libc::SYS_fsmount,
            libc::SYS_fsopen,
            libc::SYS_fspick,
            libc::SYS_mount,
            libc::SYS_mount_setattr,
            libc::SYS_move_mount,
            libc::SYS_open_tree,
            libc::SYS_perf_event_open,
            libc::SYS_pivot_root,
            libc::SYS_quotactl,
            libc::SYS_quotactl_fd,
            libc::SYS_setns,
            libc::SYS_swapoff,
            libc::SYS_swapon,
            libc::SYS_umount2,
        ],
    ),
    (22, &[libc::SYS_reboot]),
    (25, &[libc::SYS_clock_settime, libc::SYS_settimeofday]),
    (
        17,
        &[
            #[cfg(target_arch = "x86_64")]
            libc::SYS_ioperm,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_iopl,
        ],
    ),
];

const SYS_ADMIN: u32 = 21;

/// The calls that fail in a single-user namespace although root programs rely on them, such as web
/// servers that drop root and installers that change file owners.
///
/// Their purpose, to keep other users out, is met there anyway.
const OWNERSHIP_CALLS: &[i64] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lchown,
    libc::SYS_fchown,
    libc::SYS_fchownat,
    libc::SYS_setfsgid,
    libc::SYS_setfsuid,
    libc::SYS_setgid,
    libc::SYS_setgroups,
    libc::SYS_setregid,
    libc::SYS_setresgid,
    libc::SYS_setresuid,
    libc::SYS_setreuid,
    libc::SYS_setuid,
];

/// A flag beside the capability bits that selects a filter which fakes success for the ownership
/// calls.
const ONE_USER: u64 = 1 << 63;

/// Such a flag for a filter that allows user namespaces and [`NAMESPACE_CALLS`].
const USER_NAMESPACES: u64 = 1 << 62;

/// The calls with which Apptainer and similar programs build a container in a user namespace. The
/// kernel refuses them outside of one.
const NAMESPACE_CALLS: [i64; 11] = [
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fsopen,
    libc::SYS_fspick,
    libc::SYS_mount,
    libc::SYS_mount_setattr,
    libc::SYS_move_mount,
    libc::SYS_open_tree,
    libc::SYS_pivot_root,
    libc::SYS_setns,
    libc::SYS_umount2,
];

#[derive(Debug, Default)]
pub(super) struct SeccompIsolator {
    /// The compiled filters, keyed by a task's guarding capabilities and the flags beside them.
    filters: BTreeMap<u64, Rc<[BpfInstruction]>>,
    allows_user_namespaces: bool,
}

impl SeccompIsolator {
    pub(super) fn new(allows_user_namespaces: bool) -> Self {
        Self {
            allows_user_namespaces,
            ..Self::default()
        }
    }

    fn filter(
        &mut self,
        capabilities: u64,
    ) -> Result<Rc<[BpfInstruction]>, SeccompArchitectureError> {
        let guarding = GUARDED
            .iter()
            .fold(0, |mask, (number, _)| mask | 1_u64 << number);
        let key = capabilities & (guarding | ONE_USER | USER_NAMESPACES);
        if let Some(known) = self.filters.get(&key) {
            return Ok(Rc::clone(known));
        }
        let filter: Rc<[BpfInstruction]> = filter(&actions(key))
            .ok_or(SeccompArchitectureError)?
            .into();
        self.filters.insert(key, Rc::clone(&filter));
        Ok(filter)
    }
}

impl Isolate for SeccompIsolator {
    fn isolator(&self) -> Isolator {
        Isolator::LinuxSeccomp
    }

    fn probe(&mut self, _host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        let filter = self.filter(0)?;
        let trial = || sys::try_filter(Some(&filter)).map_or_else(|errno| errno as i32, |()| 0);
        namespaces::try_once(CloneFlags::empty(), trial)
            .map_err(|_| IsolatorProbeError::SeccompUnsupported)?;
        let guarded: usize = GUARDED.iter().map(|(_, calls)| calls.len()).sum();
        let except = match self.allows_user_namespaces {
            true => ", except for ordinary users' namespaces outside images",
            false => "",
        };
        Ok(format!(
            "{} system calls and user namespaces are blocked{except}",
            ALWAYS_DENIED.len() + guarded
        ))
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        let confinement = launch.confinement.as_ref();
        if confinement.is_some_and(|c| c.seccomp_unconfined) {
            return Ok(());
        }
        // Without the capabilities isolator, root has all capabilities.
        let root = launch.user.as_ref().is_none_or(|user| user.uid == 0);
        let capabilities = match (&spec.hardening.capabilities, root) {
            (Some(capabilities), _) => capabilities.bounding,
            (None, true) => u64::MAX,
            (None, false) => 0,
        };
        let one_user = launch.rootless.as_ref().is_some_and(|user| user.uid == 0);
        // The host's root owns the cgroup files, and could mount them writable in a namespace.
        let is_ordinary = !root || !nix::unistd::geteuid().is_root();
        let has_namespaces = self.allows_user_namespaces && is_ordinary && !launch.is_in_image();
        let flags =
            (u64::from(one_user) * ONE_USER) | (u64::from(has_namespaces) * USER_NAMESPACES);
        spec.hardening.seccomp =
            Some(self.filter(capabilities & !(ONE_USER | USER_NAMESPACES) | flags)?);
        // An unprivileged process can install a filter only with `no_new_privs`.
        spec.hardening.no_new_privs |= !nix::unistd::geteuid().is_root();
        Ok(())
    }

    fn enter(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        self.isolate(launch, spec)
    }
}

/// The actions for all calls that a task with these capabilities may not simply make.
fn actions(capabilities: u64) -> BTreeMap<i64, SeccompAction> {
    let guarded = GUARDED
        .iter()
        .filter(|(number, _)| capabilities & (1 << number) == 0)
        .flat_map(|(_, calls)| calls.iter());
    let mut actions: BTreeMap<i64, SeccompAction> = ALWAYS_DENIED
        .iter()
        .chain(guarded)
        .map(|call| (*call, SeccompAction::Refuse))
        .collect();
    if capabilities & USER_NAMESPACES != 0 {
        actions.retain(|call, _| !NAMESPACE_CALLS.contains(call));
    } else if capabilities & (1 << SYS_ADMIN) == 0 {
        let flag = SeccompAction::RefuseFlag(libc::CLONE_NEWUSER.unsigned_abs());
        actions.extend([(libc::SYS_clone, flag), (libc::SYS_unshare, flag)]);
        // The flags of `clone3` are in memory, which a filter cannot read. The C library then falls
        // back to `clone`, as under Docker.
        actions.insert(libc::SYS_clone3, SeccompAction::Missing);
    }
    if capabilities & ONE_USER != 0 {
        actions.extend(
            OWNERSHIP_CALLS
                .iter()
                .map(|call| (*call, SeccompAction::FakeSuccess)),
        );
    }
    actions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_with_capabilities_has_fewer_denied_calls() {
        let mut seccomp = SeccompIsolator::default();
        let plain = seccomp.filter(0).unwrap().len();
        let administers = seccomp.filter(1 << SYS_ADMIN).unwrap().len();
        assert!(administers < plain, "{administers} {plain}");
        // Capabilities that guard nothing share a filter.
        seccomp.filter(1).unwrap();
        assert_eq!(seccomp.filters.len(), 2);
    }
}
