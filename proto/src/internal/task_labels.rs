//! The labels in which release 0.3.0 has the first six [`TaskOptions`]. Newer options have none.

use crate::groups::{
    EXIT_MESSAGE, EXIT_MESSAGE_FROM_LOG, FOLLOW_REDIRECTS, OOM_SCORE_ADJ, OPTIONAL_CAPABILITIES,
    STDIN, label,
};
use crate::mesos::{Label, TaskInfo};
use crate::task_options::{StdinPipe, TaskOptions};

/// A label has an invalid value. The text follows "asks for".
#[derive(Debug, thiserror::Error)]
#[error("the label {key}={value:?}; use {valid}")]
pub struct TaskLabelError {
    /// The label's key.
    pub key: &'static str,
    /// Its value.
    pub value: String,
    /// The valid values.
    pub valid: &'static str,
}

/// The options in a task's labels.
///
/// # Errors
/// A label has an invalid value.
pub fn read(task: &TaskInfo) -> Result<TaskOptions, TaskLabelError> {
    let invalid = |key, value: &str, valid| TaskLabelError {
        key,
        value: value.to_owned(),
        valid,
    };
    let flag = |key| label(task, key).map(|value| value == "true");
    let stdin = label(task, STDIN).map(|value| match value {
        "open" => Ok(StdinPipe::Open.into()),
        "once" => Ok(StdinPipe::Once.into()),
        other => Err(invalid(STDIN, other, "open or once")),
    });
    let oom_score_adj = label(task, OOM_SCORE_ADJ)
        .map(|value| (value.parse()).map_err(|_| invalid(OOM_SCORE_ADJ, value, "-997 to 1000")));
    Ok(TaskOptions {
        stdin: stdin.transpose()?,
        oom_score_adj: oom_score_adj.transpose()?,
        exit_message_path: label(task, EXIT_MESSAGE).map(str::to_owned),
        exit_message_from_log: flag(EXIT_MESSAGE_FROM_LOG),
        follow_redirects: flag(FOLLOW_REDIRECTS),
        optional_capabilities: flag(OPTIONAL_CAPABILITIES),
        ..TaskOptions::default()
    })
}

/// Sets the label of each option that is set.
pub(crate) fn write(options: &TaskOptions, task: &mut TaskInfo) {
    let flag = |value: Option<bool>| value.map(|it| it.to_string());
    let stdin = match options.stdin() {
        StdinPipe::None => None,
        StdinPipe::Open => Some("open".to_owned()),
        StdinPipe::Once => Some("once".to_owned()),
    };
    let oom_score_adj = options.oom_score_adj.map(|it| it.to_string());
    let all = [
        (STDIN, stdin),
        (OOM_SCORE_ADJ, oom_score_adj),
        (EXIT_MESSAGE, options.exit_message_path.clone()),
        (EXIT_MESSAGE_FROM_LOG, flag(options.exit_message_from_log)),
        (FOLLOW_REDIRECTS, flag(options.follow_redirects)),
        (OPTIONAL_CAPABILITIES, flag(options.optional_capabilities)),
    ];
    for (key, value) in all.into_iter().filter(|(_, value)| value.is_some()) {
        let labels = &mut task.labels.get_or_insert_default().labels;
        labels.retain(|label| label.key != key);
        let key = key.to_owned();
        labels.push(Label { key, value });
    }
}
