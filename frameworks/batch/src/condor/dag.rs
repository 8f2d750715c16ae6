//! `condor_submit_dag`: submits a job that runs a DAG.

use std::path::Path;
use std::process::ExitCode;

use super::CondorPool;
use super::args::{CondorArgs, OptionArity};
use crate::dag::rescue;
use crate::dag::runner::{DagJournal, DagRunOptions, check, dag_submit_file, remove_if_present};
use crate::internal::client::submit::{
    SubmitFileSource, assemble_submit_text, expand, submit_file,
};
use crate::internal::client::{BatchClientError, CommandOutput};
use crate::internal::submit::SubmissionForm;

/// The options of `condor_submit_dag`.
pub(super) const OPTIONS: &[(&str, OptionArity)] = &[
    ("force", OptionArity::Nothing),
    ("no_submit", OptionArity::Nothing),
    ("maxjobs", OptionArity::Words(1)),
    ("maxidle", OptionArity::Words(1)),
    ("maxpre", OptionArity::Words(1)),
    ("maxpost", OptionArity::Words(1)),
    ("dorescuefrom", OptionArity::Words(1)),
    ("autorescue", OptionArity::Words(1)),
    ("batch-name", OptionArity::Words(1)),
    ("append", OptionArity::Words(1)),
    ("priority", OptionArity::Words(1)),
    ("notification", OptionArity::Words(1)),
    ("config", OptionArity::Words(1)),
    ("outfile_dir", OptionArity::Words(1)),
    ("usedagdir", OptionArity::Nothing),
    ("update_submit", OptionArity::Nothing),
    ("import_env", OptionArity::Nothing),
    ("verbose", OptionArity::Nothing),
    ("suppress_notification", OptionArity::Nothing),
    ("do_recurse", OptionArity::Nothing),
    ("no_recurse", OptionArity::Nothing),
    ("dorecovery", OptionArity::Nothing),
    ("alwaysrunpost", OptionArity::Nothing),
    ("dontalwaysrunpost", OptionArity::Nothing),
    ("dont_suppress_notification", OptionArity::Nothing),
    ("allowversionmismatch", OptionArity::Nothing),
    ("load_save", OptionArity::Words(1)),
    ("include_env", OptionArity::Words(1)),
    ("insert_env", OptionArity::Words(1)),
    ("insert_sub_file", OptionArity::Words(1)),
    ("debug", OptionArity::Words(1)),
];

pub(super) async fn run(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    command_line: &CondorArgs,
) -> anyhow::Result<ExitCode> {
    let [file, other_files @ ..] = command_line.positional.as_slice() else {
        return Err(BatchClientError::Usage("specify a DAG file".to_owned()).into());
    };
    if command_line.has_option("usedagdir") && !other_files.is_empty() {
        let text = "-usedagdir is not supported with several DAG files; combine them with \
                    `SPLICE name file DIR directory`";
        return Err(BatchClientError::Usage(text.to_owned()).into());
    }
    let notification = command_line.value("notification");
    if command_line.has_option("dont_suppress_notification")
        || notification.is_some_and(|when| !when.eq_ignore_ascii_case("never"))
    {
        output.error_bytes(
            b"WARNING: -notification and -dont_suppress_notification have no effect: no mail is sent\n",
        );
    }
    let inserted = command_line.value("insert_sub_file").map(Path::new);
    let inserted =
        inserted.map(|path| crate::internal::client::files::read_text("the file to insert", path));
    let inserted = inserted.transpose()?.unwrap_or_default();
    let file = match file
        .rsplit_once('/')
        .filter(|_| command_line.has_option("usedagdir"))
    {
        Some((directory, name)) => {
            std::env::set_current_dir(format!("{directory}/")).map_err(|error| {
                BatchClientError::Usage(format!("cannot change directory to {directory}: {error}"))
            })?;
            name
        }
        None => file,
    };
    let args = DagRunOptions {
        file: file.into(),
        max_jobs: command_line.number("maxjobs")?,
        max_idle: command_line.number("maxidle")?,
        max_pre: command_line.number("maxpre")?,
        max_post: command_line.number("maxpost")?,
        always_run_post: command_line.has_option("alwaysrunpost"),
        settings: command_line.value("config").map(str::to_owned),
        load_save: command_line.value("load_save").map(str::to_owned),
        rescue: command_line
            .number("dorescuefrom")?
            .and_then(|number| u32::try_from(number).ok())
            .filter(|number| *number != 0)
            .or_else(|| (command_line.value("autorescue") == Some("0")).then_some(0)),
        force: command_line.has_option("force"),
        id: 0,
        also: other_files.to_vec(),
        log_dir: command_line.value("outfile_dir").map(str::to_owned),
        dont_always_run_post: command_line.has_option("dontalwaysrunpost")
            && !command_line.has_option("alwaysrunpost"),
    };
    let mut graph = check(&args)?;
    let rescue = prepare_files(&args, command_line)?;
    let imported = command_line.has_option("import_env").then_some("*");
    let values_of = |option| command_line.values(option).map(str::to_owned);
    graph
        .inherited
        .extend(values_of("include_env").chain(imported.map(str::to_owned)));
    let inserted = inserted.lines().map(str::to_owned);
    let mut appended: Vec<String> = inserted.chain(values_of("append")).collect();
    let variables: Vec<String> = values_of("insert_env").collect();
    if !variables.is_empty() {
        appended.push(format!("environment = {}", variables.join(";")));
    }
    for (option, command) in [("batch-name", "batch_name"), ("priority", "priority")] {
        let value = command_line.value(option);
        appended.extend(value.map(|value| format!("{command} = {value}")));
    }
    appended.extend(
        graph
            .attributes
            .iter()
            .map(|one| format!("{} = {}", one.name, one.value)),
    );
    let text = dag_submit_file(&args, &std::env::current_dir()?, &graph.inherited)?;
    let text = assemble_submit_text(&[], &text, &appended, false);
    let name = format!("{file}.condor.sub");
    std::fs::write(&name, text)?;
    let line = "-".repeat(71);
    let mut summary = format!(
        "\n{}{line}\nFile for submitting this DAG to HTCondor           : {name}\n\
         Log of DAGMan debugging messages                   : {}\n\
         Log of HTCondor library output                     : {file}.lib.out\n\
         Log of HTCondor library error messages             : {file}.lib.err\n\
         Log of the life of condor_dagman itself            : {file}.dagman.log\n\n",
        rescue.map_or_else(String::new, |number| format!(
            "Running rescue DAG {number}\n"
        )),
        args.debug_log().display(),
    );
    if command_line.has_option("no_submit") {
        summary += &format!(
            "-no_submit given, not submitting DAG to HTCondor. You can do this with:\n\
             \"condor_submit {name}\"\n"
        );
    } else {
        // Without a submission the file would only make the next attempt fail.
        let cluster = submit(ctx, output, &name).await.inspect_err(|_| {
            let _reported_above = std::fs::remove_file(&name);
        })?;
        output.line(&format!(
            "Submitting job(s).\n1 job(s) submitted to cluster {cluster}."
        ))?;
    }
    output.line(&format!("{summary}{line}"))?;
    Ok(ExitCode::SUCCESS)
}

async fn submit(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    name: &str,
) -> anyhow::Result<u32> {
    let source = SubmitFileSource::read(Path::new(name))?;
    let first_expansion = expand(&source, 1, SubmissionForm::Sample)?;
    let clusters = submit_file(ctx, output, &source, first_expansion).await?;
    Ok(clusters.first().map_or(0, |cluster| cluster.cluster))
}

/// Handles the files of earlier runs and returns the number of the rescue file that this run starts
/// from.
///
/// # Errors
/// The DAG is running, or it was submitted before and no option or rescue file permits another run.
fn prepare_files(args: &DagRunOptions, command_line: &CondorArgs) -> anyhow::Result<Option<u32>> {
    const RUN_FILES: [&str; 4] = [".condor.sub", ".lib.out", ".lib.err", ".dagman.log"];
    let base = args.rescue_base();
    let chosen = args.rescue.filter(|number| *number != 0);
    let is_interrupted = args.path(".journal").exists();
    if is_interrupted {
        // Fails while the DAG runs.
        let (journal, entries) = DagJournal::open(&args.file, false)?;
        // A run that was killed in its FINAL node has left all its progress in a rescue file.
        let has_rescue = entries.iter().any(|entry| entry.rescue().is_some());
        if args.force || (has_rescue && !command_line.has_option("dorecovery")) {
            journal.remove()?;
        }
    }
    if args.force || chosen.is_some() {
        for number in chosen.unwrap_or(0).saturating_add(1)..=rescue::NUMBER_MAX {
            let name = rescue::name(&base, number);
            if Path::new(&name).exists() {
                std::fs::rename(&name, format!("{name}.old"))?;
            }
        }
    }
    let rescue = match args.rescue {
        None if args.load_save.is_none() => rescue::latest(&base),
        _ => chosen,
    };
    let mut existing = RUN_FILES.map(|suffix| args.path(suffix)).to_vec();
    existing.retain(|path| path.exists());
    let may_rerun = rescue.is_some()
        || args.load_save.is_some()
        || command_line.has_option("update_submit")
        || (is_interrupted && command_line.has_option("dorecovery"));
    if args.force {
        existing
            .iter()
            .try_for_each(|path| remove_if_present(path))?;
    } else if !may_rerun && !existing.is_empty() {
        let lines = existing.iter();
        let lines = lines.map(|path| format!("\"{}\" already exists.\n", path.display()));
        return Err(BatchClientError::Usage(format!(
            "{}\nThis DAG was submitted before. Use -f to run it from the start, or \
             -update_submit to keep these files.",
            lines.collect::<Vec<_>>().join("ERROR: ")
        ))
        .into());
    }
    remove_if_present(&args.path(".halt"))?;
    Ok(rescue)
}
