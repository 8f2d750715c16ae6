//! The checks of `allot doctor`.
//!
//! `facts` only gathers data. `host` and `cluster` are pure checks over it. `nodes` runs jobs.

mod cluster;
mod facts;
mod host;
mod nodes;

use serde::Serialize;

pub use self::nodes::test_nodes;
use crate::ClusterClient;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DoctorStatus {
    Ok,
    Skipped,
    Warning,
    Error,
}

/// The result of one check of one subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DoctorFinding {
    pub check: &'static str,
    pub subject: String,
    pub status: DoctorStatus,
    pub message: String,
    /// Set unless the status is `Ok`.
    pub fix: Option<String>,
}

/// Builds the findings of one check of one subject. Holds the check's name and the subject.
#[derive(Debug, Clone, Copy)]
struct DoctorCheck<'a>(&'static str, &'a str);

impl DoctorCheck<'_> {
    fn ok(self, message: impl Into<String>) -> DoctorFinding {
        DoctorFinding {
            check: self.0,
            subject: self.1.to_owned(),
            status: DoctorStatus::Ok,
            message: message.into(),
            fix: None,
        }
    }

    fn finding(
        self,
        status: DoctorStatus,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> DoctorFinding {
        DoctorFinding {
            status,
            fix: Some(fix.into()),
            ..self.ok(message)
        }
    }

    /// The problems, or one finding that says that there are none.
    fn or_ok(
        self,
        mut problems: Vec<DoctorFinding>,
        message: impl Into<String>,
    ) -> Vec<DoctorFinding> {
        if problems.is_empty() {
            problems.push(self.ok(message));
        }
        problems
    }
}

/// Checks this host and the cluster. `firewall` reads the problems of this host's firewall.
pub async fn diagnose(
    ctx: &ClusterClient,
    firewall: fn() -> Option<Vec<String>>,
) -> Vec<DoctorFinding> {
    // The cluster comes first, because contacting it renews the user's certificate.
    let cluster = facts::cluster(ctx).await;
    let now = jiff::Timestamp::now().as_second().unsigned_abs();
    let mut findings = host::check(&facts::host(firewall()), now);
    match cluster {
        Ok(facts) => findings.extend(cluster::check(&facts, now)),
        Err(reason) => findings.push(cluster::no_master_finding(
            &reason.to_string(),
            ctx.is_named,
        )),
    }
    findings
}
