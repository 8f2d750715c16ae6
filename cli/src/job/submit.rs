//! Submit files and single commands, which are parsed and validated on the client, as in
//! `condor_submit`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use allotment_batch::internal::client::submit::{
    SubmitFileSource, expand, submit_cluster, submit_file,
};
use allotment_batch::internal::command_job::{self, CommandJob};
use allotment_batch::internal::job_options::array::{
    ArrayRequest, INDEX_VARIABLE, format_note, with_index,
};
use allotment_batch::internal::job_options::dependency::Dependencies;
use allotment_batch::internal::job_options::{self};
use allotment_batch::internal::project::JobProject;
use allotment_batch::internal::submit::paths::{self, PathField};
use allotment_batch::internal::submit::spec::PROC_PLACEHOLDER;
use allotment_batch::internal::submit::{self, SubmissionForm};
use allotment_projects::ENTRIES_MAX;
use allotment_projects::command::mentioned;
use allotment_proto::allot::{SubmittedCluster, WaitJobsRequest};
use allotment_types::{Fixed, Role};
use anyhow::Context as _;
use serde_json::json;

use super::StdioOutput;
use super::follow::{CLOCK_SKEW_MAX, WhenHeld, until_ended};
use super::schedule::{self, ScheduleFlags};
use crate::amount;
use crate::context::CliContext;
use crate::conventions::WaitArgs;
use crate::exit::CliError;
use crate::output;
use crate::queue::project;
use crate::workload::{self, WorkloadFlags};

/// Arguments of `allot job add`.
#[derive(Debug, clap::Args)]
pub(super) struct JobSubmitArgs {
    /// Submit file; `-` reads stdin
    file: PathBuf,
    #[command(flatten)]
    wait: WaitArgs<false>,
    /// Validate the file and count its jobs without submitting them
    #[arg(long)]
    dry_run: bool,
}

/// Arguments of `allot job run`.
#[derive(Debug, clap::Args)]
pub(super) struct JobRunArgs {
    /// Request this many cores for each job
    #[arg(long, default_value = "1", value_name = "CORES", value_parser = amount::cores, allow_negative_numbers = true)]
    cpus: Fixed,
    /// Request this much memory for each job, in MiB or with a unit such as 16g [default: 128]
    #[arg(long, value_name = "SIZE", value_parser = whole_mib)]
    mem: Option<u64>,
    #[command(flatten)]
    workload: WorkloadFlags,
    /// Run in this image, named in Docker's syntax; without a command, run the image's default one
    #[arg(long, value_name = "NAME", value_parser = workload::image)]
    image: Option<String>,
    /// Start in this directory of the image, or else of the agent, and transfer no files back from
    /// the latter [default: the project or the sandbox, whose new files are copied here]
    #[arg(long, value_name = "DIR")]
    workdir: Option<String>,
    /// Submit one job for each index, such as 1-100, 0-90:10 or 1-100%8 for eight at a time. The index
    /// is in ALLOT_ARRAY_INDEX, and replaces %a in the command and in file names; %%a gives %a
    #[arg(long, value_name = "INDICES", conflicts_with_all = ["count", "schedule"])]
    array: Option<ArrayRequest>,
    /// Wait for other jobs, such as afterok:12:13 or afterany:12.3; the job is removed if that can no
    /// longer happen
    #[arg(long, value_name = "CONDITIONS", conflicts_with = "schedule")]
    dependency: Option<Dependencies>,
    /// Submit this many identical jobs
    #[arg(long, default_value_t = 1, value_name = "N")]
    count: u32,
    /// Retry a failed job at most this many times [default: no retries]
    #[arg(long, value_name = "N")]
    retries: Option<u32>,
    /// Set the batch name shown in job lists, which also names a schedule
    #[arg(long, default_value = "")]
    name: String,
    /// Write stdout to this file [default: none]
    #[arg(long, value_name = "FILE")]
    stdout: Option<PathBuf>,
    /// Write stderr to this file [default: none]
    #[arg(long, value_name = "FILE")]
    stderr: Option<PathBuf>,
    /// Write the job event log to this file [default: none]
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    #[command(flatten)]
    wait: WaitArgs<false>,
    /// Wait, and stream the output of the jobs, one job after the other
    #[arg(long, short, conflicts_with_all = ["no_wait", "schedule"])]
    follow: bool,
    /// Validate the flags and count the jobs without submitting them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    schedule: ScheduleFlags,
    /// Program and its arguments; the program must be in the project, on the agent or in the image
    #[arg(required_unless_present = "image", trailing_var_arg = true)]
    command: Vec<String>,
}

pub(super) async fn submit(ctx: &CliContext, args: JobSubmitArgs) -> anyhow::Result<ExitCode> {
    let source = SubmitFileSource::read(&args.file)?;
    let form = if args.dry_run {
        SubmissionForm::Tables
    } else {
        SubmissionForm::Sample
    };
    let preview = expand(&source, 1, form)?;
    for warning in &preview.warnings {
        output::error_bytes(format!("warning: {}, {warning}\n", source.name).as_bytes());
    }
    if args.dry_run {
        return report_valid(ctx, preview.jobs() as u64, preview.clusters.len());
    }
    let accepted = submit_file(ctx, &StdioOutput, &source, preview).await?;
    let wait = args
        .wait
        .waits()
        .then_some(SubmissionWait::Quiet(WhenHeld::KeepWaiting));
    report_submitted(ctx, &accepted, wait).await
}

pub(super) async fn run(ctx: &CliContext, args: JobRunArgs) -> anyhow::Result<ExitCode> {
    let directory = std::env::current_dir().context("cannot determine the current directory")?;
    // The index is replaced only in what the user wrote, and not in the current directory's name.
    let indexed = |written: &str| match args.array {
        Some(_) => with_index(written, PROC_PLACEHOLDER),
        None => written.to_owned(),
    };
    let (mut fixed_paths, stream_files) = (None, [args.stdout.clone(), args.stderr.clone()]);
    for (field, path) in [
        (PathField::Output, &args.stdout),
        (PathField::Error, &args.stderr),
    ] {
        paths::record_form(
            &mut fixed_paths,
            field,
            &path.as_deref().map(text).unwrap_or_default(),
        );
    }
    let absolute = |path: Option<PathBuf>| path.map(|p| text(&directory.join(indexed(&text(&p)))));
    let (owner, flags) = (allotment_operator::host::user(), &args.workload);
    let named = naming_words(&args.command, args.array.as_ref());
    let request = flags.project(&named, args.image.as_deref(), args.workdir.as_deref())?;
    let workdir = args.workdir.as_deref();
    let workdir = workdir.map(|it| workload::directory(it, args.image.is_some()));
    let seconds = |time: Duration| u32::try_from(time.as_secs().max(1)).unwrap_or(u32::MAX);
    let role = flags.role.as_ref().filter(|it| **it != Role::star());
    let mut job = CommandJob {
        command: args.command.iter().map(|it| indexed(it)).collect(),
        image: args.image,
        cpus: Some(args.cpus.as_f64()),
        mem: args.mem,
        gpus: Some(flags.gpus.unwrap_or_default().as_f64()),
        env: flags.variables()?,
        retries: args.retries,
        count: Some(args.count),
        directory: Some(text(&directory)),
        stdout: absolute(args.stdout),
        stderr: absolute(args.stderr),
        log: absolute(args.log),
        accounting_group: role.map(|it| command_job::accounting_group(it.as_str(), &owner)),
        time_limit: flags.time.map(seconds),
        run_time: flags.run_time().map(seconds),
        workdir: workdir.transpose()?,
        requirements: command_job::requirements(&flags.constraint),
        ..CommandJob::default()
    };
    if args.array.is_some() {
        (job.env).insert(INDEX_VARIABLE.to_owned(), PROC_PLACEHOLDER.to_owned());
        let note = args.command.iter().find_map(|it| format_note(it));
        note.inspect(|it| output::note(it));
    }
    let describe = |job: &CommandJob| {
        let cluster =
            allotment_batch::internal::command_job::submission(job.clone(), owner.clone());
        let mut cluster = cluster.map_err(|error| CliError::Usage(format!("--{error}")))?;
        cluster.template.fixed_paths.clone_from(&fixed_paths);
        if let Some(delivery) = &mut cluster.template.delivery {
            delivery.submitted_ns = Some(allotment_framework_sdk::runtime::now().as_nanos());
        }
        if let Some(array) = &args.array {
            job_options::array::apply(array, &mut cluster);
            cluster.template.numbered = Some(true);
        }
        if let Some(all) = &args.dependency {
            let options = job_options::of_mut(&mut cluster.template);
            options.dependencies = Some(all.to_string());
            options.remove_if_unsatisfiable = Some(true);
        }
        anyhow::Ok(cluster)
    };
    let mut cluster = describe(&job)?;
    if role.is_some() || job_options::has_any(&cluster.template) {
        check_queue(ctx, role).await?;
    }
    let (mut sent, may_have_project) = (None, request.is_some());
    if args.dry_run {
        request.as_ref().map(project::choose).transpose()?;
    } else {
        sent = project::send(ctx, request).await?;
        project::note_unread_input();
        job.env.extend(
            flags
                .project
                .python_variable(sent.as_ref(), job.image.as_deref())?,
        );
    }
    let lacks_project = may_have_project && sent.is_none();
    if let Some(sent) = sent {
        sent.note_variables(&job.env);
        let streams = stream_files.iter().flatten();
        for file in streams.filter(|it| sent.texts.has_path(it.strip_prefix(".").unwrap_or(it))) {
            output::note(&format!(
                "the command mentions {0}, but its output goes there only when it has ended, so it can see only an earlier version; redirect it inside the command, as in sh -c 'COMMAND > {0}'",
                file.display()
            ));
        }
        let submitted_ns = (args.schedule.schedule.as_ref()).map_or(sent.submitted_ns, |_| 0);
        let project = JobProject::new(sent.snapshot.manifest.id(), submitted_ns, sent.grant.start);
        job.uris.push(project.to_uri());
        job.directory = Some(text(&sent.snapshot.root));
        cluster = describe(&job)?;
    }
    if args.schedule.schedule.is_some() {
        return schedule::create(ctx, args.name, args.schedule, job, args.dry_run).await;
    }
    if args.dry_run {
        return report_valid(
            ctx,
            cluster.procs.iter().map(|run| u64::from(run.count)).sum(),
            1,
        );
    }
    cluster.batch_name = args.name;
    let accepted = submit_cluster(ctx, &StdioOutput, &cluster).await?;
    let wait = if args.follow {
        Some(SubmissionWait::WithOutput)
    } else {
        args.wait
            .waits()
            .then_some(SubmissionWait::Quiet(WhenHeld::Fail))
    };
    let code = report_submitted(ctx, &accepted, wait).await;
    if lacks_project {
        let has_failed = !matches!(code, Ok(ExitCode::SUCCESS));
        project::absolute_path_note(&named, has_failed).inspect(|it| output::note(it));
    }
    // A wait looks for notes only around the current directory.
    let unseen = (job.directory.iter()).filter(|it| code.is_err() || !directory.starts_with(it));
    for (root, submitted) in unseen.zip(&accepted) {
        super::fetch::print_notes_in(root.as_ref(), submitted.cluster);
    }
    code
}

/// The command of an array's first job, followed by the paths that its other jobs may name.
fn naming_words(words: &[String], array: Option<&ArrayRequest>) -> Vec<String> {
    const TEXT_LEN_MAX: usize = 255;
    let Some(array) = array else {
        return words.to_vec();
    };
    let index = array.indices.bounds().0.to_string();
    let mut all = Vec::from_iter(words.iter().map(|it| with_index(it, &index)));
    let texts = mentioned(&Vec::from_iter(
        words.iter().map(|it| it.clone().into_bytes()),
    ));
    for text in texts.into_iter().flat_map(String::from_utf8) {
        // A script is among the texts too, and a copy of it for each job would take much memory.
        if text.len() <= TEXT_LEN_MAX && with_index(&text, "0") != with_index(&text, "1") {
            let others = array.indices.iter().skip(1).take(ENTRIES_MAX);
            all.extend(others.map(|it| with_index(&text, &it.to_string())));
        }
    }
    all
}

/// Fails if the queue is too old for a job's options, or would not run it in `role`.
async fn check_queue(ctx: &CliContext, role: Option<&Role>) -> anyhow::Result<()> {
    let site = super::connect(ctx).await?.site().await?;
    match role.filter(|role| !site.roles.iter().any(|it| it == role.as_str())) {
        Some(role) => Err(CliError::Usage(format!(
            "--role {role}: the role is not configured; use one of {}, or create it with `allot role weight {role} 1` or, on a secured cluster, `allot team add {role}`",
            site.roles.join(", ")
        ))
        .into()),
        None => Ok(()),
    }
}

fn report_valid(ctx: &CliContext, jobs: u64, clusters: usize) -> anyhow::Result<ExitCode> {
    let message = format!("{jobs} job(s) in {clusters} cluster(s) are valid");
    output::done(ctx.output, json!({ "jobs": jobs }), &message)?;
    Ok(ExitCode::SUCCESS)
}

/// How a command waits for the jobs that it has submitted.
#[derive(Debug, Clone, Copy)]
enum SubmissionWait {
    Quiet(WhenHeld),
    WithOutput,
}

/// Prints what `condor_submit` prints, or one object after any wait.
async fn report_submitted(
    ctx: &CliContext,
    accepted: &[SubmittedCluster],
    wait: Option<SubmissionWait>,
) -> anyhow::Result<ExitCode> {
    let lines = accepted
        .iter()
        .map(|it| format!("{} job(s) submitted to cluster {}.", it.jobs, it.cluster));
    let message = Vec::from_iter(lines).join("\n");
    let clusters = Vec::from_iter(accepted.iter().map(|it| it.cluster));
    let n_jobs: u64 = accepted.iter().map(|it| u64::from(it.jobs)).sum();
    let result = json!({ "cluster": clusters.first(), "clusters": clusters, "jobs": n_jobs });
    let Some(wait) = wait else {
        output::done(ctx.output, result, &message)?;
        return Ok(ExitCode::SUCCESS);
    };
    output::line(&message)?;
    let when_held = match wait {
        SubmissionWait::Quiet(when_held) => when_held,
        SubmissionWait::WithOutput => {
            for cluster in &clusters {
                Box::pin(super::logs::follow_cluster(ctx, *cluster)).await?;
            }
            WhenHeld::Fail
        }
    };
    let mut request = WaitJobsRequest::default();
    request.selection.clusters = clusters;
    until_ended(ctx, request, when_held, CLOCK_SKEW_MAX, result).await
}

/// A size as in a submit file, or as in the other commands.
fn whole_mib(text: &str) -> Result<u64, String> {
    let rounded_up = |mib: Fixed| mib.thousandths().div_ceil(1000);
    submit::values::memory_mib(text).or_else(|_| amount::mib(text).map(rounded_up))
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
