//! The host's device files that tasks get without requesting them.

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::error::DeviceGrantError;
use crate::protocol::device::{Device, DeviceAccess, INFINIBAND};
use crate::spec::ContainerLaunch;

const FUSE: &str = "/dev/fuse";
/// A container has its own of these.
const NOT_SHARED: [&str; 5] = [
    "/dev/pts",
    "/dev/ptmx",
    "/dev/shm",
    "/dev/mqueue",
    "/dev/fd",
];
/// `/dev/bus/usb/001/002` is the deepest usual path.
const DEPTH_MAX: u32 = 4;

/// The devices that the host has at one moment. Drivers add some long after the agent's start.
#[derive(Debug)]
pub(super) struct SharedDevices {
    /// What libibverbs and librdmacm open, if every user of the host may.
    rdma: Vec<Device>,
    /// The operator's, with the host's permissions. Only images have a way to request a device.
    without_image: Vec<Device>,
}

impl SharedDevices {
    /// Blocks.
    pub(super) fn find(allowed: &[PathBuf], has_fuse: bool) -> Self {
        let (mut rdma, mut without_image) = (Vec::new(), Vec::new());
        collect(INFINIBAND.as_ref(), 1, &mut rdma);
        rdma.retain_mut(|device| {
            let name = device.path.rsplit('/').next().unwrap_or_default();
            let is_public = (device.access.take()).is_some_and(|it| it.mode & 0o006 == 0o006);
            is_public && (name.starts_with("uverbs") || name == "rdma_cm")
        });
        if has_fuse {
            without_image.extend(host_device(FUSE.as_ref(), FUSE).ok());
        }
        for path in allowed.iter().filter(|path| path.starts_with("/dev")) {
            collect(path, DEPTH_MAX, &mut without_image);
        }
        Self {
            rdma,
            without_image,
        }
    }

    /// Those of one container. RDMA would bypass the firewall of a container's own network.
    pub(super) fn of(&self, launch: &ContainerLaunch) -> impl Iterator<Item = &Device> + use<'_> {
        let (has_host_network, has_image) = (launch.network.kind.is_none(), launch.image.is_some());
        let rdma = self.rdma.iter().filter(move |_| has_host_network);
        rdma.chain(self.without_image.iter().filter(move |_| !has_image))
    }
}

/// Adds a device file, or those in a directory. Links within a directory are left out.
fn collect(path: &Path, depth: u32, found: &mut Vec<Device>) {
    let is_shared = !NOT_SHARED.iter().any(|own| path.starts_with(own));
    let Some(metadata) = fs::metadata(path).ok().filter(|_| is_shared) else {
        return;
    };
    if metadata.is_dir() && depth > 0 {
        let entries = fs::read_dir(path).into_iter().flatten().flatten();
        for entry in entries.filter(|it| it.file_type().is_ok_and(|kind| !kind.is_symlink())) {
            collect(&entry.path(), depth - 1, found);
        }
    }
    let access = Some(DeviceAccess {
        uid: metadata.uid(),
        gid: metadata.gid(),
        mode: metadata.mode() & 0o666,
    });
    let device = path.to_str().and_then(|path| device(&metadata, path));
    found.extend(device.map(|device| Device { access, ..device }));
}

fn device(metadata: &Metadata, path: &str) -> Option<Device> {
    let kind = metadata.file_type();
    (kind.is_char_device() || kind.is_block_device()).then(|| Device {
        path: path.to_owned(),
        is_block: kind.is_block_device(),
        number: metadata.rdev(),
        access: None,
    })
}

/// The host's device file `host`, at `path` in the container.
pub(super) fn host_device(host: &Path, path: &str) -> Result<Device, DeviceGrantError> {
    let metadata = fs::metadata(host).map_err(|error| DeviceGrantError::Inaccessible {
        path: host.to_owned(),
        error,
    })?;
    device(&metadata, path).ok_or_else(|| DeviceGrantError::NotADevice {
        path: host.to_owned(),
    })
}
