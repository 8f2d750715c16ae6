//! Parses equal wire resources once.
//!
//! The tasks of a launch, and those that agents report after a failover, mostly have a few sizes.
//! With this cache they also share one bundle in memory, which the allocator recognizes by its
//! address.

use std::collections::VecDeque;

use allotment_proto::convert::{self, ResourceError};
use allotment_proto::mesos;
use allotment_types::Resources;

/// A miss compares with every entry, so there are few.
const ENTRIES_MAX: usize = 8;

/// The latest distinct lists of plain scalars, newest first. Ports and volumes rarely repeat.
#[derive(Debug, Default)]
pub(super) struct ResourceCache(VecDeque<(Vec<mesos::Resource>, Resources)>);

impl ResourceCache {
    /// Returns the same as [`convert::resources_from_wire`].
    pub(super) fn parse(&mut self, wire: &[mesos::Resource]) -> Result<Resources, ResourceError> {
        if let Some((_, parsed)) = self.0.iter().find(|(known, _)| known == wire) {
            return Ok(parsed.clone());
        }
        let parsed = convert::resources_from_wire(wire)?;
        if parsed.plain().scalars().count() == wire.len() {
            self.0.truncate(ENTRIES_MAX - 1);
            self.0.push_front((wire.to_vec(), parsed.clone()));
        }
        Ok(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(cache: &mut ResourceCache, text: &str) -> Resources {
        let resources: Resources = text.parse().unwrap();
        let parsed = cache.parse(&convert::resources_to_wire(&resources, None));
        assert_eq!(parsed.as_ref(), Ok(&resources));
        parsed.unwrap()
    }

    #[test]
    fn equal_scalars_share_a_bundle_until_other_sizes_evict_them() {
        let mut cache = ResourceCache::default();
        let first = parse(&mut cache, "cpus:1; mem:16");
        for port in 1..100 {
            parse(&mut cache, &format!("cpus:1; mem:16; ports:[{port}]"));
        }
        assert!(parse(&mut cache, "cpus:1; mem:16").is_same(&first));
        for mem in 100..200 {
            parse(&mut cache, &format!("cpus:1; mem:{mem}"));
        }
        assert_eq!(cache.0.len(), ENTRIES_MAX);
        assert!(!parse(&mut cache, "cpus:1; mem:16").is_same(&first));
    }
}
