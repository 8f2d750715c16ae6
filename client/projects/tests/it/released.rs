//! Released items that the product does not use.

#![allow(deprecated, reason = "these are the released items")]

use allotment_projects::delivery::{DeliveryNote, ResultOrigin, deliver};
use allotment_projects::{cache, task};

use crate::common::{TestSite, shell};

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

#[test]
fn a_delivery_reports_a_conflict() {
    let mut site = TestSite::new();
    shell(&site.user, "echo mine > a");
    let archive = site.run("echo result | tee a > b");
    let (root, origin) = (
        std::fs::File::open(&site.user).unwrap(),
        ResultOrigin::new("7".to_owned(), 0),
    );
    let report = deliver(&mut &archive[..], &root, &origin).unwrap();
    assert_eq!((report.n_files, report.len), (2, 14));
    assert_eq!(
        report.notes,
        [DeliveryNote::Conflict("a".into(), "a.~7~".into())]
    );
}
