//! The store of chunks, beside a ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use allotment_projects::digest::Digest;
use allotment_projects::manifest::Manifest;
use allotment_projects::packs::{Durability, PackStore, files_in};

use crate::common::{TestSite, shell, tree};

#[test]
fn collections_and_restarts_keep_exactly_the_needed_chunks() {
    let (mut rng, directory) = (fastrand::Rng::with_seed(1), tempfile::tempdir().unwrap());
    let open = || PackStore::open(directory.path().to_owned(), Durability::Cached).unwrap();
    let (mut store, mut ledger) = (open(), BTreeMap::new());
    for _ in 0..200 {
        let chunks = [(); 4].map(|()| vec![b'x'; rng.usize(1..20)]);
        store.add(&chunks.each_ref().map(Vec::as_slice)).unwrap();
        ledger.extend(chunks.map(|it| (Digest::of(&it), it)));
        ledger.retain(|_, _| rng.u8(..4) > 0);
        let needed = BTreeSet::from_iter(ledger.keys().copied());
        let mut obsolete = files_in(directory.path()).unwrap();
        obsolete.retain(|it| store.vacate(it, &needed).unwrap());
        // A crash may come before the removal.
        let has_crashed = rng.u8(..4) == 0;
        for pack in obsolete.iter().filter(|_| !has_crashed) {
            fs::remove_file(pack).unwrap();
        }
        if has_crashed || rng.bool() {
            store = open();
        }
        for digest in (1..20).map(|len| Digest::of(&vec![b'x'; len])) {
            if !has_crashed || needed.contains(&digest) {
                assert_eq!(store.read(digest).ok().as_ref(), ledger.get(&digest));
            }
        }
    }
}

#[test]
fn damaged_chunks_are_never_returned_and_are_sent_again() {
    let mut site = TestSite::new();
    shell(&site.user, "echo intact > a; echo bad > b; echo worse > c");
    site.submit();
    shell(
        site.base.path(),
        "sed -i 's/bad/BAD/; s/worse/WORSE/' packs/*",
    );
    assert!(site.packs.read(Digest::of(b"bad\n")).is_err());
    let (manifest, len) = site.submit();
    assert_eq!(len, 10);
    site.check_out(&manifest);
    assert_eq!(tree(&site.agent), tree(&site.user));
}

#[test]
fn a_manifest_with_a_path_outside_its_directories_is_rejected() {
    let site = TestSite::new();
    shell(&site.user, "mkdir dd; ln -s dd ll; touch zzzz");
    let encoded = site.submit().0.encoded().to_owned();
    let at = encoded.windows(4).position(|it| it == b"zzzz").unwrap();
    for (path, is_valid) in [
        ("yyyy", true),
        ("../x", false),
        ("/etc", false),
        ("ll/x", false),
        ("z/..", false),
    ] {
        let changed = [&encoded[..at], path.as_bytes(), &encoded[at + 4..]].concat();
        assert_eq!(Manifest::decode(changed).is_ok(), is_valid, "{path}");
    }
}
