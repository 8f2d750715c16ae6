//! `condor_submit_dag`: a job that runs a graph.

use std::path::Path;
use std::process::ExitCode;

use allotment_batch::dag::rescue;

use super::submit::assembled;
use super::words::{Takes, Words};
use crate::context::Context;
use crate::exit::Failure;
use crate::job::Batch;
use crate::job::dag::{Args, INTERRUPTED, Journal, check};
use crate::job::submit::{Source, expand, submitted};
use crate::output;

/// What it takes.
pub(super) const OPTIONS: &[(&str, Takes)] = &[
    ("force", Takes::Nothing),
    ("no_submit", Takes::Nothing),
    ("maxjobs", Takes::Words(1)),
    ("maxidle", Takes::Words(1)),
    ("maxpre", Takes::Words(1)),
    ("maxpost", Takes::Words(1)),
    ("dorescuefrom", Takes::Words(1)),
    ("autorescue", Takes::Words(1)),
    ("batch-name", Takes::Words(1)),
    ("append", Takes::Words(1)),
    ("priority", Takes::Words(1)),
    ("notification", Takes::Words(1)),
    ("config", Takes::Words(1)),
    ("outfile_dir", Takes::Words(1)),
    ("usedagdir", Takes::Nothing),
    ("update_submit", Takes::Nothing),
    ("import_env", Takes::Nothing),
    ("verbose", Takes::Nothing),
    ("suppress_notification", Takes::Nothing),
    ("do_recurse", Takes::Nothing),
    ("no_recurse", Takes::Nothing),
    ("dorecovery", Takes::Nothing),
    ("alwaysrunpost", Takes::Nothing),
    ("dontalwaysrunpost", Takes::Nothing),
    ("dont_suppress_notification", Takes::Nothing),
    ("allowversionmismatch", Takes::Nothing),
    ("load_save", Takes::Words(1)),
    ("include_env", Takes::Words(1)),
    ("insert_env", Takes::Words(1)),
    ("debug", Takes::Words(1)),
];

pub(super) async fn run(ctx: &Context, words: &Words) -> anyhow::Result<ExitCode> {
    let [file] = words.rest.as_slice() else {
        let text = "name one DAG file; others are taken in with SPLICE, SUBDAG or INCLUDE";
        return Err(Failure::Usage(text.to_owned()).into());
    };
    let file = match file.rsplit_once('/').filter(|_| words.has("usedagdir")) {
        Some((folder, name)) => {
            std::env::set_current_dir(format!("{folder}/"))
                .map_err(|error| Failure::Usage(format!("cannot go to {folder}: {error}")))?;
            name
        }
        None => file,
    };
    let args = Args {
        file: file.into(),
        max_jobs: words.number("maxjobs")?,
        max_idle: words.number("maxidle")?,
        max_pre: words.number("maxpre")?,
        max_post: words.number("maxpost")?,
        always_run_post: words.has("alwaysrunpost"),
        settings: words.value("config").map(str::to_owned),
        load_save: words.value("load_save").map(str::to_owned),
        rescue: words
            .number("dorescuefrom")?
            .and_then(|number| u32::try_from(number).ok()),
        force: false,
        id: 0,
    };
    if words.has("force") || words.value("autorescue") == Some("0") {
        forget(&args.file)?;
    }
    let mut graph = check(&args)?;
    let imported = words.has("import_env").then_some("*");
    graph.inherited.extend(
        words
            .value("include_env")
            .into_iter()
            .chain(imported)
            .map(str::to_owned),
    );
    let mut appended: Vec<String> = words
        .all("append")
        .flat_map(|(_, taken)| taken.first().cloned())
        .collect();
    for (option, command) in [
        ("batch-name", "batch_name"),
        ("priority", "priority"),
        ("insert_env", "environment"),
    ] {
        let value = words.value(option);
        appended.extend(value.map(|value| format!("{command} = {value}")));
    }
    appended.extend(
        graph
            .attributes
            .iter()
            .map(|one| format!("{} = {}", one.name, one.value)),
    );
    let text = graph_submission(&args, &std::env::current_dir()?, &graph.inherited)?;
    let text = assembled(&[], &text, &appended, false);
    let name = format!("{file}.condor.sub");
    std::fs::write(&name, text)?;
    let line = "-".repeat(71);
    output::line(&format!(
        "\n{line}\nFile for submitting this DAG to HTCondor           : {name}\n\
         Log of DAGMan debugging messages                   : {file}.dagman.out\n\
         Log of HTCondor library output                     : {file}.lib.out\n\
         Log of HTCondor library error messages             : {file}.lib.err\n\
         Log of the life of condor_dagman itself            : {file}.dagman.log\n"
    ))?;
    if words.has("no_submit") {
        output::line(&format!(
            "-no_submit given, not submitting DAG to HTCondor.\n{line}"
        ))?;
        return Ok(ExitCode::SUCCESS);
    }
    let source = Source::read(Path::new(&name))?;
    let first_look = expand(&source, 1, allotment_batch::submit::Form::Sample)?;
    let mut batch = Batch::connect(ctx).await?;
    for cluster in submitted(&mut batch, &source, first_look).await? {
        let (id, jobs) = (cluster.cluster, cluster.jobs);
        output::line(&format!(
            "Submitting job(s).\n{jobs} job(s) submitted to cluster {id}."
        ))?;
    }
    output::line(&line)?;
    Ok(ExitCode::SUCCESS)
}

/// Sets aside what earlier runs left: this one begins anew, and only once, however often it is
/// interrupted.
fn forget(file: &Path) -> anyhow::Result<()> {
    let name = file.to_string_lossy();
    for number in 1..=rescue::MOST {
        let rescue = rescue::name(&name, number);
        if Path::new(&rescue).exists() {
            std::fs::rename(&rescue, format!("{rescue}.old"))?;
        }
    }
    Journal::open(file, true)?.0.remove()
}

/// The submit file of a job that runs a graph in `folder`. It runs where that folder is, and again when
/// it was interrupted: then it finds what it had done.
pub(crate) fn graph_submission(
    args: &Args,
    folder: &Path,
    inherited: &[String],
) -> anyhow::Result<String> {
    const VARIABLES: &str = "ALLOT_BATCH, ALLOT_MASTER, ALLOT_CREDENTIALS, XDG_CONFIG_HOME, PATH, HOME, USER, \
                             PYTHONPATH, PERL*, PEGASUS_*, TZ, LANG, LC_ALL";
    let file = args.file.to_string_lossy();
    for name in [
        Some(&*file),
        args.settings.as_deref(),
        args.load_save.as_deref(),
    ]
    .into_iter()
    .flatten()
    {
        if name.contains(['\'', '"']) || name.contains(char::is_whitespace) {
            return Err(Failure::Usage(format!(
                "{name:?} has blanks or quotes in its name; rename it"
            ))
            .into());
        }
    }
    let program = std::env::current_exe()?;
    let numbers = [
        ("max-jobs", args.max_jobs),
        ("max-idle", args.max_idle),
        ("max-pre", args.max_pre),
        ("max-post", args.max_post),
        ("rescue", args.rescue.map(|n| n as usize)),
    ];
    let numbers = numbers.map(|(name, number)| (name, number.map(|n| n.to_string())));
    let options = numbers.into_iter().chain([
        ("settings", args.settings.clone()),
        ("load-save", args.load_save.clone()),
    ]);
    let mut more: String = options
        .filter_map(|(name, value)| Some(format!(" --{name} {}", value?)))
        .collect();
    if args.always_run_post {
        more += " --always-run-post";
    }
    Ok(format!(
        "# Runs {file}; made by condor_submit_dag.\n\
         executable = {}\n\
         transfer_executable = false\n\
         universe = scheduler\n\
         initialdir = {}\n\
         arguments = \"job dag {file} --id $(ClusterId){more}\"\n\
         getenv = {}\n\
         output = {file}.lib.out\n\
         error = {file}.lib.err\n\
         log = {file}.dagman.log\n\
         request_memory = 256\n\
         on_exit_remove = ExitBySignal =!= true && ExitCode =!= {INTERRUPTED}\n\
         batch_name = {}+$(ClusterId)\n\
         +DAGManJob = true\n\
         queue\n",
        program.display(),
        folder.display(),
        inherited
            .iter()
            .fold(VARIABLES.to_owned(), |all, name| format!("{all}, {name}")),
        super::base_name(&file),
    ))
}
