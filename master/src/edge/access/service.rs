//! The Access service: certificates, tokens and permissions, for joining components and for
//! operators.

use allotment_client::audit::{BATCH_MAX, time_of};
use allotment_proto::allot;
use allotment_proto::allot::access_server::{Access as AccessApi, AccessServer};
use allotment_proto::allot::change_access_request::Change;
use allotment_security::authority::{LEAF_LIFE, random_hex};
use allotment_security::sealed::Seal;
use allotment_security::{
    Authority, Caller, Identity, Invitation, Leaf, Object, Peer, PeerCertificate, PrincipalKind,
    Right,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::super::clock::now;
use super::super::grpc::{CoreService, reply_mismatch, stopping};
use super::super::replica::LeadershipView;
use super::audit::READ_MAX;
use super::call::expiry_check;
use super::cert_renewal::{ClusterKeyError, MasterSealingKeys, seal_authority};
use super::failed_precondition;
use super::gate::{AuthenticatedCall, denied};
use super::passwords::hash_password;
use super::{Security, certificate_identity};
use crate::access::change::{AccessChangeInputs, AccessChangeOutcome};
use crate::access::{self, AccessControl};
use crate::internal::core::{MasterReply, MasterRequest};

/// The maximum number of host names and addresses in one certificate.
const HOSTS_MAX: usize = 16;
/// The maximum number of certificates between the cluster's CA and an externally trusted root.
const CHAIN_MAX: usize = 5;
/// The number of updates buffered for an `Identify` stream. Each update is a complete view.
const IDENTIFY_UPDATES_MAX: usize = 4;

/// Implements the Access service.
#[derive(Debug, Clone)]
pub(in super::super) struct AccessService {
    pub(in super::super) core: CoreService,
    pub(in super::super) security: Security,
    pub(in super::super) keys: MasterSealingKeys,
    pub(in super::super) view: tokio::sync::watch::Receiver<LeadershipView>,
}

impl AccessService {
    pub(in super::super) fn server(self) -> AccessServer<Self> {
        AccessServer::new(self)
    }

    /// The seal with which to encrypt a new value.
    pub(in crate::edge) async fn seal_for_writing(&self) -> Result<Seal, ClusterKeyError> {
        let published = self.security.published();
        self.keys.seal_or_create_secret(&published.access).await
    }

    /// The signing CA, with its private key.
    fn authority(&self) -> Result<Authority, Status> {
        let access = &self.security.published().access;
        self.keys
            .signing_authority(access)
            .map_err(failed_precondition)
    }

    /// Issues a certificate with the signing CA.
    pub(super) fn sign(
        &self,
        access: &AccessControl,
        (kind, name): (PrincipalKind, String),
        public_key: &[u8],
        hosts: &[String],
    ) -> Result<allot::Enrolled, Status> {
        let authority = self
            .keys
            .signing_authority(access)
            .map_err(failed_precondition)?;
        let identity = Identity {
            cluster: self.keys.cluster.clone(),
            kind,
            name,
        };
        let hosts = self.permitted_hosts(kind, hosts);
        let leaf = Leaf {
            public_key,
            identity: &identity,
            hosts: &hosts,
        };
        let now = now();
        let signed = authority.sign(&leaf, now, LEAF_LIFE);
        let signed = signed.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let authorities = access.authorities();
        let chain = std::iter::once(signed.to_vec().into()).chain(access.intermediates());
        Ok(allot::Enrolled {
            chain: chain.collect(),
            roots: authorities.iter().map(|a| a.certificate.clone()).collect(),
            masters: self.view.borrow().masters.clone(),
            valid_from: now.as_millis() / 1000,
            valid_until: (now + LEAF_LIFE).as_millis() / 1000,
            secret: None,
        })
    }

    /// Filters the hosts that a certificate may name. Only a master may name a master's host.
    fn permitted_hosts(&self, kind: PrincipalKind, hosts: &[String]) -> Vec<String> {
        let masters = self.view.borrow().masters.clone();
        let names_a_master = |host: &String| {
            let mut addresses = masters.iter().filter_map(|m| m.rsplit_once(':'));
            addresses.any(|(name, _)| name == host)
        };
        let is_permitted = |host: &&String| {
            let is_local = matches!(host.as_str(), "localhost" | "127.0.0.1" | "::1");
            kind == PrincipalKind::Master || is_local || !names_a_master(host)
        };
        let plain = |host: &&String| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-:[]".contains(c);
            !host.is_empty() && host.len() <= 253 && host.chars().all(is_plain)
        };
        let hosts = hosts.iter().filter(plain).filter(is_permitted);
        hosts.take(HOSTS_MAX).cloned().collect()
    }

    /// Computes the inputs of a change that are random or slow to produce.
    pub(super) async fn change_inputs(
        &self,
        change: &Change,
    ) -> Result<AccessChangeInputs, Status> {
        let random = |bytes| random_hex(bytes).map_err(|e| Status::internal(e.to_string()));
        let mut inputs = AccessChangeInputs {
            token: (random(4)?, random(16)?),
            ..AccessChangeInputs::default()
        };
        match change {
            Change::SetPassword(set) => {
                if let Some(password) = set.password.clone() {
                    if password.len() < 8 || password.len() > 1024 {
                        return Err(Status::invalid_argument(
                            "a password must be 8 to 1024 bytes long; choose another, or omit it \
                             to get a random token",
                        ));
                    }
                    let hashed = tokio::task::spawn_blocking(move || hash_password(&password));
                    inputs.password = hashed.await.ok().flatten();
                }
            }
            Change::Secure(_) | Change::Rotate(_) => {
                self.check_secret().await.map_err(failed_precondition)?;
                let access = &self.security.published().access;
                let created = self
                    .keys
                    .create_authority(access)
                    .map_err(failed_precondition)?;
                inputs.authority = Some(created);
            }
            Change::Require(_) => {
                let seen = self.plaintext_peers().await?.into_iter();
                let seen = seen.filter(|seen| seen.kind != "client");
                let seen = seen.map(|s| format!("{} {} at {}", s.kind, s.name, s.address));
                inputs.plaintext_clients = seen.collect();
            }
            _ => {}
        }
        Ok(inputs)
    }

    /// Lists recent plaintext clients, and the agents and frameworks connected in plaintext. Agents
    /// and frameworks stay in plaintext for as long as they run.
    async fn plaintext_peers(&self) -> Result<Vec<allot::ClearView>, Status> {
        let mut seen = self.security.unauthenticated_callers();
        seen.retain(|seen| seen.kind == "client");
        let last = now().as_secs_f64();
        let mut add = |kind: PrincipalKind, name: String, url: Option<String>| {
            seen.push(allot::ClearView {
                kind: kind.to_string(),
                name,
                address: url.unwrap_or_default().replace("http://", ""),
                last,
            });
        };
        match self.core.request(MasterRequest::ListAgents).await? {
            MasterReply::Agents(agents) => {
                let agents = agents
                    .into_iter()
                    .filter(|agent| agent.certificate.is_none());
                for agent in agents.filter(|agent| agent.state == "registered") {
                    add(PrincipalKind::Agent, agent.hostname, Some(agent.url));
                }
            }
            _ => return Err(reply_mismatch()),
        }
        match self.core.request(MasterRequest::ListFrameworks).await? {
            MasterReply::Frameworks(frameworks) => {
                let frameworks = frameworks
                    .into_iter()
                    .filter(|framework| framework.principal.is_none());
                for framework in frameworks.filter(|framework| framework.state == "connected") {
                    add(PrincipalKind::Program, framework.name, framework.webui_url);
                }
            }
            _ => return Err(reply_mismatch()),
        }
        Ok(seen)
    }

    /// Formats a token in the form that users copy.
    pub(super) fn token(&self, change: &Change, (id, secret): (String, String)) -> String {
        if matches!(change, Change::SetPassword(_)) {
            return secret;
        }
        let published = self.security.published();
        let signing_ca = published.access.authorities().first();
        let invitation = Invitation {
            fingerprint: signing_ca.map(access::fingerprint).unwrap_or_default(),
            id,
            secret,
            masters: self.view.borrow().masters.clone(),
        };
        invitation.to_string()
    }

    /// Identifies a caller for the component that serves it, and describes the task that the
    /// request concerns.
    async fn identify_caller(
        &self,
        requester: &PeerCertificate,
        request: &allot::IdentifyRequest,
    ) -> Result<allot::CallerView, Status> {
        let published = self.security.published();
        let access = &published.access;
        let signer = request.signing.as_ref();
        let signer = signer.map(|scope| self.signer(access, requester, scope));
        let (signer, signing_key) = signer.transpose()?.unzip();
        let caller = match (signer, &request.kind, &request.name, &request.authorization) {
            (Some(owner), ..) => Ok(owner),
            (_, Some(kind), Some(name), _) => {
                let identity = Identity {
                    cluster: String::new(),
                    kind: kind.parse().map_err(Status::invalid_argument)?,
                    name: name.clone(),
                };
                access.by_certificate(&identity)
            }
            (.., Some(authorization)) => {
                let from = request.address.as_deref().unwrap_or_default();
                self.security
                    .authenticate_header(access, authorization, from)
                    .await
            }
            _ => Ok(access.anonymous()),
        };
        let caller = caller.map_err(|error| Status::unauthenticated(error.to_string()))?;
        let mut view = caller_view(&caller);
        view.signing_key = signing_key.flatten();
        if let Some(framework) = &request.framework_id {
            let (task, principal) = self
                .task_ownership(framework, request.task_id.as_deref())
                .await?;
            view.own = Some(principal.is_some() && principal.as_deref() == caller.name());
            (view.role, view.app, view.owner) = (task.role, task.app, task.owner);
        }
        Ok(view)
    }

    /// Returns a task's role, app and owner, and the principal of its framework, as far as they are
    /// still known.
    async fn task_ownership(
        &self,
        framework: &str,
        task: Option<&str>,
    ) -> Result<(TaskOwnership, Option<String>), Status> {
        let framework_view = match self.core.request(MasterRequest::ListFrameworks).await? {
            MasterReply::Frameworks(all) => all.into_iter().find(|f| f.id == framework),
            _ => return Err(reply_mismatch()),
        };
        let query = allot::ListTasksRequest {
            framework_id: Some(framework.to_owned()),
            task_id: task.map(ToOwned::to_owned),
            ended: true,
            ..allot::ListTasksRequest::default()
        };
        let listed = if task.is_some() {
            self.core.request(MasterRequest::ListTasks(query)).await
        } else {
            Ok(MasterReply::Tasks(Vec::new()))
        };
        let task_view = match listed {
            // The list also has tasks whose ids only start with this one.
            Ok(MasterReply::Tasks(tasks)) => tasks
                .into_iter()
                .find(|task_view| Some(&*task_view.id) == task),
            Ok(_) => return Err(reply_mismatch()),
            // The task is no longer retained, or never existed.
            Err(_) => None,
        };
        // The custom executor of the app /a has the same id form as a task of the app /marathon-a.
        let named = task.filter(|id| task_view.is_some() || !id.starts_with("marathon-"));
        let (role, owner) = task_view
            .map(|task_view| (task_view.role, task_view.owner))
            .unzip();
        let sole_role = |roles: &Vec<String>| (roles.len() == 1).then(|| roles[0].clone());
        let principal = framework_view.as_ref().and_then(|it| it.principal.clone());
        let ownership = TaskOwnership {
            role: role.or_else(|| sole_role(&framework_view.as_ref()?.roles)),
            app: named.and_then(allotment_security::teams::app_of_task),
            owner: (self.core).user_of_task(task.unwrap_or_default(), owner, principal.as_deref()),
        };
        Ok((ownership, principal))
    }

    /// The agent or framework that sent a request, if it has a certificate.
    fn component<T>(&self, request: &Request<T>) -> Result<Option<Caller>, Status> {
        let published = self.security.published();
        let PeerCertificate::Somebody(identity) = &peer(request)?.certified else {
            return match published.access.allows_anonymous_admin() {
                true => Ok(None),
                false => Err(Status::unauthenticated(
                    "only agents and frameworks of this cluster may make this call",
                )),
            };
        };
        let caller = published.access.by_certificate(identity).map_err(denied)?;
        if identity.kind == PrincipalKind::User && !published.access.allows_anonymous_admin() {
            let may = caller.may(Right::Administer, Object::Cluster);
            may.map_err(denied)?;
        }
        Ok(Some(caller))
    }
}

struct TaskOwnership {
    role: Option<String>,
    app: Option<String>,
    owner: Option<String>,
}

fn caller_view(caller: &Caller) -> allot::CallerView {
    allot::CallerView {
        kind: caller.kind().map(|kind| kind.to_string()),
        name: caller.name().map(ToOwned::to_owned),
        rights: caller.grants().iter().map(ToString::to_string).collect(),
        unlimited: Some(!caller.is_limited()),
        ..allot::CallerView::default()
    }
}

fn peer<T>(request: &Request<T>) -> Result<&Peer, Status> {
    let found = request.extensions().get::<Peer>();
    found.ok_or_else(|| Status::internal("the request has no identity; this is a bug"))
}

/// Returns a name with a random suffix, which distinguishes machines that have the same name.
fn unique_name(wanted: Option<&str>, kind: PrincipalKind) -> Result<String, Status> {
    let plain = |c: &char| c.is_ascii_alphanumeric() || *c == '-' || *c == '.';
    let wanted: String = wanted
        .unwrap_or_default()
        .chars()
        .filter(plain)
        .take(60)
        .collect();
    let wanted = wanted.trim_start_matches(['-', '.']);
    let prefix = if wanted.is_empty() {
        kind.as_str()
    } else {
        wanted
    };
    let random = random_hex(3).map_err(|error| Status::internal(error.to_string()))?;
    Ok(format!("{prefix}-{random}"))
}

#[tonic::async_trait]
impl AccessApi for AccessService {
    async fn enroll(
        &self,
        request: Request<allot::EnrollRequest>,
    ) -> Result<Response<allot::Enrolled>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let enrollment = request.into_inner();
        call.set_audit_object(format!(
            "token {}",
            enrollment.id.chars().take(20).collect::<String>()
        ));
        let wanted = enrollment.kind.as_deref().map(str::parse).transpose();
        let wanted: Option<PrincipalKind> = wanted.map_err(Status::invalid_argument)?;
        let redeem = |access: &mut AccessControl| {
            let redeemed = access.redeem(&enrollment.id, &enrollment.secret, now());
            let (token_kind, name, mut changed) = redeemed.map_err(denied)?;
            let kind = wanted.unwrap_or(token_kind);
            if kind == token_kind {
                return Ok(((kind, name), changed));
            }
            let name = enrollment.name.as_deref();
            let admitted = access.enroll_with_master_token(token_kind, kind, name, now());
            changed |= admitted.map_err(|error| Status::permission_denied(error.to_string()))?;
            let name = name.filter(|_| kind == PrincipalKind::Program);
            Ok(((kind, name.map(ToOwned::to_owned)), changed))
        };
        let (kind, name) = self.core.update(redeem).await?;
        let name = name.map_or_else(|| unique_name(enrollment.name.as_deref(), kind), Ok)?;
        let published = self.security.published();
        let subject = (kind, published.access.certificate_name(&name));
        let mut enrolled = self.sign(
            &published.access,
            subject.clone(),
            &enrollment.public_key,
            &enrollment.hosts,
        )?;
        self.record_issued(&published.access, &subject, enrollment.machine.as_deref())
            .await;
        if kind == PrincipalKind::Master {
            enrolled.secret = self.keys.secret.clone();
        }
        Ok(Response::new(enrolled))
    }

    async fn renew(
        &self,
        request: Request<allot::RenewRequest>,
    ) -> Result<Response<allot::Enrolled>, Status> {
        self.core.ensure_leader()?;
        let identity = certificate_identity(peer(&request)?).cloned();
        let identity = identity.ok_or_else(|| {
            Status::unauthenticated(
                "renewal requires the current certificate; \
                connect with it",
            )
        })?;
        let published = self.security.published();
        published.access.by_certificate(&identity).map_err(denied)?;
        let renewal = request.into_inner();
        let subject = (identity.kind, identity.name);
        let enrolled = self.sign(
            &published.access,
            subject.clone(),
            &renewal.public_key,
            &renewal.hosts,
        )?;
        self.record_issued(&published.access, &subject, renewal.machine.as_deref())
            .await;
        Ok(Response::new(enrolled))
    }

    async fn list(
        &self,
        _: Request<allot::ListAccessRequest>,
    ) -> Result<Response<allot::AccessView>, Status> {
        self.core.ensure_leader()?;
        let published = self.security.published();
        let unauthenticated = if published.access.is_secured() {
            self.plaintext_peers().await?
        } else {
            Vec::new()
        };
        let masters = self.view.borrow().masters.join(",");
        let mut view = view(&published.access, unauthenticated, &masters);
        view.holders = self.holders(&published.access).await?;
        Ok(Response::new(view))
    }

    async fn change(
        &self,
        request: Request<allot::ChangeAccessRequest>,
    ) -> Result<Response<allot::ChangeAccessResponse>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let change = request.into_inner().change;
        let mut change =
            change.ok_or_else(|| Status::invalid_argument("the request specifies no change"))?;
        call.set_audit_object(describe_change(&change));
        self.core.ensure_leader()?;
        if let Change::RequestCertificate(_) = &change {
            let signing_request = self.authority()?.request();
            return Ok(Response::new(allot::ChangeAccessResponse {
                message: "created a certificate signing request for the active CA".to_owned(),
                token: Some(signing_request.map_err(|error| Status::internal(error.to_string()))?),
            }));
        }
        if let Change::Certify(certify) = &change {
            let chain = certify.chain.iter().map(|der| der.to_vec().into());
            let chain: Vec<_> = chain.take(CHAIN_MAX).collect();
            let certified = self.authority()?.is_certified_by(&chain, now());
            certified.map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        let mut inputs = self.change_inputs(&change).await?;
        if let Change::TrustIssuer(trust) = &mut change {
            let sealed = self.prepare_trust(trust).await;
            inputs.client_secret = sealed.map_err(failed_precondition)?;
        }
        let census = self.census_for(&change).await?;
        let by = call.caller.to_string();
        let token = inputs.token.clone();
        let outcome: AccessChangeOutcome = self
            .core
            .update(|access| {
                super::rotation::prepare_ca_retirement(access, &change, &census)?;
                let outcome = access.change(change.clone(), &by, now(), inputs.clone());
                Ok((outcome.map_err(failed_precondition)?, true))
            })
            .await?;
        Ok(Response::new(allot::ChangeAccessResponse {
            message: outcome.message,
            token: outcome.made_token.then(|| self.token(&change, token)),
        }))
    }

    type IdentifyStream = ReceiverStream<Result<allot::CallerView, Status>>;

    async fn identify(
        &self,
        request: Request<allot::IdentifyRequest>,
    ) -> Result<Response<Self::IdentifyStream>, Status> {
        self.core.ensure_leader()?;
        self.component(&request)?;
        let requester = peer(&request)?.certified.clone();
        let mut request = request.into_inner();
        if let PeerCertificate::Somebody(requester) = &requester {
            request = self
                .security
                .vouchers
                .redeem(now(), requester.principal(), request);
        }
        // Marked before the first response, so that a concurrent change is not missed.
        let mut table_watch = self.security.table.clone();
        table_watch.mark_unchanged();
        let first = self.identify_caller(&requester, &request).await?;
        let (updates, stream) = mpsc::channel(IDENTIFY_UPDATES_MAX);
        let service = self.clone();
        tokio::spawn(async move {
            let mut last = first.clone();
            if updates.send(Ok(first)).await.is_err() {
                return;
            }
            loop {
                tokio::select! {
                    () = updates.closed() => return,
                    () = expiry_check(request.authorization.as_deref()) => {}
                    changed = table_watch.changed() => if changed.is_err() {
                        let _ = updates.send(Err(stopping())).await;
                        return;
                    },
                }
                let current = service.identify_caller(&requester, &request).await;
                let is_final = current.is_err();
                if current.as_ref().is_ok_and(|current| *current == last) {
                    continue;
                }
                if let Ok(current) = &current {
                    last = current.clone();
                }
                if updates.send(current).await.is_err() || is_final {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    type LoginStream = ReceiverStream<Result<allot::LoginStep, Status>>;

    async fn login(
        &self,
        request: Request<allot::LoginRequest>,
    ) -> Result<Response<Self::LoginStream>, Status> {
        let from = peer(&request)?.address.to_string();
        let steps = self.device_login(request.into_inner(), from).await?;
        Ok(Response::new(steps))
    }

    async fn record_audit(
        &self,
        request: Request<allot::AuditRecords>,
    ) -> Result<Response<allot::RecordAuditResponse>, Status> {
        let component = self.component(&request)?;
        let component = component.map_or_else(|| "anonymous".to_owned(), |c| c.to_string());
        let records = request.into_inner().records;
        if records.len() > BATCH_MAX {
            let reason = format!(
                "{} records in one call; send at most {BATCH_MAX}",
                records.len()
            );
            return Err(Status::invalid_argument(reason));
        }
        for record in records {
            let time = time_of(&record, now());
            self.security.audit.write_for(&component, time, record);
        }
        Ok(Response::new(allot::RecordAuditResponse {}))
    }

    async fn read_audit(
        &self,
        request: Request<allot::ReadAuditRequest>,
    ) -> Result<Response<allot::AuditRecords>, Status> {
        let (query, audit) = (request.into_inner(), self.security.audit.clone());
        if !self.security.published().access.is_secured() {
            return Err(Status::failed_precondition(
                "only a secured cluster keeps an audit log; see `allot secure begin`",
            ));
        }
        if query.limit > READ_MAX {
            return Err(Status::invalid_argument(format!(
                "the limit is {}; use at most {READ_MAX}, or read audit.log on the masters",
                query.limit
            )));
        }
        let read = tokio::task::spawn_blocking(move || audit.read(&query)).await;
        let records = read.unwrap_or_else(|died| Err(died.into()));
        let records =
            records.map_err(|error| Status::internal(format!("cannot read audit.log: {error}")))?;
        Ok(Response::new(allot::AuditRecords { records }))
    }

    async fn create_access_key(
        &self,
        request: Request<allot::CreateAccessKeyRequest>,
    ) -> Result<Response<allot::CreatedAccessKey>, Status> {
        let (call, certified) = (
            AuthenticatedCall::from_request(&request),
            peer(&request)?.certified.clone(),
        );
        let created = self.create_key(&call, &certified, request.into_inner().owner);
        created.await.map(Response::new)
    }

    async fn list_access_keys(
        &self,
        request: Request<allot::ListAccessKeysRequest>,
    ) -> Result<Response<allot::ListAccessKeysResponse>, Status> {
        self.core.ensure_leader()?;
        let access = &self.security.published().access;
        let keys = access.access_keys(&AuthenticatedCall::from_request(&request).caller);
        Ok(Response::new(allot::ListAccessKeysResponse { keys }))
    }

    async fn delete_access_key(
        &self,
        request: Request<allot::DeleteAccessKeyRequest>,
    ) -> Result<Response<allot::AccessKeyView>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let deleted = self.delete_key(&call, &request.get_ref().id);
        deleted.await.map(Response::new)
    }

    async fn who_am_i(
        &self,
        request: Request<allot::WhoAmIRequest>,
    ) -> Result<Response<allot::CallerView>, Status> {
        Ok(Response::new(caller_view(
            &AuthenticatedCall::from_request(&request).caller,
        )))
    }
}

/// Describes the object of a change for the audit log. Never includes a secret.
fn describe_change(change: &Change) -> String {
    let named = |action: &str, name: &str| {
        let name: String = name.chars().take(200).collect();
        format!("{action} {name}")
    };
    match change {
        Change::Secure(_) => "secure".to_owned(),
        Change::Require(_) => "require proof".to_owned(),
        Change::MakeToken(make) => named(
            &format!("token for {}", make.kind),
            make.name.as_deref().unwrap_or_default(),
        ),
        Change::RemoveToken(id) => named("remove token", id),
        Change::Grant(to) => named("grant", &format!("{} {}", to.name, to.rights.join(" "))),
        Change::Revoke(target) => named(
            "revoke",
            &format!("{} {}", target.name, target.rights.join(" ")),
        ),
        Change::Remove(name) => named("remove", name),
        Change::SetPassword(set) => named("password of", &set.name),
        Change::Rotate(_) => "rotate authority".to_owned(),
        Change::RequestCertificate(_) => "request a certificate for the authority".to_owned(),
        Change::Certify(_) => "certify authority".to_owned(),
        Change::Retire(id) => named("retire authority", id),
        Change::ForceRetire(id) => named("force retire authority", id),
        Change::ForgetHolder(name) => named("forget holder", name),
        Change::TrustIssuer(trust) => named("trust", &trust.issuer),
        Change::ForgetIssuer(issuer) => named("forget", issuer),
        Change::AddTeam(to) => named("team", &format!("{} add {}", to.team, to.members.join(" "))),
        Change::RemoveTeam(target) => named(
            "team",
            &format!("{} remove {}", target.team, target.members.join(" ")),
        ),
    }
}

/// The access table as shown to users, without secrets or hashes.
fn view(
    access: &AccessControl,
    unauthenticated: Vec<allot::ClearView>,
    masters: &str,
) -> allot::AccessView {
    #[expect(clippy::cast_precision_loss, reason = "seconds stay far below 2^53")]
    let seconds = |seconds: u64| seconds as f64;
    let authorities = access.authorities();
    let principals = access.principals().iter().map(|p| allot::PrincipalView {
        name: p.name.clone(),
        kind: p.kind.clone(),
        rights: p.rights.clone(),
        made_at: seconds(p.made_at),
        password: p.password.is_some() || p.token.is_some(),
    });
    let tokens = access.tokens().iter().map(|t| allot::TokenView {
        id: t.id.clone(),
        kind: t.kind.clone(),
        name: t.name.clone(),
        ends_at: seconds(t.ends_at),
        uses_left: t.uses_left,
        made_by: t.made_by.clone(),
    });
    let views = authorities
        .iter()
        .zip(0..)
        .map(|(a, index)| allot::AuthorityView {
            id: a.id.clone(),
            fingerprint: access::fingerprint(a),
            signs: index == 0,
            made_at: seconds(a.made_at),
        });
    let fingerprint = authorities.first().map(access::fingerprint);
    let issuers = access.issuers().iter().map(|issuer| {
        let options = access::jwt::options(issuer);
        let login = fingerprint.as_ref().filter(|_| options.client_id.is_some());
        allot::IssuerView {
            issuer: issuer.issuer.clone(),
            audience: issuer.audience.clone(),
            name_claim: options.name_claim().to_owned(),
            client_id: options.client_id.clone(),
            login: login.map(|fingerprint| format!("{fingerprint}@{masters}")),
        }
    });
    allot::AccessView {
        teams: access.teams().to_vec(),
        issuers: issuers.collect(),
        secured: access.is_secured(),
        fingerprint,
        principals: principals.collect(),
        tokens: tokens.collect(),
        authorities: views.collect(),
        holders: Vec::new(),
        clear: unauthenticated,
        removed: access
            .removed()
            .into_iter()
            .map(ToOwned::to_owned)
            .collect(),
    }
}

/// Creates the initial access table, with a new CA.
pub(super) fn initial_table(
    keys: &MasterSealingKeys,
    allows_unauthenticated: bool,
) -> Result<AccessControl, ClusterKeyError> {
    let authority = Authority::make(now())?;
    let record = seal_authority(keys, &authority, None)?;
    Ok(AccessControl::with_first_ca(record, allows_unauthenticated))
}
