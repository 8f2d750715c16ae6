//! Options as HTCondor takes them: with one dash or two, and as short as one likes.

use crate::client::Failure;

/// What follows an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Takes {
    Nothing,
    Words(usize),
    /// All up to the next option.
    Several,
    /// All that is left.
    All,
}

/// A command line.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Words {
    /// In their order: its whole name, what stood behind a colon, and what followed.
    options: Vec<(&'static str, String, Vec<String>)>,
    /// What is no option.
    pub(super) rest: Vec<String>,
}

/// Why the options of an HTCondor command are invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum CondorOptionError {
    #[error("unrecognized option {option}; valid options: {valid}")]
    Unrecognized { option: String, valid: String },
    #[error("{option} needs {count} more argument(s)")]
    MissingArguments { option: String, count: usize },
}

type Known = [(&'static str, Takes)];

fn find(word: &str, known: &Known) -> Result<(&'static str, Takes, String), CondorOptionError> {
    let bare = word.trim_start_matches('-');
    let (name, behind) = bare.split_once(':').unwrap_or((bare, ""));
    let name = name.to_ascii_lowercase();
    let exact = known.iter().find(|(known, _)| *known == name);
    // The first that begins so: options that people shorten come first in each table.
    let begins = || known.iter().find(|(known, _)| known.starts_with(&name));
    let found = exact.or_else(begins).filter(|_| !name.is_empty());
    let (name, takes) = found.ok_or_else(|| {
        let all: Vec<String> = known.iter().map(|(name, _)| format!("-{name}")).collect();
        CondorOptionError::Unrecognized {
            option: word.to_owned(),
            valid: all.join(", "),
        }
    })?;
    Ok((name, *takes, behind.to_owned()))
}

fn is_option(word: &str) -> bool {
    word.len() > 1 && word.starts_with('-') && word.parse::<f64>().is_err()
}

impl Words {
    pub(super) fn read(arguments: Vec<String>, known: &Known) -> Result<Self, CondorOptionError> {
        let mut words = Self::default();
        let mut arguments = arguments.into_iter().peekable();
        while let Some(word) = arguments.next() {
            if !is_option(&word) {
                words.rest.push(word);
                continue;
            }
            let (name, takes, behind) = find(&word, known)?;
            let mut taken = Vec::new();
            match takes {
                Takes::Nothing => {}
                Takes::Words(n) => {
                    taken.extend(arguments.by_ref().take(n));
                    if taken.len() < n {
                        return Err(CondorOptionError::MissingArguments {
                            option: word,
                            count: n,
                        });
                    }
                }
                Takes::Several => {
                    while let Some(next) = arguments.next_if(|next| !is_option(next)) {
                        taken.push(next);
                    }
                }
                Takes::All => taken.extend(arguments.by_ref()),
            }
            words.options.push((name, behind, taken));
        }
        Ok(words)
    }

    /// The same, up to the first word that is no option; all after it is left as it is.
    pub(super) fn until_first(
        arguments: Vec<String>,
        known: &Known,
    ) -> Result<Self, CondorOptionError> {
        let mut at = 0;
        while let Some(word) = arguments.get(at).filter(|word| is_option(word)) {
            let (_, takes, _) = find(word, known)?;
            at += match takes {
                Takes::Words(n) => n + 1,
                _ => 1,
            };
        }
        let (options, rest) = arguments.split_at(at.min(arguments.len()));
        let mut words = Self::read(options.to_vec(), known)?;
        words.rest.extend(rest.iter().cloned());
        Ok(words)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.options.iter().any(|(known, ..)| *known == name)
    }

    /// The first word behind an option; the last time that it was given counts.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        let mut given = self.all(name);
        given.next_back()?.1.first().map(String::as_str)
    }

    /// The options that were given with text behind a colon, and that text.
    pub(super) fn qualifiers(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self
            .options
            .iter()
            .map(|(name, behind, _)| (*name, behind.as_str()));
        all.filter(|(_, behind)| !behind.is_empty())
    }

    /// All words behind an option, from each time that it was given.
    pub(super) fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        let given = self.all(name).flat_map(|(_, taken)| taken);
        given.map(String::as_str)
    }

    /// Each time that an option was given: what stood behind its colon, and what followed.
    pub(super) fn all(&self, name: &str) -> impl DoubleEndedIterator<Item = (&str, &[String])> {
        let given = self
            .options
            .iter()
            .filter(move |(known, ..)| *known == name);
        given.map(|(_, behind, taken)| (behind.as_str(), taken.as_slice()))
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<usize>, Failure> {
        let read = |value: &str| {
            let number = value.parse();
            number.map_err(|_| Failure::Usage(format!("-{name} takes a number, not {value:?}")))
        };
        self.value(name).map(read).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: &Known = &[
        ("af", Takes::Several),
        ("constraint", Takes::Words(1)),
        ("completedsince", Takes::Words(1)),
        ("long", Takes::Nothing),
        ("queue", Takes::All),
    ];

    fn read(line: &str) -> Result<Words, CondorOptionError> {
        Words::read(line.split(' ').map(str::to_owned).collect(), KNOWN)
    }

    #[test]
    fn options_are_taken_as_short_and_with_as_many_dashes_as_one_likes() {
        let words = read("12.3 -con x --af:jr A B -l alice").unwrap();
        assert_eq!(words.value("constraint"), Some("x"));
        let af: Vec<_> = words.all("af").collect();
        assert_eq!(af, [("jr", &["A".to_owned(), "B".to_owned()][..])]);
        assert!(words.has("long") && !words.has("queue"));
        assert_eq!(words.rest, ["12.3", "alice"]);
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
