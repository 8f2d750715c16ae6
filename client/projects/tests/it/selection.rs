//! Which files are in a snapshot.

use std::collections::BTreeSet;
use std::path::Path;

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
        let git = |directory: &Path, script: &str| {
            let identity = "export GIT_AUTHOR_NAME=a GIT_COMMITTER_NAME=a EMAIL=a@example.org";
            let ended = shell(directory, &format!("set -e; {identity}; {script}"));
            assert!(ended.status.success(), "seed {seed}: {script}: {ended:?}");
            String::from_utf8(ended.stdout).unwrap()
        };
        let first = "git init -q --template=; git commit -qm first --allow-empty";
        let (is_linked, has_submodule) = (seed % 3 == 1, seed % 4 == 1);
        match is_linked {
            true => git(
                site.base.path(),
                &format!("mkdir main; cd main; {first}; git worktree add -q ../user"),
            ),
            false => git(&site.user, first),
        };
        git(&site.user, "git config core.excludesFile ../excludes");
        if has_submodule {
            let add = "git submodule -q add -f ./b b; git submodule -q absorbgitdirs";
            git(&site.user, &format!("mkdir b; (cd b; {first}); {add}"));
        }
        let exclude = |at| {
            let path = git(
                &site.user.join(at),
                "git rev-parse --path-format=absolute --git-path info/exclude",
            );
            path.trim_end().to_owned()
        };
        let mut files = [
            "../excludes",
            ".gitignore",
            "a/.gitignore",
            "a/b/.gitignore",
        ]
        .map(str::to_owned)
        .to_vec();
        files.extend(
            [""].into_iter()
                .chain(has_submodule.then_some("b"))
                .map(exclude),
        );
        for file in files {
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
        let others = git(&site.user, "git ls-files --others");
        for file in others.lines().filter(|_| rng.u8(..5) == 0) {
            git(
                &site.user,
                &format!("git --literal-pathspecs add -f '{file}'"),
            );
        }
        let list = "git ls-files --cached --others --exclude-standard";
        let mut expected = BTreeSet::from_iter(git(&site.user, list).lines().map(str::to_owned));
        if has_submodule {
            expected.remove("b");
            expected.extend(
                git(&site.user.join("b"), list)
                    .lines()
                    .map(|it| format!("b/{it}")),
            );
        }
        if rng.bool()
            && !shell(&site.user, "git check-ignore --no-index a")
                .status
                .success()
        {
            site.user.push("a");
            expected = git(&site.user, list).lines().map(str::to_owned).collect();
        }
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
fn a_line_in_allotignore_brings_back_what_git_ignores() {
    let all = ["data/a.csv", "data/raw/b.csv"];
    for ignored in ["data/", "data/*", "data/**", "*.csv", "/data"] {
        for (line, expected) in [
            ("", &all[..0]),
            ("!data", &all),
            ("!data/", &all),
            ("!data/a.csv", &all[..1]),
            ("!data/raw/", &all[1..]),
            ("!/data/raw/b.csv", &all[1..]),
            ("!data/\nraw/", &all[..1]),
        ] {
            let site = TestSite::new();
            for (name, text) in [
                (all[0], ""),
                (all[1], ""),
                (".gitignore", ignored),
                (".allotignore", line),
            ] {
                assert!(write(&site.user.join(name), text));
            }
            assert_eq!(names(&site.snapshot())[2..], *expected, "{ignored} {line}");
        }
    }
}

#[test]
#[ignore = "needs a file system with extended attributes"]
fn small_earlier_results_travel_although_git_ignores_them() {
    let mut site = TestSite::new();
    shell(
        &site.user,
        "mkdir runs; : > runs/mine; printf 'runs/\\n*.log' > .gitignore; echo own/ > .allotignore",
    );
    let archive = site.run(
        "mkdir -p runs/0 runs/1 own; seq 300000 > runs/1/large; touch runs/0/small a.log own/a",
    );
    site.deliver(&archive, "1.0", 1);
    assert_eq!(names(&site.snapshot())[2..], ["a.log", "runs/0/small"]);
    site.check_out(&site.submit().0);
    assert_eq!(shell(&site.agent, "ls runs").stdout, b"0\n1\n");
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
        "mkdir -p .git any conda/conda-meta sub .docker .streamlit; mkfifo pipe; ln -s ../outside data
        touch .1.0.part .git/HEAD any/pyvenv.cfg conda/x .env sub/.env.local .env.example sub/id_rsa
        touch .npmrc .s3cfg kaggle.json .docker/config.json .streamlit/secrets.toml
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
