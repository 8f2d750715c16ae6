//! Finds a link among the results whose target has stayed on the agent, as in a temporary directory.

use super::{ResultDelivery, attributes};
use crate::files::{self, as_path};
use crate::notes::ResultNote;
use crate::place;

const CHECKED_MAX: usize = 1000;

/// An agent deletes its sandboxes, even if this machine sees them now.
fn is_in_sandbox(target: &[u8]) -> bool {
    let names = Vec::from_iter(files::names(target));
    (names.windows(5)).any(|it| matches!(it, [b"frameworks", _, b"executors", _, b"runs"]))
}

impl ResultDelivery<'_> {
    /// A later result may be the target.
    pub(super) fn check_link_later(&mut self, path: &[u8], target: &[u8]) {
        let target = place::portable_target(path, target);
        let n_up = files::names(&target).take_while(|it| *it == b"..").count();
        let leads_out = target.starts_with(b"/") || n_up >= files::names(path).count();
        if leads_out && self.outward_links.len() < CHECKED_MAX {
            self.outward_links.push((path.to_owned(), target));
        }
    }

    pub(super) fn note_dangling_link(&mut self) {
        let dangling = self.outward_links.iter().find(|(path, target)| {
            is_in_sandbox(target) || attributes::followed(&self.directory.root, path).is_none()
        });
        if let Some((path, target)) = dangling {
            let [path, target] = [path, target].map(|it| as_path(it).to_owned());
            self.report.note(ResultNote::Dangling(path, target));
        }
    }
}
