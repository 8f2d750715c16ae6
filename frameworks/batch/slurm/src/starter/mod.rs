//! The starter: a small program that runs a batch script, and becomes its supervisor on demand.
//!
//! Loading all of `allot` takes longer than a short script. So an agent runs this program instead,
//! which executes the supervisor when something connects or the job is killed. The process keeps its
//! children, its socket and its pending signals.
//!
//! `build.rs` compiles this directory alone, so it can use only the standard library. The supervisor
//! shares `plan` and `host`, and therefore starts a script in the same way.

pub(crate) mod host;
pub(crate) mod plan;
pub(crate) mod sys;

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::Command;
use std::time::Instant;

use self::host::JobHost;
use self::plan::ScriptPlan;

/// The agent passes `allot` as this descriptor. It stays open, because the job's commands link to it.
pub(crate) const PROGRAM_FD: RawFd = 3;
/// The agent passes the encoded [`ScriptPlan`] as this descriptor.
const PLAN_FD: RawFd = 4;
/// The argument of a supervisor that starts the job itself.
pub(crate) const SUPERVISE: &str = "supervise";
/// The argument of one that takes over. The script's pid, its age in milliseconds, and the
/// descriptors of the socket and the error file follow.
pub(crate) const RESUME: &str = "resume";

/// A script that the starter has started.
#[derive(Debug)]
pub(crate) struct RunningScript {
    pub(crate) pid: i32,
    pub(crate) listener: UnixListener,
    pub(crate) errors: File,
}

#[expect(dead_code, reason = "only the separate program starts here")]
#[expect(clippy::disallowed_methods, reason = "this program has no other clock")]
fn main() -> io::Result<()> {
    let started = Instant::now();
    let program = sys::adopt(PROGRAM_FD)?;
    let host = JobHost::new(format!("/proc/{}/fd/{PROGRAM_FD}", std::process::id()));
    let mut supervisor = Command::new(format!("/proc/self/fd/{PROGRAM_FD}"));
    supervisor.arg0("allot").arg("job-node");
    let Ok(script) = start(&host) else {
        // The supervisor fails in the same way, and reports the cause.
        let _absent = fs::remove_dir_all(host::COMMANDS_DIRECTORY);
        let _absent = [plan::FILE_NAME, host::PROGRAM_LINK].map(fs::remove_file);
        return Err(supervisor.arg(SUPERVISE).exec());
    };
    if let Ok(Some(status)) = sys::wait(script.pid, &script.listener) {
        status.signal().inspect(|signal| sys::die_of(*signal));
        std::process::exit(status.code().unwrap_or(1));
    }
    let passed: [OwnedFd; 2] = [script.listener.into(), script.errors.into()];
    passed.iter().chain([&program]).try_for_each(sys::pass_on)?;
    supervisor.args([RESUME, &script.pid.to_string()]);
    supervisor.arg(started.elapsed().as_millis().to_string());
    supervisor.args(passed.iter().map(|fd| fd.as_raw_fd().to_string()));
    Err(supervisor.exec())
}

fn start(host: &JobHost) -> io::Result<RunningScript> {
    let mut encoded = Vec::new();
    File::from(sys::adopt(PLAN_FD)?).read_to_end(&mut encoded)?;
    let plan = ScriptPlan::decode(&encoded).ok_or(io::ErrorKind::InvalidData)?;
    sys::become_parent(plan.umask)?;
    let listener = host.listen()?;
    let (mut command, errors) = plan.prepare(host, Command::new).map_err(|it| it.1)?;
    let script = sys::spawn_and_block_signals(command.process_group(0))?;
    Ok(RunningScript {
        pid: script.id().cast_signed(),
        listener,
        errors,
    })
}
