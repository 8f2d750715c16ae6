//! `condor_submit`.

use std::path::Path;
use std::process::ExitCode;

use allotment_proto::internal::allot::JobView;

use super::args::{CondorArgs, OptionArity};
use super::{CondorPool, interactive};
use crate::internal::client::submit::{
    SubmitFileSource, assemble_submit_text, expand, submit_file,
};
use crate::internal::client::{BatchClientError, CommandOutput};
use crate::internal::core::job_ad;
use crate::internal::submit::{Submission, SubmissionForm, spec};

/// The options of `condor_submit`.
pub(super) const OPTIONS: &[(&str, OptionArity)] = &[
    ("append", OptionArity::Words(1)),
    ("batch-name", OptionArity::Words(1)),
    ("terse", OptionArity::Nothing),
    ("verbose", OptionArity::Nothing),
    ("queue", OptionArity::All),
    ("spool", OptionArity::Nothing),
    ("remote", OptionArity::Words(1)),
    ("dry-run", OptionArity::Words(1)),
    ("dump", OptionArity::Words(1)),
    ("maxjobs", OptionArity::Words(1)),
    ("factory", OptionArity::Nothing),
    ("interactive", OptionArity::Nothing),
    ("single-cluster", OptionArity::Nothing),
    ("disable", OptionArity::Nothing),
    ("unused", OptionArity::Nothing),
    ("stm", OptionArity::Words(1)),
    ("file", OptionArity::Words(1)),
];

pub(super) async fn run(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    args: &CondorArgs,
) -> anyhow::Result<ExitCode> {
    let (settings, files): (Vec<&String>, Vec<&String>) = args
        .positional
        .iter()
        .partition(|word| word.contains('=') && !Path::new(word).exists());
    let settings: Vec<String> = settings.into_iter().cloned().collect();
    let mut files: Vec<&str> = args
        .value("file")
        .into_iter()
        .chain(files.into_iter().map(String::as_str))
        .collect();
    if files.is_empty() {
        files.push("-");
    }
    for file in files {
        let code = submit(ctx, output, args, &settings, file).await?;
        if args.has_option("interactive") {
            return Ok(code);
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn submit(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    args: &CondorArgs,
    settings: &[String],
    file: &str,
) -> anyhow::Result<ExitCode> {
    let is_interactive = args.has_option("interactive");
    let mut source = match file {
        // The input is for the shell.
        "-" if is_interactive => SubmitFileSource::new("-".to_owned(), "queue\n")?,
        file => SubmitFileSource::read(Path::new(file))?,
    };
    if is_interactive {
        source.text.insert_str(0, interactive::DEFAULT_PROGRAM);
    }
    source.retries_with_more_memory = true;
    source.is_factory = args.has_option("factory");
    source.spools = args.has_option("spool") || args.has_option("remote");
    let mut appended: Vec<String> = args
        .occurrences("append")
        .flat_map(|(_, values)| values.first().cloned())
        .collect();
    let name = args.value("batch-name");
    appended.extend(name.map(|name| format!("batch_name = {name}")));
    source.text = assemble_submit_text(settings, &source.text, &appended, false);
    for (_, values) in args.occurrences("queue") {
        source.text += &format!("queue {}\n", values.join(" "));
    }
    let dump_to = args.value("dry-run").or_else(|| args.value("dump"));
    let form = dump_to.map_or(SubmissionForm::Sample, |_| SubmissionForm::Changes);
    let first_expansion = expand(&source, 1, form)?;
    let warnings = first_expansion.warnings.iter();
    for warning in warnings {
        output.error_bytes(format!("\nWARNING: {}, {warning}\n", source.name).as_bytes());
    }
    if let Some(max_jobs) = args.number("maxjobs")?
        && first_expansion.jobs() > max_jobs
    {
        let text = format!(
            "the file queues {} jobs, but -maxjobs is {max_jobs}",
            first_expansion.jobs()
        );
        return Err(BatchClientError::Usage(text).into());
    }
    if let Some(destination) = dump_to {
        return dump(output, &first_expansion, destination);
    }
    if is_interactive {
        return interactive::run(ctx, output, first_expansion).await;
    }
    let mut templates = first_expansion
        .clusters
        .iter()
        .map(|cluster| &cluster.template);
    let is_late = source.is_factory || templates.any(spec::is_late_materialized);
    let clusters = submit_file(ctx, output, &source, first_expansion).await?;
    if args.has_option("verbose")
        && let Some(first) = clusters.first()
    {
        let head = |view: &JobView| format!("** Proc {}.{}:\n", view.cluster, view.proc);
        output.text(&ads(
            &expand(&source, first.cluster, SubmissionForm::Changes)?,
            head,
        ))?;
    }
    if args.has_option("terse") {
        for cluster in clusters {
            let (id, last) = (cluster.cluster, cluster.jobs.saturating_sub(1));
            output.line(&format!("{id}.0 - {id}.{last}"))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let jobs: u32 = clusters.iter().map(|cluster| cluster.jobs).sum();
    let dots = ".".repeat(usize::try_from(jobs).unwrap_or(1).clamp(1, 1000));
    let dots = if is_late { "" } else { &dots };
    output.line(&format!("Submitting job(s){dots}"))?;
    for cluster in clusters {
        let (id, jobs) = (cluster.cluster, cluster.jobs);
        output.line(&format!("{jobs} job(s) submitted to cluster {id}."))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The ads of the jobs, each below its `head`.
fn ads(submission: &Submission, head: impl Fn(&JobView) -> String) -> String {
    let mut text = String::new();
    for cluster in &submission.clusters {
        let mut proc = 0;
        for proc_range in &cluster.procs {
            for _ in 0..proc_range.count {
                let spec = spec::of_proc(&cluster.template, proc_range.changes.as_ref(), proc);
                let view = JobView {
                    cluster: cluster.cluster.unwrap_or(1),
                    proc,
                    owner: cluster.owner.clone(),
                    batch_name: cluster.batch_name.clone(),
                    ..job_ad::view_as_submitted(&spec)
                };
                text.push_str(&head(&view));
                for (name, expression) in job_ad::from_view(&view, 0.0).iter() {
                    text.push_str(&format!("{name} = {expression}\n"));
                }
                text.push('\n');
                proc += 1;
            }
        }
    }
    text
}

/// Writes the jobs' ads to a file, or to stdout for `-`, instead of submitting them (`-dry-run`).
fn dump(
    output: &dyn CommandOutput,
    submission: &Submission,
    destination: &str,
) -> anyhow::Result<ExitCode> {
    let text = ads(submission, |_| String::new());
    if destination == "-" {
        output.text(&text)?;
    } else {
        std::fs::write(destination, text)?;
    }
    let jobs = submission.jobs();
    output.line(&format!(
        "Dry-Run job(s){}",
        ".".repeat(jobs.clamp(1, 1000))
    ))?;
    output.line(&format!("{jobs} job(s) dry-run to cluster 1."))?;
    Ok(ExitCode::SUCCESS)
}
