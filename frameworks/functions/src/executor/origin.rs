//! The caller's interpreter and directory, and whether a worker sees the same ones.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The variable with the [`CallerOrigin`], as JSON.
pub const ORIGIN_VARIABLE: &str = "ALLOT_EXECUTOR_ORIGIN";

/// The `statfs` types of NFS, Lustre, GPFS, BeeGFS, Ceph, SMB 2, CIFS, AFS, PanFS, WekaFS, GFS2,
/// OCFS2, 9P and FUSE.
const NETWORK_FILE_SYSTEMS: [u32; 14] = [
    0x6969,
    0x0bd0_0bd0,
    0x4750_4653,
    0x1983_0326,
    0x00c3_6400,
    0xfe53_4d42,
    0xff53_4d42,
    0x5346_414f,
    0xaad7_aaea,
    0x1803_1977,
    0x0116_1970,
    0x7461_636f,
    0x0102_1997,
    0x6573_5546,
];

/// Identifies a directory among machines. A path is not enough: each has its own `/usr`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DirectoryIdentity {
    pub(crate) path: PathBuf,
    inode: u64,
    /// The boot id and the device, unless the file system is on a network.
    disk: Option<(String, u64)>,
}

impl DirectoryIdentity {
    /// `None` if this process cannot reach the directory.
    pub fn of(path: PathBuf) -> Option<Self> {
        let metadata = path.join(".").metadata().ok()?;
        let kind = u32::try_from(rustix::fs::statfs(&path).ok()?.f_type);
        let is_remote = kind.is_ok_and(|it| NETWORK_FILE_SYSTEMS.contains(&it));
        Some(Self {
            path,
            inode: metadata.ino(),
            disk: (!is_remote).then(|| (boot_id(), metadata.dev())),
        })
    }

    /// Whether this process has the same directory at its path. On a small cluster, one of the two
    /// machines is often the file server, where the directory is local.
    pub(crate) fn is_here(&self) -> bool {
        Self::of(self.path.clone()).is_some_and(|here| {
            here.inode == self.inode && here.disk.zip(self.disk.clone()).is_none_or(|(a, b)| a == b)
        })
    }
}

pub(crate) fn boot_id() -> String {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    text.unwrap_or_default().trim().to_owned()
}

/// The process that has created an executor.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CallerOrigin {
    /// Its Python version, such as `3.12`.
    pub version: String,
    /// Its interpreter, and the environment that this belongs to, if workers may use them.
    pub interpreter: Option<(PathBuf, DirectoryIdentity)>,
    /// The variables that this interpreter may need, such as `LD_LIBRARY_PATH`.
    pub variables: Vec<(String, String)>,
    /// Its current directory, if workers may use that.
    pub directory: Option<DirectoryIdentity>,
}
