//! Released items that the product does not use.

#![allow(deprecated, reason = "these are the released items")]

use allotment_projects::{cache, task};

#[test]
fn support_is_read_from_the_platform() {
    let support = |text| (task::is_supported_by(text), cache::is_supported_by(text));
    assert_eq!(
        support(Some("arch=x86_64,projects=1,caches=1")),
        (true, true)
    );
    assert_eq!(support(Some("projects=1,caches=2")), (true, false));
    assert_eq!(support(None), (false, false));
    assert_eq!(task::PLATFORM_ATTRIBUTE, "allot.platform");
    assert_eq!(task::PLATFORM_FACT, ("projects", "1"));
    assert_eq!(cache::PLATFORM_FACT, ("caches", "1"));
}
