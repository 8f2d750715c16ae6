//! The engine's I/O, with the caller's permissions. It prints nothing.
//!
//! - [`identity`]: the caller and the stack's name. [`secrets`]: secret inputs.
//! - [`lease`]: one change at a time.
//! - [`session`], `resources`, `functions`, [`jobs`]: the engine's view of the cluster.

mod functions;
pub mod identity;
pub mod jobs;
pub mod lease;
mod resources;
mod schedules;
pub mod secrets;
pub mod session;

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::template::{S3, code};

/// The local files and settings needed to apply a template.
#[derive(Default)]
pub struct TemplateFiles {
    pub directory: PathBuf,
    pub code: BTreeMap<String, Vec<code::CodePart>>,
    pub s3: Option<S3>,
}

impl std::fmt::Debug for TemplateFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Files").finish_non_exhaustive()
    }
}

/// Shows the progress of a change to the user.
pub trait StackReporter {
    /// Shows the reason for the current wait, in place of the previous one.
    fn show_wait(&mut self, text: &str);
    /// Removes the reason for the wait.
    fn end_wait(&mut self);
    /// Reports a step of the change.
    fn report_step(&mut self, text: &str);
}
