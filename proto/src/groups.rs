//! The task labels and reserved names of `allot/v1/group_control.proto`.
//!
//! Agents with the feature [`crate::features::GROUP_CONTROL`] read these labels on tasks that have
//! a lifecycle. The first six are another way to set [`crate::task_options::TaskOptions`].

use crate::allot::Firewall;
use crate::allot::firewall::{Group, Rule};
use crate::mesos::TaskInfo;

/// The option `stdin`: `open` or `once`.
pub const STDIN: &str = "allot.stdin";

/// The option `oom_score_adj`.
pub const OOM_SCORE_ADJ: &str = "allot.oom-score-adj";

/// The option `exit_message_path`.
pub const EXIT_MESSAGE: &str = "allot.exit-message";

/// With `true`, the option `exit_message_from_log`.
pub const EXIT_MESSAGE_FROM_LOG: &str = "allot.exit-message.from-log";

/// With `true`, the option `follow_redirects`.
pub const FOLLOW_REDIRECTS: &str = "allot.probes.follow-redirects";

/// With `true`, the option `optional_capabilities`.
pub const OPTIONAL_CAPABILITIES: &str = "allot.capabilities.optional";

/// With `true`, the task starts no container until a `NextRun` unblocks it.
pub const BLOCKED: &str = "allot.blocked";

/// The task joins the running default executor with the id of its group's executor, whose other
/// fields are ignored. A value other than the empty one names a task of that executor, whose
/// processes it sees.
pub const JOIN: &str = "allot.join";

/// A metadata key of `Containers.Attach`: the client leaves the task's [`STDIN`] pipe alone.
pub const OUTPUT_ONLY: &str = "allot-output-only";

/// The executor id to which a `Firewall` is sent.
pub const FIREWALL_EXECUTOR_ID: &str = "allot.firewall";

/// Before the task's id in the answer to a `NextRun`.
pub const NEXT_RUN_PREFIX: &str = "task:";

/// The value of a task's last label with this key.
pub fn label<'a>(task: &'a TaskInfo, key: &str) -> Option<&'a str> {
    let labels = &task.labels.as_ref()?.labels;
    Some(labels.iter().rfind(|label| label.key == key)?.value())
}

/// The most kernel rules of one framework's firewall on one agent.
pub const FIREWALL_RULES_MAX: usize = 20_000;

impl Firewall {
    /// The kernel rules that it needs, for [`FIREWALL_RULES_MAX`].
    pub fn n_rules(&self) -> usize {
        let groups = self.groups.iter();
        self.peers.len()
            + groups
                .map(|it| 10 + self.n_allowing_rules(it))
                .sum::<usize>()
    }

    /// Those of them that stand for a group's `allow` lists.
    pub fn n_allowing_rules(&self, group: &Group) -> usize {
        let size = |rule: &Rule| {
            let peers = rule.peers.and_then(|index| self.peers.get(index as usize));
            (1 + peers.map_or(0, |it| it.ranges.len())) * rule.ports.len().max(1)
        };
        let lists = group.incoming.iter().chain(&group.outgoing);
        lists.flat_map(|it| &it.allow).map(size).sum()
    }
}
