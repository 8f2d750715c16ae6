//! A sandbox on a full disk: the task fails, its submitter learns why, and the agent keeps running.
//!
//! Requires root, to mount a small disk.

use std::path::Path;
use std::process::Command;

use crate::common::{ComponentProcess, command, finish, require_root, temp_dir, text};

/// A small disk, unmounted when it is dropped.
pub(crate) struct SmallTestDisk<'a>(&'a Path);

impl<'a> SmallTestDisk<'a> {
    pub(crate) fn mount(at: &'a Path) -> Self {
        Self::mount_mib(at, 1)
    }

    pub(crate) fn mount_mib(at: &'a Path, mib: u32) -> Self {
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"])
            .arg(at)
            .status();
        assert!(mounted.unwrap().success());
        Self(at)
    }
}

impl Drop for SmallTestDisk<'_> {
    fn drop(&mut self) {
        // Unmount lazily, since a failing test's agent may still be running.
        let _gone = Command::new("umount").arg("-l").arg(self.0).status();
    }
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_is_reported_to_the_submitter() {
    require_root();
    let directory = temp_dir();
    let work = directory.path().join("work");
    std::fs::create_dir(&work).unwrap();
    let disk = SmallTestDisk::mount(&work);
    let data = directory.path().join("master");
    let mut master = ComponentProcess::start(&["master", "--port=0", "--data", text(&data)]);
    let url = master.ready("master");
    let at = ["--port=0", "--master", &url];
    // Offers do not pause, as if the disk filled just after each launch.
    let resources = [
        "--resources=cpus:1;mem:256",
        "--min-free-disk=0",
        "--work-dir",
        text(&work),
    ];
    let mut agent = ComponentProcess::start(&[&["agent"], &at[..], &resources[..]].concat());
    agent.ready("agent");
    let queue = directory.path().join("batch");
    let mut batch =
        ComponentProcess::start(&[&["batch"], &at[..], &["--data", text(&queue)]].concat());
    let batch_url = batch.ready("batch");
    let allot = |args: &[&str]| {
        let mut command = command(args);
        let command = command
            .env("ALLOT_MASTER", &url)
            .env("ALLOT_BATCH", &batch_url);
        finish(command.current_dir(directory.path()))
    };
    let fill = "head -c 4000000 /dev/zero > big";
    let ran = allot(&["run", "--mem=32", "--", "sh", "-c", fill]);
    assert_eq!(ran.code, 1, "{}", ran.stderr);
    assert!(
        ran.stderr.contains("the disk of its sandbox is full"),
        "{}",
        ran.stderr
    );

    let submit_file = "executable = /bin/sh\ntransfer_executable = false\n\
                       arguments = \"-c 'echo more > more'\"\nrequest_memory = 32\n\
                       should_transfer_files = YES\nqueue\n";
    std::fs::write(directory.path().join("job.sub"), submit_file).unwrap();
    allot(&["job", "submit", "job.sub"]).ok();
    allot(&["job", "wait", "1"]);
    let why = allot(&["why", "1.0"]).ok();
    assert!(why.contains("the disk of its sandbox is full"), "{why}");

    // Everything works again once there is free space.
    for big in walk(&work).filter(|file| file.ends_with("big")) {
        std::fs::remove_file(big).unwrap();
    }
    let ran = allot(&["run", "--mem=32", "--", "echo", "room"]);
    assert_eq!(ran.ok(), "room\n");
    for mut role in [batch, agent, master] {
        role.signal("TERM");
        assert_eq!(role.wait(), 0);
    }
    drop(disk);
}

/// Every file below a directory.
fn walk(directory: &Path) -> impl Iterator<Item = std::path::PathBuf> {
    let mut todo = vec![directory.to_owned()];
    let mut files = Vec::new();
    while let Some(directory) = todo.pop() {
        for entry in std::fs::read_dir(directory).unwrap().flatten() {
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => todo.push(entry.path()),
                Ok(kind) if kind.is_file() => files.push(entry.path()),
                _ => {}
            }
        }
    }
    files.into_iter()
}
