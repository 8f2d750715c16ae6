//! `allot spark conf`: the folder that points an unmodified Spark at the cluster.
//!
//! Each file has a line below which its user's own text is kept. What is secret lies in a folder
//! below, since Spark sends the files at the top to all executors.

use std::io::{ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use allotment_spark::Site;
use allotment_spark::core::manifest::USER_LABEL;
use allotment_spark::core::request::{DEFAULT_NAMESPACE, namespace_of};
use allotment_types::Role;
use anyhow::Context as _;
use hyper::Method;

use crate::context::{Context, base_url};
use crate::output;
use crate::roles::{make_folder, state_folder, usage};

const DEFAULTS: &str = include_str!("defaults.conf");
const HEAD: &str = "# Written by `allot spark conf`, and written again each time.";
const MARK: &str = "# Your own lines go below this one. They are kept, and they win.";

/// Arguments of `allot spark conf`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run applications in this role, under its weight and quota [default: the framework's role]
    #[arg(long)]
    role: Option<Role>,
    /// Run applications as this Unix user [default: the framework's user]
    #[arg(long)]
    user: Option<String>,
    /// Run this Spark distribution on agents [default: the framework's; otherwise the one at the
    /// same path as yours; otherwise one of your version on the agent]
    #[arg(long, value_name = "FOLDER|ARCHIVE|IMAGE")]
    distribution: Option<String>,
    /// Set the address at which agents reach this machine [default: the local address that routes
    /// to the framework]
    #[arg(long, value_name = "ADDRESS")]
    driver_host: Option<IpAddr>,
    /// Connect to the framework at this URL, such as a DNS name for all its processes [default: the
    /// URL registered with the master]
    #[arg(long)]
    url: Option<String>,
    /// Write to this directory; existing files keep their settings [default: one directory per
    /// cluster and role under allot/spark-conf in $XDG_STATE_HOME]
    #[arg(long, value_name = "FOLDER")]
    dir: Option<PathBuf>,
}

pub(super) async fn run(ctx: &Context, args: &Args) -> anyhow::Result<()> {
    let namespace = args
        .role
        .as_ref()
        .map(namespace_of)
        .transpose()
        .map_err(usage)?;
    let namespace = namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE);
    let url = match &args.url {
        Some(url) => base_url(url),
        None => super::url(ctx).await?,
    };
    let site: Site = super::ask(Method::GET, &format!("{url}/v1/site/{namespace}")).await?;
    let place = url.trim_start_matches("http://");
    let folder = match &args.dir {
        Some(folder) => std::path::absolute(folder)?,
        None => {
            // It is on Java's class path, where a colon would end it.
            let cluster = ctx
                .masters
                .first()
                .unwrap_or(&url)
                .trim_start_matches("http://");
            let cluster = cluster.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
            state_folder("spark-conf")?.join(format!("{cluster}-{namespace}"))
        }
    };
    make_folder(&folder)?;
    let scheme = if site.authorities.is_some() {
        "https"
    } else {
        "http"
    };
    let mut text = property("spark.master", &format!("k8s://{scheme}://{place}"));
    text += &property("spark.kubernetes.namespace", namespace);
    let distribution = args
        .distribution
        .as_deref()
        .or(site.distribution.as_deref());
    text += &property(
        "spark.kubernetes.container.image",
        distribution.unwrap_or("${env:SPARK_HOME}"),
    );
    if let Some(user) = &args.user {
        for pod in ["driver", "executor"] {
            text += &property(&format!("spark.kubernetes.{pod}.label.{USER_LABEL}"), user);
        }
    }
    text += &format!("\n{DEFAULTS}\n{}", storage(site.shared.as_deref()));
    text += &credentials(&folder, &site)?;
    rewrite(&folder.join("spark-defaults.conf"), &text)?;
    let host = match args.driver_host {
        Some(host) => host,
        None => own_address(place).await?,
    };
    rewrite(&folder.join("spark-env.sh"), &environment(host))?;
    output::line(&folder.to_string_lossy())
}

fn storage(shared: Option<&str>) -> String {
    let Some(shared) = shared else {
        return "# No storage is shared: idle executors keep their shuffle files for a minute, and\n\
                # what nobody takes over is computed again.\n\
                spark.dynamicAllocation.shuffleTracking.timeout 60s\n\
                spark.executor.decommission.forceKillTimeout 60s\n"
            .to_owned();
    };
    let scheme = if shared.starts_with('/') {
        "file://"
    } else {
        ""
    };
    let url = format!("{scheme}{}/", shared.trim_end_matches('/'));
    "# Shuffle files outlive their executors on shared storage.\n\
     spark.dynamicAllocation.shuffleTracking.enabled false\n\
     spark.storage.decommission.fallbackStorage.cleanUp true\n"
        .to_owned()
        + &property("spark.storage.decommission.fallbackStorage.path", &url)
        + &property("spark.kubernetes.file.upload.path", &url)
}

/// Writes what Spark shows a secured cluster, and returns the settings that name it.
fn credentials(folder: &Path, site: &Site) -> anyhow::Result<String> {
    if site.authorities.is_none() {
        return Ok(String::new());
    }
    let mut text =
        "\n# The cluster is secured, and so is what driver and executors say to each other.\n\
                    spark.authenticate true\n\
                    spark.network.crypto.enabled true\n"
            .to_owned();
    let folder = folder.join("credentials");
    make_folder(&folder)?;
    for (setting, name, content) in [
        ("caCertFile", "ca.pem", &site.authorities),
        ("oauthTokenFile", "token", &site.token),
    ] {
        let Some(content) = content else { continue };
        let file = folder.join(name);
        write(&file, content)?;
        for mode in ["", "submission."] {
            text += &property(
                &format!("spark.kubernetes.authenticate.{mode}{setting}"),
                &file.to_string_lossy(),
            );
        }
    }
    Ok(text)
}

/// The driver's address stands here because cluster mode refuses `spark.driver.host`.
fn environment(host: IpAddr) -> String {
    format!(
        "export SPARK_LOCAL_IP=\"${{SPARK_LOCAL_IP:-{host}}}\"\n\
         export SPARK_LOCAL_HOSTNAME=\"${{SPARK_LOCAL_HOSTNAME:-$SPARK_LOCAL_IP}}\"\n\
         # Credentials for a Kubernetes cluster are not for this one.\n\
         export KUBERNETES_AUTH_TRYKUBECONFIG=false KUBERNETES_AUTH_TRYSERVICEACCOUNT=false\n"
    )
}

/// This machine's address on the way to `place`.
async fn own_address(place: &str) -> anyhow::Result<IpAddr> {
    let stream = tokio::net::TcpStream::connect(place).await;
    let stream = stream.with_context(|| {
        format!("cannot tell which address leads to {place}; give --driver-host")
    })?;
    let address = stream.local_addr()?.ip();
    if !address.is_loopback() {
        return Ok(address);
    }
    if !["127.", "localhost", "[::1]"]
        .iter()
        .any(|local| place.starts_with(local))
    {
        output::note(
            "agents on other machines will not reach a driver here; give this machine's address with --driver-host",
        );
    }
    Ok(Ipv4Addr::LOCALHOST.into())
}

/// One line of Java's properties.
fn property(name: &str, value: &str) -> String {
    let value = value
        .replace('\\', "\\\\")
        .replace('\n', "\\n")
        .replace('\r', "\\r");
    format!("{name} {value}\n")
}

/// Writes our part of a file anew, and keeps its user's.
fn rewrite(file: &Path, ours: &str) -> anyhow::Result<()> {
    let before = match std::fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read.with_context(|| format!("cannot read {}", file.display()))?,
    };
    let before = allotment_types::text::decode_with_comments(&before, "#");
    let before = before.map_err(|error| usage(format!("{}: {error}", file.display())))?;
    write(file, &merged(ours, &before))
}

fn merged(ours: &str, before: &str) -> String {
    let own = before.split_once(MARK).map_or(before, |(_, own)| own);
    let own = own.trim_start().lines().map(|line| {
        // A file that comes from another cluster would lead back there.
        let is_master =
            line.trim_start().split([' ', '\t', '=', ':']).next() == Some("spark.master");
        format!("{}{line}\n", if is_master { "# " } else { "" })
    });
    format!("{HEAD}\n{ours}\n{MARK}\n{}", own.collect::<String>())
}

/// Whole or not at all, as a driver may be starting. A new file is for its owner alone.
fn write(file: &Path, text: &str) -> anyhow::Result<()> {
    let writing = || {
        let mut new = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(file))?;
        if let Ok(old) = file.metadata() {
            new.as_file().set_permissions(old.permissions())?;
        }
        new.write_all(text.as_bytes())?;
        anyhow::Ok(new.persist(file).map(drop)?)
    };
    writing().with_context(|| {
        format!(
            "cannot write {}; choose a folder with --dir",
            file.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_users_lines_outlive_every_writing_but_for_another_master() {
        let first = merged(
            "a 1\n",
            "spark.master=mesos://old\r\nspark.executor.memory 4g\r\n",
        );
        let second = merged("a 2\n", &first.replace('\n', "\r\n"));
        assert_eq!(
            second,
            format!(
                "{HEAD}\na 2\n\n{MARK}\n# spark.master=mesos://old\nspark.executor.memory 4g\n"
            )
        );
    }

    #[test]
    fn a_value_never_becomes_a_setting() {
        assert_eq!(
            property("a", "b\\\nspark.master x"),
            "a b\\\\\\nspark.master x\n"
        );
    }
}
