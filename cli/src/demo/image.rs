//! Runs the app from a container image. The image is built from this executable and served by a
//! small registry until the demo ends.

use std::path::Path;

use allotment_agent::LauncherCommand;
use allotment_images::ImageProcess;
use allotment_images::local_image::{LocalImage, LocalImageBuilder};
use allotment_proto::allot::ListAgentsRequest;
use anyhow::Context as _;
use tokio::net::TcpListener;

use super::service;
use super::story::DemoRun;

/// The isolator that gives a container its own files as root, and the group that it is named by.
const NEEDED: [&str; 2] = ["filesystem/linux", "namespaces"];

const PAGE: &str = "hello from a container image\n";

/// Builds the image, serves it and runs an app from it. If this machine cannot run images, prints
/// the reason.
pub(crate) async fn demonstrate(demo: &mut DemoRun) {
    demo.screen.begin_act(
        "Container",
        "the service in an image built from this executable",
    );
    let result = match can_isolate(demo).await {
        Ok(Ok(())) => run(demo).await,
        Ok(Err(reason)) => return demo.screen.skip_act(&reason),
        Err(error) => Err(error),
    };
    demo.screen.end_act(result);
}

async fn run(demo: &mut DemoRun) -> anyhow::Result<String> {
    let built = tokio::task::spawn_blocking(build_image).await?;
    let image = built.context("cannot build an image from this executable")?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let name = format!("{}/allotment/web:1", listener.local_addr()?);
    tokio::spawn(image.serve(listener));
    demo.screen
        .detail(&format!("a local registry serves {name}"));
    let app = serde_json::json!({
        "id": "/image",
        "container": {"type": "DOCKER", "docker": {"image": name}},
        "cmd": "exec allot serve --host 0.0.0.0 --port $PORT0 --dir /srv",
        "cpus": 0.1,
        "mem": 32,
        "portDefinitions": [{"port": 0, "name": "http"}],
    });
    let file = demo.directory().join("image.json");
    std::fs::write(&file, serde_json::to_vec_pretty(&app)?)?;
    service::deploy_and_check(demo, "image", 1).await?;
    Ok("a service runs from an image in a local registry".to_owned())
}

async fn can_isolate(demo: &DemoRun) -> anyhow::Result<Result<(), String>> {
    if !nix::unistd::geteuid().is_root() {
        let ask = || LauncherCommand::default().check_image_support();
        let ready = tokio::task::spawn_blocking(ask).await?;
        return Ok(ready.map_err(|error| error.to_string()));
    }
    let mut operator = demo.ctx.operator().await?;
    let agents = operator.list_agents(ListAgentsRequest {}).await?;
    let agents = agents.into_inner().agents;
    let mut attributes = agents.iter().flat_map(|agent| &agent.attributes);
    let isolators = attributes.find_map(|attribute| attribute.strip_prefix("isolation:"));
    let mut isolators = isolators.unwrap_or_default().split(',');
    let is_there = isolators.any(|isolator| NEEDED.contains(&isolator));
    Ok(is_there.then_some(()).ok_or_else(|| {
        format!(
            "images need the isolator {}, which is unavailable on this machine",
            NEEDED[0]
        )
    }))
}

/// Builds the image. Blocks.
fn build_image() -> std::io::Result<LocalImage> {
    let mut image = LocalImageBuilder::default();
    image.program(&std::env::current_exe()?, "/usr/bin/allot")?;
    image.program(Path::new("/bin/sh"), "/bin/sh")?;
    image.file("/srv/index.html", 0o644, PAGE.as_bytes())?;
    image.finish(&ImageProcess::default())
}
