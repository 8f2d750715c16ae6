//! Mounts the NFS exports of external volumes, as Docker's `local` volume driver does.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::ToSocketAddrs as _;
use std::path::{Path, PathBuf};

use allotment_images::internal::NfsVolume;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::provision::Provisioner;

/// It is outside the work directory, so that deleting that directory cannot delete files on a server.
const MOUNT_POINTS: &str = "/run/allot-nfs";
const NFS_PORT: u16 = 2049;

#[derive(Debug, thiserror::Error)]
pub(super) enum NfsMountError {
    #[error("this agent does not allow {0}")]
    Refused(String),
    #[error("cannot resolve the server {0}: {1}")]
    Resolve(String, io::Error),
    #[error(
        "cannot create a mount point in {MOUNT_POINTS}: {0}; NFS volumes need an agent that is root"
    )]
    MountPoint(io::Error),
    #[error("cannot mount {0}: {desc}; {fix}", desc = .1.desc(), fix = fix(*.1))]
    Mount(String, Errno),
}

const fn fix(errno: Errno) -> &'static str {
    match errno {
        Errno::ENODEV => "this agent's kernel lacks NFS",
        Errno::ENOENT | Errno::EACCES | Errno::EPERM => {
            "check that the server exports this path to this agent"
        }
        Errno::EINVAL => "check the volume's options",
        _ => "check that the server runs, and set nfsvers=4 unless it and this agent run rpcbind",
    }
}

/// Lets containers mount these exports, which are separated by commas. Only the first call counts.
pub fn allow_nfs_exports(provisioner: &Provisioner, exports: String) {
    provisioner.plugins().nfs_exports.get_or_init(|| exports);
}

/// The mount point of a container's volume.
pub(super) fn mount_point(container: &str, index: usize) -> PathBuf {
    Path::new(MOUNT_POINTS).join(format!("{container}.{index}"))
}

/// Mounts a volume if it is among the `allowed` exports. Blocks.
pub(super) fn mount_export(
    volume: &NfsVolume,
    allowed: &str,
    target: &Path,
) -> Result<(), NfsMountError> {
    if !volume.is_allowed_by(allowed) {
        return Err(NfsMountError::Refused(volume.refusal()));
    }
    super::permissions::make_private(MOUNT_POINTS.as_ref())
        .and_then(|_| fs::create_dir_all(target))
        .map_err(NfsMountError::MountPoint)?;
    let address = (&*volume.server, NFS_PORT)
        .to_socket_addrs()
        .and_then(|all| {
            all.min_by_key(|it| it.is_ipv6())
                .ok_or_else(|| ErrorKind::NotFound.into())
        })
        .map_err(|error| NfsMountError::Resolve(volume.server.clone(), error))?;
    let mut options = volume.kernel_options.clone();
    options.push(format!("addr={}", address.ip()));
    let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    flags.set(MsFlags::MS_RDONLY, volume.is_read_only);
    flags.set(MsFlags::MS_NOEXEC, volume.no_exec);
    let (source, options) = (volume.to_string(), options.join(","));
    mount(
        Some(&*source),
        target,
        Some(&*volume.file_system),
        flags,
        Some(&*options),
    )
    .map_err(|errno| NfsMountError::Mount(source, errno))
}

/// Detaches a mount even if its server is down. One that is still being made then fails. Blocks.
pub(super) fn unmount_export(target: &Path) -> io::Result<()> {
    let _not_mounted = umount2(target, MntFlags::MNT_DETACH);
    match fs::remove_dir(target) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
