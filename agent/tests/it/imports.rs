//! The allowed imports between the containerizer's directories, and from the core.
//!
//! The agent, the launcher and a container's init are three programs in one binary. An import cycle
//! among them would hide which of them runs a line.

use std::fs;
use std::path::Path;

/// Each directory with those that it may import.
const ALLOWED: [(&str, &[&str]); 6] = [
    ("supervisor", &["protocol", "sys"]),
    ("launcher", &["init", "isolators", "protocol", "sys"]),
    ("init", &["isolators", "protocol", "sys"]),
    ("protocol", &["sys"]),
    ("isolators", &["protocol", "sys"]),
    ("sys", &[]),
];

#[test]
fn containerizer_directories_have_no_import_cycle() {
    let containerizer = Path::new(env!("CARGO_MANIFEST_DIR")).join("containerizer/src");
    for (directory, allowed) in ALLOWED {
        let mut n_files = 0;
        let mut open = vec![(containerizer.join(directory), 0)];
        while let Some((path, depth)) = open.pop() {
            if path.is_dir() {
                let entries = fs::read_dir(&path).unwrap();
                open.extend(entries.map(|entry| (entry.unwrap().path(), depth + 1)));
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            // Paths begin at the containerizer, which is one level closer to a `mod.rs`.
            let above = "super::".repeat(depth + usize::from(!path.ends_with("mod.rs")));
            let code = text.lines().filter(|line| !line.trim().starts_with("//"));
            for line in code {
                for prefix in [above.as_str(), "crate::"] {
                    let used = line.split(prefix).skip(1).filter_map(first_name);
                    for used in used.filter(|used| *used != directory) {
                        assert_ne!(used, "", "name one folder a line: {line}");
                        let is_directory = ALLOWED.iter().any(|(directory, _)| *directory == used);
                        assert!(
                            !is_directory || allowed.contains(&used),
                            "{directory} may not use {used}: {}: {line}",
                            path.display()
                        );
                    }
                }
            }
            n_files += 1;
        }
        assert_ne!(n_files, 0, "{directory}");
    }
}

/// The first segment of a path. Each `use` line names one directory.
fn first_name(path: &str) -> Option<&str> {
    path.split(|c: char| !c.is_alphanumeric() && c != '_')
        .next()
}

#[test]
fn the_core_imports_only_plain_data_from_the_containerizer() {
    let mut open = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src/core")];
    while let Some(path) = open.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).unwrap();
            open.extend(entries.map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        for used in text.split("allotment_containerizer::").skip(1) {
            assert_eq!(first_name(used), Some("spec"), "{}", path.display());
        }
    }
}
