//! This machine's view of job files: its identity, and the submit machines whose files it sees.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use allotment_proto::internal::allot::JobUser;
use prost::Message as _;

use crate::internal::core::submit_machine::{ClusterPaths, DirectoryIdentity, SubmitMachine};
use crate::internal::store::backlog::LogBacklog;
use crate::owner::act_as;

/// The `statfs` types of file systems that several machines mount.
pub const NETWORK_FILE_SYSTEMS: [u32; 17] = [
    0x0000_6969, // NFS
    0x0000_517b, // SMB
    0xff53_4d42, // CIFS
    0xfe53_4d42, // SMB2
    0x00c3_6400, // Ceph
    0x0bd0_0bd0, // Lustre
    0x4750_4653, // GPFS
    0x1983_0326, // BeeGFS
    0xaad7_aaea, // PanFS
    0x1803_1977, // WekaFS
    0x2003_0528, // OrangeFS
    0x5346_414f, // OpenAFS
    0x6b41_4653, // kAFS
    0x0116_1970, // GFS2
    0x7461_636f, // OCFS2
    0x0102_1997, // 9P
    0x6573_5546, // FUSE: GlusterFS, JuiceFS, SSHFS, virtiofs
];
/// The number of remembered checks. A forgotten one is repeated when it is needed.
const SHARED_MAX: usize = 100_000;

/// The identity of the directory `path`, if it exists.
pub fn identify(path: &Path) -> Option<DirectoryIdentity> {
    let metadata = std::fs::metadata(path).ok().filter(|it| it.is_dir())?;
    let kind = i128::from(rustix::fs::statfs(path).ok()?.f_type) & 0xffff_ffff;
    Some(DirectoryIdentity {
        path: path.to_string_lossy().into_owned(),
        device: metadata.dev(),
        inode: metadata.ino(),
        is_network: NETWORK_FILE_SYSTEMS.map(i128::from).contains(&kind),
    })
}

/// The identities of directories. One that does not exist yet is represented by its closest parent.
pub(crate) fn identify_all<'a>(paths: impl Iterator<Item = &'a String>) -> Vec<DirectoryIdentity> {
    let mut identities = Vec::new();
    for identity in paths.filter_map(|path| Path::new(path).ancestors().find_map(identify)) {
        if !identities.contains(&identity) {
            identities.push(identity);
        }
    }
    identities
}

/// The id of the running kernel. Empty if it is unavailable.
pub fn boot_id() -> String {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}

/// What the leader, its store and its request handlers know about the reachability of files.
#[derive(Debug)]
pub struct LocalFiles {
    /// This machine, without directories.
    pub(crate) machine: SubmitMachine,
    pub(crate) backlog: LogBacklog,
    state: Mutex<LocalFilesState>,
}

/// Submit machines are keyed by their encoding.
#[derive(Debug, Default)]
struct LocalFilesState {
    shared: BTreeSet<Vec<u8>>,
    has_replicas: bool,
}

impl LocalFiles {
    /// The view of the replica with this id, on the machine `host`.
    pub fn new(host: &str, replica: &str) -> Self {
        let machine = SubmitMachine {
            host: host.to_owned(),
            replica: replica.to_owned(),
            boot: boot_id(),
            ..SubmitMachine::default()
        };
        let (backlog, state) = Default::default();
        Self {
            machine,
            backlog,
            state,
        }
    }

    fn state(&self) -> MutexGuard<'_, LocalFilesState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The record for a cluster whose files are on this machine. It may block.
    pub(crate) fn describe(&self, paths: ClusterPaths, user: Option<&JobUser>) -> SubmitMachine {
        let directories = act_as(user, || Ok(identify_all(paths.directories.iter())));
        SubmitMachine {
            directories: directories.unwrap_or_default(),
            programs: paths.programs,
            user: user.cloned(),
            ..self.machine.clone()
        }
    }

    /// Whether the files of `machine` are known to be visible here. It touches no file.
    pub(crate) fn sees(&self, machine: &SubmitMachine) -> bool {
        self.machine.is_same(machine) || self.state().shared.contains(&machine.encode_to_vec())
    }

    /// Checks whether the files of `machine` are visible here, and remembers if so. It may block.
    pub(crate) fn check(&self, machine: &SubmitMachine) -> bool {
        if self.sees(machine) {
            return true;
        }
        let are_shared = self.shares_directories(machine);
        if are_shared {
            self.assume_visible(machine);
        }
        are_shared
    }

    /// Whether this machine has the same directories as `machine`, and its programs. It may block.
    pub(crate) fn shares_directories(&self, machine: &SubmitMachine) -> bool {
        let is_shared = |own: &DirectoryIdentity| {
            let seen = identify(Path::new(&own.path));
            seen.is_some_and(|seen| machine.is_shared(own, &self.machine.boot, &seen))
        };
        let are_shared = act_as(machine.user.as_ref(), || {
            Ok(!machine.directories.is_empty()
                && machine.directories.iter().all(is_shared)
                && machine.programs.iter().all(|it| Path::new(it).exists()))
        });
        are_shared.unwrap_or(false)
    }

    /// Whether the directories of `machine` can be on a file system that is declared to be shared,
    /// whose type may be unknown. It may block.
    pub(crate) fn may_share_directories(machine: &SubmitMachine) -> bool {
        let may_be_shared = |own: &DirectoryIdentity| {
            own.is_network || identify(Path::new(&own.path)).is_some_and(|it| it.inode == own.inode)
        };
        let check = || Ok(machine.directories.iter().all(may_be_shared));
        act_as(machine.user.as_ref(), check).unwrap_or(false)
    }

    /// Whether all directories of `machine` exist here, even if they are other directories. It may
    /// block.
    pub(crate) fn has_paths(machine: &SubmitMachine) -> bool {
        let mut directories = machine.directories.iter();
        let exist = || Ok(directories.all(|it| Path::new(&it.path).is_dir()));
        act_as(machine.user.as_ref(), exist).unwrap_or(false)
    }

    /// Lets the paths of `machine` refer to this machine for the rest of the term.
    pub(crate) fn assume_visible(&self, machine: &SubmitMachine) {
        let shared = &mut self.state().shared;
        if shared.len() >= SHARED_MAX {
            shared.clear();
        }
        shared.insert(machine.encode_to_vec());
    }

    /// Whether another replica may take over.
    pub(crate) fn has_replicas(&self) -> bool {
        self.state().has_replicas
    }

    pub(crate) fn set_has_replicas(&self, has_replicas: bool) {
        self.state().has_replicas = has_replicas;
    }
}
