//! Which files are in a snapshot.

use std::collections::BTreeSet;

use allotment_projects::snapshot::Snapshot;

use crate::common::{TestSite, shell, write};

pub(crate) fn names(snapshot: &Snapshot) -> Vec<String> {
    (snapshot
        .manifest
        .files()
        .map(|(path, _)| path.display().to_string()))
    .collect()
}

#[test]
#[ignore = "needs Git"]
fn generated_ignore_files_select_what_git_selects() {
    const NAMES: [&str; 7] = ["a", "b", "a.o", "c d", ".h", "#x", "{a,b}"];
    const GLOBS: [&str; 11] = [
        "a", "b", "*.o", "c d", ".*", "\\#x", "{a,b}", "*", "**", "?", "[ab]",
    ];
    for seed in 0..100 {
        let (mut rng, mut site) = (fastrand::Rng::with_seed(seed), TestSite::new());
        let path = |rng: &mut fastrand::Rng, names: &[&'static str], max| {
            Vec::from_iter((0..rng.u8(1..=max)).map(|_| *rng.choice(names).unwrap())).join("/")
        };
        assert!(
            shell(&site.user, "git init -q --template=")
                .status
                .success()
        );
        for file in [
            ".git/info/exclude",
            ".gitignore",
            "a/.gitignore",
            "a/b/.gitignore",
        ] {
            let lines = [(); 3].map(|()| {
                let (start, end) = (
                    rng.choice(["", "", "/", "!", "!/", "#"]),
                    rng.choice(["", "", "/", " "]),
                );
                format!(
                    "{}{}{}\n",
                    start.unwrap(),
                    path(&mut rng, &GLOBS, 2),
                    end.unwrap()
                )
            });
            assert!(write(&site.user.join(file), lines.concat()));
        }
        for _ in 0..60 {
            write(&site.user.join(path(&mut rng, &NAMES, 3)), "");
        }
        if rng.bool() && !shell(&site.user, "git check-ignore a").status.success() {
            site.user.push("a");
        }
        let listed = shell(&site.user, "git ls-files --others --exclude-standard").stdout;
        let expected = BTreeSet::from_iter(
            String::from_utf8(listed)
                .unwrap()
                .lines()
                .map(str::to_owned),
        );
        let patterns = shell(
            site.base.path(),
            "grep -r '' --include=.gitignore --include=exclude user",
        )
        .stdout;
        assert_eq!(
            BTreeSet::from_iter(names(&site.snapshot())),
            expected,
            "seed {seed}:\n{}",
            String::from_utf8_lossy(&patterns)
        );
    }
}

#[test]
fn an_ignore_file_works_as_windows_saves_it() {
    let text = "data/\r\n*.log\r\n.allotignore";
    let utf16 = "\u{feff}"
        .encode_utf16()
        .chain(text.encode_utf16())
        .flat_map(u16::to_le_bytes);
    for saved in [
        text.into(),
        format!("\u{feff}{text}").into_bytes(),
        utf16.collect(),
    ] {
        let site = TestSite::new();
        shell(&site.user, "mkdir data; touch data/x a.log kept");
        assert!(write(&site.user.join(".allotignore"), saved));
        assert_eq!(names(&site.snapshot()), ["kept"]);
    }
}

#[test]
fn secrets_and_environments_are_sent_only_if_they_are_included_by_name() {
    let site = TestSite::new();
    let header = format!("-----BEGIN {} KEY-----", "PRIVATE");
    for (name, contents) in [
        ("deploy", format!("{header}\r\n{}\r\n", "A".repeat(64))),
        (
            "account.json",
            format!(r#"{{"key": "{header}\n{}\n"}}"#, "A".repeat(64)),
        ),
        ("parser.py", format!("HEADER = '{header}'")),
        ("../outside/x", String::new()),
    ] {
        assert!(write(&site.user.join(name), contents));
    }
    shell(
        &site.user,
        "mkdir -p .git any conda/conda-meta sub; mkfifo pipe; ln -s ../outside data
        touch .1.0.part .git/HEAD any/pyvenv.cfg conda/x .env sub/.env.local .env.example sub/id_rsa
        echo '!*' > .allotignore; sleep 0.05",
    );
    let harmless = [".allotignore", ".env.example", "parser.py"];
    assert_eq!(names(&site.snapshot()), harmless);
    assert!(write(
        &site.user.join(".allotignore"),
        "!.env\n!deploy\n!data\n!.git"
    ));
    assert_eq!(
        names(&site.snapshot()),
        [
            ".allotignore",
            ".env",
            ".env.example",
            "data/x",
            "deploy",
            "parser.py"
        ]
    );
    assert!(write(&site.user.join(".allotignore"), ""));
    assert_eq!(names(&site.snapshot()), harmless);
}
