//! Several writers of one name.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::common::{TestSite, shell, tree, write};

#[test]
fn concurrent_jobs_lose_neither_an_edit_nor_each_others_results() {
    for seed in 0..20 {
        let (mut rng, mut site) = (fastrand::Rng::with_seed(seed), TestSite::new());
        let names = ["sent", "ignored", "new", "d/new", "d"];
        shell(
            &site.user,
            "printf old > sent; printf mine > ignored; echo ignored > .gitignore",
        );
        let (manifest, mut archives, mut results) = (site.submit().0, Vec::new(), BTreeSet::new());
        for job in 0..6 {
            site.check_out(&manifest);
            for name in rng.choose_multiple(names, 3) {
                let contents = format!("{name} of job {job}");
                results.extend(write(&site.agent.join(name), &contents).then_some(contents));
            }
            archives.push(site.run(""));
        }
        let mut edits = BTreeMap::from([("ignored", "mine")]);
        for name in rng.choose_multiple(names, 2) {
            edits.extend(write(&site.user.join(name), "edited").then_some((name, "edited")));
        }
        // The clock of the submission may be behind or ahead of the files' own.
        let (site, submitted_ns) = (&site, rng.choice([1, 1 << 62]).unwrap());
        let [first, repeated] = [(); 2].map(|()| {
            std::thread::scope(|scope| {
                for (job, archive) in archives.iter().enumerate() {
                    scope.spawn(move || site.deliver(archive, &format!("1.{job}"), submitted_ns));
                }
            });
            tree(&site.user)
        });
        assert_eq!(first, repeated, "seed {seed}");
        let found = BTreeSet::from_iter(first.into_values().map(|(_, contents)| contents));
        assert!(
            results.is_subset(&found),
            "seed {seed}: {results:?} {found:?}"
        );
        for (name, contents) in edits {
            assert_eq!(
                fs::read_to_string(site.user.join(name)).unwrap(),
                contents,
                "seed {seed}"
            );
        }
    }
}

#[test]
#[ignore = "needs a file system with extended attributes"]
fn a_later_result_takes_the_name_of_an_unedited_one_which_is_kept_for_a_week() {
    const FUTURE: u64 = 1 << 62;
    let mut site = TestSite::new();
    let user = site.user.clone();
    let mut run = |text: &str, label, submitted_ns| {
        let archive = site.run(&format!("printf {text} > out"));
        site.deliver(&archive, label, submitted_ns);
        let visible = tree(&site.user)
            .into_iter()
            .filter(|(it, _)| !it.starts_with(".allot-replaced"));
        Vec::from_iter(visible.map(|(_, (_, contents))| contents))
    };
    assert_eq!(run("failed", "1.0", 1), ["failed"]);
    assert_eq!(run("retried", "1.0", 1), ["retried"]);
    assert_eq!(run("later", "2.0", FUTURE), ["later"]);
    assert_eq!(run("concurrent", "3.0", 2), ["later", "concurrent"]);
    shell(&user, "printf edited > out");
    assert_eq!(
        run("last", "4.0", FUTURE + 1),
        ["edited", "concurrent", "last"]
    );
    let kept = || shell(&user, "cat .allot-replaced/*/out").stdout;
    assert_eq!(kept(), b"failedretried");
    shell(&user, "touch -d '8 days ago' .allot-replaced/0");
    run("last", "4.0", FUTURE + 1);
    assert_eq!(kept(), b"retried");
}

#[test]
#[ignore = "needs a file system with extended attributes"]
fn a_result_that_equals_the_snapshot_is_not_replaced_by_another_job_of_its_array() {
    let mut site = TestSite::new();
    shell(&site.user, "printf 1 > out; touch -d @1 out");
    let (manifest, _) = site.submit();
    for job in ["1", "2"] {
        site.check_out(&manifest);
        let archive = site.run(&format!("printf {job} > out"));
        site.deliver(&archive, job, 1);
    }
    assert_eq!(shell(&site.user, "cat out*").stdout, b"12");
}
