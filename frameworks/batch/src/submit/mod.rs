//! Parses HTCondor submit files into jobs, on the submitting side.
//!
//! - [`lines`]: text to numbered statements.
//! - [`branches`]: conditionals (`if` and `else`).
//! - [`macros`]: `$(x)`, `$ENV(x)`, `$INT(x)` and similar; [`arith`]: the arithmetic inside them.
//! - [`queue`]: the forms of `queue` and the items they iterate over.
//! - [`quote`]: both syntaxes of arguments and environments.
//! - [`commands`]: which commands are supported, rejected or without effect.
//! - [`job`]: one job's [`JobSpec`] from the expanded commands; `files`: the files it names;
//!   [`values`]: value parsing.
//! - `compact`: the jobs of a large `queue` statement as a [table](crate::internal::table).
//! - [`edit`]: changes to submitted jobs; [`paths`]: the paths that follow the initial directory.
//! - [`error`]: the errors of an invalid value, file or edit.
//! - [`submit_host`]: a submit file's environment: variables, files and the date.
//!
//! Nothing here contacts a server. A description is validated against the submitting machine, as
//! `condor_submit` does.

pub mod arith;
pub mod branches;
pub mod commands;
mod compact;
pub mod edit;
pub mod error;
mod files;
pub mod job;
pub mod lines;
pub mod macros;
mod no_effect;
pub mod paths;
pub mod queue;
pub mod quote;
pub mod spec;
pub mod submit_host;
pub mod values;

use allotment_proto::internal::allot::{ClusterSubmission, JobSpec, ProcRun};
use branches::Branches;
use job::JobSpecBuilder;
use lines::{Include, SubmitStatement};
use macros::Macros;
use prost::Message as _;

pub use submit_host::{LocalSubmitEnvironment, SubmitEnvironment};

/// The maximum number of jobs in one submit file. A longer list is usually a mistake.
pub const JOBS_MAX: usize = 1_000_000;
/// The longest submit file, in bytes.
pub const TEXT_MAX: usize = 16 * 1024 * 1024;
/// The longest item list, in bytes.
pub const LIST_MAX: usize = crate::internal::table::ROWS_MAX;
/// The maximum size of the job descriptions in one submission in bytes, excluding the rows of
/// tables.
const DESCRIPTION_MAX: usize = allotment_proto::MESSAGE_LEN_MAX;

/// A `queue` statement with at least this many jobs is described compactly.
const COMPACT_JOBS_MIN: usize = 1000;

/// How the jobs of large `queue` statements are described.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubmissionForm {
    /// Each job is described by its changes to the template.
    Changes,
    /// In [tables](crate::internal::table), where possible.
    Tables,
    /// As copies of the first one. That is enough to count jobs and clusters and to find most
    /// errors, but must not be submitted.
    Sample,
}

fn too_large(line: usize, proc: u32) -> SubmitFileError {
    let problem = format!(
        "the submission is too large at job {proc}: its jobs may differ by at most {DESCRIPTION_MAX} \
         bytes, or by {LIST_MAX} bytes in arguments, variables and file names; split the list"
    );
    SubmitFileError::new(line, problem)
}

/// The maximum nesting depth of includes.
const INCLUDE_DEPTH_MAX: usize = 20;

/// The maximum number of errors that are reported for one file.
const ERRORS_MAX: usize = 20;

/// The errors for which a submit file was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}{}", format_more(more))]
pub struct SubmitFileError {
    /// The line number, from 1.
    pub line: usize,
    /// The problem and its fix.
    pub problem: String,
    /// The other errors in the file, ordered by line.
    pub more: Vec<SubmitFileError>,
}

fn format_more(more: &[SubmitFileError]) -> String {
    more.iter().map(|error| format!("\n{error}")).collect()
}

impl SubmitFileError {
    pub(crate) fn new(line: usize, problem: impl Into<String>) -> Self {
        Self {
            line,
            problem: problem.into(),
            more: Vec::new(),
        }
    }

    /// Combines all errors of a file into one. `None` if there are none.
    fn combine(mut errors: Vec<Self>) -> Option<Self> {
        errors.sort_by_key(|error| error.line);
        errors.dedup();
        errors.truncate(ERRORS_MAX);
        let mut errors = errors.into_iter();
        let first = errors.next()?;
        Some(Self {
            more: errors.collect(),
            ..first
        })
    }
}

/// The jobs of a submit file.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Submission {
    /// One cluster per executable, in order.
    pub clusters: Vec<ClusterSubmission>,
    /// Warnings about commands that are accepted but have no effect.
    pub warnings: Vec<String>,
}

impl Submission {
    /// The total number of jobs.
    pub fn jobs(&self) -> usize {
        let proc_ranges = self.clusters.iter().flat_map(|c| &c.procs);
        proc_ranges
            .map(|proc_range| proc_range.count as usize)
            .sum()
    }
}

/// Parses a submit file and expands its jobs. Clusters are numbered from `first_cluster`.
///
/// # Errors
/// [`SubmitFileError`] with the line and the fix.
pub fn expand(
    text: &str,
    submit_file: &str,
    owner: &str,
    first_cluster: u32,
    environment: &dyn SubmitEnvironment,
) -> Result<Submission, SubmitFileError> {
    expand_as(
        SubmissionForm::Changes,
        text,
        submit_file,
        owner,
        first_cluster,
        environment,
    )
}

/// Like [`expand`], in the given form.
///
/// # Errors
/// [`SubmitFileError`] with the line and the fix.
pub fn expand_as(
    form: SubmissionForm,
    text: &str,
    submit_file: &str,
    owner: &str,
    first_cluster: u32,
    environment: &dyn SubmitEnvironment,
) -> Result<Submission, SubmitFileError> {
    if text.len() > TEXT_MAX {
        let problem = format!(
            "the submit file is {} bytes and the limit is {TEXT_MAX}; move the items into a file \
             and use `queue ... from FILE`",
            text.len()
        );
        return Err(SubmitFileError::new(1, problem));
    }
    let mut parser = SubmitFileParser {
        form,
        environment,
        owner,
        first_cluster,
        macros: Macros::new(submit_file, environment),
        branches: Branches::default(),
        out: Submission::default(),
        errors: Vec::new(),
        last_line: 1,
        queued: false,
        total: 0,
    };
    parser.process(text, None);
    let SubmitFileParser {
        macros,
        mut out,
        errors,
        last_line,
        queued,
        ..
    } = parser;
    if let Some(error) = SubmitFileError::combine(errors) {
        return Err(error);
    }
    if !queued {
        return Err(SubmitFileError::new(
            last_line,
            "the file has no `queue` statement, so it describes no job; end it with `queue`",
        ));
    }
    if out.jobs() == 0 {
        return Err(SubmitFileError::new(
            last_line,
            "the `queue` statements make no job; check the count, the list or the patterns",
        ));
    }
    for cluster in &mut out.clusters {
        job::parallel::merge_nodes(cluster)
            .map_err(|error| SubmitFileError::new(last_line, error.to_string()))?;
    }
    out.warnings.extend(macros.unused_warnings());
    out.warnings.dedup();
    Ok(out)
}

/// The state of parsing one submit file.
struct SubmitFileParser<'w> {
    form: SubmissionForm,
    environment: &'w dyn SubmitEnvironment,
    owner: &'w str,
    first_cluster: u32,
    macros: Macros<'w>,
    branches: Branches,
    out: Submission,
    errors: Vec<SubmitFileError>,
    last_line: usize,
    queued: bool,
    total: usize,
}

/// The origin of lines that were included from another file or a command's output.
#[derive(Clone, Copy)]
struct Included<'a> {
    name: &'a str,
    /// The line of the `include` in the submit file.
    line: usize,
    depth: usize,
}

impl SubmitFileParser<'_> {
    /// Processes all statements of a text. Included statements are attributed to the line of their
    /// `include`.
    fn process(&mut self, text: &str, included: Option<Included<'_>>) {
        let before = self.branches.depth();
        for read in lines::parse_statements(text) {
            let located = read.map(|statement| match included {
                Some(origin) => at_line(statement, origin.line),
                None => statement,
            });
            let result = match located {
                Ok(SubmitStatement::Branch { line, word }) => {
                    self.branches.apply(line, &word, &self.macros)
                }
                _ if !self.branches.is_active() => continue,
                Ok(statement) => self.statement(statement, included),
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                self.errors.push(match included {
                    Some(origin) if error.line != origin.line => {
                        let problem = format!("{}, {error}", origin.name);
                        SubmitFileError::new(origin.line, problem)
                    }
                    _ => error,
                });
            }
            if self.total > JOBS_MAX {
                return;
            }
        }
        if let Some(line) = self.branches.unclosed(before) {
            let problem = "the `if` is never closed; add `endif` after its last line";
            self.errors.push(SubmitFileError::new(line, problem));
        }
    }

    fn statement(
        &mut self,
        statement: SubmitStatement,
        included: Option<Included<'_>>,
    ) -> Result<(), SubmitFileError> {
        self.last_line = statement.line();
        match statement {
            SubmitStatement::Assign(assign) => self.macros.assign(assign),
            SubmitStatement::Queue {
                line,
                arguments,
                items,
            } => self.queue(line, &arguments, items),
            SubmitStatement::Include { line, source } => self.include(line, &source, included),
            SubmitStatement::Branch { .. } => Ok(()),
        }
    }

    fn queue(
        &mut self,
        line: usize,
        arguments: &str,
        items: Option<Vec<(usize, String)>>,
    ) -> Result<(), SubmitFileError> {
        self.queued = true;
        let plan =
            queue::parse_statement(line, arguments, items, &mut self.macros, self.environment)?;
        self.total = self.total.saturating_add(plan.jobs());
        if self.total > JOBS_MAX {
            let total = self.total;
            let problem =
                format!("the file queues {total} jobs; the limit is {JOBS_MAX} per submission");
            return Err(SubmitFileError::new(line, problem));
        }
        let context = QueueStatementContext {
            form: self.form,
            line,
            owner: self.owner,
            first_cluster: self.first_cluster,
        };
        let queued = enqueue(
            &context,
            &plan,
            &mut self.macros,
            self.environment,
            &mut self.out,
        );
        self.errors.extend(queued.err().into_iter().flatten());
        Ok(())
    }

    fn include(
        &mut self,
        line: usize,
        source: &Include,
        enclosing: Option<Included<'_>>,
    ) -> Result<(), SubmitFileError> {
        let (Include::File(name) | Include::IfExists(name) | Include::Command(name)) = source;
        let name = self.macros.expand(name, line)?;
        let name = name.trim();
        let depth = enclosing.map_or(0, |enclosing| enclosing.depth) + 1;
        if depth > INCLUDE_DEPTH_MAX {
            let problem = format!("{name} includes itself; remove the cycle");
            return Err(SubmitFileError::new(line, problem));
        }
        let (path, failed) = (
            self.environment.working_dir().join(name),
            |error: std::io::Error| {
                SubmitFileError::new(line, format!("cannot include {name}: {error}"))
            },
        );
        let text = match source {
            Include::Command(_) => self.environment.run(name).map_err(failed)?,
            Include::IfExists(_) if self.environment.kind(&path).is_none() => return Ok(()),
            Include::File(_) | Include::IfExists(_) => {
                self.environment.read(&path).map_err(failed)?
            }
        };
        if text.len() > TEXT_MAX {
            let problem = format!("{name} is {} bytes; the limit is {TEXT_MAX}", text.len());
            return Err(SubmitFileError::new(line, problem));
        }
        self.process(&text, Some(Included { name, line, depth }));
        Ok(())
    }
}

/// The same statement at another line.
fn at_line(statement: SubmitStatement, to: usize) -> SubmitStatement {
    match statement {
        SubmitStatement::Assign(assign) => {
            SubmitStatement::Assign(lines::Assign { line: to, ..assign })
        }
        SubmitStatement::Queue {
            arguments, items, ..
        } => SubmitStatement::Queue {
            line: to,
            arguments,
            items,
        },
        SubmitStatement::Branch { word, .. } => SubmitStatement::Branch { line: to, word },
        SubmitStatement::Include { source, .. } => SubmitStatement::Include { line: to, source },
    }
}

/// The context of a `queue` statement: its line, and the form, owner and first cluster of its jobs.
struct QueueStatementContext<'a> {
    form: SubmissionForm,
    line: usize,
    owner: &'a str,
    first_cluster: u32,
}

/// Adds the jobs of one `queue` statement. It stops at the first job with errors, because most
/// other jobs would have the same errors.
fn enqueue(
    context: &QueueStatementContext<'_>,
    plan: &queue::QueuePlan,
    macros: &mut Macros<'_>,
    environment: &dyn SubmitEnvironment,
    out: &mut Submission,
) -> Result<(), Vec<SubmitFileError>> {
    if plan.jobs() == 0 {
        return Ok(());
    }
    // A new executable since the last `queue` starts a new cluster.
    let starts_cluster = out.clusters.is_empty() || macros.take_new_executable();
    macros.take_new_executable();
    if starts_cluster {
        let n = u32::try_from(out.clusters.len()).unwrap_or(u32::MAX);
        out.clusters.push(ClusterSubmission {
            cluster: Some(context.first_cluster.saturating_add(n)),
            owner: context.owner.to_owned(),
            ..Default::default()
        });
    }
    let Some(cluster) = out.clusters.last_mut() else {
        return Ok(());
    };
    let id = cluster.cluster.unwrap_or(context.first_cluster);
    let mut proc = cluster
        .procs
        .iter()
        .map(|proc_range| proc_range.count)
        .sum::<u32>();
    let mut builder = JobSpecBuilder::new(environment, context.owner, &mut out.warnings);
    let (jobs, mut item, mut bytes) = (plan.jobs(), Vec::new(), 0);
    let n_jobs = u32::try_from(jobs).unwrap_or(u32::MAX);
    for row in 0..plan.rows() {
        plan.values(row, &mut item);
        for step in 0..plan.count {
            macros.set_live(id, proc, row, step, &plan.variables, &item);
            let mut spec = builder.build(context.line, macros)?;
            let is_first_of_cluster = cluster.procs.is_empty();
            if is_first_of_cluster {
                cluster.batch_name = builder.batch_name(macros).map_err(|error| vec![error])?;
            }
            // If no macro varies between jobs, the remaining jobs are identical.
            let is_first = row == 0 && step == 0;
            let mut are_identical = is_first && !macros.live_used();
            if is_first && !are_identical && jobs >= COMPACT_JOBS_MIN && spec.parallel.is_none() {
                macros.defer_proc_number();
                if let Ok(mut numbered_spec) = builder.build(context.line, macros) {
                    numbered_spec.numbered = Some(true);
                    // The queue of 0.3.0 does not expand the number in a log or a program.
                    are_identical = !macros.live_used()
                        && (&numbered_spec.log, &numbered_spec.executable)
                            == (&spec.log, &spec.executable)
                        && spec::of_proc(&numbered_spec, None, proc) == spec;
                    if are_identical {
                        spec = numbered_spec;
                    }
                }
                if !are_identical && context.form == SubmissionForm::Tables {
                    macros.set_live(id, proc, row, step, &plan.variables, &item);
                    let statement = compact::QueueStatement {
                        line: context.line,
                        plan,
                        cluster: id,
                        first: proc,
                        template: if is_first_of_cluster {
                            &spec
                        } else {
                            &cluster.template
                        },
                    };
                    let table = compact::compact(&statement, macros, &mut builder)?;
                    are_identical = table.is_some();
                    cluster.tables.extend(table);
                }
                are_identical |= context.form == SubmissionForm::Sample;
            }
            let count = if are_identical { n_jobs } else { 1 };
            bytes += push_jobs(cluster, is_first_of_cluster, spec, count);
            if are_identical {
                return Ok(());
            }
            if bytes > DESCRIPTION_MAX {
                return Err(vec![too_large(context.line, proc)]);
            }
            proc = proc.saturating_add(count);
        }
    }
    Ok(())
}

/// Adds jobs to a cluster, and returns the size of their new description.
fn push_jobs(
    cluster: &mut ClusterSubmission,
    is_first_of_cluster: bool,
    spec: JobSpec,
    count: u32,
) -> usize {
    let changes = if is_first_of_cluster {
        cluster.template = spec;
        None
    } else {
        spec::difference(&cluster.template, spec)
    };
    if let Some(proc_range) = cluster
        .procs
        .last_mut()
        .filter(|proc_range| proc_range.changes == changes)
    {
        proc_range.count = proc_range.count.saturating_add(count);
        return 0;
    }
    let proc_range = ProcRun { count, changes };
    let bytes = proc_range.encoded_len();
    cluster.procs.push(proc_range);
    bytes
}
