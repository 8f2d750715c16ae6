use std::path::Path;

use clap::Command;

use crate::cli::command;

/// Every command without subcommands, with its words after `allot`.
fn leaves() -> Vec<(String, Command)> {
    let (mut found, mut open) = (Vec::new(), vec![(String::new(), command())]);
    while let Some((path, parent)) = open.pop() {
        let below = parent.get_subcommands().filter(|it| !it.is_hide_set());
        open.extend(below.map(|it| (format!("{path} {}", it.get_name()), it.clone())));
        if !parent.has_subcommands() {
            found.push((path.trim().to_owned(), parent));
        }
    }
    found
}

fn has(command: &Command, flag: &str) -> bool {
    command
        .get_arguments()
        .any(|it| it.get_long() == Some(flag))
}

fn parse(line: &str) -> Result<clap::ArgMatches, clap::Error> {
    command().try_get_matches_from(["allot"].into_iter().chain(line.split(' ')))
}

#[test]
fn help_shows_one_spelling_of_each_verb_and_flag() {
    let old_verbs = [
        "submit", "deploy", "apply", "up", "down", "create", "remove", "diff", "plan",
    ];
    let old_flags = [
        "detach",
        "async",
        "memory",
        "replicas",
        "max-retries",
        "agent",
    ];
    for (path, leaf) in leaves() {
        assert!(!old_verbs.contains(&leaf.get_name()), "{path}");
        assert_eq!(has(&leaf, "wait"), has(&leaf, "no-wait"), "{path}");
        for flag in old_flags {
            assert!(!has(&leaf, flag), "{path} --{flag}");
        }
        let short = leaf.get_arguments().find(|it| it.get_short() == Some('w'));
        assert!(
            short.is_none_or(|it| it.get_long() == Some("watch")),
            "{path}"
        );
    }
}

#[test]
fn every_workload_is_added_previewed_and_awaited_alike() {
    for line in [
        "app add f",
        "app run --name a --cpus 1 --mem 1g --gpus 1 nginx",
        "app update a --cpus 1 --mem 1g --gpus 1",
        "app import f",
        "app scale a 2",
        "app rm a",
        "job add f",
        "job run --cpus 1 --mem 1g --gpus 1 true",
        "function add f --cpus 1 --mem 1g",
        "stack add f",
        "stack rm a",
        "pool add a --cpus 1 --mem 1g --gpus 1 --max 1",
        "kubernetes add",
    ] {
        let (verb, rest) =
            line.split_at(line.match_indices(' ').nth(1).map_or(line.len(), |it| it.0));
        for flag in ["--dry-run", "--wait", "--no-wait", "--detach"] {
            let line = format!("{verb} {flag}{rest}");
            assert!(parse(&line).is_ok(), "{line}");
        }
    }
}

#[test]
fn released_spellings_still_parse() {
    for line in [
        "job submit f -w",
        "job run -w --max-retries 2 --mem 2G true",
        "run -w /tmp -- true",
        "app diff f",
        "app remove a",
        "app run -d --name a --replicas 2 nginx",
        "function deploy f --memory 64",
        "function invoke f --async",
        "stack plan f --offline",
        "stack apply f",
        "kubernetes up --nodes a,b,c",
        "kubernetes down",
        "access-key create",
        "node remove a",
        "master remove a",
        "replica remove batch a",
        "image remove a",
        "volume remove a",
        "ingress enable --agent a",
        "task ls",
        "pool add a --resources cpus:1;mem:1g --max 1",
    ] {
        assert!(parse(line).is_ok(), "{line}");
    }
}

#[test]
fn a_component_names_its_client() {
    for (line, tip) in [
        ("functions list", "`allot function list`"),
        ("--master m pools ls", "`allot pool list`"),
        ("batch submit f", "`allot job add`"),
    ] {
        let mut error = parse(line).unwrap_err();
        let words = Vec::from_iter(line.split(' ').map(str::to_owned));
        super::suggest_client(&command(), &words, &mut error);
        assert!(error.to_string().contains(tip), "{error}");
    }
}

/// The words after each `allot` that starts a command in a page's code blocks.
fn documented_commands(page: &str) -> Vec<Vec<String>> {
    let blocks = page.split("```").skip(1).step_by(2);
    let blocks = blocks.filter(|it| {
        it.split_once('\n')
            .is_some_and(|(kind, _)| ["", "sh", "console"].contains(&kind))
    });
    let text = String::from_iter(blocks).replace("\\\n", " ");
    let lines = text.lines().filter_map(|line| {
        let line = line.split_once("$ ").map_or(line, |(_prompt, typed)| typed);
        shlex::split(
            line.trim_start()
                .trim_start_matches("sudo ")
                .strip_prefix("allot ")?,
        )
    });
    let is_argument = |word: &String| {
        !word
            .trim_start_matches('2')
            .starts_with(['|', '&', '>', '<', ';'])
            || word == "2"
    };
    lines
        .map(|words| words.into_iter().take_while(is_argument).collect())
        .collect()
}

/// Commands that need several machines, images or a cloud cannot run in `e2e/guides.rs`.
#[test]
fn the_manual_uses_only_commands_and_flags_that_exist() {
    use clap::error::ErrorKind;
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let pages = [docs.join("reference"), docs].map(|it| std::fs::read_dir(it).unwrap());
    let (mut root, mut n_commands, mut wrong) = (command(), 0, Vec::new());
    for page in pages.into_iter().flatten().map(|it| it.unwrap().path()) {
        for words in documented_commands(&std::fs::read_to_string(&page).unwrap_or_default()) {
            n_commands += 1;
            let parsed = root.try_get_matches_from_mut(["allot".to_owned()].iter().chain(&words));
            // Values may be placeholders.
            let accepted = [
                ErrorKind::ValueValidation,
                ErrorKind::DisplayHelp,
                ErrorKind::DisplayVersion,
            ];
            if let Some(error) = parsed.err().filter(|it| !accepted.contains(&it.kind())) {
                wrong.push(format!(
                    "{}: allot {}: {error}",
                    page.display(),
                    words.join(" ")
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(n_commands > 200, "{n_commands}");
}
