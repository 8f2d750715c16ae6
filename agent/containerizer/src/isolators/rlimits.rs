//! `posix/rlimits`: the per-process limits that a task requests.

use allotment_proto::mesos::r_limit_info::r_limit::Type;
use nix::sys::resource::{RLIM_INFINITY, Resource, setrlimit};

use super::super::protocol::device::INFINIBAND;
use super::super::protocol::messages::LaunchRequest;
use super::super::sys::RlimitKind;
use super::error::{IsolateError, IsolatorProbeError};
use super::{Isolate, IsolationSpec, IsolatorHost};
use crate::isolation::Isolator;

#[derive(Debug)]
pub(super) struct Rlimits;

impl Isolate for Rlimits {
    fn isolator(&self) -> Isolator {
        Isolator::PosixRlimits
    }

    fn probe(&mut self, _host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        if std::path::Path::new(INFINIBAND).is_dir() {
            // RDMA pins the memory that it transfers, which counts against a task's own limit. An
            // agent that may not raise the limit leaves its tasks the one that it has.
            let _ = setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY);
        }
        Ok("rlimits that tasks request".to_owned())
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        let requested = launch.confinement.iter().flat_map(|c| &c.rlimits);
        for limit in requested {
            let kind = Type::try_from(limit.kind).unwrap_or_default();
            let kind = kernel_resource(kind).ok_or(IsolateError::UnknownRlimit { kind })?;
            spec.hardening.rlimits.push((kind, limit.soft, limit.hard));
        }
        Ok(())
    }

    fn enter(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        self.isolate(launch, spec)
    }
}

fn kernel_resource(kind: Type) -> Option<RlimitKind> {
    use nix::libc;
    Some(match kind {
        Type::Unknown => return None,
        Type::RlmtAs => libc::RLIMIT_AS,
        Type::RlmtCore => libc::RLIMIT_CORE,
        Type::RlmtCpu => libc::RLIMIT_CPU,
        Type::RlmtData => libc::RLIMIT_DATA,
        Type::RlmtFsize => libc::RLIMIT_FSIZE,
        Type::RlmtLocks => libc::RLIMIT_LOCKS,
        Type::RlmtMemlock => libc::RLIMIT_MEMLOCK,
        Type::RlmtMsgqueue => libc::RLIMIT_MSGQUEUE,
        Type::RlmtNice => libc::RLIMIT_NICE,
        Type::RlmtNofile => libc::RLIMIT_NOFILE,
        Type::RlmtNproc => libc::RLIMIT_NPROC,
        Type::RlmtRss => libc::RLIMIT_RSS,
        Type::RlmtRtprio => libc::RLIMIT_RTPRIO,
        Type::RlmtRttime => libc::RLIMIT_RTTIME,
        Type::RlmtSigpending => libc::RLIMIT_SIGPENDING,
        Type::RlmtStack => libc::RLIMIT_STACK,
    })
}
