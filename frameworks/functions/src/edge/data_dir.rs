//! The data directory: the core's records in one database, the code archives, and the cluster's id.

use std::fs;
use std::io;
use std::path::Path;

use allotment_files::internal::{repair_id, replace_with_spare};
use allotment_framework_sdk::runtime::replication::DirectoryLayout;

/// The directory of the uploaded archives.
pub(super) const CODE_DIR: &str = "code";
/// Names the cluster that the directory belongs to.
const CLUSTER_FILE: &str = "cluster";

pub(super) const LAYOUT: DirectoryLayout =
    DirectoryLayout::files(|path| path.starts_with(CODE_DIR) || path == Path::new(CLUSTER_FILE))
        .with_database("functions.redb")
        // Only the drafts of archives start with a dot.
        .with_write_once(|path| {
            path.file_name()
                .is_some_and(|it| !it.as_encoded_bytes().starts_with(b"."))
        });

/// The cluster's id, after a repair from its spare copy.
pub(super) fn cluster(directory: &Path) -> Option<String> {
    let file = directory.join(CLUSTER_FILE);
    repair_id(&file);
    let text = fs::read_to_string(file).ok()?;
    Some(text.trim().to_owned()).filter(|id| !id.is_empty())
}

/// Binds the directory to a cluster, unless it has one.
pub(super) fn bind(directory: &Path, cluster_id: Option<String>) -> io::Result<()> {
    match cluster_id.filter(|_| cluster(directory).is_none()) {
        Some(id) => replace_with_spare(&directory.join(CLUSTER_FILE), id.as_bytes()),
        None => Ok(()),
    }
}
