//! Slurm's `--mail-type` and `--mail-user`.

use std::collections::BTreeSet;

use allotment_proto::internal::allot::{JobMail, JobSpec};
use serde::{Deserialize, Serialize};

/// RFC 5321's limit for one address, and so for a list here.
const RECIPIENTS_LEN_MAX: usize = 254;
const ALL: [&str; 6] = [
    "BEGIN",
    "END",
    "FAIL",
    "INVALID_DEPEND",
    "REQUEUE",
    "STAGE_OUT",
];
const OTHERS: [&str; 5] = [
    "ARRAY_TASKS",
    "TIME_LIMIT",
    "TIME_LIMIT_50",
    "TIME_LIMIT_80",
    "TIME_LIMIT_90",
];

/// Who hears of which events of a cluster's jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MailRequest {
    types: BTreeSet<String>,
    /// Addresses or local names, separated by commas.
    to: String,
}

/// Why the mail options are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MailRequestError {
    #[error(
        "Invalid --mail-type specification {name:?}; use NONE, ALL or some of {}, {}",
        ALL.join(", "),
        OTHERS.join(", ")
    )]
    Type { name: String },
    #[error(
        "Invalid --mail-user specification {to:?}; give user names or addresses such as \
         name@example.org, separated by commas, in at most {RECIPIENTS_LEN_MAX} characters"
    )]
    Recipient { to: String },
}

/// Mail programs read other characters as an option, a file or a command.
fn are_recipients(list: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "@.-_+=".contains(c);
    let is_valid = |to: &str| !to.is_empty() && !to.starts_with('-') && to.chars().all(is_plain);
    list.len() <= RECIPIENTS_LEN_MAX && list.split(',').all(is_valid)
}

impl MailRequest {
    /// The request with these types, in any case. `None` if they ask for no mail.
    pub fn new(names: &[String], to: &str) -> Result<Option<Self>, MailRequestError> {
        let mut types = BTreeSet::new();
        for name in names {
            match name.to_ascii_uppercase().as_str() {
                "NONE" => types.clear(),
                "ALL" => types.extend(ALL.map(str::to_owned)),
                known if ALL.contains(&known) || OTHERS.contains(&known) => {
                    types.insert(known.to_owned());
                }
                _ => return Err(MailRequestError::Type { name: name.clone() }),
            }
        }
        let to = to.to_owned();
        match (types.is_empty(), are_recipients(&to)) {
            (true, _) => Ok(None),
            (false, true) => Ok(Some(Self { types, to })),
            (false, false) => Err(MailRequestError::Recipient { to }),
        }
    }

    /// The request in a job's description, if it is valid.
    pub(crate) fn of(spec: &JobSpec) -> Option<Self> {
        let mail = super::of(spec).mail.as_ref()?;
        let is_known = |name: &String| ALL.contains(&&**name) || OTHERS.contains(&&**name);
        (are_recipients(&mail.to) && mail.types.iter().all(is_known)).then(|| mail.clone().into())
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.types.contains(name)
    }

    pub(crate) fn recipients(&self) -> &str {
        &self.to
    }
}

impl From<JobMail> for MailRequest {
    fn from(JobMail { types, to }: JobMail) -> Self {
        let types = types.into_iter().collect();
        Self { types, to }
    }
}

impl From<MailRequest> for JobMail {
    fn from(MailRequest { types, to }: MailRequest) -> Self {
        let types = types.into_iter().collect();
        Self { types, to }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_names_are_recipients() {
        let new = |to| MailRequest::new(&["end".to_owned()], to);
        for good in ["tester", "a.b+c@example.org", "one,two@example.org"] {
            assert_eq!(new(good).unwrap().unwrap().recipients(), good);
        }
        let long = "a".repeat(255);
        for bad in [
            "", "a,", "-oQ", "a,-C", "|cat", "/tmp/f", "a b", "a\nBcc:b", &long,
        ] {
            assert!(new(bad).is_err(), "{bad:?}");
        }
    }
}
