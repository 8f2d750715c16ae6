//! The provider `local`, with a shell in place of the agent.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use allotment_providers::contract::{
    ListedMachine, ListedMachineState, ProviderRequest, ProviderVerb,
};
use allotment_providers::run;

use crate::{MACHINE, request};

struct LocalTestPool {
    request: ProviderRequest,
    directory: tempfile::TempDir,
}

impl LocalTestPool {
    /// Starts one machine. The script gets the work directory as `$2` and the token's file as `$4`.
    fn start(script: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let work = directory.path().join("work");
        fs::create_dir(&work).unwrap();
        let mut request = request(directory.path(), &[("work-dir", work.to_str().unwrap())]);
        request.machine.as_mut().unwrap().arguments = ["-c", script, "sh"].map(Into::into).into();
        run("local", ProviderVerb::Check, &request).unwrap();
        let started = run("local", ProviderVerb::Start, &request).unwrap();
        assert_eq!(started.id.unwrap(), MACHINE);
        Self { request, directory }
    }

    fn list(&self) -> Vec<ListedMachine> {
        let listed = run("local", ProviderVerb::List, &self.request);
        listed.unwrap().machines.unwrap()
    }

    fn file(&self, name: &str) -> PathBuf {
        let record = self.directory.path().join("machines").join(MACHINE);
        record.join(name)
    }

    fn wait_for_log(&self) -> String {
        eventually(|| {
            fs::read_to_string(self.file("log"))
                .ok()
                .filter(|log| !log.is_empty())
        })
    }

    fn stop(&self) {
        run("local", ProviderVerb::Stop, &self.request).unwrap();
        assert_eq!(self.list(), []);
        let work = self.directory.path().join("work");
        assert_eq!(fs::read_dir(work).unwrap().count(), 0);
    }
}

impl Drop for LocalTestPool {
    fn drop(&mut self) {
        let _ = run("local", ProviderVerb::Stop, &self.request);
    }
}

fn eventually<T>(look: impl Fn() -> Option<T>) -> T {
    let found = (0..6000).find_map(|_| {
        std::thread::sleep(Duration::from_millis(10));
        look()
    });
    found.expect("the state within a minute")
}

/// A zombie has none.
fn has_command_line(pid: &str) -> bool {
    fs::read(format!("/proc/{}/cmdline", pid.trim())).is_ok_and(|line| !line.is_empty())
}

#[test]
fn a_machine_is_listed_at_once_and_stopping_it_twice_succeeds() {
    let pool = LocalTestPool::start("echo $$; exec sleep 600");
    assert_eq!(pool.list()[0].state, ListedMachineState::Running);
    let pid = pool.wait_for_log();
    pool.stop();
    assert!(!has_command_line(&pid));
    pool.stop();
}

#[test]
fn an_agent_that_exits_is_listed_with_its_log_and_its_files_are_deleted() {
    let pool = LocalTestPool::start(
        r#"mkdir -p "$2/a/b"; chmod 500 "$2/a"; stat -c %a "$4"; cat "$4"
           echo " ${CARGO_MANIFEST_DIR:-is not inherited}" >&2; exit 1"#,
    );
    let ended = eventually(|| {
        pool.list()
            .pop()
            .filter(|m| m.state == ListedMachineState::Ended)
    });
    let reason = ended.reason.unwrap();
    assert_eq!(reason, "the agent exited: 600 | the-token is not inherited");
    pool.stop();
}

#[test]
fn another_process_with_the_agents_pid_is_not_signalled() {
    let pool = LocalTestPool::start("echo $$; exec sleep 600");
    let pid = pool.wait_for_log();
    let recorded = fs::read_to_string(pool.file("process")).unwrap();
    let mut earlier: Vec<_> = recorded.split(' ').collect();
    // The boot id is followed by the fields of `/proc/PID/stat`.
    earlier[22] = "1";
    fs::write(pool.file("process"), earlier.join(" ")).unwrap();
    assert_eq!(pool.list()[0].state, ListedMachineState::Ended);
    pool.stop();
    eventually(|| has_command_line(&pid).then_some(()));
    let pid = nix::unistd::Pid::from_raw(pid.trim().parse().unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::SIGKILL).unwrap();
}
