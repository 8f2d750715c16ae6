//! The guard of a framework, against a real master.

use std::sync::Arc;

use allotment_client::guard::{ASKED_BY, AuthContext, Guard};
use allotment_proto::allot;
use allotment_proto::allot::change_access_request::Change;
use allotment_security::verify::InvalidCertificate;
use allotment_security::{Credentials, Object, Peer, PeerCertificate, PrincipalKind, Right};
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http::{HeaderMap, StatusCode};
use tonic::Code;

use crate::cluster::{FROM, SecuredTestMaster, eventually, peer};

/// A cluster with the guard of the service account `web`, and a user with a role.
struct GuardTestSite {
    cluster: SecuredTestMaster,
    web: Credentials,
    guard: Guard,
    alice: Credentials,
}

impl GuardTestSite {
    async fn start() -> Self {
        let cluster = SecuredTestMaster::start().await;
        let web = cluster
            .add(PrincipalKind::Program, "web", &["operate"])
            .await;
        Self {
            alice: cluster
                .add(PrincipalKind::User, "alice", &["run:eng"])
                .await,
            guard: Guard::new(web.clone()),
            web,
            cluster,
        }
    }

    fn auth_context(&self, who: &Credentials) -> AuthContext {
        self.guard.door(Some(&peer(Some(who))), None)
    }

    /// Sets Alice's password, and returns it as an `Authorization` header.
    async fn password(&self) -> String {
        let password = self.cluster.change(Change::SetPassword(allot::SetPassword {
            name: "alice".to_owned(),
            password: None,
        }));
        basic("alice", &password.await)
    }

    /// The auth context of a request after the holder of `by` has forwarded it.
    fn forwarded(
        &self,
        auth: &AuthContext,
        by: &Credentials,
        authorization: Option<&str>,
    ) -> AuthContext {
        let mut headers = HeaderMap::new();
        headers.insert(ASKED_BY, auth.asked_by().unwrap());
        if let Some(authorization) = authorization {
            headers.insert("authorization", authorization.parse().unwrap());
        }
        self.guard.of_headers(Some(&peer(Some(by))), &headers)
    }
}

fn basic(name: &str, password: &str) -> String {
    format!(
        "Basic {}",
        BASE64_STANDARD.encode(format!("{name}:{password}"))
    )
}

fn of_alice(right: &str) -> allot::ChangeRights {
    allot::ChangeRights {
        name: "alice".to_owned(),
        rights: vec![right.to_owned()],
    }
}

async fn runs_in(auth: &AuthContext, role: &str) -> Result<(), Code> {
    let checked = auth.may_in(Right::Run, Object::Role(role)).await;
    checked.map_err(|status| status.code())
}

async fn name_at(auth: &AuthContext) -> Option<String> {
    auth.caller().await.unwrap().name().map(ToOwned::to_owned)
}

#[tokio::test]
async fn without_credentials_everything_is_allowed() {
    let auth = Guard::new(Credentials::none()).door(None, None);
    assert!(!auth.caller().await.unwrap().is_limited());
    auth.may_in(Right::Administer, Object::Cluster)
        .await
        .unwrap();
    let pass = auth.may(Right::Operate, "framework", "task").await.unwrap();
    assert!(pass.is_over().now_or_never().is_none());
}

#[tokio::test]
async fn a_certificate_has_its_owners_permissions_and_follows_their_changes() {
    let site = GuardTestSite::start().await;
    let auth = site.auth_context(&site.alice);
    assert_eq!(name_at(&auth).await.unwrap(), "alice");
    assert_eq!(runs_in(&auth, "eng/data").await, Ok(()));
    let denied = auth
        .may_in(Right::Run, Object::Role("ops"))
        .await
        .unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied);
    assert!(denied.message().contains("run:ops"), "{denied}");

    site.cluster
        .change(Change::Grant(of_alice("run:ops")))
        .await;
    eventually("the grant arrives", async || {
        runs_in(&auth, "ops").await.ok()
    })
    .await;
    site.cluster
        .change(Change::Remove("alice".to_owned()))
        .await;
    let removed = eventually("the removal arrives", async || {
        runs_in(&auth, "eng").await.err()
    });
    assert_eq!(removed.await, Code::Unauthenticated);
}

#[tokio::test]
async fn only_the_right_password_authenticates_and_no_password_saves_a_bad_certificate() {
    let site = GuardTestSite::start().await;
    let (password, nobody) = (site.password().await, peer(None));
    let auth = site.guard.door(Some(&nobody), Some(&password));
    assert_eq!(runs_in(&auth, "eng").await, Ok(()));
    assert!(!auth.is_certified());

    let foreign = Peer {
        certified: PeerCertificate::Worthless(Arc::new(InvalidCertificate::Foreign)),
        ..peer(None)
    };
    for auth in [
        site.guard.door(Some(&nobody), None),
        site.guard
            .door(Some(&nobody), Some(&basic("alice", "wrong"))),
        site.guard.door(Some(&foreign), Some(&password)),
    ] {
        assert_eq!(runs_in(&auth, "eng").await, Err(Code::Unauthenticated));
    }
}

#[tokio::test]
async fn a_standby_forwards_its_callers_permissions_and_never_its_own() {
    let site = GuardTestSite::start().await;
    assert_eq!(runs_in(&site.auth_context(&site.web), "ops").await, Ok(()));
    let certified = site.forwarded(&site.auth_context(&site.alice), &site.web, None);
    assert_eq!(name_at(&certified).await.unwrap(), "alice");
    assert_eq!(
        runs_in(&certified, "ops").await,
        Err(Code::PermissionDenied)
    );

    let uncertified = site.guard.door(Some(&peer(None)), None);
    let anonymous = site.forwarded(&uncertified, &site.web, None);
    assert_eq!(runs_in(&anonymous, "ops").await, Err(Code::Unauthenticated));
    let by_password = site.forwarded(&uncertified, &site.web, Some(&site.password().await));
    assert_eq!(name_at(&by_password).await.unwrap(), "alice");
}

#[tokio::test]
async fn only_a_standby_may_forward_for_other_callers() {
    let site = GuardTestSite::start().await;
    let (auth, password) = (site.auth_context(&site.alice), site.password().await);
    for (kind, name) in [
        (PrincipalKind::User, "bob"),
        (PrincipalKind::Program, "other"),
    ] {
        let stranger = site.cluster.add(kind, name, &["operate"]).await;
        let forwarded = site.forwarded(&auth, &stranger, Some(&password));
        assert_eq!(name_at(&forwarded).await, None);
        assert_eq!(runs_in(&forwarded, "eng").await, Err(Code::Unauthenticated));
    }
}

#[tokio::test]
async fn a_permit_for_a_task_ends_with_the_permission() {
    let site = GuardTestSite::start().await;
    let auth = site.auth_context(&site.alice);
    let denied = auth
        .may(Right::View, "framework", "task")
        .await
        .unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied);
    site.cluster
        .change(Change::Grant(of_alice("operate")))
        .await;
    let pass = eventually("the grant arrives", async || {
        auth.may(Right::View, "framework", "task").await.ok()
    });
    let mut over = Box::pin(pass.await.is_over());
    assert!((&mut over).now_or_never().is_none());
    site.cluster
        .change(Change::Revoke(of_alice("operate")))
        .await;
    assert_eq!(over.await.code(), Code::PermissionDenied);
}

#[tokio::test]
async fn a_streamed_response_is_aborted_when_its_caller_loses_a_permission() {
    let site = GuardTestSite::start().await;
    let auth = site.auth_context(&site.alice);
    assert_eq!(runs_in(&auth, "eng").await, Ok(()));
    let endless = stream::iter([Ok::<_, std::io::Error>("first")]).chain(stream::pending());
    let response = Response::new(Body::from_stream(endless));
    let response = auth.finish("GET /events", false, response).await;
    let mut body = response.into_body().into_data_stream();
    assert_eq!(body.next().await.unwrap().unwrap(), "first");
    site.cluster
        .change(Change::Revoke(of_alice("run:eng")))
        .await;
    let aborted = body.next().await.unwrap().unwrap_err().to_string();
    assert!(aborted.contains("was revoked"), "{aborted}");
}

#[tokio::test]
async fn changes_and_denials_are_audited_and_reads_are_not() {
    let site = GuardTestSite::start().await;
    for (call, is_change, status) in [
        ("read", false, StatusCode::OK),
        ("change", true, StatusCode::OK),
        ("denial", false, StatusCode::FORBIDDEN),
    ] {
        let auth = site.auth_context(&site.alice);
        auth.about("widget");
        auth.finish(call, is_change, (status, "why").into_response())
            .await;
    }
    let request = allot::ReadAuditRequest {
        limit: 10,
        object: Some("widget".to_owned()),
        ..allot::ReadAuditRequest::default()
    };
    let records = eventually("the denial is recorded", async || {
        let read = site.cluster.admin.clone().read_audit(request.clone()).await;
        let records = read.unwrap().into_inner().records;
        records
            .iter()
            .any(|record| record.call == "denial")
            .then_some(records)
    });
    let line = |r: allot::AuditRecord| format!("{} {} {} {}", r.call, r.who, r.from, r.outcome);
    let mut lines: Vec<_> = records.await.into_iter().map(line).collect();
    lines.sort();
    let expected = [
        format!("change user alice {FROM} ok"),
        format!("denial user alice {FROM} denied: why"),
    ];
    assert_eq!(lines, expected);
}

#[tokio::test]
async fn without_a_master_known_callers_keep_their_permissions_and_new_ones_are_rejected() {
    let site = GuardTestSite::start().await;
    let bob = site
        .cluster
        .add(PrincipalKind::User, "bob", &["run:eng"])
        .await;
    let (known, new) = (site.auth_context(&site.alice), site.auth_context(&bob));
    assert_eq!(runs_in(&known, "eng").await, Ok(()));
    site.cluster.master.stop().await;
    let rejected = new.caller().await.unwrap_err();
    assert!(
        rejected.message().contains("no master is available"),
        "{rejected}"
    );
    assert_eq!(runs_in(&known, "eng").await, Ok(()));
}
