//! The directory that a snapshot was taken from, and whether another process has the same one.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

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

pub(crate) fn is_on_network(file_system: &rustix::fs::StatFs) -> bool {
    u32::try_from(file_system.f_type).is_ok_and(|it| NETWORK_FILE_SYSTEMS.contains(&it))
}

/// Identifies a directory among machines. A path is not enough: each has its own `/usr`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryIdentity {
    pub path: PathBuf,
    inode: u64,
    /// The boot id and the device, unless the file system is on a network.
    disk: Option<(String, u64)>,
}

impl DirectoryIdentity {
    /// `None` if this process cannot reach the directory.
    pub fn of(path: PathBuf) -> Option<Self> {
        let metadata = path.join(".").metadata().ok()?;
        let is_remote = is_on_network(&rustix::fs::statfs(&path).ok()?);
        Some(Self {
            path,
            inode: metadata.ino(),
            disk: (!is_remote).then(|| (boot_id(), metadata.dev())),
        })
    }

    /// Whether this process has the same directory at its path. On a small cluster, one of the two
    /// machines is often the file server, where the directory is local.
    pub fn is_here(&self) -> bool {
        Self::of(self.path.clone()).is_some_and(|here| {
            here.inode == self.inode && here.disk.zip(self.disk.clone()).is_none_or(|(a, b)| a == b)
        })
    }
}

pub fn boot_id() -> String {
    kernel_value("random/boot_id")
}

fn kernel_value(name: &str) -> String {
    let text = std::fs::read_to_string(format!("/proc/sys/kernel/{name}"));
    text.unwrap_or_default().trim().to_owned()
}

fn inode_at(path: &str) -> Option<u64> {
    Some(Path::new(path).metadata().ok()?.ino())
}

/// Where a snapshot comes from. It travels in the manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectOrigin {
    directory: DirectoryIdentity,
    host: String,
    /// Otherwise the snapshot has only the files that its command names.
    pub is_whole: bool,
    /// The user's umask, which a task gets too.
    #[serde(default)]
    pub umask: Option<u32>,
    /// The absolute paths outside it that the user has, and that its command may need.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mentioned: Vec<String>,
    /// The inode of each of those, or 0. A shared file system has the same on every machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    mentioned_inodes: Vec<u64>,
    /// The locale by which the user sorts, if its command does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub collation: Option<String>,
}

impl ProjectOrigin {
    pub(crate) fn of(
        root: &Path,
        is_whole: bool,
        mentioned: Vec<String>,
        collation: Option<String>,
    ) -> Option<Self> {
        Some(Self {
            directory: DirectoryIdentity::of(root.to_owned())?,
            host: kernel_value("hostname"),
            is_whole,
            umask: Some(*crate::files::UMASK),
            mentioned_inodes: mentioned
                .iter()
                .map(|it| inode_at(it).unwrap_or(0))
                .collect(),
            mentioned,
            collation,
        })
    }

    pub fn path(&self) -> &Path {
        &self.directory.path
    }

    /// The mentioned paths at which this process has something else than the user.
    pub fn namesakes(&self) -> impl Iterator<Item = &String> {
        let all = self
            .mentioned
            .iter()
            .zip(&self.mentioned_inodes)
            .take(crate::scripts::MENTIONED_MAX);
        all.filter(|(path, own)| **own != 0 && inode_at(path).is_some_and(|it| it != **own))
            .map(|it| it.0)
    }

    /// Whether this process has the user's own directory. A schedule outlives a boot id.
    pub fn is_here(&self) -> bool {
        let has_inode = (self.path().metadata()).is_ok_and(|it| it.ino() == self.directory.inode);
        let is_rebooted = || {
            let disk = self.directory.disk.as_ref();
            disk.is_some_and(|(boot, _)| *boot != boot_id())
                && self.host == kernel_value("hostname")
        };
        has_inode && (self.directory.is_here() || is_rebooted())
    }
}
