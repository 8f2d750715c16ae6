//! How a master tells an agent that a launch comes from a framework with Mesos' semantics.
//!
//! The message has no field for it, so it is a label on the launch's copy of the `FrameworkInfo`.

use allotment_proto::mesos::{FrameworkInfo, Label};

const LABEL: &str = "allot.mesos_semantics";

/// Adds the mark.
pub fn mark(framework: &mut FrameworkInfo) {
    let labels = &mut framework.labels.get_or_insert_default().labels;
    labels.push(Label {
        key: LABEL.to_owned(),
        value: None,
    });
}

/// Removes the mark, so that executors and operators do not see it. Returns whether it was there.
pub fn take_mark(framework: &mut FrameworkInfo) -> bool {
    let Some(all) = &mut framework.labels else {
        return false;
    };
    let is_marked = all.labels.pop_if(|label| label.key == LABEL).is_some();
    if is_marked && all.labels.is_empty() {
        framework.labels = None;
    }
    is_marked
}
