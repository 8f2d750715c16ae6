//! Kubeconfig files, and the token that a user's kubeconfig requests.

use std::io::Write as _;
use std::path::PathBuf;

use allotment_kubernetes::{KubernetesLogin, NAME, plane};
use allotment_security::{Credentials, private};
use anyhow::Context as _;
use hyper::Method;
use serde_json::{Value, json};

use crate::context::CliContext;
use crate::exit::usage;
use crate::files::temporary_beside;
use crate::rpc::PeerComponent;
use crate::{discover, files, http, output};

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
    replacement: tempfile::NamedTempFile,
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
            replacement: temporary_beside(&path)?,
            path,
            content,
        })
    }
}

impl Kubeconfig {
    /// Replaces the entries named `allot` and keeps all others. Returns a message for the user.
    pub(super) fn merge(mut self, entries: &Value) -> anyhow::Result<String> {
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
        let written = written.and_then(|()| Ok(self.replacement.persist(&self.path)?));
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

pub(super) async fn for_user(ctx: &CliContext, target: &KubeconfigArgs) -> anyhow::Result<()> {
    let kubeconfig = target.open()?;
    let login = login(ctx).await?;
    let mut args = vec![
        json!(NAME),
        json!("token"),
        json!("--master"),
        json!(ctx.master),
    ];
    if let Some(file) = Credentials::of_process()?.file() {
        args.extend([json!("--credentials"), json!(std::path::absolute(file)?)]);
    }
    let user = json!({ "exec": {
        "apiVersion": "client.authentication.k8s.io/v1",
        "command": std::env::current_exe()?,
        "args": args,
        "interactiveMode": "Never",
    }});
    let written = kubeconfig.merge(&plane::kubeconfig(
        &login.server,
        &login.authority,
        &login.namespace,
        &user,
    ))?;
    output::line(&format!(
        "{written}, with the namespace {}",
        login.namespace
    ))
}

pub(super) async fn token(ctx: &CliContext) -> anyhow::Result<()> {
    let login = login(ctx).await?;
    let credential = json!({
        "apiVersion": "client.authentication.k8s.io/v1",
        "kind": "ExecCredential",
        "status": { "token": login.token, "expirationTimestamp": login.expires },
    });
    private::restrict_stdout();
    output::line(&credential.to_string())
}
