//! A command with its script and variables, which may be any bytes.
//!
//! It travels in a task's variables, because only a job's owner can read those.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use allotment_batch::internal::core::submit_machine::SubmitMachine;
use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;

use crate::SlurmError;

/// The prefix of the variables with a job's payload.
pub(crate) const JOB_DATA: &str = "ALLOT_JOB_DATA_";
/// The prefix of the variables with the payload of an `srun` from outside the job.
pub(crate) const STEP_DATA: &str = "ALLOT_STEP_DATA_";
/// A job's and a step's payload must together stay below Linux's limit of 2 MiB, also in Base64.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 1 << 20;
const UMASK_VARIABLE: &str = "SLURM_UMASK";
/// Below Linux's limit for one variable.
const PART_BYTES: usize = 90_000;

/// Gives the value of a variable.
pub(crate) type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// A process's variables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Environment(pub(crate) BTreeMap<OsString, OsString>);

impl Environment {
    pub(crate) fn own() -> Self {
        Self(std::env::vars_os().collect())
    }

    /// Those of `srun`, which include its umask as Slurm's do.
    pub(crate) fn of_srun() -> Self {
        let mut own = Self::own();
        own.set(UMASK_VARIABLE, format!("{:04o}", own_umask()));
        own
    }

    /// The umask of the `srun` that these variables come from, or else this process's.
    pub(crate) fn umask(&self) -> u32 {
        let text = self.text(UMASK_VARIABLE);
        (text.and_then(|it| u32::from_str_radix(&it, 8).ok())).unwrap_or_else(own_umask)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&OsStr> {
        self.0.get(OsStr::new(name)).map(OsString::as_os_str)
    }

    pub(crate) fn text(&self, name: &str) -> Option<String> {
        self.get(name)?.to_str().map(str::to_owned)
    }

    pub(crate) fn set(&mut self, name: &str, value: impl ToString) {
        self.0.insert(name.into(), value.to_string().into());
    }

    /// Sets a variable, or removes one that was inherited from another job.
    pub(crate) fn set_or_remove(&mut self, name: &str, value: Option<impl ToString>) {
        match value {
            Some(value) => self.set(name, value),
            None => drop(self.0.remove(OsStr::new(name))),
        }
    }

    /// The variables that `--export` selects, and whether those are all.
    pub(crate) fn export(mut self, list: &str) -> (Self, bool) {
        let items = split_outside_quotes(list);
        let has = |word: &str| items.iter().any(|it| it.eq_ignore_ascii_case(word));
        let is_all = has("ALL");
        let is_ours = |name: &[u8]| name.starts_with(b"SLURM_") || name.starts_with(b"ALLOT_");
        let is_named = |name: &OsStr| items.iter().any(|item| name == item.as_str());
        self.0
            .retain(|name, _| is_all || is_ours(name.as_bytes()) || is_named(name));
        for (name, value) in items.iter().filter_map(|item| item.split_once('=')) {
            self.set(name, value);
        }
        (self, is_all)
    }

    pub(crate) fn to_wire(&self) -> Vec<Vec<u8>> {
        let pairs = self.0.iter();
        pairs
            .map(|(name, value)| [name.as_bytes(), value.as_bytes()].join(&b'='))
            .collect()
    }

    pub(crate) fn from_wire<T: AsRef<[u8]>>(pairs: impl IntoIterator<Item = T>) -> Self {
        let pairs = pairs.into_iter().filter_map(|pair| {
            let mut parts = pair.as_ref().splitn(2, |byte| *byte == b'=');
            let mut next = || Some(OsStr::from_bytes(parts.next()?).to_owned());
            Some((next()?, next()?))
        });
        Self(pairs.collect())
    }
}

/// Sets this process's umask, and returns the previous one.
pub(crate) fn replace_umask(mask: u32) -> u32 {
    use nix::sys::stat::{Mode, umask};
    umask(Mode::from_bits_truncate(mask)).bits()
}

pub(crate) fn own_umask() -> u32 {
    let mask = replace_umask(0);
    replace_umask(mask);
    mask
}

/// Splits at commas. As in Slurm, quotes protect a comma and stay in the value.
fn split_outside_quotes(list: &str) -> Vec<String> {
    let mut quote = None;
    let items = list.split(|c: char| {
        if matches!(c, '"' | '\'') && quote.is_none_or(|open| open == c) {
            quote = quote.xor(Some(c));
        }
        c == ',' && quote.is_none()
    });
    items.map(str::to_owned).collect()
}

/// What to run.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Payload {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) script: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "2")]
    arguments: Vec<Vec<u8>>,
    /// `NAME=value`.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub(crate) variables: Vec<Vec<u8>>,
    #[prost(uint32, tag = "4")]
    pub(crate) umask: u32,
    /// The variables of a login shell come first.
    #[prost(bool, tag = "5")]
    pub(crate) logs_in: bool,
    /// The identity of the working directory, unless any directory with its path will do.
    #[prost(message, optional, tag = "6")]
    pub(crate) origin: Option<SubmitMachine>,
    /// The certificate and key of a job with several nodes, in PEM.
    #[prost(string, optional, tag = "7")]
    pub(crate) key: Option<String>,
    /// The working directory of a step.
    #[prost(string, tag = "8")]
    pub(crate) directory: String,
    /// The [resource limits](crate::ulimits) of its programs.
    #[prost(string, tag = "9")]
    pub(crate) limits: String,
}

impl Payload {
    pub(crate) fn new(arguments: &[OsString], variables: &Environment) -> Self {
        Self {
            arguments: arguments.iter().map(|it| it.as_bytes().to_vec()).collect(),
            variables: variables.to_wire(),
            ..Self::default()
        }
    }

    pub(crate) fn arguments(&self) -> Vec<OsString> {
        self.arguments
            .iter()
            .cloned()
            .map(OsString::from_vec)
            .collect()
    }

    pub(crate) fn to_variables(&self, prefix: &str) -> Result<Vec<(String, String)>, SlurmError> {
        let bytes = self.encode_to_vec();
        if bytes.len() > PAYLOAD_BYTES_MAX {
            return Err(SlurmError::Rejected(format!(
                "the script, its arguments and the variables have {} bytes, and the limit is \
                 {PAYLOAD_BYTES_MAX}; move data into files, or use --export",
                bytes.len()
            )));
        }
        let parts = bytes.chunks(PART_BYTES).enumerate();
        let parts = parts.map(|(n, part)| (format!("{prefix}{n}"), BASE64_STANDARD.encode(part)));
        Ok(parts.collect())
    }

    pub(crate) fn from_variables(prefix: &str, variables: Lookup<'_>) -> anyhow::Result<Self> {
        let mut bytes = Vec::new();
        for part in (0..).map_while(|n| variables(&format!("{prefix}{n}"))) {
            BASE64_STANDARD.decode_vec(part, &mut bytes)?;
        }
        Self::decode(&*bytes).context("the job's script and variables cannot be decoded")
    }
}
