//! The launcher's description of a container's GPUs and other devices.

use prost::Message;

/// The directory with the devices of RDMA adapters.
pub(crate) const INFINIBAND: &str = "/dev/infiniband";

/// A device file to create.
#[derive(Clone, PartialEq, Eq, Message)]
pub(in super::super) struct Device {
    /// An absolute path below `/dev`.
    #[prost(string, tag = "1")]
    pub(in super::super) path: String,
    /// It is a block device, not a character device.
    #[prost(bool, tag = "2")]
    pub(in super::super) is_block: bool,
    /// The major and minor number, as in `st_rdev`.
    #[prost(uint64, tag = "3")]
    pub(in super::super) number: u64,
    /// Absent: every user of the container can read and write it.
    #[prost(message, optional, tag = "4")]
    pub(in super::super) access: Option<DeviceAccess>,
}

/// The owner and permissions that a device file has on the host.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(in super::super) struct DeviceAccess {
    #[prost(uint32, tag = "1")]
    pub(in super::super) uid: u32,
    #[prost(uint32, tag = "2")]
    pub(in super::super) gid: u32,
    #[prost(uint32, tag = "3")]
    pub(in super::super) mode: u32,
}

/// A program of the host that prepares a container's root file system: an OCI hook.
#[derive(Clone, PartialEq, Eq, Message)]
pub(in super::super) struct OciHook {
    #[prost(string, tag = "1")]
    pub(in super::super) path: String,
    /// `argv[0]` first.
    #[prost(string, repeated, tag = "2")]
    pub(in super::super) args: Vec<String>,
    /// Its whole environment, `NAME=value` each.
    #[prost(string, repeated, tag = "3")]
    pub(in super::super) env: Vec<String>,
    #[prost(uint64, tag = "4")]
    pub(in super::super) timeout_seconds: u64,
}
