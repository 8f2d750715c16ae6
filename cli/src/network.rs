//! `allot network`: subnets, services and problems of the cluster network.

use std::process::ExitCode;

use allotment_operator::network::fetch;
use allotment_proto::allot::{
    NetworkAgentView, NetworkEndpointView, NetworkProblem, NetworkServiceView, NetworkView,
};

use crate::context::Context;
use crate::exit::Failure;
use crate::output::{self, Cell, Format, Row, Tone};

/// Arguments of `allot network`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show a service with its endpoints, and why they are not ready
    ///
    /// Example: `allot network show web.shop`
    Show {
        /// DNS name, its first labels, or virtual IP
        name: String,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &Context, args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        None => overview(ctx, &fetch(ctx, None).await?)?,
        Some(Command::Show { name }) => show(ctx, &name).await?,
    }
    Ok(ExitCode::SUCCESS)
}

fn overview(ctx: &Context, view: &NetworkView) -> anyhow::Result<()> {
    let settings = [
        ("virtual IPs", listed(&view.vip_ranges)),
        ("tunnel port", format!("{}/udp", view.tunnel_port).into()),
    ];
    output::one(ctx.output, view, &settings)?;
    if ctx.output == Format::Table {
        section(&view.agents)?;
        section(&view.services)?;
        problems(&view.problems)?;
    }
    Ok(())
}

async fn show(ctx: &Context, name: &str) -> anyhow::Result<()> {
    // An app's id is its name with the segments reversed.
    let wanted = Vec::from_iter(name.rsplit('/').filter(|part| !part.is_empty())).join(".");
    let mut view = fetch(ctx, Some(wanted.clone())).await?;
    let service = pick(&wanted, &view.services)?;
    let is_own = |subject: &str| {
        subject == service.name || service.endpoints.iter().any(|e| e.task_id == subject)
    };
    view.problems.retain(|problem| is_own(&problem.subject));
    let mut whole = serde_json::to_value(service)?;
    whole["problems"] = serde_json::to_value(&view.problems)?;
    let fields = [
        ("name", service.name.as_str().into()),
        ("DNS names", listed(&service.names)),
        ("virtual IP", or_dash(service.vip.as_deref())),
        ("published", listed(&service.published)),
        ("framework", service.framework.as_str().into()),
        ("role", service.role.as_str().into()),
        ("ready", ready(service)),
    ];
    output::one(ctx.output, &whole, &fields)?;
    if ctx.output == Format::Table {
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
) -> Result<&'a NetworkServiceView, Failure> {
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
        (None, []) => Err(Failure::NotFound(format!(
            "service {name:?} not found; see `allot network`"
        ))),
        (None, several) => Err(Failure::Usage(format!(
            "{name:?} matches {} services, such as {} and {}; use the full name",
            several.len(),
            several[0].name,
            several[1].name
        ))),
    }
}

fn section<R: Row>(rows: &[R]) -> anyhow::Result<()> {
    if rows.is_empty() {
        return Ok(());
    }
    output::line("")?;
    output::rows(Format::Table, rows)
}

/// Prints the problems below the tables, where their fixes are not truncated to the terminal's
/// width.
fn problems(problems: &[NetworkProblem]) -> anyhow::Result<()> {
    if problems.is_empty() {
        return output::line("\nno problems");
    }
    output::line("")?;
    let mark = output::paint("problem:", Tone::Bad, output::colours_on_stdout());
    for NetworkProblem {
        subject, message, ..
    } in problems
    {
        output::line(&format!(
            "{mark} {}",
            output::readable(&format!("{subject}: {message}"))
        ))?;
    }
    Ok(())
}

fn listed(items: &[String]) -> Cell {
    or_dash(
        Some(items.join(", "))
            .filter(|text| !text.is_empty())
            .as_deref(),
    )
}

fn or_dash(text: Option<&str>) -> Cell {
    text.unwrap_or("-").into()
}

fn ready(service: &NetworkServiceView) -> Cell {
    let tone = match (service.backends_ready, service.backends) {
        (_, 0) => Tone::Dim,
        (0, _) => Tone::Bad,
        (ready, all) if ready < all => Tone::Busy,
        _ => Tone::Good,
    };
    Cell::new(
        format!("{}/{}", service.backends_ready, service.backends),
        tone,
    )
}

impl Row for NetworkAgentView {
    const COLUMNS: &'static [&'static str] = &["NODE", "ADDRESS", "SUBNET", "TUNNEL", "TABLE"];

    fn cells(&self) -> Vec<Cell> {
        vec![
            self.hostname.as_str().into(),
            or_dash(self.address.as_deref()),
            or_dash(self.subnet.as_deref()),
            if self.has_tunnel { "yes" } else { "no" }.into(),
            self.table.as_str().into(),
        ]
    }
}

impl Row for NetworkServiceView {
    const COLUMNS: &'static [&'static str] = &[
        "SERVICE",
        "VIP",
        "PUBLISHED",
        ">READY",
        "FRAMEWORK",
        "ROLE",
        "ALIASES",
    ];

    fn cells(&self) -> Vec<Cell> {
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

impl Row for NetworkEndpointView {
    const COLUMNS: &'static [&'static str] = &["TASK", "NODE", "ADDRESS", "STATE", "PORTS"];

    fn cells(&self) -> Vec<Cell> {
        let state = (self.reason.as_deref()).map_or_else(
            || Cell::new("ready", Tone::Good),
            |why| Cell::new(why, Tone::Busy),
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
