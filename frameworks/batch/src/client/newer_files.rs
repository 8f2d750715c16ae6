//! Keeps a late download from replacing what was written after its job had ended.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use allotment_proto::internal::allot::JobId;

/// The state of one download of several jobs, oldest first.
#[derive(Debug, Default)]
pub(crate) struct NewerFiles {
    /// When the current job ended. Without it, every file is replaced, as by `condor_transfer_data`.
    pub(super) ended: Option<SystemTime>,
    /// These files are new only because the download has just written them.
    written: BTreeSet<PathBuf>,
    /// One for each file that was not replaced.
    pub(super) notes: Vec<String>,
}

impl NewerFiles {
    /// Where the complete file `draft` goes, which `job` has written for `target`.
    pub(super) fn destination(&mut self, job: JobId, draft: &Path, target: PathBuf) -> PathBuf {
        let Some(ended) = self.ended else {
            return target;
        };
        let modified = target.metadata().and_then(|it| it.modified());
        if self.written.contains(&target) || !modified.is_ok_and(|it| it > ended) {
            self.written.insert(target.clone());
            return target;
        }
        if has_same_contents(draft, &target).unwrap_or(false) {
            return target;
        }
        let beside = target.with_added_extension(format!("~{}.{}~", job.cluster, job.proc));
        self.notes.push(format!(
            "{} stays, because it has changed since job {}.{} ended; the job's version is {}",
            target.display(),
            job.cluster,
            job.proc,
            beside.display()
        ));
        beside
    }
}

fn has_same_contents(a: &Path, b: &Path) -> io::Result<bool> {
    let (a, b) = (File::open(a)?, File::open(b)?);
    let bytes = |file| BufReader::new(file).bytes().map(Result::ok);
    Ok(a.metadata()?.len() == b.metadata()?.len() && bytes(a).eq(bytes(b)))
}
