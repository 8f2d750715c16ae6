//! Commands and jobs from an image, which a registry on this machine serves.

use std::fs;
use std::path::Path;

use allotment_images::local_image::{LocalImage, LocalImageBuilder};
use allotment_images::process;

use crate::common::{ComponentProcess, E2eCluster, allot, require_root, temp_dir, text};

/// Serves an image with a shell and a few programs, which prints the command it is given. Returns
/// its name in a registry that lives as long as the test.
pub(crate) fn served() -> String {
    let mut image = LocalImageBuilder::default();
    for program in ["sh", "cat", "chown", "ls", "pwd", "id", "sleep"] {
        let path = format!("/bin/{program}");
        image.program(Path::new(&path), &path).unwrap();
    }
    let entry = "#!/bin/sh\necho \"entry: $*\"\nexec \"$@\"\n";
    image.file("/entry", 0o755, entry.as_bytes()).unwrap();
    image.file("/made", 0o644, b"from the image\n").unwrap();
    let made = image.finish(&process::ImageProcess {
        entrypoint: vec!["/entry".to_owned()],
        cmd: vec!["cat".to_owned(), "/made".to_owned()],
        ..process::ImageProcess::default()
    });
    serve(made.unwrap())
}

#[test]
#[ignore = "needs root, python3, busybox and docker-registry"]
fn containers_behave_as_they_did_under_docker() {
    require_root();
    let mut check = std::process::Command::new("python3");
    check.args([
        "-B",
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/docker/main.py"),
    ]);
    let output = check.args(["check", env!("CARGO_BIN_EXE_allot")]).output();
    let output = output.unwrap();
    let said = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&said)
    );
}

/// Serves an image until the test ends, and returns its name.
pub(crate) fn serve(made: LocalImage) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let name = format!("{}/made:1", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            made.serve(listener).await
        })
    });
    name
}

#[test]
#[ignore = "needs root"]
fn a_command_runs_from_an_image_as_with_docker() {
    require_root();
    let (cluster, image) = (E2eCluster::start(&["cpus:2;mem:512"]), served());
    // Leave this machine's network unchanged.
    let run = |args: &[&str]| {
        let first = ["run", "--mem=64", "--network=host", "--image", &image];
        cluster.allot(&[&first[..], args].concat())
    };
    assert_eq!(run(&[]).ok(), "entry: cat /made\nfrom the image\n");
    assert_eq!(run(&["--", "pwd"]).ok(), "entry: pwd\n/\n");
    let elsewhere = ["--entrypoint", "pwd", "-w", "/bin", "-v", "/new"];
    assert_eq!(run(&elsewhere).ok(), "/bin\n");
    let written = [
        "--entrypoint=",
        "-v",
        "/new",
        "--",
        "sh",
        "-c",
        "echo a > /new/b; ls /new",
    ];
    assert_eq!(run(&written).ok(), "b\n");
    let ids = |more: &[&str]| {
        let map = ["--entrypoint=", "--", "cat", "/proc/self/uid_map"];
        let map = run(&[more, &map].concat()).ok();
        map.split_whitespace().take(2).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(ids(&["--user=33"]), "0 0");
    assert_eq!(ids(&["--host-user=nobody"]), "0 65534");
    assert_eq!(ids(&["--host-user=nobody", "--user=33"]), "33 65534");
}

#[test]
#[ignore = "needs root"]
fn a_job_in_an_image_reads_its_inputs_and_returns_its_outputs() {
    require_root();
    let (cluster, image) = (E2eCluster::start(&["cpus:2;mem:512"]), served());
    let directory = temp_dir();
    let path = |name: &str| text(&directory.path().join(name)).to_owned();
    let data = path("queue");
    let mut queue = ComponentProcess::start(&[
        "batch",
        "--port=0",
        "--master",
        &cluster.url,
        "--data",
        &data,
    ]);
    let queue_url = queue.ready("batch");
    let script = "#!/bin/sh\ncat; cat in.csv deep/file /made\npwd\n\
                  [ -s \"$_CONDOR_JOB_AD\" ] && echo result > made.csv\n";
    fs::write(path("job.sh"), script).unwrap();
    fs::write(path("typed"), "typed\n").unwrap();
    fs::write(path("in.csv"), "input\n").unwrap();
    fs::create_dir(path("deep")).unwrap();
    fs::write(path("deep/file"), "deep\n").unwrap();
    let submit = format!(
        "universe = docker\ndocker_image = {image}\ndocker_network_type = host\n\
         initialdir = {0}\nexecutable = {0}/job.sh\ninput = typed\n\
         transfer_input_files = in.csv, deep\noutput = out\nrequest_memory = 64\nqueue\n\
         executable = id\ntransfer_executable = false\narguments = -u\noutput = id\n\
         input =\ntransfer_input_files =\nqueue\n",
        text(directory.path())
    );
    fs::write(path("job.sub"), submit).unwrap();
    let file = path("job.sub");
    allot(&["--batch", &queue_url, "job", "submit", "--wait", &file]).ok();
    let read = |name: &str| fs::read_to_string(path(name)).unwrap();
    assert_eq!(
        read("out"),
        "entry: /mnt/mesos/sandbox/job.sh\ntyped\ninput\ndeep\nfrom the image\n\
         /mnt/mesos/sandbox\n"
    );
    assert_eq!(read("made.csv"), "result\n");
    assert_eq!(read("id"), "entry: id -u\n0\n");
}
