//! Executes the README's examples and `docs/tutorial.md`, and compares the output they show.
//!
//! Each page runs in its own network namespace, so its commands use the default ports unchanged.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use crate::common::{self, ComponentProcess, finish, processes_in, temp_dir};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[test]
#[ignore = "needs user namespaces and iproute2"]
fn two_teams_share_a_cluster_as_the_readme_shows() {
    let readme = std::fs::read_to_string(format!("{ROOT}/README.md")).unwrap();
    let (first_screen, _) = readme.split_once("\n## ").unwrap();
    let start = quoted_after(first_screen, "started with ");
    // The guarantees allow only one division of the cores, and no job ends during the test.
    // The queue rejects a submission until it has heard of the new role.
    let polled = ["allot job run", "allot role list", "allot why"];
    follow_and_poll(first_screen, start, temp_dir().path(), &polled);
}

#[test]
#[ignore = "needs user namespaces and iproute2"]
fn the_quick_start_prints_what_the_readme_shows() {
    let readme = std::fs::read_to_string(format!("{ROOT}/README.md")).unwrap();
    let (_, rest) = readme.split_once("\n## Quick start\n").unwrap();
    let (section, _) = rest.split_once("\n## ").unwrap();
    let home = home_with_examples();
    follow(section, quoted_after(section, "Run "), home.path());
}

#[test]
#[ignore = "needs user namespaces and iproute2"]
fn the_tutorial_prints_what_it_shows() {
    let page = std::fs::read_to_string(format!("{ROOT}/docs/tutorial.md")).unwrap();
    let (_, rest) = page.split_once("```sh\n").unwrap();
    let (start, steps) = rest.split_once("\n```").unwrap();
    // A version manager's wrapper for Python takes longer than the rest of each of the 100 jobs.
    let home = temp_dir();
    std::fs::create_dir(home.path().join("bin")).unwrap();
    std::os::unix::fs::symlink("/usr/bin/python3", home.path().join("bin/python3")).unwrap();
    follow(steps, start, home.path());
}

/// A reader's directory. It has a copy of the examples, because jobs write beside their input.
pub(crate) fn home_with_examples() -> tempfile::TempDir {
    let home = temp_dir();
    let mut copy = Command::new("cp");
    finish(
        copy.args(["-r", &format!("{ROOT}/examples")])
            .arg(home.path()),
    )
    .ok();
    home
}

/// Starts a cluster with the command `start`, and follows every code block of `page`.
///
/// A `console` block is executed. Any other block is a file if the text before it says "Save this as".
pub(crate) fn follow(page: &str, start: &str, home: &Path) {
    follow_and_poll(page, start, home, &[]);
}

/// Like [`follow`], but repeats a command that starts with one of `polled` until its output matches.
#[expect(clippy::disallowed_methods, reason = "the deadline is in real time")]
fn follow_and_poll(page: &str, start: &str, home: &Path, polled: &[&str]) {
    let mut cluster = ComponentProcess::start_command(in_new_network(start, home));
    cluster.ready("functions");
    let (mut n_commands, mut directory) = (0, home.to_owned());
    let parts: Vec<_> = page.split("```").collect();
    for pair in parts.chunks_exact(2) {
        let (language, block) = pair[1].split_once('\n').unwrap();
        if language != "console" {
            if pair[0].contains("Save this as `") {
                let file = home.join(quoted_after(pair[0], "Save this as "));
                std::fs::create_dir_all(file.parent().unwrap()).unwrap();
                std::fs::write(file, block).unwrap();
            }
            continue;
        }
        for step in format!("\n{block}").split("\n$ ").skip(1) {
            let (line, shown) = step.split_once('\n').unwrap_or((step, ""));
            let is_polled = polled.iter().any(|prefix| line.starts_with(prefix));
            let began = Instant::now();
            let printed = loop {
                let printed = finish(in_network_of(&cluster, line, home).current_dir(&directory));
                let may_repeat = is_polled && began.elapsed() < common::DEADLINE;
                if !may_repeat || matches(shown, &printed.stdout) {
                    break printed;
                }
                allotment_benches::back_off(began);
            };
            directory.extend(line.strip_prefix("cd ").filter(|it| !it.contains(' ')));
            assert!(
                printed.code == 0 && matches(shown, &printed.stdout),
                "$ {line}\nthe page shows:\n{shown}\nbut it exited with {} and printed:\n{}{}",
                printed.code,
                printed.stdout,
                printed.stderr
            );
            n_commands += 1;
        }
    }
    assert!(n_commands > 0, "the page has no commands");
    cluster.signal("INT");
    assert_eq!(cluster.wait(), 0);
    assert_eq!(processes_in(home), [""; 0]);
}

/// The text in backticks that follows `words`.
pub(crate) fn quoted_after<'a>(text: &'a str, words: &str) -> &'a str {
    let found = text.split_once(&format!("{words}`"));
    let (_, rest) = found.unwrap_or_else(|| panic!("no \"{words}`…`\" in: {text}"));
    rest.split_once('`').unwrap().0
}

fn in_new_network(line: &str, home: &Path) -> Command {
    let mut unshare = reader("unshare", home);
    let mut drop_capabilities = "";
    if !nix::unistd::geteuid().is_root() {
        unshare.args(["--map-current-user", "--keep-caps"]);
        drop_capabilities = "setpriv --inh-caps=-all --ambient-caps=-all";
    }
    let script = format!("ip link set lo up && exec {drop_capabilities} {line}");
    unshare.args(["--net", "sh", "-c", &script]);
    unshare
}

fn in_network_of(cluster: &ComponentProcess, line: &str, home: &Path) -> Command {
    let mut nsenter = reader("nsenter", home);
    if !nix::unistd::geteuid().is_root() {
        nsenter.args(["--user", "--preserve-credentials"]);
    }
    nsenter.arg(format!("--target={}", cluster.pid()));
    nsenter.args(["--net", "sh", "-c", &format!("exec 2>&1; {line}")]);
    nsenter
}

/// `program` in the environment of a reader who has just installed `allot`.
fn reader(program: &str, home: &Path) -> Command {
    let allot = common::command(&[]);
    let installed = Path::new(allot.get_program()).parent().unwrap().display();
    let path = format!(
        "{installed}:{}/bin:{}",
        home.display(),
        std::env::var("PATH").unwrap()
    );
    let mut command = Command::new(program);
    command
        .env_clear()
        .env("PATH", path)
        .env("HOME", home)
        .current_dir(home);
    command
}

/// Whether `printed` is what a page shows. A `…` stands for any text within its line, and for any
/// number of lines if it is alone on its line.
pub(crate) fn matches(shown: &str, printed: &str) -> bool {
    fn lines_match(shown: &[&str], printed: &[&str]) -> bool {
        match (shown, printed) {
            ([], _) => printed.is_empty(),
            ([gap, rest @ ..], _) if gap.trim() == "…" => {
                (0..=printed.len()).any(|n| lines_match(rest, &printed[n..]))
            }
            ([first, rest @ ..], [line, others @ ..]) => {
                line_matches(first, line.trim_end()) && lines_match(rest, others)
            }
            (_, []) => false,
        }
    }
    let [shown, printed] = [shown, printed].map(|text| text.lines().collect::<Vec<_>>());
    lines_match(&shown, &printed)
}

fn line_matches(shown: &str, line: &str) -> bool {
    let Some((before, after)) = shown.split_once('…') else {
        return shown == line;
    };
    line.strip_prefix(before).is_some_and(|rest| {
        let mut tails = (0..=rest.len()).filter_map(|at| rest.get(at..));
        tails.any(|tail| line_matches(after, tail))
    })
}

#[test]
fn only_an_ellipsis_allows_different_output() {
    assert!(matches("a … c\n  …\nz", "a b c\n1\n2\nz\n"));
    assert!(!matches("a … c", "a b\nb c"));
    assert!(!matches("a … c", "a b c d"));
    assert!(!matches("a", "a\nb"));
    assert!(!matches("a\nb", "a"));
    assert!(!matches("", "warning"));
}
