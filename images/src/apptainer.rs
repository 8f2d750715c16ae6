//! Apptainer's conventions for a program in a SIF file or an unpacked directory.

use std::collections::BTreeMap;

/// The shells that can load an image's variables. Many `%environment` sections need Bash.
pub const SHELLS: [&str; 2] = ["/bin/bash", "/bin/sh"];

/// The directory of the scripts that set an image's variables.
pub const ENVIRONMENT: &str = "/.singularity.d/env";

/// Whether the name of an image is a path: absolute, or `./` and a path in the task's sandbox.
pub fn is_path(image: &str) -> bool {
    image.starts_with('/') || image.starts_with("./")
}

/// The last component of an image's path.
pub fn name(path: &str) -> &str {
    path.trim_end_matches('/')
        .rsplit('/')
        .next()
        .unwrap_or(path)
}

/// The variables by which programs recognise the container of the image at `path`.
pub fn variables(path: &str) -> BTreeMap<String, String> {
    let pairs = ["APPTAINER", "SINGULARITY"].into_iter().flat_map(|prefix| {
        [
            (format!("{prefix}_CONTAINER"), path.to_owned()),
            (format!("{prefix}_NAME"), name(path).to_owned()),
        ]
    });
    pairs.collect()
}

/// The command that runs `program` after `shell` has loaded the image's variables.
///
/// The task's own variables, which are `set`, override the image's.
pub fn command(
    shell: &str,
    set: &[(String, String)],
    program: &str,
    arguments: &[String],
) -> Vec<String> {
    let defaults = ["PATH", "HOME"].into_iter();
    let defaults = defaults.filter(|default| set.iter().all(|(name, _)| name != default));
    let unset: String = defaults.map(|name| format!("unset {name}; ")).collect();
    // In a function, the scripts do not see the program's arguments.
    let script = format!(
        "_task=$({unset}export -p); \
         _load() {{ for _file in {ENVIRONMENT}/*.sh; do [ -f \"$_file\" ] && . \"$_file\"; done; }}; \
         _load; eval \"$_task\"; exec \"$@\""
    );
    let start = [shell, "-c", &script, shell, program].map(str::to_owned);
    [&start, arguments].concat()
}

/// An image's `passwd` or `group` with `entry` in place of the entries with its name or number.
pub fn with_entry(file: &str, entry: &str) -> String {
    let key = |line: &str, field| line.split(':').nth(field).map(str::to_owned);
    let differs = |line: &&str| [0, 2].into_iter().all(|at| key(line, at) != key(entry, at));
    let lines = file.lines().filter(differs).chain([entry]);
    lines.flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_users_entry_replaces_those_with_its_name_or_number() {
        let file = "root:x:0:\nann:x:5:\nubuntu:x:1000:";
        assert_eq!(with_entry(file, "ann:x:1000:"), "root:x:0:\nann:x:1000:\n");
    }
}
