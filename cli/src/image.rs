//! `allot image`: the container images of each node.

use std::process::ExitCode;

use allotment_proto::allot::images_client::ImagesClient;
use allotment_proto::allot::{
    AgentView, ImageView, ListImagesRequest, PullImageRequest, RemoveImageRequest,
};
use anyhow::bail;
use serde::Serialize;
use serde_json::json;
use tonic::transport::Channel;

use crate::context::CliContext;
use crate::output::{self, TableCell, TableRow, WatchArgs};
use crate::rpc::{self, PeerComponent};
use crate::view;

/// Arguments of `allot image`.
#[derive(Debug, clap::Args)]
pub(crate) struct ImageArgs {
    #[command(subcommand)]
    command: ImageCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ImageCommand {
    /// List the images cached on nodes
    ///
    /// Example: `allot image list --node node1`
    List {
        /// List only the images on this node (id, id prefix or host name; repeatable) [default: all
        /// nodes]
        #[arg(long = "node", value_name = "NODE")]
        nodes: Vec<String>,
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Pull an image to nodes before a task needs it
    ///
    /// Example: `allot image pull nginx:1.27`
    Pull {
        /// Image reference in Docker's syntax, such as nginx:1.27 or
        /// registry.example:5000/team/app:2
        image: String,
        /// Pull only to this node (repeatable) [default: all nodes]
        #[arg(long = "node", value_name = "NODE")]
        nodes: Vec<String>,
        /// Check the registry even if the image is already cached
        #[arg(long)]
        anew: bool,
    },
    /// Delete a cached image; nodes also delete images automatically when they need space
    ///
    /// Example: `allot image rm nginx:1.27 --node node1`
    #[command(name = "rm")]
    Remove {
        /// Image name, id or id prefix
        image: String,
        /// Delete only from this node (repeatable) [default: all nodes]
        #[arg(long = "node", value_name = "NODE")]
        nodes: Vec<String>,
    },
}

/// An image on a node.
#[derive(Debug, Serialize)]
struct NodeImageRow {
    node: String,
    image: ImageView,
}

impl TableRow for NodeImageRow {
    const COLUMNS: &'static [&'static str] = &["IMAGE", "ID", ">SIZE", "USED", "NODE"];

    fn cells(&self) -> Vec<TableCell> {
        let id = self.image.id.trim_start_matches("sha256:");
        let mib = u32::try_from(self.image.size_bytes >> 20).unwrap_or(u32::MAX);
        vec![
            self.image.names.join(" ").into(),
            id.get(..12).unwrap_or(id).into(),
            output::mib(mib.into()).into(),
            output::age(self.image.used_at).into(),
            self.node.as_str().into(),
        ]
    }
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: ImageArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        ImageCommand::List { nodes, watch } => {
            output::listing(ctx.output, watch, async || list(ctx, &nodes).await).await?;
        }
        ImageCommand::Pull { image, nodes, anew } => {
            let nodes = select_nodes(ctx, &nodes).await?;
            let pulls = nodes.iter().map(|node| pull(node, &image, anew));
            return print_results(ctx, futures_util::future::join_all(pulls).await);
        }
        ImageCommand::Remove { image, nodes } => {
            let named = !nodes.is_empty();
            let nodes = select_nodes(ctx, &nodes).await?;
            let removals = nodes.iter().map(|node| remove(node, &image));
            let mut results = futures_util::future::join_all(removals).await;
            if !named && results.iter().any(Result::is_ok) {
                // Not every node has every image.
                results.retain(|results| !matches!(results, Err((true, _))));
            }
            let results = results
                .into_iter()
                .map(|results| results.map_err(|(_, reason)| reason));
            return print_results(ctx, results.collect());
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The specified nodes, or all registered nodes.
async fn select_nodes(ctx: &CliContext, names: &[String]) -> anyhow::Result<Vec<AgentView>> {
    let all = allotment_operator::node::agents(ctx).await?;
    if names.is_empty() {
        let registered = all.into_iter().filter(|node| node.state == "registered");
        let registered: Vec<AgentView> = registered.collect();
        if registered.is_empty() {
            bail!("no node is registered; see `allot node list`");
        }
        return Ok(registered);
    }
    let find = |name: &String| {
        let found = view::pick("node", name, &all, |a| (&a.id, &a.hostname))?;
        Ok(found.clone())
    };
    names.iter().map(find).collect()
}

async fn client(node: &AgentView) -> anyhow::Result<ImagesClient<Channel>> {
    let channel = rpc::connect(PeerComponent::Agent, &node.url).await?;
    Ok(ImagesClient::new(channel))
}

async fn list(ctx: &CliContext, nodes: &[String]) -> anyhow::Result<Vec<NodeImageRow>> {
    let mut rows = Vec::new();
    for node in select_nodes(ctx, nodes).await? {
        let listed = client(&node).await?.list(ListImagesRequest {}).await;
        let listed =
            listed.map_err(|status| rpc::call_error(PeerComponent::Agent, &node.url, &status))?;
        rows.extend(
            listed
                .into_inner()
                .images
                .into_iter()
                .map(|image| NodeImageRow {
                    node: node.hostname.clone(),
                    image,
                }),
        );
    }
    Ok(rows)
}

async fn pull(node: &AgentView, image: &str, force: bool) -> Result<String, String> {
    let refused = |status: tonic::Status| format!("{}: {}", node.hostname, status.message());
    let mut client = client(node).await.map_err(|error| format!("{error:#}"))?;
    let request = PullImageRequest {
        name: image.to_owned(),
        anew: Some(force),
    };
    let mut events = client.pull(request).await.map_err(refused)?.into_inner();
    let mut last = None;
    while let Some(event) = events.message().await.map_err(refused)? {
        if let Some(image) = event.image {
            return Ok(format!(
                "{}: pulled {} ({})",
                node.hostname,
                image.names.join(" "),
                image.digest
            ));
        }
        if event.progress.is_some() && event.progress != last {
            output::note(&format!(
                "{}: {}",
                node.hostname,
                event.progress.as_deref().unwrap_or_default()
            ));
            last = event.progress;
        }
    }
    Err(format!(
        "{}: the agent stopped before the pull finished",
        node.hostname
    ))
}

/// Removes an image from a node. Returns a confirmation, or else whether the image was not found
/// and the error message.
async fn remove(node: &AgentView, image: &str) -> Result<String, (bool, String)> {
    let client = client(node).await;
    let mut client = client.map_err(|error| (false, format!("{error:#}")))?;
    let request = RemoveImageRequest {
        name: image.to_owned(),
    };
    match client.remove(request).await {
        Ok(removed) => {
            let names = removed.into_inner().image.names.join(" ");
            Ok(format!("{}: deleted {names}", node.hostname))
        }
        Err(status) => Err((
            status.code() == tonic::Code::NotFound,
            format!("{}: {}", node.hostname, status.message()),
        )),
    }
}

/// Prints the result for each node, and fails if any node failed.
fn print_results(
    ctx: &CliContext,
    results: Vec<Result<String, String>>,
) -> anyhow::Result<ExitCode> {
    let (mut succeeded, mut failed) = (Vec::new(), Vec::new());
    for result in results {
        result.map_or_else(|reason| failed.push(reason), |line| succeeded.push(line));
    }
    match ctx.output {
        output::OutputFormat::Table => succeeded.iter().try_for_each(|line| output::line(line))?,
        format => output::one(
            format,
            &json!({ "succeeded": succeeded, "failed": failed }),
            &[],
        )?,
    }
    if failed.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    bail!("{}", failed.join("; "))
}
