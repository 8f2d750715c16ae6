//! A batch script with everything that is known of it before its user's files are examined.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::process::Command;

use super::host::JobHost;
use super::sys;

pub(super) const FILE_NAME: &str = "slurm_script";
const EXDEV: i32 = 18;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ScriptPlan {
    pub(crate) script: OsString,
    pub(crate) arguments: Vec<OsString>,
    pub(crate) variables: BTreeMap<OsString, OsString>,
    pub(crate) directory: OsString,
    /// `None` if any directory with that path will do.
    pub(crate) expected: Option<ExpectedDirectory>,
    /// The paths of standard input, output and error.
    pub(crate) streams: [OsString; 3],
    pub(crate) appends: bool,
    pub(crate) umask: u32,
}

/// The queue's rule for recognising the submitter's directory, as a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExpectedDirectory {
    pub(crate) device: u64,
    pub(crate) inode: u64,
    /// The magic numbers of network file systems.
    pub(crate) network_types: Vec<u64>,
    /// The accepted combinations of the flags below.
    pub(crate) accepted: Vec<u64>,
}

impl ExpectedDirectory {
    pub(crate) const OTHER_DEVICE: u64 = 1;
    pub(crate) const OTHER_INODE: u64 = 2;
    pub(crate) const ON_NETWORK: u64 = 4;

    pub(crate) fn is_at(&self, path: &Path) -> bool {
        let (Ok(seen), Ok(kind)) = (path.metadata(), sys::file_system_type(path)) else {
            return false;
        };
        let flags = Self::OTHER_DEVICE * u64::from(seen.dev() != self.device)
            + Self::OTHER_INODE * u64::from(seen.ino() != self.inode)
            + Self::ON_NETWORK * u64::from(self.network_types.contains(&kind));
        seen.is_dir() && self.accepted.contains(&flags)
    }
}

/// The step of [`ScriptPlan::prepare`] that failed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PreparationStep {
    Directory,
    OtherDirectory,
    Input,
    Output,
    Error,
    Script,
}

/// Opens a file for output. Appending keeps the lines of jobs that share it.
pub(crate) fn open_output(path: impl AsRef<Path>, appends: bool) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .custom_flags(if appends { 0 } else { sys::O_TRUNC })
        .open(path)
}

impl ScriptPlan {
    /// Opens the files. Returns the command that `command_for` has made of the script's path, and
    /// its error file.
    pub(crate) fn prepare(
        mut self,
        host: &JobHost,
        command_for: impl FnOnce(OsString) -> Command,
    ) -> Result<(Command, File), (PreparationStep, io::Error)> {
        use PreparationStep::{Directory, Error, Input, OtherDirectory, Output, Script};
        let failed = |step| move |error| (step, error);
        let directory = Path::new(&self.directory);
        // Only a directory that can be entered has a visible `.`.
        directory.join(".").metadata().map_err(failed(Directory))?;
        if self.expected.is_some_and(|it| !it.is_at(directory)) {
            return Err((OtherDirectory, io::Error::from_raw_os_error(EXDEV)));
        }
        let [input, output, error] = self.streams;
        let input = File::open(input).map_err(failed(Input))?;
        let output = open_output(output, self.appends).map_err(failed(Output))?;
        let error = open_output(error, self.appends).map_err(failed(Error))?;
        let mut options = OpenOptions::new();
        let file = options
            .write(true)
            .create_new(true)
            .mode(0o700)
            .open(FILE_NAME);
        (file.and_then(|mut file| file.write_all(self.script.as_bytes())))
            .map_err(failed(Script))?;

        host.describe(&mut self.variables);
        let pwd = self.variables.get(OsStr::new("PWD")).map(Path::new);
        let leads_here = |pwd: &Path| pwd.canonicalize().is_ok_and(|it| it == directory);
        if !pwd.is_some_and(|pwd| pwd == directory || leads_here(pwd)) {
            self.variables.insert("PWD".into(), directory.into());
        }
        let mut command = command_for(host.sandbox.join(FILE_NAME).into());
        command.args(self.arguments).current_dir(directory);
        command.env_clear().envs(self.variables);
        command.stdin(input).stdout(output);
        command.stderr(error.try_clone().map_err(failed(Script))?);
        Ok((command, error))
    }

    /// Only the starter of the same build reads the result.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_texts(&mut out, [&self.script, &self.directory].into_iter());
        put_texts(&mut out, self.streams.iter());
        put_texts(&mut out, self.arguments.iter());
        put_texts(&mut out, self.variables.keys());
        put_texts(&mut out, self.variables.values());
        put_numbers(&mut out, &[self.appends.into(), self.umask.into()]);
        if let Some(expected) = &self.expected {
            put_numbers(&mut out, &[expected.device, expected.inode]);
            put_numbers(&mut out, &expected.network_types);
            put_numbers(&mut out, &expected.accepted);
        }
        out
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let rest = &mut bytes;
        let [script, directory] = take_texts(rest)?.try_into().ok()?;
        let (streams, arguments) = (take_texts(rest)?.try_into().ok()?, take_texts(rest)?);
        let variables = std::iter::zip(take_texts(rest)?, take_texts(rest)?).collect();
        let [appends, umask] = take_numbers(rest)?.try_into().ok()?;
        let expected = match take_numbers(rest).as_deref() {
            Some(&[device, inode]) => Some(ExpectedDirectory {
                device,
                inode,
                network_types: take_numbers(rest)?,
                accepted: take_numbers(rest)?,
            }),
            _ => None,
        };
        Some(Self {
            script,
            arguments,
            variables,
            directory,
            expected,
            streams,
            appends: appends != 0,
            umask: umask.try_into().ok()?,
        })
    }
}

/// Writes a count, and then the numbers.
fn put_numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    out.extend((numbers.len() as u64).to_ne_bytes());
    out.extend(numbers.iter().flat_map(|number| number.to_ne_bytes()));
}

/// Writes the lengths, and then the texts.
fn put_texts<'a>(out: &mut Vec<u8>, texts: impl Iterator<Item = &'a OsString> + Clone) {
    put_numbers(
        out,
        &Vec::from_iter(texts.clone().map(|it| it.len() as u64)),
    );
    texts.for_each(|text| out.extend(text.as_bytes()));
}

fn take_numbers(rest: &mut &[u8]) -> Option<Vec<u64>> {
    let mut next = || Some(u64::from_ne_bytes(rest.split_off(..8)?.try_into().ok()?));
    (0..next()?).map(|_| next()).collect()
}

fn take_texts(rest: &mut &[u8]) -> Option<Vec<OsString>> {
    let lengths = take_numbers(rest)?.into_iter();
    let take = |len: u64| Some(OsStr::from_bytes(rest.split_off(..len.try_into().ok()?)?).into());
    lengths.map(take).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bytes_reach_the_starter(
            texts: [Vec<u8>; 5],
            variables: BTreeMap<Vec<u8>, Vec<u8>>,
            expected: Option<(u64, u64, Vec<u64>, Vec<u64>)>,
            appends: bool,
            umask: u32,
        ) {
            let text = OsString::from_vec;
            let [script, directory, streams @ ..] = texts.map(text);
            let plan = ScriptPlan {
                script,
                arguments: variables.keys().step_by(3).cloned().map(text).collect(),
                variables: variables.into_iter().map(|it| (text(it.0), text(it.1))).collect(),
                directory,
                expected: expected.map(|(device, inode, network_types, accepted)| {
                    ExpectedDirectory { device, inode, network_types, accepted }
                }),
                streams,
                appends,
                umask,
            };
            prop_assert_eq!(ScriptPlan::decode(&plan.encode()), Some(plan));
        }
    }
}
