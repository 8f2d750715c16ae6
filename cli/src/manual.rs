//! `allot manual`: the help of all commands as manual pages.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;

use crate::{cli, output};

/// Arguments of `allot manual`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Write one man page per command to this directory [default: print the main page]
    #[arg(long, value_name = "DIR")]
    all: Option<PathBuf>,
}

/// Prints the page of `allot` itself for `man --local-file -`, or writes all.
pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let command = cli::command();
    let Some(folder) = &args.all else {
        let mut page = Vec::new();
        clap_mangen::Man::new(command).render(&mut page)?;
        output::bytes(&page)?;
        return Ok(ExitCode::SUCCESS);
    };
    let cannot = || format!("cannot write manual pages to {}", folder.display());
    std::fs::create_dir_all(folder).with_context(cannot)?;
    clap_mangen::generate_to(command, folder).with_context(cannot)?;
    Ok(ExitCode::SUCCESS)
}
