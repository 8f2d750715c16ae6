//! Lists a watched directory as the function's account, or a bucket with its credentials.

use std::io;
use std::os::unix::fs::MetadataExt as _;

use allotment_framework_sdk::security::accounts;

use crate::internal::core::{
    ENTRIES_MAX, ListingRequest, TriggerScanError, WatchedListing, WatchedObjectVersion,
};
use crate::s3::Bucket;
use crate::trigger::Trigger;

/// `user` is the account of functions that have none of their own.
pub(super) async fn list(
    scan: &ListingRequest,
    user: &str,
) -> Result<WatchedListing, TriggerScanError> {
    match scan.trigger.clone() {
        Trigger::S3 {
            bucket,
            prefix,
            suffix,
            ..
        } => {
            let bucket = Bucket::new(&bucket, &scan.function.definition.environment)?;
            let mut entries = WatchedListing::new();
            match &scan.only {
                None => entries = bucket.list(&prefix).await?,
                Some(keys) => {
                    for key in keys {
                        entries.extend(bucket.find(key).await?);
                    }
                }
            }
            entries.retain(|key, _| key.ends_with(&suffix));
            Ok(entries)
        }
        Trigger::Directory { path, suffix } => {
            let account = scan
                .function
                .host_user
                .as_deref()
                .unwrap_or(user)
                .to_owned();
            let (user, directory) = (account.clone(), path.clone());
            let listed =
                tokio::task::spawn_blocking(move || list_as(&account, &path, &suffix)).await;
            listed
                .unwrap_or_else(|panic| Err(panic.into()))
                .map_err(|error| TriggerScanError::Directory {
                    directory,
                    user,
                    error,
                })
        }
        Trigger::Http(_) | Trigger::Schedule { .. } => Ok(WatchedListing::new()),
    }
}

fn list_as(name: &str, path: &str, suffix: &str) -> io::Result<WatchedListing> {
    let account = match name == accounts::current_user() {
        true => None,
        false => Some(accounts::by_name(name)?.ok_or_else(|| io::Error::other("no such user"))?),
    };
    accounts::act_as(account.as_ref(), || {
        let mut entries = WatchedListing::new();
        for (n, entry) in std::fs::read_dir(path)?.enumerate() {
            if n >= ENTRIES_MAX {
                return Err(io::Error::other(format!(
                    "it has more than {ENTRIES_MAX} entries; move some away"
                )));
            }
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            // Programs that copy files write to a hidden name first.
            if name.starts_with('.') || !name.ends_with(suffix) {
                continue;
            }
            match std::fs::metadata(entry.path()) {
                Ok(file) if file.is_file() => {
                    let modified = format!("{}.{:09}", file.mtime(), file.mtime_nsec());
                    entries.insert(
                        name,
                        WatchedObjectVersion {
                            size: file.len(),
                            modified,
                            etag: String::new(),
                        },
                    );
                }
                // Without this permission the directory would only seem empty.
                Err(error)
                    if error.kind() == io::ErrorKind::PermissionDenied
                        && entry.metadata().is_err() =>
                {
                    return Err(error);
                }
                Ok(_) | Err(_) => {}
            }
        }
        Ok(entries)
    })
}
