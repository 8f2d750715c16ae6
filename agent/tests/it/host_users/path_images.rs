//! SIF files and unpacked directories as images. The tests need busybox-static and squashfs-tools.

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;

use super::*;

const ENVIRONMENT: &str = "export FROM_IMAGE=yes BOTH=image PATH=/opt/bin:$PATH\n";

/// An image with a shell, variables, a setuid program, a device and a file that only root can read.
fn directory(c: &AgentTestCluster) -> PathBuf {
    let root = c.directory.path().join("rootfs");
    for name in ["bin", "etc", ".singularity.d/env"] {
        fs::create_dir_all(root.join(name)).unwrap();
    }
    fs::copy("/bin/busybox", root.join("bin/busybox")).unwrap();
    for program in ["sh", "cat", "id", "ls", "touch", "sleep"] {
        symlink("busybox", root.join("bin").join(program)).unwrap();
    }
    fs::copy("/bin/busybox", root.join("id")).unwrap();
    chmod(&root.join("id"), 0o4755);
    let device = nix::sys::stat::makedev(1, 3);
    let (kind, mode) = (
        nix::sys::stat::SFlag::S_IFCHR,
        nix::sys::stat::Mode::empty(),
    );
    nix::sys::stat::mknod(&root.join("null"), kind, mode, device).unwrap();
    chmod(&root.join("null"), 0o666);
    fs::write(
        root.join(".singularity.d/env/90-environment.sh"),
        ENVIRONMENT,
    )
    .unwrap();
    fs::write(root.join("private"), "private\n").unwrap();
    chmod(&root.join("private"), 0o600);
    root
}

/// A SIF file with one descriptor, for the SquashFS of `root` at offset 4096.
fn sif(root: &Path) -> PathBuf {
    let path = root.with_extension("sif");
    let made = Command::new("mksquashfs")
        .args([root, &path])
        .arg("-noappend")
        .output();
    assert!(made.unwrap().status.success());
    let squashfs = fs::read(&path).unwrap();
    let mut bytes = vec![0; 4096];
    for (at, field) in [
        (32, &b"SIF_MAGIC"[..]),
        (88, &[1]),
        (96, &[128]),
        (128, &[4, 0x40, 0, 0, 1]),
        (128 + 17, &4096_u64.to_le_bytes()),
        (128 + 25, &(squashfs.len() as u64).to_le_bytes()),
        (128 + 201, &[1, 0, 0, 0, 2]),
    ] {
        bytes[at..][..field.len()].copy_from_slice(field);
    }
    fs::write(&path, [bytes, squashfs].concat()).unwrap();
    path
}

fn from(image: &Path, id: &str, line: &str) -> TaskInfo {
    of(A, in_image(image.to_str().unwrap(), &[], shell(id, line)))
}

async fn ended(c: &mut AgentTestCluster, task: TaskInfo) -> TaskStatus {
    let id = task.task_id.value.clone();
    c.master.launch(vec![task]).await;
    c.master.end(&id).await
}

async fn output(c: &mut AgentTestCluster, task: TaskInfo) -> String {
    let end = ended(c, task).await;
    assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
    c.stdout(&end.task_id.value)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, busybox and mksquashfs"]
async fn a_task_has_the_images_variables_and_gains_nothing_from_its_files() {
    needs_root();
    needs_programs(&["busybox", "mksquashfs"]);
    let mut c = AgentTestCluster::with(TestIsolation::Isolated, |config| {
        chmod(config.work_dir.parent().unwrap(), 0o755);
        config.isolators.allow_privilege_escalation = true;
    })
    .await;
    let directory = directory(&c);
    let line = "echo $FROM_IMAGE $BOTH ${PATH%%:*} $APPTAINER_NAME; id -un; ls -n /id > mode; \
                /id -u; touch /new || echo read-only; cat /null || echo no device; cat /private; true";
    let line = format!("cd $HOME; {line}");
    for (id, image, name, private) in [
        ("directory", directory.clone(), "rootfs", ""),
        ("file", sif(&directory), "rootfs.sif", "private\n"),
    ] {
        let mut task = from(&image, id, &line);
        let variables = vec![mesos::environment::Variable {
            name: "BOTH".to_owned(),
            value: Some("task".to_owned()),
            ..Default::default()
        }];
        task.command.as_mut().unwrap().environment = Some(mesos::Environment { variables });
        let expected = format!(
            "yes task /opt/bin {name}\n{A}\n{}\nread-only\nno device\n{private}",
            uid(A)
        );
        assert_eq!(output(&mut c, task).await, expected);
    }
    let mode = fs::read_to_string(c.sandbox("file").join("mode")).unwrap();
    assert!(mode.starts_with("-rwxr-xr-x"), "{mode}");
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, busybox and mksquashfs"]
async fn copies_of_a_file_are_unpacked_once_and_a_changed_one_again() {
    needs_root();
    needs_programs(&["busybox", "mksquashfs"]);
    let mut c = cluster(TestIsolation::Isolated).await;
    let directory = directory(&c);
    let file = sif(&directory);
    let copy = fetching(&file, from(Path::new("./rootfs.sif"), "copy", "true"));
    c.master
        .launch(vec![copy, from(&file, "same", "true")])
        .await;
    for id in ["copy", "same"] {
        assert_eq!(c.master.end(id).await.state(), TaskState::TaskFinished);
    }
    let second = c.work_dir().join("images/layers/1");
    assert!(!second.exists());
    fs::write(directory.join("added"), "new\n").unwrap();
    let changed = from(&sif(&directory), "changed", "cat /added");
    assert_eq!(output(&mut c, changed).await, "new\n");
    assert!(second.exists());
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, busybox and mksquashfs"]
async fn an_unusable_image_fails_the_task_with_the_cause() {
    needs_root();
    needs_programs(&["busybox", "mksquashfs"]);
    let mut c = AgentTestCluster::with(TestIsolation::Isolated, |config| {
        chmod(config.work_dir.parent().unwrap(), 0o755);
        config.provisioning.images_max = 8 << 20;
    })
    .await;
    let directory = directory(&c);
    File::create(directory.join("zeros"))
        .unwrap()
        .set_len(9 << 20)
        .unwrap();
    let large = sif(&directory);
    let bytes = fs::read(&large).unwrap();
    let file = |name: &str, bytes: &[u8], mode| {
        let path = large.with_file_name(name);
        fs::write(&path, bytes).unwrap();
        chmod(&path, mode);
        path
    };
    let corrupt = [&bytes[..4100], &vec![0; bytes.len() - 4100]].concat();
    // It can be listed, but its files cannot be opened.
    chmod(&directory, 0o744);
    for (id, image, cause) in [
        ("large", large.clone(), "--images-max"),
        (
            "short",
            file("short.sif", &bytes[..5000], 0o644),
            "truncated",
        ),
        (
            "corrupt",
            file("corrupt.sif", &corrupt, 0o644),
            "unsquashfs failed",
        ),
        ("text", file("text.sif", b"text", 0o644), "not a SIF"),
        (
            "unreadable",
            file("root.sif", &bytes, 0o600),
            "permission to read it",
        ),
        ("closed", directory.clone(), "permission to read it"),
        ("missing", large.with_file_name("missing"), "on this agent"),
        ("proc", "/proc/self/cwd".into(), "outside /proc"),
    ] {
        let end = ended(&mut c, from(&image, id, "true")).await;
        assert!(end.message().contains(cause), "{id}: {}", end.message());
    }
    assert_eq!(
        fs::read_dir(c.work_dir().join("images/layers"))
            .unwrap()
            .count(),
        1
    );
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, busybox and mksquashfs"]
async fn standard_error_can_share_the_stream_of_standard_output() {
    needs_root();
    needs_programs(&["busybox", "mksquashfs"]);
    let mut c = cluster(TestIsolation::Isolated).await;
    let mut task = from(
        &directory(&c),
        "t",
        "echo 1; echo 2 >&2; echo 3; echo 4 > /dev/stderr",
    );
    task.container.as_mut().unwrap().stderr_to_stdout = Some(true);
    assert_eq!(output(&mut c, task).await, "1\n2\n3\n4\n");
    assert_eq!(fs::read(c.sandbox("t").join("stderr")).unwrap(), b"");
    c.agent.stop().await;
}
