//! Third-party servers from Debian's packages, as containers with their own networks: nginx, Redis
//! and PostgreSQL answer on published ports.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use allotment_proto::convert::resources_to_wire;
use allotment_proto::mesos::container_info::{self, DockerInfo, docker_info};
use allotment_proto::mesos::{ContainerInfo, TaskInfo, TaskState};
use allotment_types::Resources;

use crate::support::{
    AgentTestCluster, TestIsolation, contained, needs_programs, needs_root, shell, until,
};

/// The packages of the root file system that all three share. They are only extracted, and none of
/// their scripts is run.
const PACKAGES: &str = "busybox-static,nginx-light,redis-server,postgresql-15";
/// Removes files that the servers do not need, and adds the users that the packages would have
/// created.
const PREPARE: &str = r#"cd "$1"
rm -rf usr/share/doc usr/share/man usr/share/perl usr/share/i18n usr/lib/*/libLLVM* usr/lib/*/perl
mkdir -p bin tmp var/log/nginx var/lib/nginx; chmod 1777 tmp
for name in sh printf cat mkdir; do ln -sf /bin/busybox bin/$name; done
printf 'root:x:0:0::/root:/bin/sh\nwww-data:x:33:33::/:/bin/sh\npostgres:x:100:100::/tmp:/bin/sh\n' > etc/passwd
printf 'root:x:0:\nwww-data:x:33:\npostgres:x:100:\n' > etc/group"#;

const IMAGE: &str = "127.0.0.1:5000/software:1";

const NGINX: &str = r"printf 'daemon off; user www-data; error_log stderr; pid /tmp/n.pid; events {}
http { access_log off; server { listen 80; location / { return 200 hello; } } }' > /tmp/n.conf
exec /usr/sbin/nginx -c /tmp/n.conf";
const REDIS: &str = "exec /usr/bin/redis-server --bind 0.0.0.0 --protected-mode no --save ''";
/// Starts as root, like the official image's entrypoint.
const POSTGRES: &str = "export P=/usr/lib/postgresql/15/bin D=$MESOS_SANDBOX/db; \
    mkdir $D && /bin/busybox chown postgres:postgres $D && \
    exec /bin/busybox su postgres -c '$P/initdb -D $D --locale=C -A trust > /dev/null && \
    printf \"host all all all trust\\n\" >> $D/pg_hba.conf && \
    exec $P/postgres -D $D -h 0.0.0.0 -k /tmp -c jit=off'";

/// A registry process, killed on drop.
struct RegistryProcess(Child);

impl Drop for RegistryProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn run(directory: &Path, program: &str, words: &[&str]) {
    let ran = Command::new(program)
        .args(words)
        .current_dir(directory)
        .output();
    let ran = ran.unwrap_or_else(|error| panic!("{program}: {error}"));
    let said = String::from_utf8_lossy(&ran.stderr).into_owned();
    assert!(ran.status.success(), "{program} {words:?}: {said}");
}

fn serve(directory: &Path) -> RegistryProcess {
    let config = "version: 0.1\nlog: {level: error}\nstorage: {filesystem: {rootdirectory: data}}\n\
                  http: {addr: \"127.0.0.1:5000\"}\n";
    fs::write(directory.join("registry.yml"), config).unwrap();
    let child = Command::new("docker-registry")
        .args(["serve", "registry.yml"])
        .current_dir(directory)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    RegistryProcess(child)
}

/// A task of the image whose host port `port` is mapped to the container port `inside`.
fn serving(id: &str, line: &str, user: &str, (port, inside): (u32, u32)) -> TaskInfo {
    let docker = DockerInfo {
        image: IMAGE.to_owned(),
        network: Some(docker_info::Network::Bridge.into()),
        port_mappings: vec![docker_info::PortMapping {
            host_port: port,
            container_port: inside,
            protocol: None,
        }],
        ..Default::default()
    };
    let container = ContainerInfo {
        r#type: container_info::Type::Docker.into(),
        docker: Some(docker),
        ..Default::default()
    };
    let mut task = contained(shell(id, line), container);
    let held: Resources = format!("ports:[{port}-{port}]; mem:256").parse().unwrap();
    task.resources.extend(resources_to_wire(&held, None));
    if let Some(command) = &mut task.command {
        command.user = Some(user.to_owned());
        command.host_user = Some("allot-team-software".to_owned());
    }
    task
}

/// A server's response to these bytes. Empty while it does not respond.
fn answer(port: u16, request: &[u8]) -> Vec<u8> {
    let asked = || -> std::io::Result<Vec<u8>> {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(request)?;
        let mut answer = vec![0; 1024];
        let n = stream.read(&mut answer)?;
        answer.truncate(n);
        Ok(answer)
    };
    asked().unwrap_or_default()
}

#[test]
#[ignore = "needs root, mmdebstrap, skopeo, docker-registry and ip"]
fn third_party_servers_run_from_an_image_and_answer_on_their_ports() {
    needs_root();
    needs_programs(&["mmdebstrap", "skopeo", "docker-registry", "ip"]);
    let directory = tempfile::tempdir().unwrap();
    let release = fs::read_to_string("/etc/os-release").unwrap();
    let name = release
        .lines()
        .find_map(|line| line.strip_prefix("VERSION_CODENAME="));
    let hook = format!("--extract-hook={PREPARE}");
    let packages = format!("--include={PACKAGES}");
    let words = [
        "--variant=extract",
        &packages,
        &hook,
        name.unwrap(),
        "software.tar",
    ];
    run(directory.path(), "mmdebstrap", &words);
    // From here on, nothing reaches the host's own network.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
    run(directory.path(), "ip", &["link", "set", "lo", "up"]);
    let _registry = serve(directory.path());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        until("the registry answers", || {
            TcpStream::connect("127.0.0.1:5000").is_ok()
        })
        .await;
        let to = format!("docker://{IMAGE}");
        let words = [
            "copy",
            "--dest-tls-verify=false",
            "tarball:software.tar",
            &to,
        ];
        run(directory.path(), "skopeo", &words);
        let mut c = AgentTestCluster::with(TestIsolation::Isolated, |_| {}).await;
        c.master
            .launch(vec![
                serving("web", NGINX, "root", (31080, 80)),
                serving("redis", REDIS, "www-data", (31379, 6379)),
                serving("postgres", POSTGRES, "root", (31432, 5432)),
            ])
            .await;
        for id in ["web", "redis", "postgres"] {
            c.master.running(id).await;
        }
        let get = b"GET / HTTP/1.0\r\n\r\n";
        until("nginx answers", || answer(31080, get).ends_with(b"hello")).await;
        until("Redis answers", || {
            answer(31379, b"PING\r\n") == b"+PONG\r\n"
        })
        .await;
        // A startup message: length, protocol version 3.0 and user. The expected response is a
        // successful authentication.
        let hello = b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0";
        until("PostgreSQL answers", || {
            answer(31432, hello).starts_with(b"R\0\0\0\x08\0\0\0\0")
        })
        .await;
        for id in ["web", "redis", "postgres"] {
            c.master.kill(id, Some(Duration::from_secs(30))).await;
            assert_eq!(c.master.end(id).await.state(), TaskState::TaskKilled);
        }
        c.agent.stop().await;
    });
}
