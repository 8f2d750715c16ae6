//! `allot node gpu`: lists the GPUs of a node, and takes single ones out of service.

use allotment_operator::http;
use allotment_operator::node::find;
use allotment_operator::rpc::PeerComponent;
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::context::CliContext;
use crate::output::{self, TableCell, TableRow};
use crate::view;

#[derive(Debug, clap::Subcommand)]
pub(super) enum NodeGpuCommand {
    /// List a node's GPUs, and why any is deactivated
    ///
    /// Example: `allot node gpu list node1`
    List {
        /// Node id, id prefix or host name
        node: String,
    },
    /// Give a GPU no more tasks; a task that has it whole keeps running, and fractions are stopped
    ///
    /// Example: `allot node gpu deactivate node1 2 --reason 'Xid 79'`
    Deactivate {
        /// Node id, id prefix or host name
        node: String,
        /// The GPU's number on the node, from 0
        number: u32,
        /// Show this text in the list [default: none]
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// Give a deactivated GPU tasks again
    ///
    /// Example: `allot node gpu activate node1 2`
    Activate {
        /// Node id, id prefix or host name
        node: String,
        /// The GPU's number on the node, from 0
        number: u32,
    },
}

#[derive(Debug, Serialize, Deserialize)]
struct GpuRow {
    number: u32,
    tasks: u32,
    deactivated: Option<GpuDeactivation>,
}

#[derive(Debug, Serialize, Deserialize)]
struct GpuDeactivation {
    by: String,
    reason: String,
    until: Option<f64>,
}

impl TableRow for GpuRow {
    const COLUMNS: &'static [&'static str] = &[">GPU", "STATE", ">TASKS", "BY", "UNTIL", "REASON"];

    fn cells(&self) -> Vec<TableCell> {
        let deactivated = self.deactivated.as_ref();
        let until = deactivated.and_then(|it| it.until);
        vec![
            self.number.to_string().into(),
            view::state(deactivated.map_or("active", |_| "deactivated")),
            self.tasks.to_string().into(),
            deactivated.map_or("-", |it| it.by.as_str()).into(),
            until
                .map_or_else(|| "-".to_owned(), output::format_unix_time)
                .into(),
            deactivated.map_or("-", |it| it.reason.as_str()).into(),
        ]
    }
}

pub(super) async fn run(ctx: &CliContext, command: NodeGpuCommand) -> anyhow::Result<()> {
    let (node, method, path, body) = match command {
        NodeGpuCommand::List { node } => (node, Method::GET, String::new(), None),
        NodeGpuCommand::Deactivate {
            node,
            number,
            reason,
        } => {
            let body = json!({ "reason": reason }).to_string().into();
            (
                node,
                Method::POST,
                format!("/{number}/deactivate"),
                Some(body),
            )
        }
        NodeGpuCommand::Activate { node, number } => {
            (node, Method::POST, format!("/{number}/activate"), None)
        }
    };
    let url = format!("{}/gpus{path}", find(ctx, &node).await?.url);
    let response = http::request(PeerComponent::Agent, method, &url, body).await?;
    output::rows(ctx.output, &response.ok()?.json::<Vec<GpuRow>>()?)
}
