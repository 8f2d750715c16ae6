//! Released items that read an agent's features from the attribute `allot.platform` alone.

use allotment_proto::internal::{features, platform};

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
