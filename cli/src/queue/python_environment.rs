//! Finds the files that define a project's Python environment, and names it by their contents.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use allotment_projects::cache::ENVIRONMENT_VARIABLE;
use allotment_projects::digest::Digest;
use allotment_projects::snapshot::Snapshot;
use allotment_types::text;

use crate::exit::usage;

/// The files that describe an environment, in the order in which they are preferred.
pub(crate) const DEFAULT_FILES: [&str; 2] = ["uv.lock", "requirements.txt"];
/// The other files that uv reads in their directory.
const SETTINGS_FILES: [&str; 3] = ["pyproject.toml", "uv.toml", ".python-version"];
const INCLUDING_OPTIONS: [&str; 4] = ["--requirement", "--constraint", "-r", "-c"];
const PATH_OPTIONS: [&str; 4] = ["--editable", "--find-links", "-e", "-f"];

#[derive(Debug)]
pub(crate) struct PythonEnvironment {
    file: PathBuf,
    /// That file, those that it includes, and the packages that it names by their paths.
    inputs: BTreeSet<PathBuf>,
}

/// Resolves `..` without following links, as a project's list of files does.
fn resolve(directory: &Path, path: impl AsRef<Path>) -> PathBuf {
    let mut resolved = PathBuf::new();
    for name in directory.join(path).components() {
        match name {
            Component::ParentDir => drop(resolved.pop()),
            name => resolved.push(name),
        }
    }
    resolved
}

fn value_of<'a>(line: &'a str, options: &[&str]) -> Option<&'a str> {
    let rest = options.iter().find_map(|it| line.strip_prefix(it))?;
    Some(rest.trim_matches([' ', '\t', '=', '"', '\'']))
}

/// The path of a local package in a line of `uv.lock` or of a requirements file. The locked project
/// itself is not installed.
fn local_package(line: &str) -> Option<&str> {
    if line.starts_with("source = {") {
        return line.split('"').nth(1).filter(|it| *it != ".");
    }
    let target = line.rsplit('@').next()?.trim().trim_start_matches("file:");
    let is_path = target.starts_with('.')
        || ["/", ".whl", ".tar.gz", ".zip"]
            .iter()
            .any(|it| target.contains(it));
    let path = value_of(line, &PATH_OPTIONS).or_else(|| is_path.then_some(target))?;
    path.split(['[', ';', '\\'])
        .next()
        .map(str::trim)
        .filter(|it| !it.is_empty())
}

impl PythonEnvironment {
    /// Reads `file`, which is relative to the absolute path `current`.
    pub(crate) fn read(current: &Path, file: &Path) -> anyhow::Result<Self> {
        let file = resolve(current, file);
        let directory = resolve(&file, "..");
        let mut inputs = BTreeSet::from(SETTINGS_FILES.map(|it| directory.join(it)));
        let (mut unread, mut read) = (vec![file.clone()], BTreeSet::new());
        while let Some(path) = unread.pop() {
            let unusable = |cause: &dyn std::fmt::Display| {
                usage(format!(
                    "cannot read the Python environment's file {}: {cause}",
                    path.display()
                ))
            };
            if !read.insert(path.clone()) {
                continue;
            }
            let bytes = std::fs::read(&path).map_err(|error| unusable(&error))?;
            let lines =
                text::decode_with_comments(&bytes, "#").map_err(|error| unusable(&error))?;
            let beside = resolve(&path, "..");
            for line in lines
                .lines()
                .filter_map(|it| it.split(" #").next())
                .map(str::trim)
            {
                let included = value_of(line, &INCLUDING_OPTIONS).filter(|it| !it.contains("://"));
                unread.extend(included.map(|it| resolve(&beside, it)));
                // Packages are relative to uv's directory, but `--find-links` to its own file.
                let package = local_package(line).into_iter();
                inputs
                    .extend(package.flat_map(|it| [resolve(&directory, it), resolve(&beside, it)]));
            }
        }
        inputs.retain(|it| it.exists());
        inputs.extend(read);
        Ok(Self { file, inputs })
    }

    /// The inputs below a directory, which are sent even if they are ignored.
    pub(crate) fn inputs_in<'a>(
        &'a self,
        directory: &'a Path,
    ) -> impl Iterator<Item = PathBuf> + 'a {
        let below = self
            .inputs
            .iter()
            .filter_map(move |it| it.strip_prefix(directory).ok());
        below
            .filter(|it| !it.as_os_str().is_empty())
            .map(Path::to_owned)
    }

    /// The variable that gives a task this environment. uv chooses an empty `version` itself.
    pub(crate) fn variable(
        &self,
        project: &Snapshot,
        version: &str,
        image: Option<&str>,
    ) -> anyhow::Result<(String, String)> {
        let name = self
            .file
            .strip_prefix(&project.root)
            .ok()
            .filter(|it| project.manifest.has_contents_of(it));
        let name = name.and_then(Path::to_str).filter(|it| !it.contains('\n')).ok_or_else(|| {
            usage(format!(
                "{} is not a file of the project {}; move it there, or choose a project that has it",
                self.file.display(),
                project.root.display()
            ))
        })?;
        let mut described = format!("{version} {image:?} {name:?}");
        for (relative, _) in project.manifest.files() {
            let path = project.root.join(relative);
            if path.ancestors().any(|it| self.inputs.contains(it)) && path.is_file() {
                described += &format!("{relative:?} {}", Digest::of(&std::fs::read(path)?));
            }
        }
        let key = Digest::of(described.as_bytes());
        Ok((
            ENVIRONMENT_VARIABLE.to_owned(),
            format!("{key:.24}\n{version}\n{name}"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use allotment_projects::selection::Selection;

    use super::*;

    #[test]
    fn only_the_files_that_uv_reads_change_the_environment() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let write = |name: &str, text: &str| {
            std::fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
            std::fs::write(root.join(name), text).unwrap();
        };
        write(
            "requirements.txt",
            "\u{feff}-r more/base.txt # why\r\ntrain\r\n-e ./lib[fast]\r\nb @ file:b.whl",
        );
        write(
            "more/base.txt",
            "-r../requirements.txt\n--constraint=pins.txt\n-f wheels",
        );
        write("more/pins.txt", "");
        write(
            "uv.lock",
            "source = { editable = \".\" }\nsource = { directory = \"lib\" }",
        );
        let variables = || {
            let snapshot =
                Snapshot::take(Selection::all(root, &BTreeSet::new()).unwrap(), None).unwrap();
            let environments =
                DEFAULT_FILES.map(|it| PythonEnvironment::read(root, it.as_ref()).unwrap());
            environments.map(|it| it.variable(&snapshot, "3.12", None).unwrap())
        };
        for (name, is_changed) in [
            ("train/model.py", [false, false]),
            ("more/pins.txt", [false, true]),
            ("more/wheels/a.whl", [false, true]),
            ("b.whl", [false, true]),
            ("lib/x.py", [true, true]),
            (".python-version", [true, true]),
        ] {
            let before = variables();
            write(name, "x");
            assert_eq!(
                [0, 1].map(|at| before[at] != variables()[at]),
                is_changed,
                "{name}"
            );
        }
    }
}
