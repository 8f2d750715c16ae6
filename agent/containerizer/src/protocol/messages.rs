//! The messages between agent and launcher: prost messages on a socket, each prefixed with its
//! length as four little-endian bytes.

use prost::Message;

use super::device::{Device, OciHook};
use super::id_map::IdMap;
use crate::spec::Confinement;
use crate::spec::docker::{Sysctl, Tmpfs};
use crate::spec::image::SANDBOX;

/// The largest message that either side accepts, in bytes: the same limit as in the rest of the
/// protocol.
const LEN_MAX: usize = allotment_proto::MESSAGE_LEN_MAX;

/// The largest request for a reused init. A larger one gets a new init, whose memory is freed when
/// it exits.
pub(in super::super) const NEXT_LEN_MAX: usize = 128 * 1024;

/// The error for a container in which nothing more can be started.
pub(in super::super) const TASK_EXITING: &str = "the task has exited or is exiting";

/// A request from the agent to the launcher.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct LauncherRequest {
    #[prost(
        oneof = "launcher_request::Kind",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 20"
    )]
    pub(in super::super) kind: Option<launcher_request::Kind>,
}

pub(in super::super) mod launcher_request {
    /// The kinds of request.
    #[derive(Clone, PartialEq, prost::Oneof)]
    pub(crate) enum Kind {
        /// Sent once, before all others; answered by `Ready`.
        #[prost(message, tag = "1")]
        SetUp(super::LauncherSetup),
        /// Answered by `Started` or `Failed`, and after `Started` by `Ended`.
        #[prost(message, tag = "2")]
        Launch(super::LaunchRequest),
        /// Send SIGTERM to all processes in this container.
        #[prost(uint64, tag = "3")]
        Terminate(u64),
        /// Send SIGKILL to all processes in this container.
        #[prost(uint64, tag = "4")]
        Destroy(u64),
        /// The agent has persisted this container's exit.
        #[prost(uint64, tag = "5")]
        Release(u64),
        /// Answered by `Entered` or `Refused`, and after `Entered` by `Left`. Three descriptors are
        /// attached: the program's stdin, stdout and stderr.
        #[prost(message, tag = "6")]
        Enter(super::EnterRequest),
        /// Send SIGKILL to all processes in this session.
        #[prost(uint64, tag = "7")]
        CloseSession(u64),
        /// Answered through the attached socket, with either one byte and the terminal of this
        /// container's task, or an error message.
        #[prost(uint64, tag = "8")]
        Attach(u64),
        /// Answered like `Attach`, with a new terminal in this container's `/dev/pts`.
        #[prost(uint64, tag = "9")]
        OpenTerminal(u64),
        /// Change a container's resource limits.
        #[prost(message, tag = "20")]
        Resize(super::ResizeRequest),
    }
}

/// The launcher's configuration.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct LauncherSetup {
    /// The agent's component of its cgroup paths.
    #[prost(string, tag = "1")]
    pub(in super::super) agent: String,
    /// The names of the isolators to enable.
    #[prost(string, repeated, tag = "4")]
    pub(in super::super) isolators: Vec<String>,
    /// Whether every task's CPU request is also its hard limit.
    #[prost(bool, tag = "5")]
    pub(in super::super) cfs_quota: bool,
    /// The host directories below which tasks may mount paths.
    #[prost(string, repeated, tag = "7")]
    pub(in super::super) host_path_volumes: Vec<String>,
    /// Capabilities that tasks may gain, one bit each.
    #[prost(uint64, tag = "8")]
    pub(in super::super) bounding_capabilities: u64,
    /// The initial capabilities of a root task.
    #[prost(uint64, tag = "9")]
    pub(in super::super) effective_capabilities: u64,
    /// Whether every container has a private `/tmp`.
    #[prost(bool, tag = "13")]
    pub(in super::super) own_tmp: bool,
    /// Set-user-id programs and file capabilities work in images.
    #[prost(bool, tag = "14")]
    pub(in super::super) allow_privilege_escalation: bool,
    /// Tasks of ordinary users without an image may create user namespaces.
    #[prost(bool, tag = "15")]
    pub(in super::super) allow_user_namespaces: bool,
    /// The journal's directory.
    #[prost(bytes = "vec", tag = "10")]
    pub(in super::super) journal: Vec<u8>,
    /// Whether containers survive the agent. Otherwise they are killed when it exits.
    #[prost(bool, tag = "11")]
    pub(in super::super) outlive: bool,
    /// The containers that an earlier launcher may have started. All others are killed.
    #[prost(message, repeated, tag = "12")]
    pub(in super::super) recover: Vec<RecoverRequest>,
}

/// A container of an earlier launcher; answered by `Started`, `Failed`, `Ended` or `Gone`.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct RecoverRequest {
    /// The agent's number for it in this run.
    #[prost(uint64, tag = "1")]
    pub(in super::super) id: u64,
    #[prost(string, tag = "2")]
    pub(in super::super) name: String,
    /// The run of the default executor that it belongs to. For a nested container's parent, see
    /// `beside`.
    #[prost(string, optional, tag = "3")]
    pub(in super::super) parent: Option<String>,
    /// The name of its parent container, if it is nested.
    #[prost(string, optional, tag = "4")]
    pub(in super::super) beside: Option<String>,
}

/// A request to launch one container.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct LaunchRequest {
    /// The agent's number for it; never used twice in one run.
    #[prost(uint64, tag = "1")]
    pub(in super::super) id: u64,
    /// Its name, a uuid, for cgroups and the journal.
    #[prost(string, tag = "2")]
    pub(in super::super) name: String,
    /// The program. A name without a slash is searched for in the `PATH` of `env`.
    #[prost(string, tag = "3")]
    pub(in super::super) program: String,
    #[prost(string, repeated, tag = "4")]
    pub(in super::super) argv: Vec<String>,
    /// `NAME=value` each.
    #[prost(string, repeated, tag = "5")]
    pub(in super::super) env: Vec<String>,
    /// The path of its sandbox.
    #[prost(bytes = "vec", tag = "6")]
    pub(in super::super) directory: Vec<u8>,
    /// Absent: the launcher's own. With `id_map`, these are ids inside the container.
    #[prost(message, optional, tag = "7")]
    pub(in super::super) user: Option<LaunchUser>,
    #[prost(uint64, tag = "8")]
    pub(in super::super) cpus_milli: u64,
    #[prost(uint64, tag = "9")]
    pub(in super::super) memory_bytes: u64,
    #[prost(uint64, tag = "10")]
    pub(in super::super) pids_max: u64,
    /// Its further isolation requests.
    #[prost(message, optional, boxed, tag = "11")]
    pub(in super::super) confinement: Option<Box<Confinement>>,
    /// The executor run whose PID namespace it shares. Absent: it has its own.
    #[prost(string, optional, tag = "12")]
    pub(in super::super) pod: Option<String>,
    /// The framework that owns it.
    #[prost(string, tag = "13")]
    pub(in super::super) framework: String,
    /// Set for a nested container: the number of its parent, whose isolation it shares. A
    /// descriptor of its sandbox is attached to the request, for creating stdout and stderr.
    #[prost(uint64, optional, tag = "14")]
    pub(in super::super) beside: Option<u64>,
    /// Absent: its output is not rotated.
    #[prost(message, optional, tag = "20")]
    pub(in super::super) logs: Option<LaunchLogLimits>,
    /// Its root file system; absent: the host's.
    #[prost(message, optional, boxed, tag = "21")]
    pub(in super::super) root: Option<Box<RootFsSpec>>,
    /// Whether it has its own network. The namespace's descriptor is attached to the request.
    #[prost(bool, tag = "22")]
    pub(in super::super) network: bool,
    /// How many descriptors of its group's shared volumes come after that namespace.
    #[prost(uint64, tag = "40")]
    pub(in super::super) n_shared: u64,
    #[prost(string, optional, tag = "23")]
    pub(in super::super) hostname: Option<String>,
    /// Its program's working directory; absent: its sandbox.
    #[prost(string, optional, tag = "24")]
    pub(in super::super) working_dir: Option<String>,
    /// The signal for a graceful stop, sent to the main process only; 0: every process gets
    /// SIGTERM.
    #[prost(int32, tag = "25")]
    pub(in super::super) stop_signal: i32,
    /// Set if the agent is not root and the container needs its own image, network or host name.
    #[prost(message, optional, boxed, tag = "26")]
    pub(in super::super) rootless: Option<Box<RootlessSpec>>,
    /// Set if it has an image and its host user is not root.
    #[prost(message, optional, boxed, tag = "27")]
    pub(in super::super) id_map: Option<Box<IdMap>>,
    /// A directory whose `passwd` and `group` replace those in `/etc`, for a dynamic account.
    #[prost(bytes = "vec", optional, tag = "28")]
    pub(in super::super) account_files: Option<Vec<u8>>,
    /// The devices that it gets besides the standard ones.
    #[prost(message, repeated, tag = "29")]
    pub(in super::super) devices: Vec<Device>,
    /// The name of the container whose cgroups it joins, instead of having its own.
    #[prost(string, optional, tag = "30")]
    pub(in super::super) enclosing: Option<String>,
    /// Set if a task without an image has its project at the user's own path.
    #[prost(message, optional, boxed, tag = "31")]
    pub(in super::super) project: Option<Box<ProjectMount>>,
    /// The umask of its project's user.
    #[prost(uint32, optional, tag = "32")]
    pub(in super::super) umask: Option<u32>,
}

/// The mount point of a project, whose directories the host may lack.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct ProjectMount {
    /// The canonical path of the deepest directory above it that the task has anyway.
    #[prost(string, tag = "1")]
    pub(crate) ancestor: String,
    /// The path from there.
    #[prost(string, tag = "2")]
    pub(crate) below: String,
    /// The sandbox directory that takes the place of `ancestor`, with a mount point for each of its
    /// entries. `None` if `ancestor` is the private `/tmp`, which already has the directories.
    #[prost(string, optional, tag = "3")]
    pub(crate) replacement: Option<String>,
}

impl LaunchRequest {
    /// Whether it has an image, or is an additional program in a container that has one.
    pub(in super::super) fn is_in_image(&self) -> bool {
        self.root.is_some() || self.directory.starts_with(SANDBOX.as_bytes())
    }

    /// The container whose root file system it takes over.
    pub(in super::super) fn previous_container(&self) -> Option<&str> {
        self.root.as_ref()?.previous_container.as_deref()
    }

    /// The arguments of its wrapper; empty if it has none.
    pub(in super::super) fn wrapper(&self) -> &[String] {
        self.confinement.as_ref().map_or(&[], |c| &c.wrapper)
    }

    /// See [`Confinement::may_be_short`].
    pub(in super::super) fn may_be_short(&self) -> bool {
        self.confinement.as_ref().is_some_and(|c| c.may_be_short)
    }

    /// See [`Confinement::stdin_closes`].
    pub(in super::super) fn stdin_closes(&self) -> Option<bool> {
        self.confinement.as_ref()?.stdin_closes
    }

    /// Whether it shares the host's PID namespace.
    pub(in super::super) fn has_host_pid(&self) -> bool {
        self.confinement.as_ref().is_some_and(|c| c.host_pid)
    }

    /// The uid, gid and groups with which it accesses the host; `None`: the launcher's own.
    pub(in super::super) fn host_user(&self) -> Option<(u32, u32, Vec<u32>)> {
        match (&self.id_map, &self.user) {
            (Some(id_map), _) => Some(id_map.host_user()),
            (None, Some(user)) if self.root.is_none() => {
                Some((user.uid, user.gid, user.groups.clone()))
            }
            (None, _) => None,
        }
    }

    /// Whether the container runs on revocable cpus.
    pub(in super::super) fn is_revocable(&self) -> bool {
        self.confinement.as_ref().is_some_and(|c| c.revocable)
    }
}

/// The user namespace settings of a rootless container.
#[derive(Clone, PartialEq, Eq, Message)]
pub(in super::super) struct RootlessSpec {
    /// The user that its programs see. On the host they run as the agent's user.
    #[prost(uint32, tag = "1")]
    pub(in super::super) uid: u32,
    #[prost(uint32, tag = "2")]
    pub(in super::super) gid: u32,
    /// Whether it has its own, initially unconnected network namespace.
    #[prost(bool, tag = "3")]
    pub(in super::super) network: bool,
    /// The host ports that are forwarded into that network.
    #[prost(message, repeated, tag = "4")]
    pub(in super::super) ports: Vec<RootlessPort>,
    /// The program that gives that network outbound connectivity; absent: it has none.
    #[prost(string, optional, tag = "5")]
    pub(in super::super) way_out: Option<String>,
}

/// A published port.
#[derive(Clone, PartialEq, Eq, Message)]
pub(in super::super) struct RootlessPort {
    #[prost(uint32, tag = "1")]
    pub(in super::super) host: u32,
    #[prost(uint32, tag = "2")]
    pub(in super::super) container: u32,
    #[prost(bool, tag = "3")]
    pub(in super::super) udp: bool,
    /// The only host address on which the port is published.
    #[prost(string, optional, tag = "4")]
    pub(in super::super) host_ip: Option<String>,
}

/// The root file system of a container with an image.
#[derive(Clone, PartialEq, Eq, Message)]
pub(in super::super) struct RootFsSpec {
    /// The directory that holds the layers.
    #[prost(bytes = "vec", tag = "1")]
    pub(in super::super) layers_dir: Vec<u8>,
    /// The layers' names in that directory, topmost first.
    #[prost(string, repeated, tag = "2")]
    pub(in super::super) layers: Vec<String>,
    /// The container's own directory, relative to `layers_dir`. It holds the writable layer and the
    /// files for `/etc`.
    #[prost(string, tag = "3")]
    pub(in super::super) overlay_dir: String,
    /// Whether only volumes and the sandbox are writable.
    #[prost(bool, tag = "4")]
    pub(in super::super) read_only: bool,
    #[prost(message, repeated, tag = "5")]
    pub(in super::super) tmpfs: Vec<Tmpfs>,
    #[prost(message, repeated, tag = "6")]
    pub(in super::super) sysctls: Vec<Sysctl>,
    /// Created if they are missing.
    #[prost(string, repeated, tag = "8")]
    pub(in super::super) directories: Vec<String>,
    /// Run in order, once everything is mounted.
    #[prost(message, repeated, tag = "7")]
    pub(in super::super) hooks: Vec<OciHook>,
    /// A directory of the host that lies on top of the layers. It is opened as the host user.
    #[prost(string, optional, tag = "9")]
    pub(in super::super) directory: Option<String>,
    /// The files for `/etc` include `passwd` and `group`.
    #[prost(bool, tag = "10")]
    pub(in super::super) has_accounts: bool,
    /// The container that `overlay_dir` belonged to. Its init may still have the overlay mounted.
    #[prost(string, optional, tag = "11")]
    pub(in super::super) previous_container: Option<String>,
}

/// The next container for a reused init.
///
/// Attached descriptors: the journal, the launcher's lock, the files through which its task joins
/// its cgroups, its network namespace if it has one, and its own mounts (`Mounts::trees`).
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct InitReuseRequest {
    #[prost(message, required, tag = "1")]
    pub(in super::super) launch: LaunchRequest,
    /// The number of attached cgroup files.
    #[prost(uint64, tag = "2")]
    pub(in super::super) n_entrances: u64,
}

/// A request to start an additional program in a running container.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct EnterRequest {
    /// The agent's number for it; never used twice in one run.
    #[prost(uint64, tag = "1")]
    pub(in super::super) session: u64,
    /// Its name, a uuid.
    #[prost(string, tag = "2")]
    pub(in super::super) name: String,
    /// The container's launch request, with this program in place of its own; `id` is the
    /// container's number.
    #[prost(message, required, tag = "3")]
    pub(in super::super) launch: LaunchRequest,
    /// Whether the three descriptors are the same terminal.
    #[prost(bool, tag = "4")]
    pub(in super::super) terminal: bool,
}

/// The limits of a task's stdout and stderr. Sizes are in bytes, 0 for no limit.
#[derive(Clone, Copy, PartialEq, Message)]
pub(in super::super) struct LaunchLogLimits {
    #[prost(uint64, tag = "1")]
    pub(in super::super) stdout_size_max: u64,
    #[prost(uint32, tag = "2")]
    pub(in super::super) stdout_files_max: u32,
    #[prost(uint64, tag = "3")]
    pub(in super::super) stderr_size_max: u64,
    #[prost(uint32, tag = "4")]
    pub(in super::super) stderr_files_max: u32,
    /// The files get the names in `allotment_proto::output_files::HIDDEN`.
    #[prost(bool, tag = "5")]
    pub(in super::super) are_hidden: bool,
}

/// The new resource limits of a running container.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(in super::super) struct ResizeRequest {
    #[prost(uint64, tag = "1")]
    pub(in super::super) id: u64,
    #[prost(uint64, tag = "2")]
    pub(in super::super) cpus_milli: u64,
    #[prost(uint64, tag = "3")]
    pub(in super::super) memory_bytes: u64,
}

/// The user that a task runs as.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct LaunchUser {
    #[prost(uint32, tag = "1")]
    pub(in super::super) uid: u32,
    #[prost(uint32, tag = "2")]
    pub(in super::super) gid: u32,
    #[prost(uint32, repeated, tag = "3")]
    pub(in super::super) groups: Vec<u32>,
}

/// An event from the launcher to the agent.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct LauncherEvent {
    #[prost(oneof = "launcher_event::Kind", tags = "1, 2, 3, 4, 5, 6, 7, 8")]
    pub(in super::super) kind: Option<launcher_event::Kind>,
}

pub(in super::super) mod launcher_event {
    /// The kinds of event.
    #[derive(Clone, PartialEq, prost::Oneof)]
    pub(crate) enum Kind {
        #[prost(message, tag = "1")]
        Ready(super::LauncherReady),
        #[prost(message, tag = "2")]
        Started(super::ContainerStarted),
        #[prost(message, tag = "3")]
        Failed(super::LaunchFailed),
        #[prost(message, tag = "4")]
        Ended(super::ContainerExited),
        #[prost(message, tag = "5")]
        Gone(super::ContainerGone),
        /// The program of this session has started.
        #[prost(uint64, tag = "6")]
        Entered(u64),
        /// The program of a session could not be started; `id` is the session.
        #[prost(message, tag = "7")]
        Refused(super::LaunchFailed),
        #[prost(message, tag = "8")]
        Left(super::SessionExited),
    }
}

/// The result of the launcher's setup.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct LauncherReady {
    /// The probe result of each requested isolator.
    #[prost(message, repeated, tag = "3")]
    pub(in super::super) isolators: Vec<IsolatorProbe>,
    /// The reason why no container can be started at all.
    #[prost(string, optional, tag = "10")]
    pub(in super::super) refused: Option<String>,
    /// The number of running containers that the agent no longer wanted. They are killed.
    #[prost(uint64, tag = "11")]
    pub(in super::super) n_unknown: u64,
    /// Records of the journal that could not be read.
    #[prost(uint64, tag = "12")]
    pub(in super::super) n_damaged: u64,
}

/// The probe result of one isolator. Exactly one of the two clauses is set.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct IsolatorProbe {
    #[prost(string, tag = "1")]
    pub(in super::super) name: String,
    /// A description of the isolation that it enforces.
    #[prost(string, optional, tag = "2")]
    pub(in super::super) enforces: Option<String>,
    /// Why this machine does not support it.
    #[prost(string, optional, tag = "3")]
    pub(in super::super) missing: Option<String>,
}

/// A container of an earlier launcher that no longer exists and whose exit status is unknown.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct ContainerGone {
    #[prost(uint64, tag = "1")]
    pub(in super::super) id: u64,
    /// Whether it certainly never started.
    #[prost(bool, tag = "2")]
    pub(in super::super) never_begun: bool,
}

/// The container's program has started.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct ContainerStarted {
    #[prost(uint64, tag = "1")]
    pub(in super::super) id: u64,
    /// The host PID of the container's init.
    #[prost(int32, tag = "2")]
    pub(in super::super) pid: i32,
}

/// The program could not be started; nothing is left of the container.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct LaunchFailed {
    #[prost(uint64, tag = "1")]
    pub(in super::super) id: u64,
    /// One sentence without a full stop.
    #[prost(string, tag = "2")]
    pub(in super::super) message: String,
    /// Its image could not be mounted.
    #[prost(bool, tag = "3")]
    pub(in super::super) of_image: bool,
    /// The container was ready, but its program could not be executed.
    #[prost(bool, tag = "4")]
    pub(in super::super) of_program: bool,
}

impl LaunchFailed {
    pub(in super::super) const fn new(id: u64, message: String) -> Self {
        Self {
            id,
            message,
            of_image: false,
            of_program: false,
        }
    }
}

/// A session's program and all its descendants have exited.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct SessionExited {
    #[prost(uint64, tag = "1")]
    pub(in super::super) session: u64,
    /// As `wait` returns it.
    #[prost(int32, tag = "2")]
    pub(in super::super) status: i32,
}

/// The program has exited; nothing is left of the container.
#[derive(Clone, PartialEq, Message)]
pub(in super::super) struct ContainerExited {
    #[prost(uint64, tag = "1")]
    pub(in super::super) id: u64,
    /// As `wait` returns it.
    #[prost(int32, tag = "2")]
    pub(in super::super) status: i32,
    #[prost(uint64, tag = "3")]
    pub(in super::super) user_cpu_ns: u64,
    #[prost(uint64, tag = "4")]
    pub(in super::super) system_cpu_ns: u64,
    #[prost(uint64, tag = "5")]
    pub(in super::super) max_rss_bytes: u64,
    /// The memory limit in bytes if there was an OOM kill; otherwise absent.
    #[prost(uint64, optional, tag = "6")]
    pub(in super::super) memory_limit_bytes: Option<u64>,
    /// The container's peak memory usage, if cgroups report it.
    #[prost(uint64, optional, tag = "7")]
    pub(in super::super) memory_peak_bytes: Option<u64>,
    /// Whether the machine ran out of memory before the container reached its limit.
    #[prost(bool, tag = "8")]
    pub(in super::super) machine_was_short: bool,
    /// It left the root of its image unchanged, and its init keeps that mounted for a successor.
    #[prost(bool, tag = "9")]
    pub(in super::super) keeps_root: bool,
}

/// Appends one message with its length.
pub(in super::super) fn encode_framed(message: &impl Message, out: &mut Vec<u8>) {
    // Senders keep messages far below 4 GiB, and the reader checks again.
    let len = u32::try_from(message.encoded_len()).unwrap_or(u32::MAX);
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&message.encode_to_vec());
}

/// Received bytes that have not been decoded yet.
#[derive(Debug, Default)]
pub(in super::super) struct MessageBuffer {
    bytes: Vec<u8>,
    read: usize,
}

/// Why received bytes are not a valid message.
#[derive(Debug, thiserror::Error)]
pub(in super::super) enum LauncherWireError {
    #[error("received a message of {len} bytes; the limit is {LEN_MAX}")]
    TooLong { len: usize },
    #[error("a message cannot be decoded")]
    Decode(#[from] prost::DecodeError),
}

impl MessageBuffer {
    /// Appends what was received.
    pub(in super::super) fn extend(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// The next complete message, if there is one.
    pub(in super::super) fn next<M: Message + Default>(
        &mut self,
    ) -> Result<Option<M>, LauncherWireError> {
        let unread = self.bytes.get(self.read..).unwrap_or_default();
        let Some((len, rest)) = unread.split_first_chunk::<4>() else {
            self.compact();
            return Ok(None);
        };
        let len = u32::from_le_bytes(*len) as usize;
        if len > LEN_MAX {
            return Err(LauncherWireError::TooLong { len });
        }
        let Some(body) = rest.get(..len) else {
            self.compact();
            return Ok(None);
        };
        let message = M::decode(body)?;
        self.read += 4 + len;
        Ok(Some(message))
    }

    fn compact(&mut self) {
        self.bytes.drain(..self.read.min(self.bytes.len()));
        self.read = 0;
        if self.bytes.is_empty() && self.bytes.capacity() > 64 * 1024 {
            // One huge launch must not permanently enlarge the launcher and each of its forks.
            self.bytes = Vec::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_reassembled_from_any_split() {
        let mut bytes = Vec::new();
        for id in 0..3 {
            let message = "x".repeat(300);
            let kind = Some(launcher_event::Kind::Failed(LaunchFailed::new(id, message)));
            encode_framed(&LauncherEvent { kind }, &mut bytes);
        }
        let mut inbox = MessageBuffer::default();
        let mut ids = Vec::new();
        for byte in bytes {
            inbox.extend(&[byte]);
            while let Some(news) = inbox.next::<LauncherEvent>().unwrap() {
                match news.kind {
                    Some(launcher_event::Kind::Failed(failed)) => ids.push(failed.id),
                    other => panic!("{other:?}"),
                }
            }
        }
        assert_eq!(ids, [0, 1, 2]);
    }

    #[test]
    fn oversized_length_is_rejected_before_allocating() {
        let mut inbox = MessageBuffer::default();
        inbox.extend(&u32::MAX.to_le_bytes());
        assert!(inbox.next::<LauncherEvent>().is_err());
    }
}
