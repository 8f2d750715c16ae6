//! Says what a run has missed because no project went with it.

use allotment_framework_sdk::Update;
use allotment_framework_sdk::api::TaskState;

use crate::queue::project::absolute_path_note;

/// The notes for a command with these words that has ended.
pub(super) fn notes(words: &[String], update: &Update) -> Vec<String> {
    let mut notes = Vec::new();
    let is_own = |name: &str| {
        [".", "stdout.", "stderr."]
            .iter()
            .any(|it| name.starts_with(it))
    };
    let files = update.sandbox.iter().flat_map(|it| &it.files);
    let mut written = files
        .filter(|it| !is_own(&it.name))
        .map(|it| it.name.as_str());
    let has_directories = update.sandbox.as_ref().is_some_and(|it| it.truncated);
    if let Some(name) = written
        .next()
        .or_else(|| has_directories.then_some("a directory"))
    {
        let others = if written.next().is_some() {
            " and other files"
        } else {
            ""
        };
        notes.push(format!(
            "the command wrote {name}{others}, but nothing comes back without a project; pass `--project .`"
        ));
    }
    notes.extend(absolute_path_note(
        words,
        update.state == TaskState::TaskFailed,
    ));
    notes
}
