//! Kubeconfig files, and the token that a user's kubeconfig requests.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use allotment_files::internal::Draft;
use allotment_kubernetes::plane::Installation;
use allotment_kubernetes::{KubernetesLogin, NAME, forwarder, plane};
use allotment_security::{Credentials, private};
use anyhow::Context as _;
use hyper::Method;
use serde_json::{Value, json};

use crate::context::CliContext;
use crate::exit::{CliError, usage};
use crate::files::private_draft;
use crate::rpc::PeerComponent;
use crate::{discover, files, http, output};

/// The prefix of an administrator's entries for single nodes.
const NODE_PREFIX: &str = "allot@";
const LISTS: [&str; 3] = ["clusters", "users", "contexts"];
/// Outlasts the elections of a master and of the framework, one after the other.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(40);
const RETRY: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub(super) struct KubeconfigArgs {
    /// Add the context `allot` to this file, and select it [default: the first file in $KUBECONFIG,
    /// or ~/.kube/config]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

/// A kubeconfig that can be read and replaced.
pub(super) struct Kubeconfig {
    path: PathBuf,
    content: Value,
    replacement: Draft,
}

impl KubeconfigArgs {
    pub(super) fn open(&self) -> anyhow::Result<Kubeconfig> {
        let listed = std::env::var_os("KUBECONFIG");
        let listed = listed
            .and_then(|all| std::env::split_paths(&all).find(|it| !it.as_os_str().is_empty()));
        let path = match self.kubeconfig.clone().or(listed) {
            Some(path) => path,
            None => {
                let home = std::env::home_dir()
                    .ok_or_else(|| usage("HOME is not set; pass --kubeconfig"))?;
                allotment_operator::host::create_directory(&home.join(".kube"))?;
                home.join(".kube/config")
            }
        };
        // A link to the file stays a link.
        let path = path.canonicalize().unwrap_or(path);
        let text = if path.exists() {
            files::read_text("the kubeconfig", &path)?
        } else {
            String::new()
        };
        let content = match serde_yaml_ng::from_str::<Value>(&text) {
            Ok(content)
                if content.is_null()
                    || content["kind"] == "Config"
                    || content.get("clusters").is_some() =>
            {
                content
            }
            _ => {
                return Err(usage(format!(
                    "{} is not a kubeconfig; choose another file with --kubeconfig",
                    path.display()
                )));
            }
        };
        Ok(Kubeconfig {
            replacement: private_draft(&path)?,
            path,
            content,
        })
    }
}

impl Kubeconfig {
    /// Replaces the entries named `allot` and keeps all others. Returns a message for the user.
    fn merge(mut self, entries: &Value) -> anyhow::Result<String> {
        for (key, value) in entries.as_object().into_iter().flatten() {
            let mut value = value.clone();
            if let (Some(all), Some(before)) = (value.as_array_mut(), self.content[key].as_array())
            {
                all.splice(
                    0..0,
                    before
                        .iter()
                        .filter(|entry| entry["name"] != "allot")
                        .cloned(),
                );
            }
            self.content[key] = value;
        }
        let text = serde_yaml_ng::to_string(&self.content)?;
        let written = self.replacement.write_all(text.as_bytes());
        let written = written.and_then(|()| self.replacement.commit());
        written.with_context(|| format!("cannot write {}", self.path.display()))?;
        Ok(format!(
            "kubectl now uses the context allot in {}",
            self.path.display()
        ))
    }
}

async fn login(ctx: &CliContext) -> anyhow::Result<KubernetesLogin> {
    let url =
        discover::framework(ctx, PeerComponent::Kubernetes, NAME, super::DESCRIPTOR.port).await?;
    let url = format!("{url}/v1/login");
    let reply = http::request(PeerComponent::Kubernetes, Method::POST, &url, None);
    reply.await?.ok()?.json()
}

/// The context `allot` for the caller's login. Without a `server`, it uses a local forwarder.
fn login_entries(
    ctx: &CliContext,
    server: Option<&str>,
    authority: &str,
    namespace: &str,
) -> anyhow::Result<Value> {
    let mut args = vec![
        json!(NAME),
        json!("token"),
        json!("--master"),
        json!(ctx.master),
    ];
    if let Some(file) = Credentials::of_process()?.file() {
        args.extend([json!("--credentials"), json!(std::path::absolute(file)?)]);
    }
    let server = match server {
        Some(server) => server.to_owned(),
        None => {
            let port = forwarder::free_port()?;
            args.extend([json!("--forward"), json!(port.to_string())]);
            format!("https://127.0.0.1:{port}")
        }
    };
    let user = json!({ "exec": {
        "apiVersion": "client.authentication.k8s.io/v1",
        "command": std::env::current_exe()?,
        "args": args,
        "interactiveMode": "Never",
    }});
    Ok(plane::kubeconfig(&server, authority, namespace, &user))
}

pub(super) async fn for_user(ctx: &CliContext, target: &KubeconfigArgs) -> anyhow::Result<()> {
    let kubeconfig = target.open()?;
    let login = login(ctx).await?;
    let server = (login.servers.len() <= 1).then_some(login.server.as_str());
    let written = kubeconfig.merge(&login_entries(
        ctx,
        server,
        &login.authority,
        &login.namespace,
    )?)?;
    let message = format!("{written}, with the namespace {}", login.namespace);
    output::done(
        ctx.output,
        json!({ "context": "allot", "namespace": login.namespace }),
        &message,
    )
}

/// Writes the kubeconfig of `add`, and returns a message for the user.
///
/// kubectl runs no command for a user with a certificate, so such a context cannot fail over. With
/// three nodes, `allot` therefore uses the login, and each node gets a context with a certificate.
pub(super) fn for_administrator(
    ctx: &CliContext,
    mut kubeconfig: Kubeconfig,
    installation: &Installation,
) -> anyhow::Result<String> {
    for list in LISTS {
        if let Some(entries) = kubeconfig
            .content
            .get_mut(list)
            .and_then(Value::as_array_mut)
        {
            entries.retain(|it| {
                !it["name"]
                    .as_str()
                    .is_some_and(|it| it.starts_with(NODE_PREFIX))
            });
        }
    }
    let (plane, nodes) = (&installation.plane, installation.plane.nodes());
    if nodes.len() == 1 {
        return kubeconfig.merge(&installation.admin_kubeconfig()?);
    }
    let mut entries = login_entries(ctx, None, installation.authority(), "default")?;
    for node in &nodes {
        let name = json!(format!("{NODE_PREFIX}{}", node.hostname));
        let mut direct = installation.admin_kubeconfig_for(&plane.server_on(node))?;
        direct["contexts"][0]["context"]["cluster"] = name.clone();
        direct["contexts"][0]["context"]["user"] = name.clone();
        for list in LISTS {
            direct[list][0]["name"] = name.clone();
            if let Some(all) = entries[list].as_array_mut() {
                all.push(direct[list][0].take());
            }
        }
    }
    kubeconfig.merge(&entries)
}

/// Logs in, and waits for a new leader if the framework's node has just failed.
async fn login_through_failover(ctx: &CliContext) -> anyhow::Result<KubernetesLogin> {
    let start = tokio::time::Instant::now();
    loop {
        let error = match login(ctx).await {
            Ok(login) => return Ok(login),
            Err(error) => error,
        };
        let is_rejected = matches!(
            error.downcast_ref(),
            Some(CliError::Usage(_) | CliError::NotFound(_) | CliError::Denied(_))
        );
        if is_rejected || start.elapsed() >= FAILOVER_TIMEOUT {
            return Err(error);
        }
        tokio::time::sleep(RETRY).await;
    }
}

pub(super) async fn token(ctx: &CliContext, forward: Option<u16>) -> anyhow::Result<()> {
    let login = match forward {
        Some(port) => {
            let login = login_through_failover(ctx).await?;
            super::forward::start(port, &login).await?;
            login
        }
        None => login(ctx).await?,
    };
    let credential = json!({
        "apiVersion": "client.authentication.k8s.io/v1",
        "kind": "ExecCredential",
        "status": { "token": login.token, "expirationTimestamp": login.expires },
    });
    private::restrict_stdout();
    output::data_line(&credential.to_string())
}
