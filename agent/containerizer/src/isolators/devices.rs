//! `linux/devices`: a `/dev` with harmless devices only. Without it a task that runs as root
//! could read the machine's disks.
//!
//! A read-only one is made once, in the launcher's own mounts, and tasks inherit it at no cost. A
//! container with an image or with devices of its own gets a new one.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{chown, symlink};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, makedev, mknod, umask};

use super::super::protocol::device::Device;
use super::super::protocol::messages::LaunchRequest;
use super::super::sys;
use super::super::sys::{Hardening, MountRestriction};
use super::error::{IsolateError, IsolatorProbeError};
use super::mount_paths::{open_mount_point, to_errno};
use super::spec::Mounts;
use super::{Isolate, IsolationSpec, IsolatorHost};
use crate::isolation::Isolator;

/// Name, major and minor number.
const DEVICES: [(&str, u64, u64); 6] = [
    ("null", 1, 3),
    ("zero", 1, 5),
    ("full", 1, 7),
    ("random", 1, 8),
    ("urandom", 1, 9),
    ("tty", 5, 0),
];

const LINKS: [(&str, &str); 5] = [
    ("/proc/self/fd", "fd"),
    ("/proc/self/fd/0", "stdin"),
    ("/proc/self/fd/1", "stdout"),
    ("/proc/self/fd/2", "stderr"),
    ("pts/ptmx", "ptmx"),
];

/// The mount points in `/dev`.
const MOUNTS: [&str; 3] = ["/dev/shm", "/dev/mqueue", "/dev/pts"];

/// `CAP_MKNOD`.
const MKNOD: u64 = 1 << 27;

#[derive(Debug)]
pub(super) struct Devices;

impl Isolate for Devices {
    fn isolator(&self) -> Isolator {
        Isolator::LinuxDevices
    }

    fn probe(&mut self, host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        if !host.own_mounts {
            return Err(IsolatorProbeError::NeedsFilesystemIsolator);
        }
        let result = OwnDev::default().replace_shared();
        let result = result.and_then(|()| mount_terminals());
        result.map_err(|errno| IsolatorProbeError::PrivateDev { errno })?;
        let names = DEVICES.map(|(name, ..)| name).join(", ");
        Ok(format!(
            "only {names}, terminals and requested devices in /dev"
        ))
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        let dev = OwnDev {
            requested: launch.devices.clone(),
            can_create: false,
        };
        match &mut spec.mounts {
            Some(Mounts {
                root: Some(root), ..
            }) => root.dev = Some(dev),
            Some(mounts) if !dev.requested.is_empty() => mounts.dev = Some(dev),
            _ => {}
        }
        Ok(())
    }
}

/// Mounts a new, empty `/dev/pts`, so that the host's terminals cannot be opened.
pub(super) fn mount_terminals() -> Result<(), Errno> {
    mount(
        Some("devpts"),
        "/dev/pts",
        Some("devpts"),
        MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC,
        Some("newinstance,ptmxmode=0666,mode=0600"),
    )
}

/// A new `/dev`.
#[derive(Debug, Default)]
pub(super) struct OwnDev {
    /// The devices besides the standard ones.
    requested: Vec<Device>,
    /// The container may create device files.
    can_create: bool,
}

impl OwnDev {
    /// Records whether a task with these privileges could create a device file for a host disk.
    pub(super) fn guard_against(&mut self, hardening: &Hardening) {
        self.can_create = hardening
            .capabilities
            .is_none_or(|c| c.bounding & MKNOD != 0);
    }

    /// Mounts it writable, with empty mount points.
    pub(super) fn mount(&self) -> Result<(), Errno> {
        let options = Some("mode=755,size=65536k");
        mount(
            Some("tmpfs"),
            "/dev",
            Some("tmpfs"),
            MsFlags::MS_NOSUID,
            options,
        )?;
        let previous_umask = umask(Mode::empty());
        let filled = self.fill();
        umask(previous_umask);
        if filled.is_err() {
            let _ = umount2("/dev", MntFlags::MNT_DETACH);
        }
        filled
    }

    /// Mounts it read-only over the current `/dev`, whose mounts it keeps.
    pub(super) fn replace_shared(&self) -> Result<(), Errno> {
        let clone_mount = |path: &'static str| -> Result<(&str, OwnedFd), Errno> {
            let directory = File::open(path).map_err(to_errno)?;
            Ok((path, sys::clone_tree(directory.as_fd())?))
        };
        let present = MOUNTS.into_iter().filter(|path| Path::new(path).is_dir());
        let preserved_mounts: Vec<_> = present.map(clone_mount).collect::<Result<_, _>>()?;
        self.mount()?;
        for (path, tree) in preserved_mounts {
            sys::attach(
                tree.as_fd(),
                open_mount_point(Path::new(path), true)?.as_fd(),
            )?;
        }
        sys::restrict_path(c"/dev", MountRestriction::ReadOnly)
    }

    fn fill(&self) -> Result<(), Errno> {
        let dev = Path::new("/dev");
        let directory = |path: &Path| match nix::unistd::mkdir(path, mode(0o755)) {
            Err(Errno::EEXIST) => Ok(()),
            other => other,
        };
        MOUNTS.map(Path::new).into_iter().try_for_each(directory)?;
        let standard = DEVICES.iter().map(|(name, major, minor)| {
            (
                dev.join(name),
                SFlag::S_IFCHR,
                makedev(*major, *minor),
                None,
            )
        });
        let requested = self.requested.iter().map(|device| {
            let kind = match device.is_block {
                true => SFlag::S_IFBLK,
                false => SFlag::S_IFCHR,
            };
            (
                PathBuf::from(&device.path),
                kind,
                device.number,
                device.access,
            )
        });
        for (path, kind, device, access) in requested.chain(standard) {
            let ancestors: Vec<&Path> = path.ancestors().skip(1).collect();
            ancestors
                .into_iter()
                .rev()
                .skip(2)
                .try_for_each(directory)?;
            match mknod(
                &path,
                kind,
                mode(access.map_or(0o666, |it| it.mode)),
                device,
            ) {
                Err(Errno::EEXIST) => continue,
                other => other?,
            }
            if let Some(access) = access {
                chown(&path, Some(access.uid), Some(access.gid)).map_err(to_errno)?;
            }
            if self.can_create {
                // As a mount of its own, it still works once `/dev` is `nodev`.
                let nothing: Option<&str> = None;
                mount(Some(&path), &path, nothing, MsFlags::MS_BIND, nothing)?;
            }
        }
        if self.can_create {
            sys::restrict_path(c"/dev", MountRestriction::NoSuidNoDev)?;
        }
        for (to, name) in LINKS {
            symlink(to, dev.join(name)).map_err(to_errno)?;
        }
        Ok(())
    }
}

const fn mode(bits: u32) -> Mode {
    Mode::from_bits_truncate(bits)
}
