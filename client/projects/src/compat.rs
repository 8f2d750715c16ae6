//! Released items that the product no longer uses. They convert and delegate.

use allotment_proto::internal::{features, platform};

/// Reads only the attribute `allot.platform`.
fn has_feature(text: Option<&str>, feature: &str) -> bool {
    features::is_offered(feature, text.map(|text| (platform::ATTRIBUTE, text)))
}

pub(crate) mod task {
    use super::{features, has_feature, platform};

    /// The attribute that describes an agent's software, as `key=value` pairs between commas.
    pub const PLATFORM_ATTRIBUTE: &str = platform::ATTRIBUTE;
    /// The pair with which an agent says that it knows [`crate::task::GRANT_VARIABLE`].
    pub const PLATFORM_FACT: (&str, &str) = platform::PROJECTS_PAIR;

    /// Whether an agent with this [`PLATFORM_ATTRIBUTE`] provides projects.
    pub fn is_supported_by(platform: Option<&str>) -> bool {
        has_feature(platform, features::PROJECTS)
    }
}

pub(crate) mod cache {
    use super::{features, has_feature, platform};

    /// The pair in [`crate::task::PLATFORM_ATTRIBUTE`] of an agent that provides caches.
    pub const PLATFORM_FACT: (&str, &str) = platform::USER_CACHES_PAIR;

    /// Whether an agent with this [`crate::task::PLATFORM_ATTRIBUTE`] provides caches.
    pub fn is_supported_by(platform: Option<&str>) -> bool {
        has_feature(platform, features::USER_CACHES)
    }
}

pub(crate) mod delivery {
    use std::fs::File;
    use std::io::Read;
    use std::path::PathBuf;

    use crate::delivery::{DeliveryError, ResultOrigin};
    use crate::internal::{ResultDirectory, ResultNote};

    /// How the user's directory differs from what the task has left.
    #[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
    #[non_exhaustive]
    pub enum DeliveryNote {
        #[error("{} stays, because it is not the version that the command got; the command's version is {}", .0.display(), .1.display())]
        Conflict(PathBuf, PathBuf),
        #[error("the command deleted its copy of {}, and yours stays", .0.display())]
        NotDeleted(PathBuf),
        #[error("{} does not come back ({})", .0.display(), .1)]
        Skipped(PathBuf, String),
        #[error("there are {0} more notes like these")]
        More(usize),
    }

    /// What a delivery has done.
    #[derive(Debug, Default)]
    #[non_exhaustive]
    pub struct DeliveryReport {
        pub n_files: u64,
        pub len: u64,
        pub notes: Vec<DeliveryNote>,
    }

    /// Unpacks an archive into the directory `root`, durably. An empty input has no results.
    ///
    /// # Errors
    /// The archive is damaged, or a file cannot be written.
    pub fn deliver(
        archive: &mut dyn Read,
        root: &File,
        origin: &ResultOrigin,
    ) -> Result<DeliveryReport, DeliveryError> {
        let mut directory = ResultDirectory::new(root)?;
        directory.follows_deletions = false;
        let report = directory.unpack(archive, origin)?;
        let notes = report.notes.into_iter().filter_map(|note| match note {
            ResultNote::NotDeleted(path) => Some(DeliveryNote::NotDeleted(path)),
            ResultNote::Skipped(path, cause) => Some(DeliveryNote::Skipped(path, cause)),
            ResultNote::More(n) => Some(DeliveryNote::More(n)),
            note => (note.into_versions()).map(|(path, other)| DeliveryNote::Conflict(path, other)),
        });
        Ok(DeliveryReport {
            n_files: report.n_files,
            len: report.len,
            notes: notes.collect(),
        })
    }
}
