//! HTCondor-style option parsing: options take one or two dashes and can be abbreviated to any
//! prefix.

use crate::internal::client::BatchClientError;

/// The values that an option takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OptionArity {
    Nothing,
    Words(usize),
    /// All arguments up to the next option.
    Several,
    /// All remaining arguments.
    All,
}

/// A parsed command line.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CondorArgs {
    /// The options in order: full name, qualifier after the colon, and values.
    options: Vec<(&'static str, String, Vec<String>)>,
    /// The positional arguments.
    pub(super) positional: Vec<String>,
}

/// Why the options of an HTCondor command are invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum CondorOptionError {
    #[error("unrecognized option {option}; valid options: {valid}")]
    Unrecognized { option: String, valid: String },
    #[error("{option} needs {count} more argument(s)")]
    MissingArguments { option: String, count: usize },
}

type OptionTable = [(&'static str, OptionArity)];

fn find(
    word: &str,
    known: &OptionTable,
) -> Result<(&'static str, OptionArity, String), CondorOptionError> {
    let bare = word.trim_start_matches('-');
    let (name, qualifier) = bare.split_once(':').unwrap_or((bare, ""));
    let name = name.to_ascii_lowercase();
    let exact = known.iter().find(|(known, _)| *known == name);
    // The first prefix match wins, so commonly abbreviated options come first in each table.
    let begins = || known.iter().find(|(known, _)| known.starts_with(&name));
    let found = exact.or_else(begins).filter(|_| !name.is_empty());
    let (name, arity) = found.ok_or_else(|| {
        let all: Vec<String> = known.iter().map(|(name, _)| format!("-{name}")).collect();
        CondorOptionError::Unrecognized {
            option: word.to_owned(),
            valid: all.join(", "),
        }
    })?;
    Ok((name, *arity, qualifier.to_owned()))
}

fn is_option(word: &str) -> bool {
    word.len() > 1 && word.starts_with('-') && word.parse::<f64>().is_err()
}

impl CondorArgs {
    pub(super) fn parse(
        arguments: Vec<String>,
        known: &OptionTable,
    ) -> Result<Self, CondorOptionError> {
        let mut args = Self::default();
        let mut arguments = arguments.into_iter().peekable();
        while let Some(word) = arguments.next() {
            if !is_option(&word) {
                args.positional.push(word);
                continue;
            }
            let (name, arity, qualifier) = find(&word, known)?;
            let mut values = Vec::new();
            match arity {
                OptionArity::Nothing => {}
                OptionArity::Words(n) => {
                    values.extend(arguments.by_ref().take(n));
                    if values.len() < n {
                        return Err(CondorOptionError::MissingArguments {
                            option: word,
                            count: n,
                        });
                    }
                }
                OptionArity::Several => {
                    while let Some(next) = arguments.next_if(|next| !is_option(next)) {
                        values.push(next);
                    }
                }
                OptionArity::All => values.extend(arguments.by_ref()),
            }
            args.options.push((name, qualifier, values));
        }
        Ok(args)
    }

    /// Parses options up to the first positional argument and leaves the remaining arguments
    /// unparsed.
    pub(super) fn read_until_positional(
        arguments: Vec<String>,
        known: &OptionTable,
    ) -> Result<Self, CondorOptionError> {
        let mut index = 0;
        while let Some(word) = arguments.get(index).filter(|word| is_option(word)) {
            let (_, arity, _) = find(word, known)?;
            index += match arity {
                OptionArity::Words(n) => n + 1,
                _ => 1,
            };
        }
        let (options, rest) = arguments.split_at(index.min(arguments.len()));
        let mut args = Self::parse(options.to_vec(), known)?;
        args.positional.extend(rest.iter().cloned());
        Ok(args)
    }

    pub(super) fn has_option(&self, name: &str) -> bool {
        self.options.iter().any(|(known, ..)| *known == name)
    }

    /// The first value of an option's last occurrence.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        let mut occurrences = self.occurrences(name);
        occurrences.next_back()?.1.first().map(String::as_str)
    }

    /// The options that have a qualifier after a colon, with that qualifier.
    pub(super) fn qualifiers(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self
            .options
            .iter()
            .map(|(name, qualifier, _)| (*name, qualifier.as_str()));
        all.filter(|(_, qualifier)| !qualifier.is_empty())
    }

    /// The values of all occurrences of an option.
    pub(super) fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        let occurrences = self.occurrences(name).flat_map(|(_, values)| values);
        occurrences.map(String::as_str)
    }

    /// The qualifier and values of each occurrence of an option.
    pub(super) fn occurrences(
        &self,
        name: &str,
    ) -> impl DoubleEndedIterator<Item = (&str, &[String])> {
        let occurrences = self
            .options
            .iter()
            .filter(move |(known, ..)| *known == name);
        occurrences.map(|(_, qualifier, values)| (qualifier.as_str(), values.as_slice()))
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<usize>, BatchClientError> {
        let read = |value: &str| {
            let number = value.parse();
            number.map_err(|_| {
                BatchClientError::Usage(format!("-{name} takes a number, not {value:?}"))
            })
        };
        self.value(name).map(read).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: &OptionTable = &[
        ("af", OptionArity::Several),
        ("constraint", OptionArity::Words(1)),
        ("completedsince", OptionArity::Words(1)),
        ("long", OptionArity::Nothing),
        ("queue", OptionArity::All),
    ];

    fn read(line: &str) -> Result<CondorArgs, CondorOptionError> {
        CondorArgs::parse(line.split(' ').map(str::to_owned).collect(), KNOWN)
    }

    #[test]
    fn options_accept_abbreviations_and_one_or_two_dashes() {
        let words = read("12.3 -con x --af:jr A B -l alice").unwrap();
        assert_eq!(words.value("constraint"), Some("x"));
        let af: Vec<_> = words.occurrences("af").collect();
        assert_eq!(af, [("jr", &["A".to_owned(), "B".to_owned()][..])]);
        assert!(words.has_option("long") && !words.has_option("queue"));
        assert_eq!(words.positional, ["12.3", "alice"]);
        assert!(
            read("-nothing")
                .unwrap_err()
                .to_string()
                .contains("-constraint")
        );
        assert!(
            read("-constraint")
                .unwrap_err()
                .to_string()
                .contains("needs 1 more")
        );
    }
}
