//! `allot kubernetes forward`, and how `token` starts it in the background.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use allotment_kubernetes::forwarder::{self, ForwarderTargets};
use allotment_kubernetes::{KubernetesLogin, NAME};
use anyhow::{Context as _, ensure};

use crate::exit::usage;
use crate::files::private_draft;

const POLL: Duration = Duration::from_millis(10);
const POLLS_MAX: u32 = 1000;

/// The directory and the path of the file with a forwarder's targets, in the user's cache.
fn targets_file(port: u16) -> anyhow::Result<(PathBuf, PathBuf)> {
    let named = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = named
        .filter(|it| it.is_absolute())
        .or_else(|| Some(std::env::home_dir()?.join(".cache")));
    let cache = cache.ok_or_else(|| usage("HOME is not set; set it, or XDG_CACHE_HOME"))?;
    let directory = std::path::absolute(cache)?.join("allot");
    let file = directory.join(format!("{NAME}-{port}.json"));
    Ok((directory, file))
}

pub(super) async fn serve(port: u16) -> anyhow::Result<()> {
    forwarder::serve(port, &targets_file(port)?.1).await
}

/// Gives the forwarder the current API servers, and starts it unless it runs.
pub(super) async fn start(port: u16, login: &KubernetesLogin) -> anyhow::Result<()> {
    let (directory, file) = targets_file(port)?;
    let mut servers = login.servers.clone();
    if servers.is_empty() {
        servers.push(login.server.clone());
    }
    let authority = login.authority.clone();
    let content = serde_json::to_vec(&ForwarderTargets { servers, authority })?;
    if std::fs::read(&file).ok().as_ref() != Some(&content) {
        allotment_operator::host::create_directory(&directory)?;
        let mut replacement = private_draft(&file)?;
        let written = replacement.write_all(&content);
        let written = written.and_then(|()| replacement.commit_unsynced());
        written.with_context(|| format!("cannot write {}", file.display()))?;
    }
    if forwarder::touch(port).await {
        return Ok(());
    }
    // It outlives kubectl, which waits for this command's output to close, and serves others after it.
    let mut child = Command::new(std::env::current_exe()?)
        .args([NAME, "forward", &port.to_string()])
        .env("XDG_CACHE_HOME", directory.parent().unwrap_or(&directory))
        .env_remove("ALLOT_CREDENTIALS")
        .env_remove("ALLOT_MASTER")
        .current_dir("/")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("cannot start `allot kubernetes forward`")?;
    for n_polls in 0.. {
        // It also exits if a concurrent command's forwarder has taken the port.
        let has_exited = child.try_wait()?.is_some();
        if forwarder::touch(port).await {
            break;
        }
        ensure!(
            !has_exited && n_polls < POLLS_MAX,
            "the forwarder does not listen on 127.0.0.1:{port}; run `allot kubernetes forward {port}` to see why"
        );
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}
