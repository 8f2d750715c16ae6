//! `allot ingress`: the way into the cluster by host name.

mod enable;

use std::process::ExitCode;

use allotment_operator::ingress::{configure, read_log, require};
use allotment_routes::internal::wire::{AccessLogRequest, IngressView};
use allotment_routes::route::parse_host;

use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow};
use crate::routes;

/// Arguments of `allot ingress`.
#[derive(Debug, clap::Args)]
pub(crate) struct IngressArgs {
    #[command(subcommand)]
    command: Option<IngressCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum IngressCommand {
    /// Serve routes on the given agents, or change the settings; omitted ones stay as they are
    ///
    /// Example: `allot ingress enable --node edge1 --node edge2 --acme-email ops@example.org`
    Enable(Box<enable::EnableArgs>),
    /// Stop serving, after the open requests have finished
    ///
    /// Example: `allot ingress disable --group internal`
    Disable {
        /// Stop only this group of nodes [default: all]
        #[arg(long)]
        group: Option<String>,
    },
    /// Give a domain and all names below it to a team
    ///
    /// Example: `allot ingress assign shop.example eng`
    Assign {
        /// Domain or host name, or * for routes without a host
        #[arg(value_parser = parse_host)]
        domain: String,
        /// Team, which is the first segment of its roles
        team: String,
    },
    /// End the assignment of a domain, or free a host whose team has removed its routes
    ///
    /// Example: `allot ingress release shop.example`
    Release {
        /// Domain or host name
        #[arg(value_parser = parse_host)]
        domain: String,
    },
    /// Show the latest requests of all nodes
    ///
    /// Example: `allot ingress logs shop.example --tail 20`
    Logs {
        /// Show only the requests for this host
        #[arg(value_parser = parse_host)]
        host: Option<String>,
        /// Set the number of requests
        #[arg(long, default_value_t = 100, value_name = "N")]
        tail: u32,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: IngressArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        None => {}
        Some(IngressCommand::Enable(args)) => {
            let view = args.apply(ctx).await?;
            show(ctx, &require(ctx, "", "").await?)?;
            let is_serving =
                !view.nodes.is_empty() && view.nodes.iter().all(|node| node.state == "serving");
            anyhow::ensure!(
                is_serving,
                "the settings are stored, but not every node serves; see `allot ingress`"
            );
            return Ok(ExitCode::SUCCESS);
        }
        Some(IngressCommand::Disable { group }) => {
            configure(ctx, Vec::new(), |settings| {
                if let Some(name) = group
                    .as_ref()
                    .filter(|name| settings.groups.iter().all(|it| it.name != **name))
                {
                    return Err(CliError::NotFound(format!(
                        "the ingress has no group {name:?}; see `allot ingress`"
                    )));
                }
                settings
                    .groups
                    .retain(|it| group.as_ref().is_some_and(|name| it.name != *name));
                Ok(())
            })
            .await?;
        }
        Some(IngressCommand::Assign { domain, team }) => {
            if team.contains('/') || team.parse::<allotment_types::Role>().is_err() {
                return Err(CliError::Usage(format!(
                    "{team:?} is not a team; use the first segment of a role"
                ))
                .into());
            }
            configure(ctx, Vec::new(), |settings| {
                settings.domain_teams.insert(domain, team);
                Ok(())
            })
            .await?;
        }
        Some(IngressCommand::Release { domain }) => {
            let settings = require(ctx, &domain, "")
                .await?
                .settings
                .unwrap_or_default();
            let released =
                Some(domain.clone()).filter(|domain| !settings.domain_teams.contains_key(domain));
            configure(ctx, Vec::from_iter(released), |settings| {
                settings.domain_teams.remove(&domain);
                Ok(())
            })
            .await?;
        }
        Some(IngressCommand::Logs { host, tail }) => {
            logs(
                ctx,
                AccessLogRequest {
                    host: host.unwrap_or_default(),
                    lines: tail,
                },
            )
            .await?;
            return Ok(ExitCode::SUCCESS);
        }
    }
    show(ctx, &require(ctx, "", "").await?)?;
    Ok(ExitCode::SUCCESS)
}

fn show(ctx: &CliContext, view: &IngressView) -> anyhow::Result<()> {
    let settings = view.settings.clone().unwrap_or_default();
    let port = |port: u32| {
        if port == 0 {
            "off".to_owned()
        } else {
            port.to_string()
        }
    };
    let assigned = settings
        .domain_teams
        .iter()
        .map(|(domain, team)| format!("{domain}={team}"));
    let fields = [
        (
            "ingress",
            if settings.is_enabled() {
                "enabled"
            } else {
                "disabled"
            }
            .to_owned(),
        ),
        ("HTTP port", port(settings.http_port)),
        ("HTTPS port", port(settings.https_port)),
        ("address", settings.listen_address.clone()),
        (
            "ACME",
            settings
                .acme
                .as_ref()
                .map(|acme| acme.directory_url.clone())
                .unwrap_or_default(),
        ),
        ("certificates", settings.certificates.join(", ")),
        ("trusted proxies", settings.trusted_proxies.join(", ")),
        ("functions", settings.functions_domain.clone()),
        ("domains", Vec::from_iter(assigned).join(", ")),
    ];
    let fields = fields.into_iter().filter(|(_, text)| !text.is_empty());
    let fields: Vec<(&str, TableCell)> = fields.map(|(name, text)| (name, text.into())).collect();
    output::one(ctx.output, view, &fields)?;
    if ctx.output != OutputFormat::Table {
        return Ok(());
    }
    section(&view.nodes)?;
    section(&view.routes)?;
    section(&view.certificates)?;
    let problems = routes::problems(view)
        .into_iter()
        .map(|text| ("problem:", CellTone::Bad, text));
    let warnings = view
        .warnings
        .iter()
        .map(|text| ("warning:", CellTone::Busy, text.clone()));
    for (index, (kind, tone, text)) in problems.chain(warnings).enumerate() {
        let mark = output::paint(kind, tone, output::colours_on_stdout());
        output::line(&format!(
            "{}{mark} {}",
            if index == 0 { "\n" } else { "" },
            output::sanitize(&text)
        ))?;
    }
    Ok(())
}

fn section<R: TableRow>(rows: &[R]) -> anyhow::Result<()> {
    if rows.is_empty() {
        return Ok(());
    }
    output::line("")?;
    output::rows(OutputFormat::Table, rows)
}

async fn logs(ctx: &CliContext, request: AccessLogRequest) -> anyhow::Result<()> {
    let log = read_log(ctx, request).await?;
    for node in &log.missing_nodes {
        output::note(&format!(
            "node {node} did not answer, so its requests are missing"
        ));
    }
    let lines = log
        .lines
        .iter()
        .filter_map(|line| serde_json::from_str(line).ok());
    let lines: Vec<serde_json::Value> = lines.collect();
    if ctx.output != OutputFormat::Table {
        return output::one(ctx.output, &lines, &[]);
    }
    let cells = |line: &serde_json::Value| {
        let text = |key: &str| line[key].as_str().unwrap_or("-").to_owned();
        let target = match line["host"].as_str() {
            Some(host) => format!("{}://{host}{}", text("scheme"), text("path")),
            None if line["error"].is_string() => format!("({})", text("error")),
            None => text("route"),
        };
        let millis = line["duration_us"].as_f64().unwrap_or_default() / 1000.0;
        let (status, bytes) = (line["status"].to_string(), line["bytes"].to_string());
        let row = [
            text("time"),
            text("client"),
            status,
            bytes,
            format!("{millis:.1}"),
            text("backend"),
            text("method"),
            target,
        ];
        Vec::from(row.map(TableCell::from))
    };
    let columns = [
        "TIME", "CLIENT", "STATUS", ">BYTES", ">MS", "BACKEND", "METHOD", "URL",
    ];
    output::cells(&columns, &Vec::from_iter(lines.iter().map(cells)))
}
