//! Checks that the functions, files and directories named in `ARCHITECTURE.md` and under `docs/`
//! exist, so that a move or rename reports the line to update.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn page(name: &str) -> String {
    std::fs::read_to_string(root().join(name)).unwrap()
}

/// The text between backticks.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The tables whose last column is a file: the functions of each row, and where they should be.
fn steps(page: &str) -> Vec<(Vec<&str>, &str)> {
    let rows = page.lines().filter_map(|line| {
        let cells: Vec<&str> = line
            .strip_prefix('|')?
            .strip_suffix('|')?
            .split('|')
            .collect();
        let [_, functions, file] = cells[..] else {
            return None;
        };
        let file = quoted(file).next().filter(|file| file.ends_with(".rs"))?;
        Some((quoted(functions).collect(), file))
    });
    rows.collect()
}

fn defines(source: &str, function: &str) -> bool {
    let start = format!("fn {function}");
    let mut rests = source.split(&start).skip(1);
    rests.any(|rest| rest.starts_with(['(', '<']))
}

#[test]
fn every_step_of_a_walk_is_where_the_map_says() {
    let map = page("ARCHITECTURE.md");
    let steps = steps(&map);
    assert!(steps.len() > 40, "the walks are gone: {steps:?}");
    let mut wrong = Vec::new();
    for (functions, file) in steps {
        let source = std::fs::read_to_string(root().join(file)).unwrap_or_default();
        assert!(!functions.is_empty(), "a step in {file} names no function");
        let missing = functions.into_iter().filter(|name| !defines(&source, name));
        wrong.extend(missing.map(|name| format!("{name} is not in {file}")));
    }
    assert!(
        wrong.is_empty(),
        "mend ARCHITECTURE.md:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn every_directory_is_on_the_map() {
    let map = page("ARCHITECTURE.md");
    let headings = map.lines().filter(|line| line.starts_with("### `"));
    let named: BTreeSet<&str> = headings
        .flat_map(quoted)
        .map(|directory| directory.trim_end_matches('/'))
        .collect();
    let manifest = page("Cargo.toml");
    let (members, _) = manifest.split_once("default-members").unwrap();
    let members = members
        .split('"')
        .skip(1)
        .step_by(2)
        .filter(|member| *member != "3");
    let unnamed: Vec<&str> = members
        .filter(|member| !named.contains(member) && !member.starts_with("examples/"))
        .collect();
    assert_eq!(
        unnamed, [""; 0],
        "crates without a section in ARCHITECTURE.md"
    );
}

/// The pages that name files of this repository.
fn pages() -> Vec<String> {
    let mut pages = vec!["README.md".to_owned(), "ARCHITECTURE.md".to_owned()];
    for directory in ["docs", "docs/design", "docs/reference"] {
        for entry in std::fs::read_dir(root().join(directory)).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            // Generated pages name the reader's files.
            let text = std::fs::read_to_string(root().join(directory).join(&name));
            if name.ends_with(".md") && !text.unwrap().contains("<!-- Generated") {
                pages.push(format!("{directory}/{name}"));
            }
        }
    }
    pages
}

#[test]
fn every_path_named_in_the_docs_exists() {
    let mut wrong = Vec::new();
    for name in pages() {
        let text = page(&name);
        // Skip fenced code blocks, whose paths belong to the reader's machine.
        let prose = text.split("```").step_by(2);
        for path in prose.flat_map(quoted) {
            let Some((first, _)) = path.split_once('/') else {
                continue;
            };
            // Build outputs exist only after a build.
            let is_ours = !["", "target"].contains(&first)
                && root().join(first).is_dir()
                && !path.contains([' ', '*', '{', '<', '$']);
            if is_ours && !root().join(path).exists() {
                wrong.push(format!("{name}: {path}"));
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "these are not there:\n{}",
        wrong.join("\n")
    );
}

/// The anchors that GitHub gives a page's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let lines = text.split("```").step_by(2).flat_map(str::lines);
    let headings = lines.filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let words = heading
            .trim_start_matches('#')
            .trim()
            .to_lowercase()
            .replace(' ', "-");
        words.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
    };
    headings.map(anchor).collect()
}

#[test]
fn every_link_in_the_docs_has_its_target() {
    let mut wrong = Vec::new();
    for name in pages()
        .into_iter()
        .chain(["CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"].map(str::to_owned))
    {
        let (text, path) = (page(&name), root().join(&name));
        let prose = text.split("```").step_by(2);
        let links = prose
            .flat_map(|it| it.split("](").skip(1))
            .filter_map(|it| Some(it.split_once(')')?.0));
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() {
                path.clone()
            } else {
                path.parent().unwrap().join(file)
            };
            let has_anchor =
                || anchors(&std::fs::read_to_string(&target).unwrap()).contains(anchor);
            if !target.exists() || !(anchor.is_empty() || has_anchor()) {
                wrong.push(format!("{name}: {link}"));
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "these lead nowhere:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn every_design_page_has_the_same_parts() {
    let parts = [
        "## Example",
        "## Where in the code",
        "## How it works",
        "## When things fail",
        "## Limits",
    ];
    for name in pages().iter().filter(|name| name.contains("/design/")) {
        let text = page(name);
        let found: Vec<&str> = text
            .lines()
            .filter(|line| line.starts_with("## "))
            .collect();
        assert_eq!(found, parts, "{name}");
    }
}

#[test]
fn a_function_is_found_by_its_whole_name() {
    let source = "pub(super) fn launch_group(&self) {}\nfn read<T>(x: T) {}";
    assert!(defines(source, "launch_group") && defines(source, "read"));
    assert!(!defines(source, "launch"));
}

/// Whether code outside comments names `MasterCore`, or imports it through a glob.
fn sees_core(source: &str, depth: usize) -> bool {
    let glob = format!("use {}*", "super::".repeat(depth));
    source.lines().any(|line| {
        let code = line.split("//").next().unwrap_or_default();
        let mut words = code.split(|c: char| !c.is_alphanumeric() && c != '_');
        words.any(|word| word == "MasterCore")
            || code.starts_with(&glob)
            || code.contains("core::*")
    })
}

#[test]
fn the_masters_components_have_unit_tests_and_never_see_core() {
    for component in ["accounting", "demand", "network", "offers", "store"] {
        let mut directories = vec![(root().join("master/src/core").join(component), 1)];
        let mut has_tests = false;
        while let Some((directory, depth)) = directories.pop() {
            for entry in std::fs::read_dir(directory).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    directories.push((path, depth + 1));
                    continue;
                }
                let source = std::fs::read_to_string(&path).unwrap();
                assert!(
                    !sees_core(&source, depth + usize::from(!path.ends_with("mod.rs"))),
                    "{} uses `MasterCore`; move that code to master/src/core/routing/",
                    path.display()
                );
                has_tests |= source.contains("#[test]");
            }
        }
        assert!(has_tests, "the component {component} has no unit tests");
    }
}

#[test]
fn core_is_found_in_code_but_not_in_comments() {
    for code in [
        "impl MasterCore {",
        "use super::{MasterCore, Out};",
        "use super::super::*;",
    ] {
        assert!(sees_core(code, 2), "{code}");
    }
    for code in [
        "/// See `MasterCore`.",
        "struct MasterCoreHours;",
        "use super::*;",
    ] {
        assert!(!sees_core(code, 2), "{code}");
    }
}

/// The modules of `cli/src` that are not commands. Any module may import them.
const SHARED_MODULES: [&str; 25] = [
    "aliases",
    "work",
    "workload",
    "amount",
    "cli",
    "components",
    "context",
    "conventions",
    "credentials",
    "exit",
    "explanations",
    "files",
    "help",
    "inventory",
    "logging",
    "output",
    "parts",
    "queue",
    "repetition",
    "reference",
    "routes",
    "signals",
    "task_io",
    "values",
    "view",
];

/// The files that dispatch to commands. `allot master` is both a component and a group of commands.
const DISPATCHERS: [&str; 4] = ["lib.rs", "ps.rs", "cli.rs", "components/master.rs"];

fn source_files(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let expand = |path: PathBuf| {
        if path.is_dir() {
            source_files(&path)
        } else {
            vec![path]
        }
    };
    paths
        .flat_map(expand)
        .filter(|path| path.extension().is_some_and(|it| it == "rs"))
        .collect()
}

/// The functions, outside of tests, that write a file and rename it, or that make a temporary file
/// that could be renamed.
fn file_replacers(source: &str) -> Vec<&str> {
    const WRITES: [&str; 5] = [
        "fs::write(",
        "File::create",
        ".write_all(",
        ".sync_all(",
        ".sync_data(",
    ];
    const RENAMES: [&str; 4] = ["fs::rename(", "renameat(", "renameat_with(", "hard_link("];
    const TEMPORARIES: [&str; 3] = ["NamedTempFile::", ".tempfile_in(", ".persist_noclobber("];
    let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let functions = product.split("fn ").skip(1).filter(|body| {
        let has = |calls: &[&str]| calls.iter().any(|call| body.contains(call));
        has(&TEMPORARIES) || (has(&WRITES) && has(&RENAMES))
    });
    let names = functions.filter_map(|body| body.split(['(', '<']).next());
    names.collect()
}

#[test]
fn a_hand_written_replacement_is_found_but_a_move_is_not() {
    let source = "fn save() { fs::write(a, b); fs::rename(a, c) }
        fn rotate() { fs::rename(a, c) }
        fn store<T>() { NamedTempFile::new_in(d) }";
    assert_eq!(file_replacers(source), ["save", "store"]);
}

#[test]
fn only_one_module_replaces_files() {
    // These move a directory, a link or an old file, commit a journal of several files, or deliver
    // a user's results.
    let exceptions = [
        "agent/containerizer/src/supervisor/group_volumes/projection.rs: replace",
        "agent/containerizer/src/supervisor/sandbox/volumes.rs: delete_files",
        "agent/containerizer/src/supervisor/volume_adoption.rs: exchange_for_link",
        "agent/containerizer/src/supervisor/volume_owner.rs: copy_record",
        "agent/ingress/src/access_log.rs: write",
        "framework-sdk/src/runtime/replication/writer.rs: make_durable",
        "frameworks/batch/src/edge/output_files.rs: commit",
    ];
    let (root, mut found) = (root(), Vec::new());
    let manifest = page("Cargo.toml");
    let (_, members) = manifest.split_once("members = [").unwrap();
    let (members, _) = members.split_once(']').unwrap();
    for member in members.split('"').skip(1).step_by(2) {
        if ["types/files", "benches"].contains(&member) {
            continue;
        }
        for file in source_files(&root.join(member).join("src")) {
            let name = file.strip_prefix(&root).unwrap().to_str().unwrap();
            if !name.contains("tests") {
                let source = page(name);
                let functions = file_replacers(&source).into_iter();
                found.extend(functions.map(|function| format!("{name}: {function}")));
            }
        }
    }
    found.sort();
    assert_eq!(
        found, exceptions,
        "use `replace` or `Draft` of `allotment_files::internal`"
    );
}

/// The first segment of every path that starts with `crate::`, outside comments.
fn imported_modules(source: &str) -> BTreeSet<String> {
    let code: String = source
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect();
    let first_word = |text: &str| -> String {
        let characters = text.trim_start().chars();
        characters
            .take_while(|c| c.is_alphanumeric() || *c == '_')
            .collect()
    };
    let mut modules = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        modules.insert(first_word(path));
        let mut depth = 0;
        for (at, c) in path.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            if depth == 0 {
                break;
            }
            if depth == 1 && matches!(c, '{' | ',') {
                modules.insert(first_word(&path[at + 1..]));
            }
        }
    }
    modules.remove("");
    modules
}

#[test]
fn imports_are_found_in_paths_and_in_groups() {
    let source = "use crate::{a::{x, y}, b};\n// crate::z\nfn f() { crate::c::g(1, n) }";
    assert_eq!(Vec::from_iter(imported_modules(source)), ["a", "b", "c"]);
}

#[test]
fn commands_do_not_import_commands() {
    let src = root().join("cli/src");
    let is_command = |module: &str| {
        let exists = src.join(module).is_dir() || src.join(format!("{module}.rs")).exists();
        exists && !SHARED_MODULES.contains(&module)
    };
    let mut wrong = Vec::new();
    for file in source_files(&src) {
        let name = file.strip_prefix(&src).unwrap().to_str().unwrap();
        if DISPATCHERS.contains(&name) {
            continue;
        }
        let own = name.split(['/', '.']).next().unwrap();
        let imported = imported_modules(&std::fs::read_to_string(&file).unwrap());
        let commands = imported
            .iter()
            .filter(|module| *module != own && is_command(module));
        wrong.extend(commands.map(|module| format!("{name} imports {module}")));
    }
    assert!(
        wrong.is_empty(),
        "move the shared code out of the command:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn only_the_list_of_parts_tests_for_their_features() {
    let src = root().join("cli/src");
    let mut files = source_files(&src);
    files.retain(|file| {
        let source = std::fs::read_to_string(file).unwrap();
        (source.replace("feature = \"default\"", "")).contains("(feature = ")
    });
    assert_eq!(files, [src.join("parts/mod.rs")]);
}
