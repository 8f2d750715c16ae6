//! `allot network`: subnets, services, routes and problems of the cluster network.

use std::process::ExitCode;

use allotment_operator::ingress;
use allotment_operator::network::fetch;
use allotment_proto::allot::{
    NetworkAgentView, NetworkEndpointView, NetworkProblem, NetworkServiceView,
};

use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow};
use crate::routes;

/// Arguments of `allot network`.
#[derive(Debug, clap::Args)]
pub(crate) struct NetworkArgs {
    #[command(subcommand)]
    command: Option<NetworkCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum NetworkCommand {
    /// Show a service with its endpoints, and why they are not ready
    ///
    /// Example: `allot network show web.shop`
    Show {
        /// DNS name, its first labels, or virtual IP
        name: String,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: NetworkArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        None => overview(ctx).await?,
        Some(NetworkCommand::Show { name }) => show(ctx, &name).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn overview(ctx: &CliContext) -> anyhow::Result<()> {
    let mut view = fetch(ctx, None).await?;
    // An older master of a secured cluster denies the calls that it does not know.
    let ingress = ingress::fetch(ctx, "", "")
        .await
        .ok()
        .flatten()
        .unwrap_or_default();
    view.problems.extend(
        routes::problems(&ingress)
            .into_iter()
            .map(|message| NetworkProblem {
                kind: "route".to_owned(),
                subject: "ingress".to_owned(),
                message,
                ..NetworkProblem::default()
            }),
    );
    let mut document = serde_json::to_value(&view)?;
    document["routes"] = serde_json::to_value(&ingress.routes)?;
    let settings = [
        ("virtual IPs", listed(&view.vip_ranges)),
        ("tunnel port", format!("{}/udp", view.tunnel_port).into()),
    ];
    output::one(ctx.output, &document, &settings)?;
    if ctx.output == OutputFormat::Table {
        section(&view.agents)?;
        section(&view.services)?;
        section(&ingress.routes)?;
        problems(&view.problems)?;
    }
    Ok(())
}

async fn show(ctx: &CliContext, name: &str) -> anyhow::Result<()> {
    // An app's id is its name with the segments reversed.
    let wanted = Vec::from_iter(name.rsplit('/').filter(|part| !part.is_empty())).join(".");
    let mut view = fetch(ctx, Some(wanted.clone())).await?;
    let service = pick(&wanted, &view.services)?;
    let is_own = |subject: &str| {
        subject == service.name || service.endpoints.iter().any(|e| e.task_id == subject)
    };
    view.problems.retain(|problem| is_own(&problem.subject));
    let mut document = serde_json::to_value(service)?;
    document["problems"] = serde_json::to_value(&view.problems)?;
    let fields = [
        ("name", service.name.as_str().into()),
        ("DNS names", listed(&service.names)),
        ("virtual IP", or_dash(service.vip.as_deref())),
        ("published", listed(&service.published)),
        ("framework", service.framework.as_str().into()),
        ("role", service.role.as_str().into()),
        ("ready", ready(service)),
    ];
    output::one(ctx.output, &document, &fields)?;
    if ctx.output == OutputFormat::Table {
        section(&service.endpoints)?;
        problems(&view.problems)?;
    }
    Ok(())
}

/// Selects among matching services: the only match, or the one whose name has the fewest extra
/// segments.
fn pick<'a>(
    name: &str,
    found: &'a [NetworkServiceView],
) -> Result<&'a NetworkServiceView, CliError> {
    let rank = |service: &NetworkServiceView| {
        (
            service.unused_since.is_some() && service.name != name,
            service.name.split('.').count(),
        )
    };
    let exact = found.iter().find(|service| service.name == name);
    let best = found.iter().map(rank).min();
    let best = Vec::from_iter(found.iter().filter(|service| Some(rank(service)) == best));
    match (exact, best.as_slice()) {
        (Some(service), _) | (None, &[service]) => Ok(service),
        (None, []) => Err(CliError::NotFound(format!(
            "service {name:?} not found; see `allot network`"
        ))),
        (None, several) => Err(CliError::Usage(format!(
            "{name:?} matches {} services, such as {} and {}; use the full name",
            several.len(),
            several[0].name,
            several[1].name
        ))),
    }
}

fn section<R: TableRow>(rows: &[R]) -> anyhow::Result<()> {
    if rows.is_empty() {
        return Ok(());
    }
    output::line("")?;
    output::rows(OutputFormat::Table, rows)
}

/// Prints the problems below the tables, where their fixes are not truncated to the terminal's
/// width.
fn problems(problems: &[NetworkProblem]) -> anyhow::Result<()> {
    if problems.is_empty() {
        return output::line("\nno problems");
    }
    output::line("")?;
    let mark = output::paint("problem:", CellTone::Bad, output::colours_on_stdout());
    for NetworkProblem {
        subject, message, ..
    } in problems
    {
        output::line(&format!(
            "{mark} {}",
            output::sanitize(&format!("{subject}: {message}"))
        ))?;
    }
    Ok(())
}

fn listed(items: &[String]) -> TableCell {
    or_dash(
        Some(items.join(", "))
            .filter(|text| !text.is_empty())
            .as_deref(),
    )
}

fn or_dash(text: Option<&str>) -> TableCell {
    text.unwrap_or("-").into()
}

fn ready(service: &NetworkServiceView) -> TableCell {
    let tone = match (service.backends_ready, service.backends) {
        (_, 0) => CellTone::Dim,
        (0, _) => CellTone::Bad,
        (ready, all) if ready < all => CellTone::Busy,
        _ => CellTone::Good,
    };
    TableCell::new(
        format!("{}/{}", service.backends_ready, service.backends),
        tone,
    )
}

impl TableRow for NetworkAgentView {
    const COLUMNS: &'static [&'static str] = &["NODE", "ADDRESS", "SUBNET", "TUNNEL", "TABLE"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.hostname.as_str().into(),
            or_dash(self.address.as_deref()),
            or_dash(self.subnet.as_deref()),
            if self.has_tunnel { "yes" } else { "no" }.into(),
            self.table.as_str().into(),
        ]
    }
}

impl TableRow for NetworkServiceView {
    const COLUMNS: &'static [&'static str] = &[
        "SERVICE",
        "VIP",
        "PUBLISHED",
        ">READY",
        "FRAMEWORK",
        "ROLE",
        "ALIASES",
    ];

    fn cells(&self) -> Vec<TableCell> {
        let aliases = self.names.iter().filter(|name| **name != self.name);
        vec![
            self.name.as_str().into(),
            or_dash(self.vip.as_deref()),
            listed(&self.published),
            ready(self),
            self.framework.as_str().into(),
            self.role.as_str().into(),
            listed(&Vec::from_iter(aliases.cloned())),
        ]
    }
}

impl TableRow for NetworkEndpointView {
    const COLUMNS: &'static [&'static str] = &["TASK", "NODE", "ADDRESS", "STATE", "PORTS"];

    fn cells(&self) -> Vec<TableCell> {
        let state = (self.reason.as_deref()).map_or_else(
            || TableCell::new("ready", CellTone::Good),
            |reason| TableCell::new(reason, CellTone::Busy),
        );
        vec![
            self.task_id.as_str().into(),
            self.hostname.as_str().into(),
            or_dash(self.address.as_deref()),
            state,
            listed(&self.ports),
        ]
    }
}
