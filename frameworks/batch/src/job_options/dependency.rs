//! The jobs that a cluster waits for, in the syntax of Slurm's `--dependency`.

use std::fmt;
use std::str::FromStr;

/// The most jobs that one cluster may name.
pub const CONDITIONS_MAX: usize = 10_000;

/// What must happen to the other job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DependencyKind {
    /// It has started or was removed.
    Started,
    /// It has ended.
    Ended,
    /// It has succeeded.
    Succeeded,
    /// It has ended without success. Of an array, one job is enough.
    Failed,
    /// The job of the other array that has the same index has succeeded.
    Corresponding,
}

const KINDS: [(&str, DependencyKind); 6] = [
    ("after", DependencyKind::Started),
    ("afterany", DependencyKind::Ended),
    ("afterok", DependencyKind::Succeeded),
    ("afternotok", DependencyKind::Failed),
    ("aftercorr", DependencyKind::Corresponding),
    ("afterburstbuffer", DependencyKind::Ended),
];

/// One awaited job or cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobCondition {
    /// What must happen.
    pub kind: DependencyKind,
    /// The cluster.
    pub cluster: u32,
    /// One of its jobs. `None` means all.
    pub proc: Option<u32>,
}

/// Everything that a cluster waits for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dependencies {
    /// The awaited jobs.
    pub conditions: Vec<JobCondition>,
    /// It waits for the earlier clusters with its name and owner.
    pub is_singleton: bool,
    /// One condition is enough.
    pub needs_only_one: bool,
}

/// Why a list of dependencies is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DependencyError {
    /// A part is malformed.
    #[error(
        "{0:?} is not a valid dependency; use after, afterany, afterok, afternotok or aftercorr \
         with job ids, as in afterok:12:13_4, or singleton"
    )]
    Syntax(String),
    /// A condition has a delay.
    #[error("the delay in the dependency {0:?} is not supported; omit it, or use --begin")]
    Delay(String),
    /// `?` is combined with something that needs all conditions.
    #[error("dependencies with `?` cannot also have `,` or aftercorr; use one separator")]
    Alternatives,
    /// There are too many conditions.
    #[error("there are more than {CONDITIONS_MAX} dependencies; wait for a job array instead")]
    TooMany,
}

/// Parses `12`, `12_3`, `12.3` or `12_*`.
fn parse_job(text: &str) -> Option<(u32, Option<u32>)> {
    let text = text.strip_suffix("_*").unwrap_or(text);
    crate::internal::client::parse(text).ok()
}

impl FromStr for Dependencies {
    type Err = DependencyError;

    fn from_str(text: &str) -> Result<Self, DependencyError> {
        let mut all = Self {
            needs_only_one: text.contains('?'),
            ..Self::default()
        };
        for part in text.split([',', '?']).map(str::trim) {
            let quoted = || format!("{part:.60}");
            if part.eq_ignore_ascii_case("singleton") {
                all.is_singleton = true;
                continue;
            }
            let (name, jobs) = part.split_once(':').unwrap_or(("afterany", part));
            let kind = KINDS.iter().find(|(it, _)| it.eq_ignore_ascii_case(name));
            let (_, kind) = *kind.ok_or_else(|| DependencyError::Syntax(quoted()))?;
            if jobs.contains('+') {
                return Err(DependencyError::Delay(quoted()));
            }
            if all.needs_only_one && (text.contains(',') || kind == DependencyKind::Corresponding) {
                return Err(DependencyError::Alternatives);
            }
            for job in jobs.split(':') {
                let (cluster, proc) =
                    parse_job(job).ok_or_else(|| DependencyError::Syntax(quoted()))?;
                all.conditions.push(JobCondition {
                    kind,
                    cluster,
                    proc,
                });
                if all.conditions.len() > CONDITIONS_MAX {
                    return Err(DependencyError::TooMany);
                }
            }
        }
        Ok(all)
    }
}

impl fmt::Display for JobCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = KINDS.iter().find(|(_, kind)| *kind == self.kind);
        write!(f, "{}:{}", name.map_or("", |it| it.0), self.cluster)?;
        self.proc.map_or(Ok(()), |proc| write!(f, "_{proc}"))
    }
}

impl Dependencies {
    /// The text between two conditions.
    pub const fn separator(&self) -> &'static str {
        if self.needs_only_one { "?" } else { "," }
    }
}

impl fmt::Display for Dependencies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let conditions = self.conditions.iter().map(ToString::to_string);
        let all = conditions.chain(self.is_singleton.then(|| "singleton".to_owned()));
        f.write_str(&all.collect::<Vec<_>>().join(self.separator()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slurms_forms_are_read_and_written_in_one_form() {
        let normal = |text: &str| text.parse::<Dependencies>().map(|it| it.to_string());
        for (text, expected) in [
            ("afterok:1:2_3", "afterok:1,afterok:2_3"),
            ("7,AfterNotOk:8_*", "afterany:7,afternotok:8"),
            ("singleton?after:4.1", "after:4_1?singleton"),
        ] {
            assert_eq!(normal(text).unwrap(), expected);
        }
        for text in [
            "",
            "afterok:",
            "before:1",
            "after:1+5",
            "1?2,3",
            "aftercorr:1?2",
        ] {
            assert!(normal(text).is_err(), "{text}");
        }
    }
}
