//! Runs the OCI hooks of a container's GPUs, which create the driver's links and update its
//! `ld.so.cache`.
//!
//! A hook is a program of the host. It finds the container's root through the bundle that it reads
//! from stdin. The init has left the host's mounts by then, so it returns to a copy of them and mounts
//! the finished root there.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use serde_json::json;

use super::super::protocol::device::OciHook;
use super::super::sys;
use super::mount_paths::{open_mount_point, to_errno};

const POLLS_PER_SECOND: u64 = 200;

/// A mount namespace with the host's files.
#[derive(Debug)]
pub(super) struct HostMounts(OwnedFd);

impl HostMounts {
    /// Keeps the current mounts, and moves this process to a copy of them.
    pub(super) fn save_and_unshare() -> Result<Self, Errno> {
        let host_namespace = current_mount_namespace()?;
        unshare(CloneFlags::CLONE_NEWNS)?;
        Ok(Self(host_namespace))
    }

    /// Runs `hooks` for the container whose root this process is in. `bundle` is its directory on the
    /// host.
    pub(super) fn run(&self, hooks: &[OciHook], bundle: &Path) -> Result<(), Errno> {
        let container_namespace = current_mount_namespace()?;
        let tree = sys::clone_tree(open_mount_point(Path::new("/"), true)?.as_fd())?;
        setns(&self.0, CloneFlags::CLONE_NEWNS)?;
        // NVIDIA's hooks reject a root whose path has `..`.
        let bundle = fs::canonicalize(bundle).map_err(to_errno)?;
        let root = bundle.join("root");
        sys::attach(tree.as_fd(), open_mount_point(&root, true)?.as_fd())?;
        let config = json!({"ociVersion": "1.0.2", "root": {"path": root}});
        fs::write(bundle.join("config.json"), config.to_string()).map_err(to_errno)?;
        let pid = fs::read_link("/proc/self").map_err(to_errno)?;
        let state = json!({
            "ociVersion": "1.0.2",
            "id": bundle.file_name().map(|name| name.to_string_lossy()),
            "status": "creating",
            "pid": pid.to_str().and_then(|pid| pid.parse::<i32>().ok()),
            "bundle": bundle,
        });
        for hook in hooks {
            run(hook, &state.to_string()).map_err(to_errno)?;
        }
        setns(container_namespace, CloneFlags::CLONE_NEWNS)
    }
}

fn current_mount_namespace() -> Result<OwnedFd, Errno> {
    Ok(File::open("/proc/self/ns/mnt").map_err(to_errno)?.into())
}

fn run(hook: &OciHook, state: &str) -> io::Result<()> {
    let mut command = Command::new(&hook.path);
    if let Some((name, arguments)) = hook.args.split_first() {
        command.arg0(name).args(arguments);
    }
    let env = hook.env.iter().filter_map(|entry| entry.split_once('='));
    command.env_clear().envs(env);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;
    if let Some(mut input) = child.stdin.take() {
        // A hook need not read it.
        let _ = input.write_all(state.as_bytes());
    }
    for _ in 0..hook.timeout_seconds.saturating_mul(POLLS_PER_SECOND) {
        match child.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(_) => return Err(Errno::ECANCELED.into()),
            None => std::thread::sleep(Duration::from_millis(1000 / POLLS_PER_SECOND)),
        }
    }
    child.kill()?;
    child.wait()?;
    Err(Errno::ETIMEDOUT.into())
}
