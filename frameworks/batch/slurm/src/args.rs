//! Options as `getopt_long` reads them.
//!
//! A table is a space-separated list such as `hold|H time|t= nice?`: a long name, perhaps a letter,
//! and `=` if the option takes a value or `?` if it may have an attached one.

use std::ffi::OsString;

use crate::SlurmError;

/// Options that every command takes.
const STANDARD: &str = "help usage version|V";

#[derive(Debug, Clone, Copy)]
struct OptionSyntax {
    name: &'static str,
    letter: Option<char>,
    needs_value: bool,
    takes_value: bool,
}

fn syntaxes<'a>(tables: &'a [&'static str]) -> impl Iterator<Item = OptionSyntax> + 'a {
    let words = tables
        .iter()
        .chain([&STANDARD])
        .flat_map(|it| it.split_whitespace());
    words.map(|word| {
        let bare = word.trim_end_matches(['=', '?']);
        let (name, letter) = bare.split_once('|').unwrap_or((bare, ""));
        OptionSyntax {
            name,
            letter: letter.chars().next(),
            needs_value: word.ends_with('='),
            takes_value: bare != word,
        }
    })
}

/// The long names in a table.
pub(crate) fn names(table: &'static str) -> impl Iterator<Item = &'static str> {
    let words = table.split_whitespace();
    words.filter_map(|word| word.split(['|', '=', '?']).next())
}

/// The text of `--help`.
pub(crate) fn help(tool: &str, tables: &[&str]) -> String {
    let mut words = Vec::from_iter(tables.iter().flat_map(|it| it.split_whitespace()));
    words.sort_unstable();
    let lines = words.into_iter().map(|word| {
        let bare = word.trim_end_matches(['=', '?']);
        let value = match word.strip_prefix(bare) {
            Some("=") => "=VALUE",
            Some("?") => "[=VALUE]",
            _ => "",
        };
        match bare.split_once('|') {
            Some((name, letter)) => format!("  -{letter}, --{name}{value}\n"),
            None => format!("      --{bare}{value}\n"),
        }
    });
    format!(
        "Usage: {tool} [OPTIONS...]\n\nThis is Allotment's {tool}. It supports these options of \
         Slurm's; see \"Slurm's commands\" in the manual.\n\n{}",
        lines.collect::<String>()
    )
}

/// The options that were given, by long name and in order, and the other arguments.
#[derive(Debug, Clone, Default)]
pub(crate) struct Options {
    pub(crate) given: Vec<(&'static str, String)>,
    pub(crate) operands: Vec<OsString>,
}

/// Where the options end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OptionsEnd {
    /// At the first operand, which is a program with its own options.
    FirstOperand,
    /// At `--`.
    Dashes,
}

impl Options {
    pub(crate) fn parse(
        arguments: impl IntoIterator<Item = OsString>,
        tables: &[&'static str],
        end: OptionsEnd,
    ) -> Result<Self, SlurmError> {
        let (mut options, mut rest) = (Self::default(), arguments.into_iter());
        while let Some(argument) = rest.next() {
            if argument == "--" {
                break;
            }
            if !argument.as_encoded_bytes().starts_with(b"-") || argument == "-" {
                options.operands.push(argument);
                match end {
                    OptionsEnd::FirstOperand => break,
                    OptionsEnd::Dashes => continue,
                }
            }
            let word = text(argument)?;
            match word.strip_prefix("--") {
                Some(long) => options.read_long(long, tables, &mut rest)?,
                None => options.read_letters(&word[1..], tables, &mut rest)?,
            }
        }
        options.operands.extend(rest);
        Ok(options)
    }

    fn read_long(
        &mut self,
        word: &str,
        tables: &[&'static str],
        rest: &mut impl Iterator<Item = OsString>,
    ) -> Result<(), SlurmError> {
        let (name, attached) = word
            .split_once('=')
            .map_or((word, None), |it| (it.0, Some(it.1)));
        let matching = Vec::from_iter(syntaxes(tables).filter(|it| it.name.starts_with(name)));
        let syntax = match (matching.iter().find(|it| it.name == name), &matching[..]) {
            (Some(syntax), _) | (None, [syntax]) => *syntax,
            (None, []) => return Err(usage(&format!("unrecognized option '--{name}'"))),
            (None, _) => return Err(usage(&format!("option '--{name}' is ambiguous"))),
        };
        if attached.is_some() && !syntax.takes_value {
            return Err(usage(&format!(
                "option '--{name}' doesn't allow an argument"
            )));
        }
        self.add(syntax, attached, rest)
    }

    fn read_letters(
        &mut self,
        word: &str,
        tables: &[&'static str],
        rest: &mut impl Iterator<Item = OsString>,
    ) -> Result<(), SlurmError> {
        for (at, letter) in word.char_indices() {
            let syntax = syntaxes(tables).find(|it| it.letter == Some(letter));
            let syntax = syntax.ok_or_else(|| usage(&format!("invalid option -- '{letter}'")))?;
            if syntax.takes_value {
                let attached = Some(&word[at + 1..]).filter(|it| !it.is_empty());
                return self.add(syntax, attached, rest);
            }
            self.add(syntax, None, rest)?;
        }
        Ok(())
    }

    fn add(
        &mut self,
        syntax: OptionSyntax,
        attached: Option<&str>,
        rest: &mut impl Iterator<Item = OsString>,
    ) -> Result<(), SlurmError> {
        let missing = || usage(&format!("option '--{}' requires an argument", syntax.name));
        let value = match attached {
            None if syntax.needs_value => text(rest.next().ok_or_else(missing)?)?,
            _ => attached.unwrap_or_default().to_owned(),
        };
        self.given.push((syntax.name, value));
        Ok(())
    }

    /// The last value of an option. It is empty if the option has none.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let found = self.given.iter().rfind(|(given, _)| *given == name);
        found.map(|(_, value)| value.as_str())
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Whichever of these options came last.
    pub(crate) fn last_of(&self, names: &[&str]) -> Option<&'static str> {
        let mut given = self.given.iter().map(|(name, _)| *name);
        given.rfind(|name| names.contains(name))
    }

    /// The comma-separated items of every occurrence of these options.
    pub(crate) fn list(&self, names: &[&str]) -> Vec<String> {
        let values = self.given.iter().filter(|(name, _)| names.contains(name));
        let items = values
            .flat_map(|(_, value)| value.split(','))
            .map(str::trim);
        items
            .filter(|it| !it.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// An option's value as `parse` reads it. `expected` describes a valid one.
    pub(crate) fn value<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, SlurmError> {
        let invalid = |text: &str| {
            SlurmError::Usage(format!(
                "Invalid --{name} specification {text:?}; use {expected}"
            ))
        };
        let value = self
            .get(name)
            .map(|text| parse(text).ok_or_else(|| invalid(text)));
        value.transpose()
    }

    /// An option's value, which is at least 1.
    pub(crate) fn count(&self, name: &str) -> Result<Option<u32>, SlurmError> {
        self.value(name, "a number from 1 to 1000000", crate::values::count)
    }

    /// The operands of a command that takes only text.
    pub(crate) fn words(&self) -> Result<Vec<String>, SlurmError> {
        self.operands.iter().cloned().map(text).collect()
    }

    /// Puts the options from variables before the others. Each pair is `VARIABLE=option`.
    pub(crate) fn add_defaults(
        &mut self,
        pairs: &'static str,
        variable: impl Fn(&str) -> Option<String>,
    ) {
        let pairs = pairs.split_whitespace().filter_map(|it| it.split_once('='));
        let unset = pairs.filter(|(_, option)| !self.has(option));
        let set = unset.filter_map(|(name, option)| Some((option, variable(name)?)));
        let defaults = Vec::from_iter(set.filter(|(_, value)| !value.is_empty()));
        self.given.splice(..0, defaults);
    }

    /// Checks `--clusters`, which can only name this cluster.
    pub(crate) fn check_cluster(&self) -> Result<(), SlurmError> {
        let names = self.list(&["clusters", "cluster"]);
        let is_known = |name: &String| ["all", crate::CLUSTER_NAME].contains(&name.as_str());
        match names.first().filter(|_| !names.iter().any(is_known)) {
            Some(name) => Err(SlurmError::Rejected(format!(
                "No cluster '{name}' is known; omit --clusters, or use {}",
                crate::CLUSTER_NAME
            ))),
            None => Ok(()),
        }
    }
}

/// One of this process's variables.
pub(crate) fn own_variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn usage(problem: &str) -> SlurmError {
    SlurmError::Usage(format!("{problem}; --help lists the supported options"))
}

fn text(argument: OsString) -> Result<String, SlurmError> {
    (argument.into_string()).map_err(|it| SlurmError::Usage(format!("{it:?} is not valid UTF-8")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<String, SlurmError> {
        let table = "hold|H time|t= time-min= nice? kill|K?";
        let words = line.split(' ').map(Into::into);
        let options = Options::parse(words, &[table], OptionsEnd::FirstOperand)?;
        let given = options
            .given
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        Ok(Vec::from_iter(given.chain(options.words()?)).join(" "))
    }

    #[test]
    fn options_are_read_as_by_getopt() {
        assert_eq!(
            parse("-Ht5 --time -1 a -t").unwrap(),
            "hold= time=5 time=-1 a -t"
        );
        assert_eq!(parse("--ho -K1 --nice 3").unwrap(), "hold= kill=1 nice= 3");
        for line in ["--tim=1", "--hold=1", "-t", "-z", "--zz"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
