//! Access control for jobs.
//!
//! A caller with permission to run in the framework's role may submit jobs and act on their own.
//! Acting on other users' jobs requires permission to operate the role. A submitter also needs
//! permission for the Unix user as whom the job's files are accessed: their own, or that of this
//! process.
//!
//! Without authentication, no caller can prove its identity. Commands state the Unix user, and a
//! queue that runs jobs as their owners enforces that claim. This prevents mistakes with other
//! users' jobs, but not attacks.

use std::sync::Arc;

use allotment_framework_sdk::security::{AuthContext, Caller, Denied, Object, Right};
use allotment_proto::internal::allot::{JobSelection, JobUser, JobView, SubmitJobsRequest};
use tonic::{Request, Status};

use crate::internal::core::QueueRejection;
use crate::internal::core::job::JobKey;
use crate::internal::core::submit::check_not_redacted;
use crate::internal::{job_options, project};
use crate::old_form::ListingForm;
use crate::owner;

/// The metadata key in which a command states the calling Unix user.
pub const USER_HEADER: &str = "allot-user-bin";

/// The access control settings of this queue.
#[derive(Debug)]
pub(crate) struct QueueAccessRules {
    /// The role in which the framework receives offers.
    pub(crate) role: String,
    /// `/NAME`: permissions on this path allow the use of a queue that runs jobs as their owners,
    /// and of nothing else in its role.
    pub(crate) path: String,
    /// The Unix user of this process.
    pub(crate) user: String,
    /// Jobs run as their owners.
    pub(crate) as_owners: bool,
}

/// The caller of a request to the queue.
#[derive(Debug, Clone)]
pub(crate) struct QueueCaller {
    caller: Caller,
    /// The Unix user that the caller claims to be.
    claimed: Option<String>,
    rules: Arc<QueueAccessRules>,
}

/// The owner whose jobs a caller may act on. `None` means all owners.
pub(crate) type OwnerRestriction = Option<String>;

fn denied(caller: &Caller, reason: &Denied) -> Status {
    if caller.name().is_some() {
        Status::permission_denied(reason.to_string())
    } else {
        Status::unauthenticated(reason.to_string())
    }
}

/// Authenticates the caller of a request.
///
/// # Errors
/// The caller's credentials are invalid.
pub(crate) async fn authenticate<T>(
    request: &Request<T>,
    rules: &Arc<QueueAccessRules>,
) -> Result<QueueCaller, Status> {
    let auth = request.extensions().get::<AuthContext>().cloned();
    // Middleware adds an `AuthContext` to every request.
    let auth =
        auth.ok_or_else(|| Status::internal("the request was not authenticated; this is a bug"))?;
    let claimed = request
        .metadata()
        .get_bin(USER_HEADER)
        .and_then(|name| name.to_bytes().ok());
    Ok(QueueCaller {
        caller: auth.caller().await?,
        claimed: claimed.map(|name| String::from_utf8_lossy(&name).into_owned()),
        rules: Arc::clone(rules),
    })
}

/// Names the object of a request for the audit log.
pub(crate) fn set_audit_object<T>(request: &Request<T>, object: impl FnOnce(&T) -> String) {
    if let Some(auth) = request.extensions().get::<AuthContext>() {
        auth.about(object(request.get_ref()));
    }
}

/// Describes a selection for [`set_audit_object`], for example `job 3, 4.1`.
pub(crate) fn describe_selection(selection: &JobSelection) -> String {
    if selection.all() {
        return "all jobs".to_owned();
    }
    let clusters = selection.clusters.iter().map(ToString::to_string);
    let jobs = selection
        .jobs
        .iter()
        .map(|job| JobKey::from(job).to_string());
    let names: Vec<String> = clusters.chain(jobs).take(100).collect();
    format!("job {}", names.join(", "))
}

impl QueueCaller {
    /// A caller that may claim to be a Unix user.
    pub(crate) fn new(
        caller: Caller,
        claimed: Option<String>,
        rules: &Arc<QueueAccessRules>,
    ) -> Self {
        Self {
            caller,
            claimed,
            rules: Arc::clone(rules),
        }
    }

    /// Checks that the caller has this permission on the queue.
    pub(crate) fn check_permission(&self, right: Right) -> Result<(), Status> {
        if self.rules.as_owners {
            if right == Right::Operate
                && !self.caller.is_limited()
                && let Some(name) = self
                    .claimed
                    .as_ref()
                    .filter(|name| **name != self.rules.user)
            {
                return Err(Status::permission_denied(format!(
                    "{name} can act only on their own jobs; ask the job's owner or {}",
                    self.rules.user
                )));
            }
            if right != Right::Operate && self.caller.can(right, Object::App(&self.rules.path)) {
                return Ok(());
            }
        }
        if self.caller.can(right, Object::Role(&self.rules.role)) {
            return Ok(());
        }
        if right == Right::Operate && self.caller.name().is_some() {
            return Err(Status::permission_denied(format!(
                "{} lacks the permission operate:{}, which is meant for operators; you can act \
                 on your own jobs only",
                self.caller, self.rules.role
            )));
        }
        let narrowest = match self.rules.as_owners && right != Right::Operate {
            true => Object::App(&self.rules.path),
            false => Object::Role(&self.rules.role),
        };
        let decision = self.caller.may(right, narrowest);
        decision.map_err(|reason| denied(&self.caller, &reason))
    }

    /// The roles that the caller's jobs must run in, if any of them is a team's. Empty if the
    /// caller may also use the queue's own role.
    pub(crate) fn confined_to(&self) -> Vec<String> {
        if self.caller.can(Right::Run, Object::Role(&self.rules.role)) {
            return Vec::new();
        }
        self.caller.roles().map(ToOwned::to_owned).collect()
    }

    /// Whether the caller may charge jobs to a team's role.
    pub(crate) fn check_may_run_in(&self, role: &str) -> Result<(), Status> {
        self.caller
            .may(Right::Run, Object::Role(role))
            .map_err(|reason| denied(&self.caller, &reason))
    }

    /// The caller's authenticated name, or without authentication the claimed name.
    pub(crate) fn name(&self) -> Option<&str> {
        if self.caller.is_limited() {
            self.caller.name()
        } else {
            self.claimed.as_deref()
        }
    }

    /// Authorizes a submission and sets the jobs' owner and Unix user from the caller, overriding
    /// the request. It looks up accounts, which may block.
    pub(crate) fn authorize_submission(
        &self,
        request: &mut SubmitJobsRequest,
    ) -> Result<(), Status> {
        self.check_permission(Right::Run)?;
        let required_owner = self
            .name()
            .filter(|_| self.check_permission(Right::Operate).is_err());
        let mut last: Option<(String, Option<JobUser>)> = None;
        for cluster in &mut request.clusters {
            // The errors about such a copy's spool or project would hide their cause.
            check_not_redacted(&cluster.template)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            if let Some(name) = required_owner {
                name.clone_into(&mut cluster.owner);
            }
            let user = match last.filter(|(owner, _)| *owner == cluster.owner) {
                Some((_, user)) => user,
                None => self.user_for(&cluster.owner)?,
            };
            cluster.template.user.clone_from(&user);
            last = Some((cluster.owner.clone(), user));
            if let Some(name) = &mut cluster.template.spool {
                *name = self.spool_dir_name(name)?;
            }
        }
        Ok(())
    }

    /// The Unix user as whom this owner's jobs run, if the caller may use that user.
    fn user_for(&self, owner: &str) -> Result<Option<JobUser>, Status> {
        let account = if self.rules.as_owners {
            owner::find(owner)
        } else {
            Ok(None)
        };
        let user = account.map_err(|error| {
            Status::failed_precondition(format!(
                "cannot look up the Unix account of {owner:?}: {error}"
            ))
        })?;
        if let Some(user) = &user {
            let decision = self.caller.may_run_as(&user.name);
            decision.map_err(|reason| denied(&self.caller, &reason))?;
        } else if self.caller.may_run_as(&self.rules.user).is_err() {
            // The queue's user can read the queue and its credentials, so no grant is advised.
            return Err(Status::permission_denied(if self.rules.as_owners {
                format!(
                    "{owner} has no Unix account on the queue's machine; ask an administrator to \
                     create it there and on the agents"
                )
            } else {
                format!(
                    "this queue accesses all job files as its own Unix user, {}, which {} may not \
                     use; ask an administrator to run it as root with --multi-user",
                    self.rules.user, self.caller
                )
            }));
        }
        Ok(user)
    }

    /// The directory for the files that the caller spools under `name`. No other caller can address
    /// it.
    pub(crate) fn spool_dir_name(&self, name: &str) -> Result<String, Status> {
        let owner = self.name().unwrap_or_default().bytes();
        let suffix = format!(
            "-{}",
            String::from_iter(owner.map(|byte| format!("{byte:02x}")))
        );
        // A listed job has the directory's name, and can be submitted again.
        let name = name.strip_suffix(&suffix).unwrap_or(name);
        if !(1..=64).contains(&name.len()) || !name.chars().all(|c| c.is_ascii_alphanumeric()) {
            return Err(Status::invalid_argument(
                "a spool name must be 1 to 64 letters and digits; that of another user's job is not \
                 valid for you, so upload the inputs under a name of your own",
            ));
        }
        Ok(format!("{name}{suffix}"))
    }

    /// Checks that the caller is this owner. A job's output goes to paths that its submitter chose,
    /// so no other user should write them with their own permissions.
    pub(crate) fn check_is_owner(&self, owner: &str) -> Result<(), Status> {
        self.check_may_act_for(owner)?;
        if [self.name(), self.claimed.as_deref()].contains(&Some(owner)) {
            return Ok(());
        }
        Err(Status::permission_denied(format!(
            "only the owner, {owner}, can fetch this job's output"
        )))
    }

    /// The owner whose jobs the caller may change.
    pub(crate) fn owner_restriction(&self) -> Result<OwnerRestriction, Status> {
        self.check_permission(Right::Run)?;
        let is_limited = self.check_permission(Right::Operate).is_err();
        Ok(is_limited.then(|| self.name().unwrap_or_default().to_owned()))
    }

    /// Removes the parts of job descriptions that the caller may not see. Only callers that may act
    /// on a job see its environment.
    pub(crate) fn redact(&self, jobs: &mut [JobView], with_details: bool, form: ListingForm) {
        for job in jobs {
            if !with_details {
                job.spec = None;
            } else if let Some(spec) = &mut job.spec
                && self.check_may_act_for(&job.owner).is_err()
            {
                let mut is_redacted =
                    (spec.environment.take()).is_some_and(|it| !it.items.is_empty());
                for nodes in spec.parallel.iter_mut().flat_map(|all| &mut all.nodes) {
                    is_redacted |= nodes.changes.take().is_some();
                }
                is_redacted |= spec.spool.is_some() || project::is_in(spec);
                if is_redacted && form == ListingForm::Fields {
                    job_options::of_mut(spec).is_redacted = Some(true);
                }
            }
        }
    }

    /// Checks that the caller may act on the jobs of this owner.
    pub(crate) fn check_may_act_for(&self, owner: &str) -> Result<(), Status> {
        match self.owner_restriction()? {
            Some(caller_name) if caller_name != owner => self.check_permission(Right::Operate),
            _ => Ok(()),
        }
    }
}

/// Restricts a selection to the caller's `owned` clusters, given the clusters of `others`. `all`
/// means all of the caller's own.
///
/// # Errors
/// The selection names another user's cluster.
pub(crate) fn restrict_to_own(
    selection: JobSelection,
    (owned, others): (&[u32], &[u32]),
    caller: &QueueCaller,
) -> Result<JobSelection, Status> {
    if selection.all() {
        return Ok(JobSelection {
            clusters: owned.to_vec(),
            ..JobSelection::default()
        });
    }
    let jobs = selection.jobs.iter().map(|job| job.cluster);
    let mut named = selection.clusters.iter().copied().chain(jobs);
    if named.any(|cluster| others.binary_search(&cluster).is_ok()) {
        caller.check_permission(Right::Operate)?;
    }
    // An unknown cluster could belong to another user by the time of the action.
    let is_unknown = |cluster: &u32| owned.binary_search(cluster).is_err();
    let cluster = selection.clusters.iter().find(|id| is_unknown(id));
    let job = selection.jobs.iter().find(|job| is_unknown(&job.cluster));
    let job = job.map(|it| JobKey::from(it).to_string());
    match cluster.map(u32::to_string).or(job) {
        Some(name) => Err(Status::not_found(QueueRejection::NoJob(name).to_string())),
        None => Ok(selection),
    }
}

#[cfg(test)]
mod tests {
    use allotment_framework_sdk::security::PrincipalKind;
    use allotment_proto::internal::allot::{ClusterSubmission, JobSpec, JobVariable, JobVariables};

    use super::*;

    fn authenticate(rights: &str) -> QueueCaller {
        let rights = rights.split(' ').map(|right| right.parse().unwrap());
        QueueCaller {
            caller: Caller::new(PrincipalKind::User, "alice", rights.collect()),
            claimed: Some("bob".to_owned()),
            rules: Arc::new(QueueAccessRules {
                role: "data".to_owned(),
                path: "/batch".to_owned(),
                user: "condor".to_owned(),
                as_owners: false,
            }),
        }
    }

    fn submission() -> SubmitJobsRequest {
        SubmitJobsRequest {
            clusters: vec![ClusterSubmission {
                owner: "bob".to_owned(),
                ..ClusterSubmission::default()
            }],
        }
    }

    #[test]
    fn jobs_belong_to_their_submitter() {
        let mut request = submission();
        authenticate("run:data as:condor")
            .authorize_submission(&mut request)
            .unwrap();
        assert_eq!(request.clusters[0].owner, "alice");
        let missing = authenticate("run:data")
            .authorize_submission(&mut request)
            .unwrap_err();
        assert!(missing.message().contains("--multi-user"), "{missing}");
        assert!(
            authenticate("view as:condor")
                .authorize_submission(&mut request)
                .is_err()
        );
        let mut request = submission();
        authenticate("operate as:condor")
            .authorize_submission(&mut request)
            .unwrap();
        assert_eq!(request.clusters[0].owner, "bob");
    }

    #[test]
    fn callers_cannot_choose_their_unix_user_or_another_users_spool() {
        let mut request = submission();
        request.clusters[0].template.user = Some(JobUser::default());
        request.clusters[0].template.spool = Some("x".to_owned());
        let alice = authenticate("run:data as:condor");
        alice.authorize_submission(&mut request).unwrap();
        assert_eq!(request.clusters[0].template.user, None);
        assert_eq!(request.clusters[0].template.spool(), "x-616c696365");
        assert!(alice.spool_dir_name("x-626f62").is_err() && alice.spool_dir_name("..").is_err());
        assert!(alice.check_is_owner("alice").is_ok() && alice.check_is_owner("bob").is_err());
    }

    #[test]
    fn all_selects_only_the_callers_jobs() {
        let alice = authenticate("run:data");
        assert_eq!(alice.owner_restriction().unwrap().as_deref(), Some("alice"));
        let all = JobSelection {
            all: Some(true),
            ..JobSelection::default()
        };
        assert_eq!(
            restrict_to_own(all, (&[3, 4], &[5]), &alice)
                .unwrap()
                .clusters,
            [3, 4]
        );
        let of = |clusters: &[u32]| JobSelection {
            clusters: clusters.to_vec(),
            ..JobSelection::default()
        };
        assert!(restrict_to_own(of(&[3]), (&[3, 4], &[5]), &alice).is_ok());
        let refused = restrict_to_own(of(&[3, 5]), (&[3, 4], &[5]), &alice).unwrap_err();
        assert!(refused.message().contains("operate:data"), "{refused}");
        assert!(
            alice.check_may_act_for("alice").is_ok() && alice.check_may_act_for("bob").is_err()
        );
        assert_eq!(authenticate("operate").owner_restriction().unwrap(), None);
    }

    #[test]
    fn a_copy_of_a_job_with_hidden_parts_is_rejected() {
        let (caller, variable) = (authenticate("run view"), JobVariable::default());
        let with_variable = JobSpec {
            environment: Some(JobVariables {
                items: vec![variable],
            }),
            ..JobSpec::default()
        };
        let with_spool = JobSpec {
            spool: Some("inputs-626f62".to_owned()),
            ..JobSpec::default()
        };
        for spec in [with_variable, with_spool] {
            let listed = |owner: &str, form| {
                let mut jobs = [JobView {
                    owner: owner.to_owned(),
                    spec: Some(Box::new(spec.clone())),
                    ..JobView::default()
                }];
                caller.redact(&mut jobs, true, form);
                *jobs[0].spec.take().unwrap()
            };
            assert_eq!(listed("alice", ListingForm::Fields), spec);
            assert_eq!(listed("bob", ListingForm::Policies).options, None);
            let mut copy = submission();
            copy.clusters[0].template = listed("bob", ListingForm::Fields);
            let error = caller.authorize_submission(&mut copy).unwrap_err();
            assert!(error.message().contains("hidden from you"), "{error}");
        }
    }
}
