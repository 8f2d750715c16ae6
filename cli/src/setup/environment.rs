//! The environment file of the systemd units. A repeated setup keeps the operator's changes.

use std::io::ErrorKind;

use anyhow::Context as _;

use crate::components::shipped::SHIPPED;

const HEADER: &str =
    "# Read by Allotment's systemd units. Run `systemctl restart` to apply changes.";
const MASTERS: &str = "ALLOT_MASTER";
const MASTER_FLAGS: &str = "ALLOT_MASTER_FLAGS";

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

    pub(super) fn text(&self) -> String {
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

    pub(super) fn configure(&mut self, name: &str, masters: &[String], master_flags: &[&str]) {
        let mut all: Vec<&str> = masters.iter().map(String::as_str).collect();
        // Without a master in common, the listed ones belong to another cluster.
        if self.words(MASTERS).any(|it| all.contains(&it)) {
            all.extend(self.words(MASTERS));
        }
        all.sort_unstable();
        all.dedup();
        let line = format!("{MASTERS}={}", all.join(","));
        match self.position(MASTERS) {
            Some(at) => self.0[at] = line,
            None => self.0.push(line),
        }
        let earlier = self.hostname().unwrap_or_default();
        for ((variable, flag, value), (.., old)) in addresses(name).zip(addresses(&earlier)) {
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

/// The variable, flag and value with which each component advertises the machine `name`.
fn addresses(name: &str) -> impl Iterator<Item = (String, &'static str, String)> {
    let frameworks = SHIPPED.iter().map(move |it| {
        let url = format!("http://{name}:{}", it.descriptor.port);
        (it.descriptor.name, "--advertise", url)
    });
    [
        ("master", "--hostname", name.to_owned()),
        ("agent", "--advertise", name.to_owned()),
    ]
    .into_iter()
    .chain(frameworks)
    .map(|(unit, flag, value)| (format!("ALLOT_{}_FLAGS", unit.to_uppercase()), flag, value))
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
    fn flags_from_before_the_first_setup_are_kept() {
        let text = set_up("ALLOT_AGENT_FLAGS='--relay never'", "one");
        assert!(
            text.starts_with("ALLOT_AGENT_FLAGS='--advertise=one --relay never'\n"),
            "{text}"
        );
    }
}
