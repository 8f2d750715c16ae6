//! The environment file of the systemd units. A repeated setup keeps the operator's changes.

use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};

use allotment_files::internal::{Draft, FileMode};
use anyhow::Context as _;

use crate::components::shipped::SHIPPED;
use crate::context::base_url;

const HEADER: &str =
    "# Read by Allotment's systemd units. Run `systemctl restart allot.target` to apply changes.";
const MASTERS: &str = "ALLOT_MASTER";
const MASTER_FLAGS: &str = "ALLOT_MASTER_FLAGS";
const MASTER_PORT: &str = "5050";

/// Comments and assignments. An assignment may span lines.
#[derive(Debug)]
pub(super) struct EnvironmentFile(Vec<String>);

/// Where an assignment's value starts, after its opening quote.
fn value_start(entry: &str) -> Option<usize> {
    let value = entry.split_once('=')?.1.trim_start_matches(' ');
    Some(entry.len() - value.strip_prefix(['"', '\'']).unwrap_or(value).len())
}

fn continues(entry: &str) -> bool {
    let is_unclosed = value_start(entry).is_some_and(|at| {
        let (head, rest) = entry.split_at(at);
        ['"', '\'']
            .into_iter()
            .any(|it| head.ends_with(it) && !rest.replace("\\\"", "").contains(it))
    });
    !entry.trim_start().starts_with(['#', ';']) && (is_unclosed || entry.ends_with('\\'))
}

fn is_separator(c: char) -> bool {
    c.is_whitespace() || "\"'=,\\".contains(c)
}

impl EnvironmentFile {
    pub(super) fn read(path: &str) -> anyhow::Result<Self> {
        match std::fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::parse(HEADER)),
            text => Ok(Self::parse(
                &text.with_context(|| format!("cannot read {path}"))?,
            )),
        }
    }

    fn parse(text: &str) -> Self {
        let mut entries: Vec<String> = Vec::new();
        for line in text.lines() {
            match entries.last_mut().filter(|entry| continues(entry)) {
                Some(entry) => entry.extend(["\n", line]),
                None => entries.push(line.to_owned()),
            }
        }
        Self(entries)
    }

    /// Replaces the file atomically, and keeps its owner and mode: it may hold a provider's keys.
    pub(super) fn write(&self, path: &str) -> anyhow::Result<()> {
        let replace = || -> std::io::Result<()> {
            let Ok(file) = std::fs::canonicalize(path) else {
                return std::fs::write(path, self.text());
            };
            let old = std::fs::metadata(&file)?;
            let mut draft = Draft::create(&file, FileMode::Private)?;
            draft.write_all(self.text().as_bytes())?;
            fchown(draft.file(), Some(old.uid()), Some(old.gid()))?;
            draft.file().set_permissions(old.permissions())?;
            draft.commit().map(drop)
        };
        replace().with_context(|| format!("cannot write {path}"))
    }

    fn text(&self) -> String {
        self.0.join("\n") + "\n"
    }

    /// The index of the variable's last assignment, which is the effective one.
    fn position(&self, variable: &str) -> Option<usize> {
        (self.0.iter()).rposition(|it| {
            it.split_once('=')
                .is_some_and(|(name, _)| name.trim() == variable)
        })
    }

    fn words(&self, variable: &str) -> impl Iterator<Item = &str> {
        let entry = self.position(variable).map_or("", |at| &self.0[at]);
        entry
            .split(is_separator)
            .filter(|it| !it.is_empty())
            .skip(1)
    }

    fn value_of(&self, variable: &str, flag: &str) -> Option<&str> {
        self.words(variable).skip_while(|it| *it != flag).nth(1)
    }

    /// The name that an earlier setup gave this machine.
    pub(super) fn hostname(&self) -> Option<String> {
        self.value_of(MASTER_FLAGS, "--hostname").map(str::to_owned)
    }

    /// Adds a flag unless the variable has it with any value.
    fn add_flag(&mut self, variable: &str, flag: &str) {
        let Some(at) = self.position(variable) else {
            return self.0.push(format!("{variable}=\"{flag}\""));
        };
        let is_set = self
            .words(variable)
            .any(|it| Some(it) == flag.split('=').next());
        if let Some(start) = value_start(&self.0[at]).filter(|_| !is_set) {
            self.0[at].insert_str(start, &format!("{flag} "));
        }
    }

    /// The address of this machine's master.
    pub(super) fn master_address(&self, name: &str) -> String {
        let port = self.value_of(MASTER_FLAGS, "--port").unwrap_or(MASTER_PORT);
        format!("{name}:{port}")
    }

    fn lists(&self, master: &str) -> bool {
        self.words(MASTERS)
            .any(|it| base_url(it) == base_url(master))
    }

    /// Turns the list of masters into a comment if it has none of these.
    pub(super) fn leave_other_cluster(&mut self, masters: &[String]) {
        if !masters.iter().any(|master| self.lists(master)) {
            while let Some(at) = self.position(MASTERS) {
                self.0[at] = format!("# {}", self.0[at].replace('\n', "\n# "));
            }
        }
    }

    fn add_master(&mut self, master: &str) {
        let Some(at) = self.position(MASTERS) else {
            return self.0.push(format!("{MASTERS}={master}"));
        };
        if !self.lists(master) {
            let comma = self.words(MASTERS).next().map_or("", |_| ",");
            let end = self.0[at].trim_end().trim_end_matches(['"', '\'']).len();
            // An empty value in quotes ends after its opening quote.
            let end = end.max(value_start(&self.0[at]).unwrap_or_default());
            self.0[at].insert_str(end, &format!("{comma}{master}"));
        }
    }

    /// The variable, flag and value with which each component advertises the machine `name`.
    fn addresses(&self, name: &str) -> Vec<(String, &'static str, String)> {
        let variable = |unit: &str| format!("ALLOT_{}_FLAGS", unit.to_uppercase());
        let frameworks = SHIPPED.iter().map(|it| {
            let (variable, default) =
                (variable(it.descriptor.name), it.descriptor.port.to_string());
            let port = self.value_of(&variable, "--port").unwrap_or(&default);
            let url = format!("http://{name}:{port}");
            (variable, "--advertise", url)
        });
        let others = [
            (variable("master"), "--hostname", name.to_owned()),
            (variable("agent"), "--advertise", name.to_owned()),
        ];
        others.into_iter().chain(frameworks).collect()
    }

    /// Adds what is missing. Only a new `name` changes existing values: those that an earlier setup
    /// derived from the old one.
    pub(super) fn configure(&mut self, name: &str, masters: &[String], master_flags: &[&str]) {
        for master in masters {
            self.add_master(master);
        }
        let earlier = self.addresses(&self.hostname().unwrap_or_default());
        for ((variable, flag, value), (.., old)) in self.addresses(name).into_iter().zip(earlier) {
            let is_generated = self.value_of(&variable, flag) == Some(&old);
            if let Some(at) = self.position(&variable).filter(|_| is_generated) {
                for gap in ['=', ' '] {
                    self.0[at] = self.0[at]
                        .replace(&format!("{flag}{gap}{old}"), &format!("{flag}{gap}{value}"));
                }
            }
            self.add_flag(&variable, &format!("{flag}={value}"));
        }
        for flag in master_flags {
            self.add_flag(MASTER_FLAGS, flag);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set_up(text: &str, name: &str) -> String {
        let mut file = EnvironmentFile::parse(text);
        file.configure(name, &["one:5050".to_owned()], &["--secure"]);
        file.text()
    }

    #[test]
    fn a_second_setup_keeps_the_operators_changes() {
        let edited = set_up(HEADER, "one")
            .replace("one:5050", "one:5050,two:5050")
            .replace(
                "--advertise=one",
                "--attributes rack:7 \\\n  --relay never\n  --advertise one",
            )
            .replace("http://one:8080", "https://proxy")
            + "# it's ours\nAWS_PROFILE='a b'\n";
        assert_eq!(set_up(&edited, "one"), edited);
        let renamed = edited.replace("one", "new").replace("new:5050", "one:5050");
        assert_eq!(set_up(&edited, "new"), renamed);
    }

    #[test]
    fn the_list_of_masters_only_grows() {
        for (before, after) in [
            ("https://one:5050,b:1", "https://one:5050,b:1"),
            ("\"z:1,10.0.0.1:5050\" ", "\"z:1,10.0.0.1:5050,one:5050\" "),
            ("''", "'one:5050'"),
            ("", "one:5050"),
        ] {
            let text = set_up(&format!("ALLOT_MASTER={before}"), "one");
            assert!(
                text.starts_with(&format!("ALLOT_MASTER={after}\n")),
                "{text}"
            );
        }
    }

    #[test]
    fn the_masters_of_another_cluster_become_a_comment() {
        let mut file = EnvironmentFile::parse("ALLOT_MASTER=a:1,b:1");
        file.leave_other_cluster(&["b:1".to_owned()]);
        assert_eq!(file.text(), "ALLOT_MASTER=a:1,b:1\n");
        file.leave_other_cluster(&["c:1".to_owned()]);
        assert_eq!(file.text(), "# ALLOT_MASTER=a:1,b:1\n");
    }

    #[test]
    fn addresses_use_the_operators_ports() {
        let before = "ALLOT_MASTER_FLAGS=--port=5051\nALLOT_BATCH_FLAGS='--port 9000'";
        let text = set_up(before, "one");
        assert!(text.contains("--advertise=http://one:9000 "), "{text}");
        assert_eq!(
            EnvironmentFile::parse(&text).master_address("one"),
            "one:5051"
        );
    }

    #[test]
    fn flags_from_before_the_first_setup_are_kept() {
        let text = set_up("ALLOT_AGENT_FLAGS='--relay never'", "one");
        assert!(
            text.starts_with("ALLOT_AGENT_FLAGS='--advertise=one --relay never'\n"),
            "{text}"
        );
    }
}
