//! The write that tests a disk.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use nix::errno::Errno;

/// The file that a [`DiskMonitor`](super::DiskMonitor) overwrites in its directory.
pub const PROBE_FILE: &str = "disk-probe";
/// With less free space, the disk counts as full.
const FREE_BYTES_MIN: u64 = 256 << 10;
/// After a fault, the disk must take a new file of this size.
const RECOVERY_LEN: usize = 512 << 10;

/// Overwrites one sector. That allocates nothing, so it does not wait for the file system's journal,
/// which other programs can keep busy for seconds.
pub(super) fn write(directory: &Path, is_recovering: bool) -> io::Result<()> {
    let path = directory.join(PROBE_FILE);
    if is_recovering {
        let large = path.with_extension("large");
        let written = write_synced(&large, RECOVERY_LEN);
        let _never_created = fs::remove_file(&large);
        written?;
    }
    write_synced(&path, 512)?;
    if super::DiskSpace::of(directory).lacks(FREE_BYTES_MIN) {
        return Err(Errno::ENOSPC.into());
    }
    Ok(())
}

fn write_synced(path: &Path, len: usize) -> io::Result<()> {
    let mut options = File::options();
    options.write(true).create(true).truncate(false).mode(0o600);
    let mut file = options.open(path)?;
    file.write_all(&vec![b'\n'; len])?;
    file.sync_data()
}
