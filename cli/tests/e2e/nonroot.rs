//! Running without root: tasks are plain processes, and everything else works as usual.
//!
//! As root, these tests switch to the user `nobody` with `setpriv`. Otherwise they run as the
//! current user.

use std::path::Path;
use std::process::Command;

use allotment_images::local_image::LocalImageBuilder;

use crate::common::{
    self, ComponentProcess, eventually, finish, get, processes_in, temp_dir, text,
};
use crate::images::{serve, served};

/// The user and group that own nothing.
const NOBODY: u32 = 65534;

fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// `allot ARGS` as an unprivileged user whose home is `home`.
fn unprivileged(home: &Path, args: &[&str]) -> Command {
    let plain = common::command(args);
    let mut command = if is_root() {
        let mut command = Command::new("setpriv");
        command
            .args(["--reuid=65534", "--regid=65534", "--clear-groups", "--"])
            .arg(home.join("allot"))
            .args(plain.get_args());
        for (name, _removed) in plain.get_envs() {
            command.env_remove(name);
        }
        command
    } else {
        plain
    };
    command.env("HOME", home).current_dir(home);
    command
}

/// A home directory for the unprivileged user, with a copy of the binary, since `nobody` may not
/// have access to the build directory.
fn home() -> tempfile::TempDir {
    let home = temp_dir();
    if is_root() {
        let built = common::command(&[]).get_program().to_owned();
        std::fs::copy(built, home.path().join("allot")).unwrap();
        std::os::unix::fs::chown(home.path(), Some(NOBODY), Some(NOBODY)).unwrap();
    }
    home
}

/// `allot local` as the unprivileged user.
fn local(home: &Path) -> ComponentProcess {
    let data = home.join("cluster");
    let args = ["local", "--port=0", "--data", text(&data)];
    ComponentProcess::start_command(unprivileged(home, &args))
}

#[test]
#[ignore = "slow"]
fn the_demo_holds_without_root_and_says_once_which_isolators_are_missing() {
    let home = home();
    let data = home.path().join("demo");
    let ended = finish(&mut unprivileged(
        home.path(),
        &["demo", "--exit", "--data", text(&data)],
    ));
    let told = ended.stdout.clone();
    assert_eq!(ended.code, 0, "{told}{}", ended.stderr);
    assert!(told.contains("checks passed in"), "{told}");
    for once in [
        "1. An agent",
        "2. The master",
        "3. The framework",
        "4. The agent",
        "✓ Service",
        " Container ",
        "✓ Batch",
        "✓ Full cluster",
    ] {
        assert_eq!(told.matches(once).count(), 1, "{once:?} in {told}");
    }
    assert!(told.lines().count() <= 20, "{told}");
    assert_eq!(told.matches("tasks run without").count(), 1, "{told}");
    let left = processes_in(home.path());
    assert!(left.is_empty(), "processes are left: {left:?}");
}

#[test]
fn a_start_without_root_prints_one_line_about_isolation() {
    let home = home();
    let mut local = local(home.path());
    let master = local.ready("master");
    local.ready("spark");
    let args = ["agent", "--port=0", "--work-dir=agent", "--master", &master];
    let mut agent = ComponentProcess::start_command(unprivileged(home.path(), &args));
    agent.ready("agent");
    for process in [agent, local] {
        let printed = process.stderr();
        // A busy machine adds warnings about slow iterations.
        let lines = printed.lines().filter(|line| !line.contains(" slow "));
        assert_eq!(lines.count(), 1, "{printed}");
        assert!(printed.contains("without full isolation"), "{printed}");
        assert_eq!(process.terminate(), 0);
    }
}

#[test]
fn a_job_runs_without_root_as_the_user_who_started_the_cluster() {
    let home = home();
    let mut local = local(home.path());
    let batch = local.ready("batch");
    let missing = local.stderr();
    assert_eq!(missing.matches("tasks run without").count(), 1, "{missing}");
    std::fs::write(
        home.path().join("who.sub"),
        "executable = /usr/bin/id\ntransfer_executable = false\narguments = -u\n\
         output = who.$(Process)\nlog = who.log\nqueue 3\n",
    )
    .unwrap();
    let job = |args: &[&str]| {
        let args = [&["job", "--batch", &batch][..], args].concat();
        finish(&mut unprivileged(home.path(), &args)).ok()
    };
    let submitted = job(&["submit", "who.sub"]);
    assert_eq!(submitted, "3 job(s) submitted to cluster 1.\n");
    let waited = job(&["wait", "1"]);
    assert!(waited.contains("3 of 3"), "{waited}");
    let expected = if is_root() {
        NOBODY
    } else {
        nix::unistd::geteuid().as_raw()
    };
    for i in 0..3 {
        let who = std::fs::read_to_string(home.path().join(format!("who.{i}"))).unwrap();
        assert_eq!(who, format!("{expected}\n"));
    }
    assert_eq!(local.terminate(), 0);
    let left = processes_in(home.path());
    assert!(left.is_empty(), "processes are left: {left:?}");
}

#[test]
#[ignore = "needs user namespaces"]
fn an_image_runs_without_root_as_one_user() {
    let home = home();
    let mut local = local(home.path());
    let master = local.ready("master");
    let image = served();
    let run = |args: &[&str]| {
        let first = ["--master", &master, "run", "--mem=64", "--image", &image];
        finish(&mut unprivileged(home.path(), &[&first[..], args].concat()))
    };
    let plain = run(&[]);
    assert_eq!(
        plain.stdout, "entry: cat /made\nfrom the image\n",
        "{}",
        plain.stderr
    );
    // The container is root over its own files, and calls that drop root or change an owner report
    // success.
    let script = "id -u; chown 33:33 /made && cat /made; ls /proc/self/net/dev > /dev/null";
    let root = run(&["--network=none", "--entrypoint=", "--", "sh", "-c", script]);
    assert_eq!(root.stdout, "0\nfrom the image\n", "{}", root.stderr);
    let named = run(&["--user=1234", "--entrypoint=id", "--", "-u"]);
    assert_eq!(named.stdout, "1234\n", "{}", named.stderr);
    let missing = run(&["--entrypoint=nothing"]);
    assert!(
        missing.stderr.contains("the image lacks this file"),
        "{}",
        missing.stderr
    );
    let foreign = run(&["--network=web"]);
    assert!(
        foreign
            .stderr
            .contains("requires an agent that runs as root"),
        "{}",
        foreign.stderr
    );
}

#[test]
#[ignore = "needs user namespaces and busybox"]
fn a_published_port_leads_into_a_container_without_root() {
    let home = home();
    let mut local = local(home.path());
    let master = local.ready("master");
    let mut image = LocalImageBuilder::default();
    image
        .program(Path::new("/bin/busybox"), "/bin/busybox")
        .unwrap();
    image.file("/srv/index.html", 0o644, b"inside\n").unwrap();
    let image = serve(image.finish(&Default::default()).unwrap());
    let httpd = ["/bin/busybox", "httpd", "-f", "-p", "80", "-h", "/srv"];
    let run = [
        "--master", &master, "run", "--mem=64", "-p", "80", "--image",
    ];
    let args = [&run[..], &[&image, "--"], &httpd].concat();
    let running = ComponentProcess::start_command(unprivileged(home.path(), &args));
    let place = eventually("the port is told", || {
        let told = running.stderr();
        let (_, place) = told.split_once("published at ")?;
        Some(place.lines().next()?.to_owned())
    });
    let page = eventually("the page", || get(&format!("http://{place}/index.html")));
    assert_eq!(page, (200, "inside\n".to_owned()));
}
