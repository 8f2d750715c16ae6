//! Pods, and the other Marathon features that need a real agent: checks, limits, executors,
//! external volumes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;

use serde_json::{Value, json};

use crate::common::{ComponentProcess, DEADLINE, E2eCluster, eventually, get, require_root, text};

/// Master, agent and services on a network of this thread's own.
struct PodsTestCluster {
    agent: Option<ComponentProcess>,
    _services: ComponentProcess,
    url: String,
    cluster: E2eCluster,
}

impl PodsTestCluster {
    fn start() -> Self {
        require_root();
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        assert!(
            Command::new("ip")
                .args(["link", "set", "lo", "up"])
                .status()
                .unwrap()
                .success()
        );
        let cluster = E2eCluster::start(&[]);
        let mut services = ComponentProcess::start(&[
            "services",
            "--port=0",
            "--master",
            &cluster.url,
            "--secrets-dir",
            text(cluster.directory.path()),
        ]);
        let mut site = Self {
            agent: None,
            url: services.ready("services"),
            _services: services,
            cluster,
        };
        site.start_agent();
        eventually("services leads", || {
            get(&format!("{}/v2/apps", site.url)).filter(|(status, _)| *status == 200)
        });
        site
    }

    fn start_agent(&mut self) {
        let mut agent = ComponentProcess::start(&[
            "agent",
            "--hostname=localhost",
            "--master",
            &self.cluster.url,
            "--work-dir",
            text(&self.path("agent")),
            "--docker-data-root",
            text(&self.path("docker")),
            "--volume-plugins-dir",
            text(&self.path("")),
            "--resources=cpus:8;mem:4096;disk:1000;ports:[31000-31099]",
        ]);
        agent.ready("agent");
        self.agent = Some(agent);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory.path().join(name)
    }

    #[track_caller]
    fn app(&self, args: &[&str]) -> String {
        self.cluster.allot(&[&["app"], args].concat()).ok()
    }

    fn add(&self, definition: &Value) {
        let file = self.path("definition.json");
        std::fs::write(&file, definition.to_string()).unwrap();
        self.app(&["add", text(&file)]);
    }

    fn get(&self, path: &str) -> Value {
        serde_json::from_str(&get(&format!("{}{path}", self.url)).unwrap().1).unwrap()
    }

    /// Waits until the response at `path` contains this text.
    #[track_caller]
    fn shows(&self, path: &str, part: &str) {
        eventually(&format!("{part} at {path}"), || {
            self.get(path).to_string().contains(part).then_some(())
        });
    }

    #[track_caller]
    fn logs(&self, app: &str, part: &str) {
        eventually(&format!("{part:?} in the logs"), || {
            self.cluster
                .allot(&["app", "logs", app])
                .stdout
                .contains(part)
                .then_some(())
        });
    }
}

impl Drop for PodsTestCluster {
    /// Tasks outlive their agent, so they are stopped first.
    fn drop(&mut self) {
        self.cluster
            .allot(&["app", "rm", "--group", "/t", "--wait"]);
    }
}

fn shell(line: &str) -> Value {
    json!({"command": {"shell": line}})
}

#[test]
#[ignore = "needs root, iproute2 and python3"]
fn containers_of_a_pod_share_network_and_volumes_and_outlive_their_agent() {
    let mut site = PodsTestCluster::start();
    let mounts =
        json!([{"name": "www", "mountPath": "www"}, {"name": "kept", "mountPath": "kept"}]);
    let writes = "echo $WORD > www/word; echo -n x >> kept/starts";
    let asks = "python3 -c \"import socket; socket.create_connection(('127.0.0.1', 8000))\"";
    site.add(&json!({
        "id": "/t/pod", "role": "t",
        "networks": [{"mode": "container/bridge"}],
        "secrets": {"word": {"source": "word"}},
        "volumes": [{"name": "www"}, {"name": "kept", "persistent": {"size": 5}}],
        "containers": [
            {"name": "first", "exec": shell(writes), "volumeMounts": mounts,
             "image": {"kind": "DOCKER", "id": crate::images::served()},
             "environment": {"WORD": {"secret": "word"}}},
            {"name": "web", "volumeMounts": mounts, "resourceLimits": {"mem": 256},
             "exec": shell("exec python3 -m http.server $ENDPOINT_HTTP"),
             "endpoints": [{"name": "http", "containerPort": 8000, "hostPort": 31080}],
             "healthCheck": {"http": {"endpoint": "http", "path": "/www/word"},
                             "delaySeconds": 0, "intervalSeconds": 1}},
            {"name": "side",
             "exec": shell(&format!("until {asks}; do sleep 0.2; done; echo met; exec sleep 999"))},
        ],
    }));
    site.shows("/v2/why", "Failed: the secret");
    std::fs::write(site.path("word"), "hello").unwrap();
    let serves = |file: &str, wanted: &str| {
        eventually(wanted, || {
            get(&format!("http://127.0.0.1:31080/{file}")).filter(|(_, body)| body == wanted)
        });
    };
    serves("www/word", "hello\n");
    site.logs("/t/pod", "met\n");
    site.shows("/v2/pods/t/pod::status", "STABLE");
    assert!(site.app(&["list"]).contains("pod of first, web, side"));

    site.agent.take().unwrap().kill_9();
    site.start_agent();
    serves("kept/starts", "x");
    site.app(&["restart", "/t/pod", "--wait"]);
    serves("kept/starts", "xx");
    site.app(&["scale", "/t/pod", "0", "--wait"]);
    site.app(&["rollback", "/t/pod", "--wait"]);
    serves("kept/starts", "xxx");
    site.app(&["rm", "/t/pod", "--wait"]);
    for directory in ["agent/network/containers", "agent/volumes/roles/t"] {
        eventually(&format!("nothing in {directory}"), || {
            let mut names = std::fs::read_dir(site.path(directory))
                .unwrap()
                .map(|it| it.unwrap().file_name());
            names
                .all(|it| it.to_string_lossy().starts_with("destroyed "))
                .then_some(())
        });
    }
}

/// A Docker volume plugin that starts without volumes and mounts any at the given directory.
/// Returns the requests that it receives.
fn plugin(socket: &Path, directory: PathBuf) -> mpsc::Receiver<String> {
    let listener = UnixListener::bind(socket).unwrap();
    let (tell, asked) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let head: Vec<String> = (&mut stream)
                .lines()
                .map(Result::unwrap)
                .take_while(|line| !line.is_empty())
                .collect();
            let len = head
                .iter()
                .find_map(|line| line.strip_prefix("content-length: "));
            let mut request = head[0].clone();
            (&mut stream)
                .take(len.unwrap().parse().unwrap())
                .read_to_string(&mut request)
                .unwrap();
            let error = if request.contains(".Get") {
                "no such volume"
            } else {
                ""
            };
            let answer = json!({"Err": error, "Mountpoint": directory});
            write!(stream.get_mut(), "HTTP/1.0 200 OK\r\n\r\n{answer}").unwrap();
            let _ = tell.send(request);
        }
    });
    asked
}

#[test]
#[ignore = "needs root and iproute2"]
fn an_external_volume_is_created_mounted_and_released() {
    let site = PodsTestCluster::start();
    let external = json!({"name": "pg", "provider": "dvdi", "size": 5,
                          "options": {"dvdi/driver": "disks"}});
    site.add(&json!({
        "id": "/t/db", "cmd": "cat data/rows; exec sleep 999",
        "container": {"volumes": [{"containerPath": "data", "mode": "RW", "external": external}]},
    }));
    site.shows("/v2/apps/t/db", "no plugin listens at");
    std::fs::create_dir(site.path("disk")).unwrap();
    std::fs::write(site.path("disk/rows"), "old rows").unwrap();
    let asked = plugin(&site.path("disks.sock"), site.path("disk"));
    site.logs("/t/db", "old rows");
    site.app(&["rm", "/t/db", "--wait"]);
    for part in [r#""Opts":{"size":"5"}"#, ".Mount", ".Unmount"] {
        while !asked.recv_timeout(DEADLINE).unwrap().contains(part) {}
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_managed_plugins_volume_is_found_below_dockers_data_root() {
    let site = PodsTestCluster::start();
    let home = site.path("docker/plugins/4f2a");
    std::fs::create_dir_all(home.join("propagated-mount/pg")).unwrap();
    std::fs::write(home.join("propagated-mount/pg/rows"), "managed rows").unwrap();
    let config = json!({"plugin": {"Name": "acme/disks:latest", "Config": {
        "Interface": {"Socket": "disks.sock"}, "PropagatedMount": "/mnt/volumes"}}});
    std::fs::write(home.join("config.json"), config.to_string()).unwrap();
    std::fs::create_dir(site.path("4f2a")).unwrap();
    let _asked = plugin(&site.path("4f2a/disks.sock"), "/mnt/volumes/pg".into());
    let external =
        json!({"name": "pg", "provider": "dvdi", "options": {"dvdi/driver": "acme/disks"}});
    site.add(&json!({
        "id": "/t/db", "cmd": "cat data/rows; exec sleep 999",
        "container": {"volumes": [{"containerPath": "data", "mode": "RW", "external": external}]},
    }));
    site.logs("/t/db", "managed rows");
}

#[test]
#[ignore = "needs root, iproute2, python3 and openssl"]
fn checks_limits_and_executors_reach_the_agent() {
    let site = PodsTestCluster::start();
    let tls = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=a -keyout key -out cert && \
               exec openssl s_server -www -key key -cert cert -accept $PORT0";
    site.add(&json!({
        "id": "/t/tls", "cmd": tls, "healthChecks": [{"protocol": "HTTPS", "intervalSeconds": 1}],
        "check": {"exec": shell("exit 7"), "delaySeconds": 0, "intervalSeconds": 1},
    }));
    site.add(&json!({
        "id": "/t/burst", "mem": 16, "resourceLimits": {"mem": 300, "cpus": "unlimited"},
        "cmd": "python3 -c 'print(len(b\"x\" * 90000000))'; exec sleep 999",
    }));
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../agent/tests/executors_py/executor.py"
    );
    std::fs::copy(script, site.path("executor.py")).unwrap();
    site.add(&json!({
        "id": "/t/own", "executor": "/usr/bin/env", "cmd": "python3 executor.py",
        "executorResources": {"cpus": 0.5}, "uris": [site.path("executor.py")],
    }));
    site.shows("/v2/apps/t/tls", r#""tasksHealthy":1"#);
    site.shows("/v2/apps/t/tls", r#""checkResult":{"exec":{"exitCode":7}}"#);
    site.logs("/t/burst", "90000000");
    site.shows("/v2/apps/t/own", r#""tasksRunning":1"#);
    site.app(&["rm", "--group", "/t", "--wait"]);
    eventually("the executor's resources are free", || {
        (site.cluster.list("node")[0]["executors"] == json!([])).then_some(())
    });

    assert_eq!(site.get("/config")["framework_name"], "services");
    let mut browser = TcpStream::connect(site.url.trim_start_matches("http://")).unwrap();
    browser
        .write_all(b"GET /ui/ HTTP/1.0\r\nAccept: text/html\r\n\r\n")
        .unwrap();
    let answer = std::io::read_to_string(browser).unwrap();
    assert!(
        answer.contains(&format!("location: {}/ui/#/apps", site.cluster.url)),
        "{answer}"
    );
}
