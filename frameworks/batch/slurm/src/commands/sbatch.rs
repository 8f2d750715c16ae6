//! `sbatch`.

use std::ffi::OsString;
use std::path::Path;

use allotment_batch::internal::client::summaries::wait_for_cluster;
use allotment_batch::summary::{JobPhase, JobReference};

use crate::args::{Options, own_variable};
use crate::listing::jobs;
use crate::submit::{self, JobProgram, options, script};
use crate::{Invocation, SlurmError};

pub(super) async fn run(
    invocation: &Invocation<'_>,
    arguments: Vec<OsString>,
) -> anyhow::Result<u8> {
    let mut options = options::parse("sbatch", arguments)?;
    if invocation.answers_itself(&options, &options::supported("sbatch"))? {
        return Ok(0);
    }
    options::add_variables("sbatch", &mut options, own_variable);
    let program = read_program(&options)?;
    let text = program
        .script
        .as_deref()
        .filter(|_| !options.has("wrap"))
        .unwrap_or_default();
    let (directives, mut warnings) = script::directives(text, options.has("ignore-pbs"))?;
    options.given.splice(..0, directives.given);
    warnings.extend(options::check(&options)?);
    for warning in warnings.iter().filter(|_| !options.has("quiet")) {
        invocation.say(&format!("warning: {warning}"));
    }
    let pool = invocation.pool()?;
    let mut batch = pool.connect_for_retries().await?;
    let submission = submit::prepare(invocation, &*pool, &batch, &options, &program).await?;
    if options.has("test-only") {
        invocation.say("the job is valid, and was not submitted");
        return Ok(0);
    }
    let id = submit::send(invocation, &*pool, &submission).await?;
    let cluster = options
        .last_of(&["cluster", "clusters"])
        .map(|_| crate::CLUSTER_NAME);
    let line = match (options.has("parsable"), cluster) {
        (true, None) => id.to_string(),
        (true, Some(cluster)) => format!("{id};{cluster}"),
        (false, None) => format!("Submitted batch job {id}"),
        (false, Some(cluster)) => format!("Submitted batch job {id} on cluster {cluster}"),
    };
    if !options.has("quiet") {
        invocation.output.line(&line)?;
    }
    if !options.has("wait") {
        return Ok(0);
    }
    wait_for_cluster(&*pool, &mut batch, id).await?;
    let ended = jobs::list(
        &*pool,
        &mut batch,
        jobs::named(vec![JobReference { id, index: None }]),
    )
    .await?;
    if let Some(job) = ended
        .iter()
        .find(|job| job.row.phase() == JobPhase::LaunchFailed)
    {
        invocation.say(&format!("error: job {}: {}", job.id(), job.row.reason()));
    }
    let codes = ended.iter().map(|job| match job.row.phase() {
        JobPhase::Completed => 0,
        _ => u8::try_from(job.exit().0).unwrap_or(1).max(1),
    });
    Ok(codes.max().unwrap_or(1))
}

fn read_program(options: &Options) -> anyhow::Result<JobProgram> {
    let (file, arguments) = options.operands.split_first().unzip();
    if let Some(command) = options.get("wrap") {
        if file.is_some() {
            return Err(SlurmError::Rejected(
                "Script arguments not permitted with --wrap option".into(),
            )
            .into());
        }
        let script =
            format!("#!/bin/sh\n# This script was created by sbatch --wrap.\n\n{command}\n");
        return Ok(JobProgram {
            name: "wrap".to_owned(),
            script: Some(script.into()),
            ..JobProgram::default()
        });
    }
    let path = file
        .map(|file| std::path::absolute(Path::new(file)))
        .transpose()?;
    let name = path.as_ref().and_then(|path| path.file_name());
    Ok(JobProgram {
        name: name.map_or_else(
            || "sbatch".into(),
            |name| name.to_string_lossy().into_owned(),
        ),
        script: Some(script::read(file)?),
        path: path.map(|path| path.to_string_lossy().into_owned()),
        arguments: arguments.unwrap_or_default().to_vec(),
    })
}
