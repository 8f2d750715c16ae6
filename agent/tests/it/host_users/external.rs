//! Volume plugins and registry credentials that a task names in its `ContainerInfo`.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use allotment_proto::json;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

type VolumePluginCalls = Arc<Mutex<Vec<(String, Value)>>>;

/// Serves a volume plugin named `mock` whose volumes are directories in `top`.
async fn plugin(top: PathBuf) -> VolumePluginCalls {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("tcp://{}", listener.local_addr().unwrap());
    fs::write(top.join("mock.spec"), address).unwrap();
    let calls = VolumePluginCalls::default();
    let seen = Arc::clone(&calls);
    let answer = move |uri: http::Uri, body: String| {
        let body: Value = serde_json::from_str(&body).unwrap();
        let volume = top.join(body["Name"].as_str().unwrap());
        let call = uri.path().trim_start_matches("/VolumeDriver.").to_owned();
        if call == "Create" {
            fs::create_dir(&volume).unwrap();
        }
        seen.lock().unwrap().push((call, body));
        let error = if volume.exists() { "" } else { "not found" };
        std::future::ready(json!({"Mountpoint": volume, "Err": error}).to_string())
    };
    let router = axum::Router::new().fallback(answer);
    let none = allotment_security::Credentials::none();
    let incoming = allotment_security::Incoming::new(listener, none);
    tokio::spawn(incoming.serve_until_dropped(router));
    calls
}

fn described(id: &str, line: &str, container: &Value) -> TaskInfo {
    let container = json::decode(container.to_string().as_bytes()).unwrap();
    TaskInfo {
        container: Some(Box::new(container)),
        ..of(A, shell(id, line))
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_plugin_mounts_docker_volumes_and_those_of_a_volume_driver() {
    needs_root();
    let (image, top) = (image().await, tempfile::tempdir().unwrap());
    let calls = plugin(top.path().to_owned()).await;
    let mut c = AgentTestCluster::with(TestIsolation::Isolated, |config| {
        chmod(config.work_dir.parent().unwrap(), 0o755);
        config.provisioning.volume_plugins.dirs = vec![top.path().to_owned()];
    })
    .await;
    let options = json!({"parameter": [{"key": "size", "value": "5,6"}]});
    let volume = json!({"driver": "mock", "name": "orders", "driver_options": options});
    let source = json!({"type": "DOCKER_VOLUME", "docker_volume": volume});
    let volumes = json!([{"mode": "RW", "container_path": "data", "source": source}]);
    let container = json!({"type": "MESOS", "volumes": volumes});
    output(&mut c, described("w", "echo rows > data/t", &container)).await;
    assert_eq!(fs::read(top.path().join("orders/t")).unwrap(), b"rows\n");
    let create = json!({"Name": "orders", "Opts": {"size": "5,6"}});
    assert_eq!(calls.lock().unwrap()[1], ("Create".to_owned(), create));

    let container = json!({"type": "DOCKER",
        "docker": {"image": image, "volume_driver": "mock",
            "parameters": [{"key": "volume", "value": "logs:/logs"}]},
        "volumes": [{"mode": "RO", "container_path": "/data", "host_path": "orders"}]});
    let line = "cat /data/t > /logs/copy; touch /data/new || echo read-only";
    let said = output(&mut c, described("r", line, &container)).await;
    assert_eq!(said, "read-only\n");
    assert_eq!(fs::read(top.path().join("logs/copy")).unwrap(), b"rows\n");
    until("every mount is undone", || {
        let calls = calls.lock().unwrap();
        calls.iter().filter(|(call, _)| call == "Unmount").count() == 3
    })
    .await;
    c.agent.stop().await;
}

/// Puts an image's registry behind the login `ann:hunter2`, and returns the image's name there.
async fn behind_login(image: &str) -> String {
    let (registry, name) = image.split_once('/').unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let guarded = format!("{}/{name}", listener.local_addr().unwrap());
    let registry = registry.to_owned();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut head = vec![0; 8192];
            let len = client.read(&mut head).await.unwrap();
            head.truncate(len);
            if !String::from_utf8_lossy(&head).contains("Basic YW5uOmh1bnRlcjI=") {
                let refusal = "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"r\"\r\n\
                               Content-Length: 0\r\nConnection: close\r\n\r\n";
                let _ = client.write_all(refusal.as_bytes()).await;
                continue;
            }
            let mut server = tokio::net::TcpStream::connect(&registry).await.unwrap();
            server.write_all(&head).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut server).await },
            );
        }
    });
    guarded
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_image_is_pulled_with_its_credential() {
    needs_root();
    let name = behind_login(&image().await).await;
    let mut c = cluster(TestIsolation::Isolated).await;
    let task = |id, password: &str| {
        let docker = json!({"name": name, "credential": {"principal": "ann", "secret": password}});
        let image = json!({"type": "DOCKER", "docker": docker});
        let container = json!({"type": "MESOS", "mesos": {"image": image}});
        described(id, "cat /etc/shadow", &container)
    };
    let failed = end(&mut c.master, task("wrong", "hunter3")).await;
    assert_eq!(failed.state(), TaskState::TaskFailed, "{failed:?}");
    assert!(!failed.message().contains("hunter3"), "{failed:?}");
    assert_eq!(output(&mut c, task("right", "hunter2")).await, "shadow\n");
    c.agent.stop().await;
}
