//! Sends a command's project to the queue, for `allot run`, `allot job run` and `allot map`.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_batch::internal::client::Connect as _;
use allotment_batch::internal::client::fetch::waiting_note;
use allotment_batch::internal::client::projects::{upload, upload_over};
use allotment_projects::choice::{ProjectChoice, ProjectRequest};
use allotment_projects::command::{NamedPaths, mentioned};
use allotment_projects::format_size;
use allotment_projects::internal::{
    AccessNote, CommandTexts, followed_links, lacks_results, mention_notes, origin_of,
};
use allotment_projects::omission::OmissionCause;
use allotment_projects::selection::{ProjectError, Selection};
use allotment_projects::snapshot::Snapshot;
use allotment_projects::task::ProjectGrant;
use allotment_security::accounts;

use super::pending_runs::PendingRun;
use super::python_environment::PythonEnvironment;
use crate::context::CliContext;
use crate::exit::usage;
use crate::output::{self, LaunchProgress};

/// How often a project is read if its files change while it is sent.
const ATTEMPTS: u32 = 3;
/// How many of the omitted paths the summary names.
const OMITTED_MAX: usize = 20;
/// A command that starts beside one of these probably needs its directory.
const PROJECT_MARKERS: [&str; 4] = [".git", "Makefile", "Snakefile", "pyproject.toml"];
/// A line for the shell with one of these looks for files that it does not name.
const SEARCHES: [&[u8]; 7] = [
    b"}.*",
    b"}*",
    b"$(dirname {",
    b"[ -e $",
    b"[ -f $",
    b"find -",
    b"grep -r",
];
/// The queue keeps a snapshot for a day.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

/// Which directory goes with a command.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct ProjectFlags {
    /// Send a snapshot of this directory, run the command in it, and bring back the files that it
    /// writes [default: the current directory, if the command names one of its files]
    #[arg(long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    pub(crate) project: Option<PathBuf>,

    /// Send no directory, even if the command names one of its files
    #[arg(long, conflicts_with = "project")]
    pub(crate) no_project: bool,

    /// Run the command in the Python environment of this uv.lock or requirements file, which each
    /// agent builds once with uv [default: the agent's own Python]
    #[arg(long, value_name = "FILE", conflicts_with = "no_project", value_hint = clap::ValueHint::FilePath)]
    pub(crate) python_env: Option<PathBuf>,
}

impl ProjectFlags {
    /// Describes a command, unless it runs without a project.
    pub(crate) fn request(
        &self,
        words: &[impl AsRef<[u8]>],
    ) -> anyhow::Result<Option<ProjectRequest>> {
        let mut request = ProjectRequest::default();
        request.current = match std::env::current_dir() {
            Ok(current) if !self.no_project => current,
            Err(error) if self.project.is_some() => {
                return Err(usage(format!(
                    "--project needs the current directory: {error}"
                )));
            }
            _ => return Ok(None),
        };
        let words = Vec::from_iter(words.iter().map(|it| it.as_ref().to_owned()));
        request.named = NamedPaths::find(&request.current, &words);
        request.directory.clone_from(&self.project);
        if let Some(file) = &self.python_env {
            let environment = PythonEnvironment::read(&request.current, file)?;
            request
                .named
                .paths
                .extend(environment.inputs_in(&request.current));
        }
        if !request.named.paths.is_empty() {
            request.homes = homes();
        }
        Ok(Some(request))
    }

    /// The variable that gives a command the environment of `--python-env`.
    pub(crate) fn python_variable(
        &self,
        sent: Option<&SentProject>,
        image: Option<&str>,
    ) -> anyhow::Result<Option<(String, String)>> {
        let Some(file) = &self.python_env else {
            return Ok(None);
        };
        let sent = sent.ok_or_else(|| {
            usage(format!(
                "--python-env {} needs a project with that file; name one with --project",
                file.display()
            ))
        })?;
        let environment = PythonEnvironment::read(&std::env::current_dir()?, file)?;
        environment.variable(&sent.snapshot, "", image).map(Some)
    }
}

/// The user's home directories, which are never sent whole.
pub(crate) fn homes() -> Vec<PathBuf> {
    let account = accounts::by_name(&accounts::current_user()).ok().flatten();
    account
        .map(|it| it.home.into())
        .into_iter()
        .chain(std::env::home_dir())
        .collect()
}

/// Lists the files that go with a command, and says what it may lack. Also returns whether it has
/// said anything.
pub(crate) fn choose(request: &ProjectRequest) -> anyhow::Result<(ProjectChoice, bool)> {
    let choice = request.choose().map_err(usage)?;
    let access = choice.selection.as_ref().and_then(AccessNote::of);
    let mut notes = Vec::from_iter(choice.note.as_ref().map(ToString::to_string));
    notes.extend(access.map(|it| it.to_string()));
    notes.extend(choice.selection.iter().flat_map(mention_notes).cloned());
    notes.iter().for_each(|it| output::note(it));
    Ok((choice, !notes.is_empty()))
}

/// Tells the user if a command is about to run without the directory that it may need, and
/// returns whether it has.
pub(crate) fn note_if_unnamed(request: &ProjectRequest, words: &[impl AsRef<[u8]>]) -> bool {
    let has_marker = |name: &&str| request.current.join(name).exists();
    // Inline code and a map's command may have a pattern that no shell here expands.
    let is_all = |word: &[u8]| {
        let has = |part: &[u8]| word.windows(part.len()).any(|it| it == part);
        matches!(word, b"." | b"./") || has(b"*.") && !has(b"://") || SEARCHES.into_iter().any(has)
    };
    let is_missed = request.directory.is_none()
        && request.named.paths.is_empty()
        && request.named.outside.is_none()
        && (words.iter().any(|it| is_all(it.as_ref())) || PROJECT_MARKERS.iter().any(has_marker));
    if is_missed {
        output::note(match request.has_own_files {
            true => {
                "this directory is not sent, except for the inputs; if the command needs more of it, pass `--project .`"
            }
            false => {
                "this directory is not sent, because the command names none of its files; pass `--project .` or --no-project"
            }
        });
    }
    is_missed
}

/// Tells the user if a file or a pipe waits on stdin, which the command will not get. A shell loop
/// or a script that reads a file itself has passed its start.
pub(crate) fn note_unread_input() {
    let stdin = std::io::stdin();
    if !stdin.is_terminal()
        && rustix::io::ioctl_fionread(&stdin).is_ok_and(|it| it > 0)
        && !rustix::fs::tell(&stdin).is_ok_and(|it| it > 0)
    {
        output::note(
            "the command does not get this standard input; put it into a file, and use sh -c 'COMMAND < FILE'",
        );
    }
}

/// A possible cause of a wrong result of a command without a project. A pipe or a list hides a
/// failure. Any other command that succeeds has found its file, on a shared file system.
pub(crate) fn absolute_path_note(words: &[impl AsRef<[u8]>], has_failed: bool) -> Option<String> {
    let hides_failure = |word: &[u8]| word.iter().any(|it| b"|;\n".contains(it));
    if !has_failed && !words.iter().any(|it| hides_failure(it.as_ref())) {
        return None;
    }
    let current = (std::env::current_dir().ok()).filter(|it| it.parent().is_some())?;
    let words = Vec::from_iter(words.iter().map(|it| it.as_ref().to_owned()));
    let mut texts = mentioned(&words).into_iter().flat_map(String::from_utf8);
    let path = texts.find(|it| Path::new(it).starts_with(&current) && Path::new(it).is_file())?;
    Some(format!(
        "{path} was not sent, because its path is absolute; if the agent lacks it, pass `--project .`"
    ))
}

/// A directory among the user's caches. It may not exist yet.
pub(crate) fn cache_directory(name: &str) -> Option<PathBuf> {
    let named = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let in_home = || {
        Some(
            std::env::home_dir()
                .filter(|it| it.is_dir())?
                .join(".cache"),
        )
    };
    let cache = named.filter(|it| it.is_absolute()).or_else(in_home)?;
    Some(cache.join("allotment").join(name))
}

/// Reads the files that have changed since the last command in this project.
pub(crate) fn take_snapshot(selection: Selection) -> anyhow::Result<Snapshot> {
    Snapshot::take(selection, cache_directory("projects").as_deref()).map_err(usage)
}

/// A project that the queue has stored.
#[derive(Debug)]
pub(crate) struct SentProject {
    pub(crate) snapshot: Snapshot,
    pub(crate) grant: ProjectGrant,
    /// When its files were listed.
    pub(crate) submitted_ns: u64,
    /// The links that it has as directories, through which results go back.
    pub(crate) followed: BTreeSet<PathBuf>,
    /// What its command names, from the current directory of its request.
    pub(crate) named: BTreeSet<PathBuf>,
    /// Whether its command may need something else.
    has_note: bool,
    pub(crate) texts: CommandTexts,
}

impl SentProject {
    /// Names the variables that the command would have locally, and that are not among the `passed`.
    pub(crate) fn note_variables(&self, passed: &BTreeMap<String, String>) {
        let missing = self
            .texts
            .variables()
            .into_iter()
            .filter(|it| !passed.contains_key(it));
        let flags = Vec::from_iter(missing.map(|it| format!("--env {it}")));
        if !flags.is_empty() {
            output::note(&format!(
                "the command reads variables that are set here, but does not get them; pass `{}`",
                flags.join(" ")
            ));
        }
    }

    /// Whether the user has been told of something that was left out.
    pub(crate) fn has_omissions(&self) -> bool {
        let Snapshot {
            manifest, omitted, ..
        } = &self.snapshot;
        self.has_note
            || !group_omitted(omitted).is_empty()
            || repository(omitted).is_some()
            || repository_above(&self.snapshot.root).is_some()
            || origin_of(manifest).is_some_and(|it| !it.is_whole)
    }
}

/// Sends a command's project, if it has one. A command that may work without one gets a note
/// instead of an error.
pub(crate) async fn send(
    ctx: &CliContext,
    request: Option<ProjectRequest>,
) -> anyhow::Result<Option<SentProject>> {
    let Some(request) = request else {
        return Ok(None);
    };
    let mut attempt = 1;
    loop {
        let error = match send_once(ctx, &request).await {
            Ok(sent) => return Ok(sent),
            Err(error) => error,
        };
        match error.downcast_ref() {
            Some(ProjectError::Changed(_)) if attempt < ATTEMPTS => attempt += 1,
            _ if request.is_required() => return Err(error.context("cannot send the project")),
            _ => {
                output::note(&format!("the command runs without its project: {error:#}"));
                return Ok(None);
            }
        }
    }
}

async fn send_once(
    ctx: &CliContext,
    request: &ProjectRequest,
) -> anyhow::Result<Option<SentProject>> {
    let submitted_ns = allotment_framework_sdk::runtime::now().as_nanos();
    let (
        ProjectChoice {
            selection: Some(selection),
            start,
            ..
        },
        has_note,
    ) = choose(request)?
    else {
        return Ok(None);
    };
    let followed = followed_links(&selection).clone();
    let texts = CommandTexts::of(&selection);
    let snapshot = take_snapshot(selection)?;
    if let Some(run) = PendingRun::abandoned(|it| it.root == snapshot.root).last() {
        output::note(&format!(
            "the files of the earlier task {} have not come back, so this command lacks them; `allot project fetch` gets them",
            run.task
        ));
    }
    let (mut progress, mut sent_len) = (LaunchProgress::default(), 0);
    let mut on_progress = |len| {
        sent_len = len;
        if std::io::stderr().is_terminal() {
            progress.show(&format!("sending the project: {}", format_size(len)));
        }
    };
    let mut batch = ctx.connect_for_retries().await?;
    let grant = upload_over(ctx, &mut batch, &snapshot, &mut on_progress).await;
    progress.finish();
    let mut grant = grant?;
    waiting_note(&mut batch, &snapshot.root)
        .await
        .inspect(|it| output::note(it));
    grant.start = start.to_string_lossy().into_owned();
    output::status_line(&output::sanitize(&summary(&snapshot, sent_len)));
    Ok(Some(SentProject {
        snapshot,
        grant,
        submitted_ns,
        followed,
        named: request.named.paths.clone(),
        has_note,
        texts,
    }))
}

fn summary(snapshot: &Snapshot, sent_len: u64) -> String {
    let mut line = format!(
        "sent project {}: {} file(s), {} ({} new)",
        snapshot.root.display(),
        snapshot.manifest.n_files(),
        format_size(snapshot.manifest.total_len()),
        format_size(sent_len)
    );
    if let Some(name) = repository(&snapshot.omitted) {
        line += &format!(", without {name}");
    }
    if let Some(top) = repository_above(&snapshot.root) {
        line += &format!(
            ", without the rest of the repository {}, which --project would send",
            top.display()
        );
    }
    let mut omitted = group_omitted(&snapshot.omitted);
    let is_empty = |name: &str| {
        let path = snapshot.root.join(name);
        !path.is_symlink() && path.read_dir().is_ok_and(|mut it| it.next().is_none())
    };
    omitted.retain(|(cause, name)| *cause != OmissionCause::Ignored || !is_empty(name));
    for (n, (cause, name)) in omitted.iter().take(OMITTED_MAX).enumerate() {
        let separator = if n == 0 { "; left out" } else { "," };
        let is_partly_sent = snapshot
            .manifest
            .files()
            .any(|(it, _)| it.starts_with(name));
        let part = if is_partly_sent { "the rest of " } else { "" };
        line += &format!("{separator} {part}{name} ({cause})");
    }
    if omitted.len() > OMITTED_MAX {
        line += " and more; see `allot project show`";
    }
    if lacks_results(snapshot) {
        line += "; ignored results are sent only up to 1 MiB each and 16 MiB together";
    }
    let may_be_sent = |it| !matches!(it, OmissionCause::Unreadable | OmissionCause::SpecialFile);
    if omitted.iter().any(|(cause, _)| may_be_sent(*cause)) {
        line += "; a line `!PATH` in .allotignore sends one";
    }
    line
}

/// Tools look for their settings up to the top of the repository.
fn repository_above(root: &Path) -> Option<&Path> {
    (root.ancestors().find(|it| it.join(".git").exists())).filter(|it| *it != root)
}

/// The name of a version control directory, in which programs look for their revision.
fn repository(omitted: &BTreeMap<PathBuf, OmissionCause>) -> Option<&'static str> {
    let is_omitted = |name: &&str| omitted.keys().any(|it| it.ends_with(name));
    [".git", ".hg", ".svn"].into_iter().find(is_omitted)
}

/// Names the omitted paths. Several with one cause share the name of their directory at the top, or
/// else of their extension. If that gives too many names, the extension comes first.
fn group_omitted(omitted: &BTreeMap<PathBuf, OmissionCause>) -> Vec<(OmissionCause, String)> {
    let by_directory = group_by(omitted, false);
    let by_extension = (by_directory.len() > OMITTED_MAX).then(|| group_by(omitted, true));
    (by_extension.filter(|it| it.len() < by_directory.len())).unwrap_or(by_directory)
}

fn group_by(
    omitted: &BTreeMap<PathBuf, OmissionCause>,
    prefers_extension: bool,
) -> Vec<(OmissionCause, String)> {
    const NAMED_MAX: usize = 3;
    let mut groups = BTreeMap::<_, Vec<&Path>>::new();
    for (path, cause) in omitted
        .iter()
        .filter(|(_, it)| **it != OmissionCause::Internal)
    {
        let group = match (path.iter().count(), path.extension()) {
            (depth, Some(extension)) if depth == 1 || prefers_extension => {
                format!("like *.{}", extension.display())
            }
            (1, None) if prefers_extension => {
                let name = path.to_string_lossy();
                format!(
                    "like {}*",
                    name.trim_end_matches(|it: char| it.is_ascii_digit())
                )
            }
            (2.., _) => format!("in {}/", path.iter().next().unwrap_or_default().display()),
            _ => path.display().to_string(),
        };
        groups.entry((*cause, group)).or_default().push(path);
    }
    let names = groups
        .into_iter()
        .flat_map(|((cause, group), paths)| match paths.len() {
            ..=NAMED_MAX => {
                Vec::from_iter(paths.iter().map(|it| (cause, it.display().to_string())))
            }
            n => vec![(cause, format!("{n} {group}"))],
        });
    names.collect()
}

/// Keeps a snapshot stored while this process waits or starts workers, which the queue cannot see.
pub(crate) async fn keep_stored(ctx: &CliContext, project: Option<&SentProject>) -> Infallible {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        if let Some(project) = project {
            let _tried_again = upload(ctx, &project.snapshot, &mut |_| {}).await;
        }
    }
}
