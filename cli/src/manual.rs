//! `allot manual`: the help of all commands as man pages or Markdown.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;

use crate::{cli, output, reference};

/// Arguments of `allot manual`.
#[derive(Debug, clap::Args)]
pub(crate) struct ManualArgs {
    /// Write one man page per command to this directory [default: print the main page]
    #[arg(long, value_name = "DIR")]
    all: Option<PathBuf>,
    /// Write the command-line and configuration references to this directory as Markdown
    #[arg(long, value_name = "DIR", conflicts_with = "all")]
    markdown: Option<PathBuf>,
}

/// Prints the man page of `allot` itself for `man --local-file -`, or writes all pages.
pub(crate) fn run(args: &ManualArgs) -> anyhow::Result<ExitCode> {
    let command = cli::command();
    let Some(directory) = args.all.as_ref().or(args.markdown.as_ref()) else {
        let mut page = Vec::new();
        clap_mangen::Man::new(command).render(&mut page)?;
        output::bytes(&page)?;
        return Ok(ExitCode::SUCCESS);
    };
    let cannot = || format!("cannot write manual pages to {}", directory.display());
    std::fs::create_dir_all(directory).with_context(cannot)?;
    if args.markdown.is_some() {
        for (name, page) in reference::pages(command)? {
            std::fs::write(directory.join(name), page).with_context(cannot)?;
        }
    } else {
        clap_mangen::generate_to(command, directory).with_context(cannot)?;
    }
    Ok(ExitCode::SUCCESS)
}
