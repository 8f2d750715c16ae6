//! Notes on the edits of `condor_qedit` that do less than they seem to.

use allotment_proto::internal::allot::{JobSelection, JobSpec, JobView};

use super::args::CondorArgs;
use super::job_filter::{JobFilter, for_each_page};
use crate::internal::client::{BatchConnection, CommandOutput};
use crate::internal::job_options;
use crate::internal::submit::commands::{self, SubmitCommandSupport};
use crate::internal::submit::spec;

/// Prints the notes for `changes`, which the selected jobs have just got.
pub(super) async fn print(
    batch: &mut BatchConnection,
    output: &dyn CommandOutput,
    selection: JobSelection,
    changes: &JobSpec,
) -> anyhow::Result<()> {
    let mut job_filter = JobFilter::from_args(&CondorArgs::default(), false)?;
    job_filter.selection = Some(selection);
    for name in changes
        .attributes
        .iter()
        .flat_map(|it| &it.items)
        .map(|it| &it.name)
    {
        let has_attribute = |job: &JobView| {
            let mut attributes = job
                .spec
                .iter()
                .flat_map(|it| &it.attributes)
                .flat_map(|it| &it.items);
            attributes.any(|it| it.name.eq_ignore_ascii_case(name))
        };
        if is_command(name) {
            output.note(&format!(
                "{name} is a command of submit files, but here only a custom attribute, as in \
                 HTCondor; `condor_q -l` lists the names to edit, such as Out and Iwd"
            ));
        } else if job_options::option_named(name).is_some()
            && let Some(job) = first_job(batch, &job_filter, has_attribute).await?
        {
            output.note(&format!(
                "job {job} was submitted without the option {name}, so this is only a custom \
                 attribute, as in HTCondor; to use the option, submit the job again with it"
            ));
        }
    }
    if spec::program_and_files(changes) != JobSpec::default() {
        job_filter.limit_attributes(None);
        if let Some(job) = first_job(batch, &job_filter, |it| it.state == "running").await? {
            output.note(&format!(
                "running jobs keep their old program and files until their next run; to start one \
                 again now, use for example `condor_vacate_job {job}`"
            ));
        }
    }
    Ok(())
}

/// Whether submit files have this name. A command's other spellings are those of its attribute.
fn is_command(name: &str) -> bool {
    match commands::classify(name) {
        SubmitCommandSupport::Known(command) => {
            (command.names().first()).is_some_and(|it| it.eq_ignore_ascii_case(name))
        }
        _ => commands::POLICIES
            .iter()
            .any(|it| it.command.eq_ignore_ascii_case(name)),
    }
}

async fn first_job(
    batch: &mut BatchConnection,
    job_filter: &JobFilter,
    is_wanted: impl Fn(&JobView) -> bool,
) -> anyhow::Result<Option<String>> {
    let mut first = None;
    for_each_page(batch, job_filter, |jobs| {
        let job = jobs.iter().map(|(job, _)| job).find(|job| is_wanted(job));
        first = job.map(|job| format!("{}.{}", job.cluster, job.proc));
        Ok(first.is_none())
    })
    .await?;
    Ok(first)
}
