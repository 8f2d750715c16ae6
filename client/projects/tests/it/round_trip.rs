//! A script in a checkout has the effect that it would have had in the user's directory.

use std::fs::{self, File};

use allotment_projects::checkout::Checkout;
use allotment_projects::delivery::ResultOrigin;
use allotment_projects::digest::CHUNK_LEN;
use allotment_projects::internal::{ResultDirectory, resume};
use allotment_projects::selection::ProjectError;

use crate::common::{TestSite, shell, tree, write};

const NAMES: [&str; 6] = ["a", "a.b", "'c d'", "é", "'*'", r#""$(printf 'x\n\377')""#];
const WRITES: [&str; 8] = [
    "echo N > A",
    "echo N >> A",
    "true > A",
    "mkdir -p A",
    "mkdir -p A",
    "chmod u+x A",
    "cp B A",
    "[ -e A ] || ln -sT a A",
];
const DELETIONS: [&str; 3] = ["rm -r A", "mv -T A B", "rm -r A; echo N > A"];

fn script(rng: &mut fastrand::Rng, steps: &[&str]) -> String {
    let step = |_| {
        let [a, b] = [(); 2].map(|()| {
            Vec::from_iter((0..rng.u8(1..3)).map(|_| rng.choice(NAMES).unwrap())).join("/")
        });
        let step = rng
            .choice(steps)
            .unwrap()
            .replace('N', &rng.u8(..10).to_string());
        step.replace('A', &a).replace('B', &b)
    };
    Vec::from_iter((0..8).map(step)).join("\n")
}

#[test]
fn generated_scripts_leave_the_files_that_a_local_shell_leaves() {
    let all = [&WRITES[..], &DELETIONS].concat();
    for seed in 0..15 {
        let (mut rng, mut site) = (fastrand::Rng::with_seed(seed), TestSite::new());
        for round in 0..6 {
            shell(&site.user, &script(&mut rng, &all));
            let (manifest, _) = site.submit();
            site.check_out(&manifest);
            assert_eq!(tree(&site.agent), tree(&site.user), "seed {seed}");
            if rng.u8(..4) == 0 {
                // The agent restarts.
                site.checkout = Checkout::new(manifest);
            }
            let job = script(&mut rng, &WRITES);
            shell(
                site.base.path(),
                &format!("rm -rf local; cp -a user local; cd local\n{job}"),
            );
            let archive = site.run(&job);
            for _ in 0..2 {
                // As for a map, the copies of replaced files are kept outside the compared tree.
                let mut directory = ResultDirectory::new(&File::open(&site.user).unwrap()).unwrap();
                directory.outside_store = Some((site.base.path().join("kept"), "user".into()));
                let origin = ResultOrigin::new("1.0".to_owned(), round);
                let report = directory.unpack(&mut &archive[..], &origin).unwrap();
                assert_eq!(report.notes, [], "seed {seed}");
                assert_eq!(
                    tree(&site.user),
                    tree(&site.base.path().join("local")),
                    "seed {seed}: {job}"
                );
            }
            // The next task must see nothing of this one.
            site.run(&script(&mut rng, &all));
        }
    }
}

#[test]
fn a_resumed_task_finds_what_the_last_one_has_left_and_returns_it_too() {
    let all = [&WRITES[..], &DELETIONS].concat();
    for seed in 0..30 {
        let (mut rng, mut site) = (fastrand::Rng::with_seed(seed), TestSite::new());
        shell(&site.user, &script(&mut rng, &all));
        let (manifest, _) = site.submit();
        site.check_out(&manifest);
        for steps in [
            script(&mut rng, &all),
            String::new(),
            script(&mut rng, &all),
        ] {
            let archive = site.run(&steps);
            let left = tree(&site.agent);
            site.check_out(&manifest);
            assert_eq!(tree(&site.agent), tree(&site.user), "seed {seed}");
            let root = File::open(&site.agent).unwrap();
            let sandbox = File::open(site.agent.with_file_name("")).unwrap();
            resume(&mut site.checkout, &root, &sandbox, &mut &archive[..]).unwrap();
            assert_eq!(tree(&site.agent), left, "seed {seed}: {steps}");
        }
    }
}

#[test]
fn only_changes_travel_and_only_they_are_unpacked() {
    let mut site = TestSite::new();
    shell(
        &site.user,
        "seq 900000 > large; for n in $(seq 50); do echo $n > $n; done",
    );
    let (first, len) = site.submit();
    assert_eq!((site.check_out(&first), len), (51, first.total_len()));
    assert_eq!(
        (site.run("cat large"), site.check_out(&first)),
        (Vec::new(), 0)
    );
    shell(&site.user, "echo x >> large; echo y > 1; mv 2 moved");
    let (second, len) = site.submit();
    assert!(len < CHUNK_LEN, "{len}");
    assert_eq!(site.check_out(&second), 3);
    assert!(tree(&site.agent) == tree(&site.user));
}

#[test]
fn an_edit_that_keeps_the_size_and_the_time_is_noticed() {
    let site = TestSite::new();
    shell(&site.user, "echo 1 > a; touch -d @1 a; sleep 0.05");
    let before = site.snapshot();
    shell(&site.user, "echo 2 > a; touch -d @1 a");
    assert_ne!(site.snapshot().manifest.id(), before.manifest.id());
    let read = before.read_batch(&mut before.manifest.chunks().into_keys().collect());
    assert!(matches!(read, Err(ProjectError::Changed(_))));
}

#[test]
fn a_cut_or_damaged_archive_is_an_error_and_delivers_no_wrong_file() {
    let mut site = TestSite::new();
    let archive = site.run("mkdir d; echo one > d/a; ln -s d/a b");
    for at in 1..archive.len() {
        let mut flipped = archive.clone();
        flipped[at] ^= 1;
        for mut damaged in [&archive[..at], &flipped] {
            let origin = ResultOrigin::new("1.0".to_owned(), 0);
            assert!(
                (ResultDirectory::new(&File::open(&site.user).unwrap()).unwrap())
                    .unpack(&mut damaged, &origin)
                    .is_err(),
                "{at}"
            );
            let expected = tree(&site.agent);
            assert!(
                tree(&site.user)
                    .iter()
                    .all(|(path, it)| expected.get(path) == Some(it))
            );
        }
    }
}

#[test]
fn results_stay_out_of_links_and_version_control_and_delete_nothing() {
    let mut site = TestSite::new();
    let outside = site.base.path().join("outside");
    assert!(write(&outside.join("x"), "mine"));
    shell(
        &site.user,
        "ln -s ../outside out; ln -s ../outside/x file; echo 1 > kept",
    );
    site.check_out(&site.submit().0);
    let script = "mkdir out .git v __pycache__; rm kept; mkfifo pipe; mkdir -m 0 closed
        for f in out/x file .git/config v/pyvenv.cfg __pycache__/c; do echo new > $f; done";
    let archive = site.run(script);
    let report = site.deliver(&archive, "7.0", 0);
    assert_eq!(fs::read_to_string(outside.join("x")).unwrap(), "mine");
    let names = Vec::from_iter(
        tree(&site.user)
            .into_keys()
            .map(|it| it.display().to_string()),
    );
    assert_eq!(
        names,
        [
            "file",
            "file.~7.0~",
            "kept",
            "out",
            "out.~7.0~",
            "out.~7.0~/x"
        ]
    );
    assert_eq!(report.notes.len(), 7, "{report:?}");
}
