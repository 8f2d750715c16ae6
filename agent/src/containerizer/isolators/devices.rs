//! `linux/devices`: a `/dev` with harmless devices only. Without it a task that runs as root
//! could read the machine's disks.
//!
//! Made once, in the launcher's own mounts, from where every container inherits it: no launch
//! pays for it.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, symlink};
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, makedev, mknod, umask};

use super::super::protocol::messages::Launch;
use super::super::sys;
use super::super::sys::Refuses;
use super::{Host, Isolate, IsolationSpec};
use crate::isolation::Isolator;

/// Name, major and minor number.
const DEVICES: [(&str, u64, u64); 7] = [
    ("null", 1, 3),
    ("zero", 1, 5),
    ("full", 1, 7),
    ("random", 1, 8),
    ("urandom", 1, 9),
    ("tty", 5, 0),
    // A device and no link: `pts/ptmx` is closed to all but root on most machines. The kernel finds
    // the terminals in the `pts` beside it.
    ("ptmx", 5, 2),
];

const LINKS: [(&str, &str); 4] = [
    ("/proc/self/fd", "fd"),
    ("fd/0", "stdin"),
    ("fd/1", "stdout"),
    ("fd/2", "stderr"),
];

/// Mounts of the machine's `/dev` that are kept.
const KEPT: [&str; 2] = ["shm", "mqueue"];

#[derive(Debug)]
pub(super) struct Devices;

impl Isolate for Devices {
    fn isolator(&self) -> Isolator {
        Isolator::LinuxDevices
    }

    fn probe(&mut self, host: &mut Host) -> Result<String, String> {
        if !host.own_mounts {
            return Err("it needs filesystem/linux".to_owned());
        }
        make().map_err(|(what, errno)| format!("{what} fails: {}", errno.desc()))?;
        let names = DEVICES.iter().map(|(name, ..)| *name);
        let names: Vec<&str> = names.filter(|name| *name != "ptmx").collect();
        Ok(format!("only {} and terminals in /dev", names.join(", ")))
    }

    fn isolate(&mut self, _launch: &Launch, _spec: &mut IsolationSpec) -> Result<(), String> {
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

/// NVIDIA's devices, by name: tasks with GPUs find theirs by number, others have no use for them.
fn gpus(dev: &Path) -> Vec<(String, u64)> {
    let entries = fs::read_dir(dev).into_iter().flatten().flatten();
    let found = entries.filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        let found = entry.metadata().ok()?;
        let is_one = name.starts_with("nvidia") && found.file_type().is_char_device();
        is_one.then(|| (name, found.rdev()))
    });
    found.collect()
}

fn make() -> Result<(), (&'static str, Errno)> {
    let io = |what| {
        move |error: std::io::Error| {
            let number = error.raw_os_error().unwrap_or(nix::libc::EIO);
            (what, Errno::from_raw(number))
        }
    };
    let at = |what| move |errno| (what, errno);
    let dev = Path::new("/dev");
    let gpus = gpus(dev);
    let mut kept = Vec::new();
    for name in KEPT {
        let path = dev.join(name);
        if path.is_dir() {
            let folder = File::open(&path).map_err(io("opening a folder of /dev"))?;
            let tree = sys::clone_tree(folder.as_fd()).map_err(at("keeping a mount of /dev"))?;
            kept.push((path, tree));
        }
    }
    mount(
        Some("allot-dev"),
        dev,
        Some("tmpfs"),
        MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC,
        Some("mode=755,size=64k"),
    )
    .map_err(at("mounting a /dev of its own"))?;
    let filled = (|| {
        let before = umask(Mode::empty());
        let made = DEVICES.iter().try_for_each(|(name, major, minor)| {
            let mode = Mode::from_bits_truncate(0o666);
            mknod(
                &dev.join(name),
                SFlag::S_IFCHR,
                mode,
                makedev(*major, *minor),
            )
        });
        let made = made.and_then(|()| {
            gpus.iter().try_for_each(|(name, device)| {
                let mode = Mode::from_bits_truncate(0o666);
                mknod(&dev.join(name), SFlag::S_IFCHR, mode, *device)
            })
        });
        umask(before);
        made.map_err(at("making a device"))?;
        for (to, name) in LINKS {
            symlink(to, dev.join(name)).map_err(io("making a link"))?;
        }
        for (path, tree) in &kept {
            fs::create_dir(path).map_err(io("making a folder"))?;
            let place = File::open(path).map_err(io("opening a folder"))?;
            sys::attach(tree.as_fd(), place.as_fd()).map_err(at("keeping a mount of /dev"))?;
        }
        // A bare machine has none, and a container with an image mounts its own there.
        fs::create_dir_all(dev.join("shm")).map_err(io("making a folder"))?;
        fs::create_dir(dev.join("pts")).map_err(io("making a folder"))?;
        mount_terminals().map_err(at("mounting /dev/pts"))?;
        // One file system for all containers: nobody writes there.
        sys::restrict_path(c"/dev", Refuses::Writes).map_err(at("making /dev read-only"))
    })();
    if filled.is_err() {
        let _ = umount2(dev, MntFlags::MNT_DETACH);
    }
    filled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_is_a_device_of_that_name_and_nothing_else() {
        if !nix::unistd::geteuid().is_root() {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let gpu = makedev(195, 0);
        for name in ["nvidia0", "sda"] {
            let place = folder.path().join(name);
            mknod(&place, SFlag::S_IFCHR, Mode::S_IRUSR, gpu).unwrap();
        }
        fs::create_dir(folder.path().join("nvidia-caps")).unwrap();
        assert_eq!(gpus(folder.path()), [("nvidia0".to_owned(), gpu)]);
    }
}
