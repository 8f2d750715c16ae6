//! The variables and the working directory of a task in an image.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::ContainerSpec;
use crate::payload::Environment;

/// The start script of an image that `enroot import` has made. Its variables are in `/etc/environment`.
const ENROOT_SCRIPT: &str = "/etc/rc";
/// The variables that the agent adds to those of an image start with these.
const ADDED: [&str; 7] = [
    "ALLOT_",
    "APPTAINER_",
    "CUDA_VISIBLE_DEVICES",
    "HOSTNAME",
    "MESOS_",
    "NVIDIA_VISIBLE_DEVICES",
    "SINGULARITY_",
];

/// What an image specifies.
#[derive(Debug)]
pub(super) struct ImageDefaults {
    variables: Environment,
    directory: PathBuf,
    is_of_enroot: bool,
}

/// The directory that enroot's start script changes to.
fn enroot_directory(script: &str) -> Option<&str> {
    let directory = |line| str::strip_prefix(line, "cd \"")?.split_once("\" && unset OLDPWD");
    script.lines().find_map(directory).map(|(path, _)| path)
}

impl ImageDefaults {
    /// Those of the image in which this process has started.
    pub(super) fn own() -> Self {
        let mut variables = Environment::own();
        let mut directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
        let script = std::fs::read_to_string(ENROOT_SCRIPT).unwrap_or_default();
        let of_enroot = enroot_directory(&script);
        if let Some(path) = of_enroot {
            let lines = std::fs::read("/etc/environment").unwrap_or_default();
            (variables.0).extend(Environment::from_wire(lines.split(|it| *it == b'\n')).0);
            directory = path.into();
        }
        let is_added = |name: &[u8]| ADDED.iter().any(|it| name.starts_with(it.as_bytes()));
        (variables.0).retain(|name, _| !is_added(name.as_encoded_bytes()));
        Self {
            variables,
            directory,
            is_of_enroot: of_enroot.is_some(),
        }
    }

    /// The words that run a command in `directory` through the start script, if there is one.
    pub(super) fn enroot_entrypoint(&self, directory: &Path) -> Vec<OsString> {
        let words = [
            "/bin/sh",
            ENROOT_SCRIPT,
            "/bin/sh",
            "-c",
            "cd \"$0\" && exec \"$@\"",
        ];
        let words = words
            .map(OsString::from)
            .into_iter()
            .chain([directory.into()]);
        words.filter(|_| self.is_of_enroot).collect()
    }

    /// A task's variables. As under pyxis, the image's override them.
    pub(super) fn variables(&self, spec: &ContainerSpec, mut own: Environment) -> Environment {
        let is_directory = |name| own.get(name).is_some_and(|it| Path::new(it).is_dir());
        let (has_home, has_tmp) = (is_directory("HOME"), is_directory("TMPDIR"));
        let is_kept = |name: &str| {
            spec.kept_variables.iter().any(|kept| kept == name) || (name == "HOME" && has_home)
        };
        // The image may lack the locale.
        own.0.retain(|name, _| {
            (name != "LANG" && name != "LC_ALL") || name.to_str().is_some_and(is_kept)
        });
        for (name, value) in &self.variables.0 {
            if !name.to_str().is_some_and(is_kept) || !own.0.contains_key(name) {
                own.0.insert(name.clone(), value.clone());
            }
        }
        if !has_tmp {
            own.set_or_remove("TMPDIR", None::<&str>);
        }
        if own.get("PMIX_RANK").is_some() {
            // PMIx's other stores are files in the host's temporary directory.
            own.set("PMIX_MCA_gds", "hash");
        }
        own
    }

    /// The directory of a task that would start in `submitted` without a container.
    pub(super) fn directory(&self, spec: &ContainerSpec, submitted: &str) -> PathBuf {
        match &spec.directory {
            Some(directory) => self.directory.join(directory),
            None if self.directory.parent().is_none() && Path::new(submitted).is_dir() => {
                submitted.into()
            }
            None => self.directory.clone(),
        }
    }
}
