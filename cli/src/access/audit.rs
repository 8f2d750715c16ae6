//! `allot audit`: the audit log, merged from all masters.

use std::process::ExitCode;

use allotment_proto::allot::access_client::AccessClient;
use allotment_proto::allot::{AuditRecord, ReadAuditRequest};
use futures_util::future::join_all;

use crate::context::{CliContext, base_url};
use crate::output::{self, TableCell, TableRow};
use crate::rpc::{self, PeerComponent};

/// Arguments of `allot audit`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  allot audit --user user1 --since 12h --denied")]
pub(crate) struct AuditArgs {
    /// Show only the requests of this user or service account
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Show only records whose object contains this text
    #[arg(long, value_name = "TEXT")]
    object: Option<String>,
    /// Show only denied requests
    #[arg(long)]
    denied: bool,
    /// Start at this UTC date (2026-11-01), time (2026-11-01T08:00+01:00) or age (12h, 7d)
    /// [default: the start of the log]
    #[arg(long, value_name = "TIME", value_parser = |text: &str| crate::values::time(text, jiff::Timestamp::now()))]
    since: Option<u64>,
    /// Show the newest N records that match
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: u32,
}

async fn read(
    ctx: &CliContext,
    master: &str,
    request: ReadAuditRequest,
) -> anyhow::Result<Vec<AuditRecord>> {
    let client = AccessClient::new(rpc::connect(PeerComponent::Master, &base_url(master)).await?);
    let mut client = client.max_decoding_message_size(allotment_proto::ANSWER_LEN_MAX);
    let answer = client.read_audit(request).await;
    Ok(answer
        .map_err(|status| ctx.refused(&status))?
        .into_inner()
        .records)
}

/// Runs the command. Fails, after printing the rest, if a master's part is missing.
pub(crate) async fn run(ctx: &CliContext, args: AuditArgs) -> anyhow::Result<ExitCode> {
    let request = ReadAuditRequest {
        limit: args.limit,
        since: args.since,
        user: args.user,
        object: args.object,
        denied: Some(args.denied),
    };
    // Without a quorum, the logs of the remaining masters can still be read.
    let masters = match allotment_operator::internal::master::masters(ctx).await {
        Ok(members) => members.into_iter().map(|member| member.address).collect(),
        Err(_) => ctx.masters.clone(),
    };
    let parts = join_all(
        masters
            .iter()
            .map(|master| read(ctx, master, request.clone())),
    )
    .await;
    let (mut records, mut missing) = (Vec::new(), Vec::new());
    for (master, part) in masters.iter().zip(parts) {
        match part {
            Ok(part) => records.extend(part),
            Err(error) => missing.push((master, error)),
        }
    }
    if missing.len() == masters.len()
        && let Some((_, error)) = missing.pop()
    {
        return Err(error);
    }
    records.sort_by(|a, b| a.time.cmp(&b.time));
    let first = records.len().saturating_sub(args.limit as usize);
    output::rows(ctx.output, &records[first..])?;
    for (master, error) in &missing {
        output::print_error(&format!(
            "the records of master {master} are missing: {error}"
        ));
    }
    Ok(if missing.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

impl TableRow for AuditRecord {
    const COLUMNS: &'static [&'static str] = &["TIME", "WHO", "CALL", "OBJECT", "OUTCOME"];

    fn cells(&self) -> Vec<TableCell> {
        let fields = [
            &self.time,
            &self.who,
            &self.call,
            &self.object,
            &self.outcome,
        ];
        fields.map(|field| field.as_str().into()).into()
    }
}
