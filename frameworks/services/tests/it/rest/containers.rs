//! Apps in containers, through the real process: secrets and digests come from outside the core,
//! and addresses from the agent.

use allotment_images::web::HttpResponseBody;
use allotment_images::{DownloadClient, RegistrySettings, TagResolver};
use http_body_util::{BodyExt, Full};
use serde_json::json;
use tokio::sync::mpsc;

use crate::rest::cluster::{CONTAINER, ask, config, master, ready, reporting_agent, until};
use crate::rest::{AGENT, running};

const APP: &str = r#"{"id":"/web","cmd":"serve it","cpus":0.1,"mem":32,
    "container":{"docker":{"image":"reg.example/team/web:2"},
        "volumes":[{"containerPath":"/run/key","secret":"key"}]},
    "networks":[{"mode":"container/bridge"}],
    "env":{"KEY":{"secret":"key"}},"secrets":{"key":{"source":"web/key"}}}"#;

/// A registry on which every image is `{}`.
fn registry() -> TagResolver {
    let web = DownloadClient::new(|_| {
        let body: HttpResponseBody = Full::new("{}".into())
            .map_err(|never| match never {})
            .boxed();
        Box::pin(async { Ok(http::Response::new(body)) })
    });
    TagResolver::new(web, RegistrySettings::default())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_container_gets_its_secrets_and_the_image_that_its_tag_means() {
    let directory = tempfile::tempdir().unwrap();
    let secrets = directory.path().join("secrets");
    std::fs::create_dir_all(secrets.join("web")).unwrap();
    let master = master(&directory.path().join("master"), 0).await;
    let (launched, mut launches) = mpsc::unbounded_channel();
    let _agent = reporting_agent(master.url(), AGENT, launched).await;
    let config = allotment_services::ServicesConfig {
        secrets_dir: Some(secrets.clone()),
        ..config(master.url())
    };
    let services = allotment_services::start_with(config, Some(registry()));
    let services = services.await.unwrap();
    let url = services.url();
    ready(url).await;

    let created = ask(url, "POST", "/v2/apps", APP).await;
    assert_eq!(created.status, 201, "{}", created.text);
    // The secret is missing, so the task fails with that reason and is retried.
    let failed = until(url, "/v2/apps/web", |reply| {
        reply.json()["app"].get("lastTaskFailure").is_some()
    });
    let failed = failed.await.json();
    let message = failed["app"]["lastTaskFailure"]["message"].to_string();
    assert!(message.contains("web/key"), "{message}");
    std::fs::write(secrets.join("web/key"), "hunter2\n").unwrap();

    let task = launches.recv().await.unwrap();
    let container = task.container.unwrap();
    // `printf '{}' | sha256sum`
    let digest = "sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a";
    let image = container.docker.unwrap().image;
    assert_eq!(image, format!("reg.example/team/web:2@{digest}"));
    let source = container.volumes[0].source.clone().unwrap();
    let secret = source.secret.unwrap().value.unwrap().data;
    assert_eq!(secret, "hunter2\n");
    let variables = task.command.unwrap().environment.unwrap().variables;
    let key = variables.iter().find(|variable| variable.name == "KEY");
    assert_eq!(key.unwrap().value(), "hunter2");

    let app = until(url, "/v2/apps/web", running(1)).await.json();
    let addresses = json!([{"ipAddress": CONTAINER, "protocol": "IPv4"}]);
    assert_eq!(app["app"]["tasks"][0]["ipAddresses"], addresses);
    services.stop().await;
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instance_gets_its_volume_from_the_master_and_returns_to_it() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let (launched, mut launches) = mpsc::unbounded_channel();
    let _agent = reporting_agent(master.url(), AGENT, launched).await;
    let config = allotment_services::ServicesConfig {
        role: "db".parse().unwrap(),
        ..config(master.url())
    };
    let services = allotment_services::start(config).await.unwrap();
    let url = services.url();
    ready(url).await;
    let app = r#"{"id":"/db","cmd":"serve it","container":{"type":"MESOS","volumes":[
        {"containerPath":"data","mode":"RW","persistent":{"size":64}}]}}"#;
    let created = ask(url, "POST", "/v2/apps", app).await;
    assert_eq!(created.status, 201, "{}", created.text);
    let volume_of = |task: &allotment_proto::mesos::TaskInfo| {
        let mut disks = task.resources.iter().filter_map(|r| r.disk.as_ref());
        let volume = disks.find_map(|disk| disk.persistence.as_ref());
        volume.expect("a volume").id.clone()
    };
    let first = volume_of(&launches.recv().await.unwrap());
    until(url, "/v2/apps/db", running(1)).await;
    assert_eq!(
        ask(url, "DELETE", "/v2/apps/db/tasks", "").await.status,
        200
    );
    assert_eq!(volume_of(&launches.recv().await.unwrap()), first);
    services.stop().await;
    master.stop().await;
}
