//! The names of cluster objects, for shell completion.
//!
//! They come from the masters or the responsible framework. Without a quick response nothing is
//! printed, because the user is waiting.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::time::Duration;

use allotment_operator::apps::{self, AppsRequest};
use allotment_proto::allot::batch_client::BatchClient;
use allotment_proto::allot::{
    GetMasterStatusRequest, JobSelection, ListAgentsRequest, ListClustersRequest,
    ListFrameworksRequest, ListJobsRequest, ListRolesRequest, ListTasksRequest,
};
use clap::Parser as _;
use clap_complete::CompletionCandidate;

use crate::cli::AllotCli;
use crate::context::CliContext;
use crate::output;
use crate::rpc::{self, PeerComponent};

/// The total timeout, including connecting.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The kind of object expected at a position in the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CompletionKind {
    Node,
    Framework,
    Task,
    Role,
    App,
    Job,
    Master,
    /// All of these, for `allot why`.
    Any,
}

/// The ways to refer to one object.
#[derive(Debug, Clone, PartialEq, Eq)]
struct CompletionEntry {
    /// The id, which is always unambiguous.
    id: String,
    /// A shorter name, usable only if it is unique.
    name: Option<String>,
    /// A description for the user.
    description: String,
}

impl CompletionEntry {
    fn new(id: impl Into<String>, about: impl Into<String>) -> Self {
        Self {
            id: id.into(),
            name: None,
            description: about.into(),
        }
    }
}

/// The completions of the prefix `prefix`.
pub(super) fn complete(kind: CompletionKind, prefix: &OsStr) -> Vec<CompletionCandidate> {
    let Some(prefix) = prefix.to_str() else {
        return Vec::new();
    };
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    else {
        return Vec::new();
    };
    let Some(ctx) = context(std::env::args()) else {
        return Vec::new();
    };
    let names = runtime.block_on(async {
        let request = tokio::time::timeout(ANSWER_TIMEOUT, fetch_entries(&ctx, kind, prefix));
        request.await.ok().and_then(Result::ok).unwrap_or_default()
    });
    candidates(&names, prefix)
        .into_iter()
        .map(|(text, about)| CompletionCandidate::new(text).help(Some(about.into())))
        .collect()
}

/// The cluster that the command line refers to, by its flags or by the environment.
fn context(line: impl Iterator<Item = String>) -> Option<CliContext> {
    let line: Vec<String> = line.skip_while(|word| word != "--").collect();
    let mut words = vec!["allot".to_owned()];
    for flag in ["--master", "--services", "--batch", "--credentials"] {
        words.extend(value(&line, flag).map(|value| format!("{flag}={value}")));
    }
    words.extend(["completions", "bash"].map(str::to_owned));
    let cli = AllotCli::try_parse_from(words).ok()?;
    CliContext::for_user(cli.connection).ok()
}

/// The value of a flag. Bash also splits a line at `=` and `:`.
fn value(line: &[String], flag: &str) -> Option<String> {
    let at = line.iter().position(|word| word.starts_with(flag))?;
    let mut words = line[at + 1..].iter().peekable();
    let mut value = match line[at][flag.len()..].strip_prefix('=') {
        Some(value) => value.to_owned(),
        None if line[at] != flag => return None,
        None => words.find(|word| *word != "=")?.clone(),
    };
    while words.next_if(|word| *word == ":").is_some() {
        value.push(':');
        value += words.next()?;
    }
    Some(value)
}

async fn fetch_entries(
    ctx: &CliContext,
    kind: CompletionKind,
    prefix: &str,
) -> anyhow::Result<Vec<CompletionEntry>> {
    match kind {
        CompletionKind::Node => nodes(ctx).await,
        CompletionKind::Framework => frameworks(ctx).await,
        CompletionKind::Task => tasks(ctx, prefix).await,
        CompletionKind::Role => roles(ctx).await,
        CompletionKind::App => apps(ctx, prefix).await,
        CompletionKind::Job => jobs(ctx, prefix).await,
        CompletionKind::Master => masters(ctx).await,
        CompletionKind::Any if prefix.starts_with('/') => apps(ctx, prefix).await,
        CompletionKind::Any if prefix.starts_with(|c: char| c.is_ascii_digit()) => {
            let mut all = jobs(ctx, prefix).await.unwrap_or_default();
            all.extend(nodes(ctx).await?);
            all.extend(frameworks(ctx).await?);
            Ok(all)
        }
        CompletionKind::Any => {
            let mut all = nodes(ctx).await?;
            all.extend(frameworks(ctx).await?);
            all.extend(roles(ctx).await?);
            all.extend(tasks(ctx, prefix).await?);
            if prefix.is_empty() {
                all.extend(apps(ctx, prefix).await.unwrap_or_default());
            }
            Ok(all)
        }
    }
}

async fn nodes(ctx: &CliContext) -> anyhow::Result<Vec<CompletionEntry>> {
    let mut operator = ctx.operator().await?;
    let listed = operator.list_agents(ListAgentsRequest {}).await?;
    let nodes = listed.into_inner().agents.into_iter();
    Ok(nodes
        .map(|node| CompletionEntry {
            description: format!("node {}, {}", node.hostname, node.state),
            id: node.id,
            name: Some(node.hostname),
        })
        .collect())
}

async fn masters(ctx: &CliContext) -> anyhow::Result<Vec<CompletionEntry>> {
    let mut masters = ctx.leading_master().await?;
    let status = masters.get_status(GetMasterStatusRequest {}).await?;
    let members = status.into_inner().masters.into_iter();
    Ok(members
        .map(|master| CompletionEntry::new(master.address, master.role))
        .collect())
}

async fn frameworks(ctx: &CliContext) -> anyhow::Result<Vec<CompletionEntry>> {
    let mut operator = ctx.operator().await?;
    let listed = operator.list_frameworks(ListFrameworksRequest {}).await?;
    let frameworks = listed.into_inner().frameworks.into_iter();
    Ok(frameworks
        .map(|framework| CompletionEntry {
            description: format!("framework {}, {}", framework.name, framework.state),
            id: framework.id,
            name: Some(framework.name),
        })
        .collect())
}

async fn tasks(ctx: &CliContext, prefix: &str) -> anyhow::Result<Vec<CompletionEntry>> {
    let request = ListTasksRequest {
        // List all tasks, because the master rejects an ambiguous prefix. Ended tasks have logs
        // too, but there may be very many.
        ended: !prefix.is_empty(),
        ..Default::default()
    };
    let listed = ctx.operator().await?.list_tasks(request).await?;
    let tasks = listed.into_inner().tasks.into_iter();
    Ok(tasks
        .map(|task| {
            let about = format!("task of {} on {}", task.framework_name, task.hostname);
            CompletionEntry::new(task.id, about)
        })
        .collect())
}

async fn roles(ctx: &CliContext) -> anyhow::Result<Vec<CompletionEntry>> {
    let listed = ctx
        .operator()
        .await?
        .list_roles(ListRolesRequest {})
        .await?;
    let roles = listed.into_inner().roles.into_iter();
    Ok(roles
        .map(|role| CompletionEntry::new(role.name, "role"))
        .collect())
}

/// App ids, without the leading slash if the user omits it.
async fn apps(ctx: &CliContext, prefix: &str) -> anyhow::Result<Vec<CompletionEntry>> {
    let reply = apps::send(&ctx.services_url().await?, &AppsRequest::list(), None).await?;
    let listed: serde_json::Value = reply.json()?;
    let apps = listed.get("apps").and_then(|apps| apps.as_array());
    let ids = apps
        .into_iter()
        .flatten()
        .filter_map(|app| app["id"].as_str());
    let typed = |id: &'_ str| match id.strip_prefix('/') {
        Some(bare) if !prefix.is_empty() && !prefix.starts_with('/') => bare.to_owned(),
        _ => id.to_owned(),
    };
    Ok(ids
        .map(|id| CompletionEntry::new(typed(id), "app"))
        .collect())
}

/// Clusters of jobs; once a dot is typed, the jobs of one.
async fn jobs(ctx: &CliContext, prefix: &str) -> anyhow::Result<Vec<CompletionEntry>> {
    let url = ctx.batch_url().await?;
    let mut batch = BatchClient::new(rpc::connect(PeerComponent::Batch, &url).await?)
        .max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX);
    let Some((cluster, _)) = prefix.split_once('.') else {
        let listed = batch.list_clusters(ListClustersRequest {}).await?;
        let clusters = listed.into_inner().clusters.into_iter();
        return Ok(clusters
            .map(|cluster| CompletionEntry::new(cluster.cluster.to_string(), cluster.command))
            .collect());
    };
    let request = ListJobsRequest {
        selection: Some(JobSelection {
            clusters: vec![cluster.parse()?],
            ..Default::default()
        }),
        ..Default::default()
    };
    let listed = batch.list_jobs(request).await?.into_inner();
    let jobs = listed.jobs.into_iter();
    Ok(jobs
        .map(|job| CompletionEntry::new(format!("{}.{}", job.cluster, job.proc), job.state))
        .collect())
}

/// The completion for each object: its name if that is unique and matches the prefix, else its id
/// if that matches.
fn candidates(entries: &[CompletionEntry], prefix: &str) -> Vec<(String, String)> {
    let mut count: BTreeMap<&str, usize> = BTreeMap::new();
    for name in entries.iter().filter_map(|entry| entry.name.as_deref()) {
        *count.entry(name).or_default() += 1;
    }
    let listed = entries.iter().filter_map(|entry| {
        let name = entry.name.as_deref();
        let name = name.filter(|name| name.starts_with(prefix) && count.get(name) == Some(&1));
        let by_id = || Some(entry.id.as_str()).filter(|id| id.starts_with(prefix));
        let text = name.or_else(by_id)?;
        Some((text.to_owned(), output::sanitize(&entry.description)))
    });
    // The shell inserts the text unescaped, and would interpret other characters.
    let plain = |c: char| c.is_alphanumeric() || "/-_.:@,+=%".contains(c);
    let mut listed: Vec<_> = listed.filter(|(text, _)| text.chars().all(plain)).collect();
    listed.sort();
    listed.dedup();
    listed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn the_command_line_selects_the_cluster() {
        let master = |line: &str| value(&words(line), "--master");
        assert_eq!(master("allot node show"), None);
        assert_eq!(master("allot --master=a:1 node").as_deref(), Some("a:1"));
        assert_eq!(master("allot --master a:1 node").as_deref(), Some("a:1"));
        // The words as bash passes them.
        assert_eq!(
            master("allot --master = http : //a : 1 node").as_deref(),
            Some("http://a:1")
        );
        assert_eq!(master("allot --master"), None);
        assert_eq!(master("allot --masters a"), None);
    }

    fn node(id: &str, name: &str) -> CompletionEntry {
        CompletionEntry {
            name: Some(name.to_owned()),
            ..CompletionEntry::new(id, "")
        }
    }

    #[test]
    fn unique_names_and_matching_ids_are_offered() {
        let all = [
            node("x-1", "a"),
            node("x-2", "b"),
            node("x-3", "b"),
            CompletionEntry::new("*", "role"),
        ];
        let typed = |prefix: &str| -> Vec<String> {
            let found = candidates(&all, prefix).into_iter();
            found.map(|(text, _)| text).collect()
        };
        assert_eq!(typed(""), ["a", "x-2", "x-3"]);
        assert_eq!(typed("x"), ["x-1", "x-2", "x-3"]);
        assert_eq!(typed("b"), Vec::<String>::new());
    }
}
