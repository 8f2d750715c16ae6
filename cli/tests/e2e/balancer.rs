//! HAProxy follows an app's instances through a rolling restart, using the event stream.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use serde_json::Value;

use crate::common::{ComponentProcess, command, eventually, finish, get, temp_dir, text};

/// After SIGTERM, an instance keeps serving for a few seconds, until every balancer has been
/// updated.
const APP: &str = r#"{
  "id": "/web", "instances": 2, "cpus": 0.1, "mem": 64, "taskKillGracePeriodSeconds": 20,
  "cmd": "echo VERSION > index.html; exec python3 serve.py",
  "fetch": [{"uri": "SERVER"}],
  "healthChecks": [{"protocol": "HTTP", "path": "/", "portIndex": 0, "intervalSeconds": 1}]
}"#;
const SERVER: &str = "
import http.server, os, signal, threading
end = threading.Timer(5, os._exit, [0])
signal.signal(signal.SIGTERM, lambda *_: end.start())
http.server.test(http.server.SimpleHTTPRequestHandler, port=int(os.environ['PORT0']), bind='127.0.0.1')
";

/// Stops the event follower, even if the test fails.
struct StopFlagGuard<'a>(&'a AtomicBool);

impl Drop for StopFlagGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The number of server slots in the balancer.
const SLOTS: usize = 16;

/// A balancer whose servers are updated while it runs.
struct TestHaproxy {
    process: Child,
    socket: PathBuf,
    port: u16,
}

impl TestHaproxy {
    fn start(directory: &Path) -> Self {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = free.local_addr().unwrap().port();
        drop(free);
        let (file, socket) = (
            directory.join("haproxy.cfg"),
            directory.join("haproxy.sock"),
        );
        let slots = (0..SLOTS).map(|i| format!("  server s{i} 127.0.0.1:1 disabled\n"));
        let config = format!(
            "global\n  stats socket {} level admin\ndefaults\n  mode http\n  timeout connect 2s\n  \
             timeout client 20s\n  timeout server 20s\n  retries 10\n  option redispatch 1\n  \
             retry-on all-retryable-errors\nfrontend all\n  bind 127.0.0.1:{port}\n  \
             default_backend web\nbackend web\n{}",
            text(&socket),
            slots.collect::<String>()
        );
        std::fs::write(&file, config).unwrap();
        let process = Command::new("haproxy")
            .arg("-db")
            .arg("-f")
            .arg(&file)
            .spawn();
        let process = process.expect("haproxy runs; bash test.sh --full installs it");
        eventually("haproxy listens", || UnixStream::connect(&socket).ok());
        Self {
            process,
            socket,
            port,
        }
    }

    /// Assigns instances to slots. Each instance keeps its existing slot.
    fn update_servers(&self, slots: &mut [Option<u16>; SLOTS], ports: &[u16]) {
        let mut lines = String::new();
        for port in ports {
            if slots.contains(&Some(*port)) {
                continue;
            }
            let free = slots.iter().position(Option::is_none).unwrap();
            slots[free] = Some(*port);
            lines += &format!("set server web/s{free} addr 127.0.0.1 port {port};");
            lines += &format!("set server web/s{free} state ready;");
        }
        let old = |port: &Option<u16>| port.is_some_and(|port| !ports.contains(&port));
        for (i, slot) in slots.iter_mut().enumerate().filter(|(_, port)| old(port)) {
            *slot = None;
            lines += &format!("set server web/s{i} state maint;");
        }
        let mut socket = UnixStream::connect(&self.socket).unwrap();
        writeln!(socket, "{}", lines.trim_end_matches(';')).unwrap();
        let mut said = String::new();
        socket.read_to_string(&mut said).unwrap();
    }
}

impl Drop for TestHaproxy {
    fn drop(&mut self) {
        let _ended = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// The host ports of healthy instances.
fn healthy(services: &str) -> Vec<u16> {
    let (_, app) = get(&format!("{services}/v2/apps/web")).unwrap_or_default();
    let app: Value = serde_json::from_str(&app).unwrap_or_default();
    let tasks = app["app"]["tasks"].as_array().cloned().unwrap_or_default();
    let alive = tasks.iter().filter(|task| {
        task["state"] == "TASK_RUNNING" && task["healthCheckResults"][0]["alive"] == true
    });
    let ports = alive.filter_map(|task| u16::try_from(task["ports"][0].as_u64()?).ok());
    ports.collect()
}

#[test]
#[ignore = "needs haproxy and python3"]
fn a_balancer_follows_the_event_stream_through_a_rolling_restart() {
    let (data, files) = (temp_dir(), temp_dir());
    let mut local = ComponentProcess::start(&["local", "--port=0", "--data", text(data.path())]);
    let master = local.ready("master");
    let services = local.ready("services");
    let ask = |args: &[&str]| {
        let mut command = command(args);
        command.env("ALLOT_MASTER", &master);
        finish(command.current_dir(files.path()))
    };
    let save = |version: &str| {
        let server = files.path().join("serve.py");
        std::fs::write(&server, SERVER).unwrap();
        let app = APP
            .replace("VERSION", version)
            .replace("SERVER", text(&server));
        std::fs::write(files.path().join("web.json"), app).unwrap();
    };
    let balancer = TestHaproxy::start(files.path());
    let front = format!("http://127.0.0.1:{}/", balancer.port);
    let mut stream = TcpStream::connect(services.strip_prefix("http://").unwrap()).unwrap();
    let request = "GET /v2/events?event_type=health_status_changed_event&\
                   event_type=status_update_event HTTP/1.1\r\nHost: x\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    let (changed, changes) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            if line.starts_with("event: ") && changed.send(()).is_err() {
                return;
            }
        }
    });
    let follow = move |stop: &AtomicBool| {
        let mut slots = [None; SLOTS];
        while !stop.load(Ordering::Relaxed) {
            let wait = std::time::Duration::from_millis(100);
            if changes.recv_timeout(wait).is_err() {
                continue;
            }
            while changes.try_recv().is_ok() {}
            balancer.update_servers(&mut slots, &healthy(&services));
        }
    };
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let is_over = &is_over;
        scope.spawn(move || follow(is_over));
        let _stop = StopFlagGuard(is_over);
        save("one");
        ask(&["app", "add", "web.json", "--wait"]).ok();
        let says = |wanted: &str| {
            get(&front).is_some_and(|(status, said)| status == 200 && said.trim() == wanted)
        };
        eventually("the first version answers", || says("one").then_some(()));
        save("two");
        ask(&["app", "update", "/web", "web.json"]).ok();
        let (mut n, mut new_in_a_row) = (0, 0);
        while new_in_a_row < 20 {
            let (status, said) = get(&front).expect("every request is answered");
            assert_eq!(status, 200, "after {n} requests: {said}");
            new_in_a_row = if said.trim() == "two" {
                new_in_a_row + 1
            } else {
                0
            };
            n += 1;
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
    });
}
