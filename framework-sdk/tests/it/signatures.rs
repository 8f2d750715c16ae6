//! Access keys from their creation at a real master to signed requests at a leader and a standby.

use std::sync::Arc;
use std::time::Duration;

use allotment_client::enroll::{EnrollmentRequest, enroll, leader_known_to};
use allotment_framework_sdk::runtime::*;
use allotment_framework_sdk::security::sigv4::{self, AccessKey, EXPIRED, MISMATCH, UNKNOWN_KEY};
use allotment_framework_sdk::security::{
    AuthContext, Caller, Credentials, Material, Pool, PrincipalKind, Right,
};
use allotment_framework_sdk::{self as sdk, FrameworkId, Timestamp};
use allotment_proto::allot;
use allotment_proto::allot::access_client::AccessClient;
use allotment_proto::allot::change_access_request::Change;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::routing::post;
use http::request::Parts;
use http_body_util::BodyExt as _;
use tonic::transport::Channel;

/// A framework that answers with its caller and the request's body.
struct CallerEchoFramework;

impl Framework for CallerEchoFramework {
    type Settings = ();
    type Stored = Entries;
    type Request = ();
    type Response = ();
    type Notice = ();
    type Record = KeyValue;
    type Effect = ();

    fn load((): (), _: Start, _: Entries) -> anyhow::Result<Self> {
        Ok(Self)
    }

    fn id(&self) -> Option<&FrameworkId> {
        None
    }

    fn step(&mut self, _: Timestamp, _: InputOf<Self>) -> StepOf<Self> {
        Default::default()
    }

    fn explain(&mut self, _: Timestamp, _: &Query) -> Vec<Explanation> {
        Vec::new()
    }
}

impl Service for CallerEchoFramework {
    type Framework = Self;
    type Storage = Replicated;
    type Edge = ();
    type State = ();

    const NAME: &'static str = "echo";
    const SIGV4: bool = true;

    fn routes(routes: Routes<Self>) -> Routes<Self> {
        let echo =
            async |Extension(caller): Extension<Caller>, body: String| format!("{caller} {body}");
        async fn public(
            State(process): State<Arc<Process<CallerEchoFramework>>>,
            Extension(door): Extension<AuthContext>,
            head: Parts,
            body: String,
        ) -> Result<String, Failure> {
            let door = process
                .verify_signature(door, &head, body.as_bytes())
                .await?;
            Ok(format!("{} {body}", door.caller().await?))
        }
        routes
            .call("/call/{name}", Access::Role(Right::Run), post(echo))
            .route("/public", Access::Public, post(public))
    }

    async fn lead(&self, _: Term<'_, Self>) -> anyhow::Result<((), (), ())> {
        Ok(((), (), ()))
    }

    async fn perform(&self, (): &mut (), (): (), _: &mut Context<Self>) {}
}

async fn eventually<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    for _ in 0..3000 {
        if let Some(found) = look().await {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("never came true: {what}");
}

#[derive(Clone)]
struct AccessKeyTestClient(AccessClient<Channel>);

impl AccessKeyTestClient {
    async fn of(credentials: &Credentials) -> Self {
        Self(AccessClient::new(
            leader_known_to(credentials).await.unwrap(),
        ))
    }

    async fn change(&mut self, change: Change) -> String {
        let request = allot::ChangeAccessRequest {
            change: Some(change),
        };
        let done = self.0.change(request).await.unwrap();
        done.into_inner().token.unwrap_or_default()
    }

    async fn add(&mut self, kind: PrincipalKind, name: &str, rights: &[&str]) -> Credentials {
        let token = self.change(Change::MakeToken(allot::MakeToken {
            kind: kind.to_string(),
            name: Some(name.to_owned()),
            rights: rights.iter().map(|&right| right.to_owned()).collect(),
            ..Default::default()
        }));
        let invitation = token.await.parse().unwrap();
        let enrolled = enroll(&invitation, EnrollmentRequest::default())
            .await
            .unwrap();
        Credentials::new(enrolled.material).unwrap()
    }

    async fn create(&mut self, owner: Option<&str>) -> tonic::Result<AccessKey> {
        let request = allot::CreateAccessKeyRequest {
            owner: owner.map(str::to_owned),
        };
        let key = self.0.create_access_key(request).await?.into_inner();
        Ok(AccessKey {
            id: key.id,
            secret: key.secret,
            session_token: None,
        })
    }

    async fn delete(&mut self, key: &AccessKey) -> bool {
        let request = allot::DeleteAccessKeyRequest { id: key.id.clone() };
        self.0.delete_access_key(request).await.is_ok()
    }

    async fn owners(&mut self) -> Vec<String> {
        let listed = self
            .0
            .list_access_keys(allot::ListAccessKeysRequest {})
            .await;
        listed
            .unwrap()
            .into_inner()
            .keys
            .into_iter()
            .map(|key| key.owner)
            .collect()
    }

    async fn signing_key(&mut self, key: &AccessKey, date: &str) -> tonic::Result<Option<Vec<u8>>> {
        let scope = allot::SigningScope {
            key_id: key.id.clone(),
            date: date.to_owned(),
            region: "r".to_owned(),
            service: "logs".to_owned(),
        };
        let request = allot::IdentifyRequest {
            signing: Some(scope),
            ..Default::default()
        };
        let view = self
            .0
            .identify(request)
            .await?
            .into_inner()
            .message()
            .await?;
        Ok(view.unwrap().signing_key.map(Into::into))
    }
}

async fn start_master(
    directory: &std::path::Path,
) -> (allotment_master::RunningMaster, Credentials) {
    let config = allotment_master::MasterConfig {
        listen: ([127, 0, 0, 1], 0).into(),
        data_dir: directory.to_owned(),
        secure: true,
        ..Default::default()
    };
    let master = allotment_master::start(config).await.unwrap();
    let admin = eventually("the administrator can log in", async || {
        let admin = Credentials::read(&directory.join("admin.pem")).ok()?;
        leader_known_to(&admin).await.ok().map(|_| admin)
    });
    (master, admin.await)
}

/// The status and body of the response to a signed request.
async fn send(
    pool: &Pool,
    url: &str,
    key: &AccessKey,
    service: &str,
    at: Timestamp,
) -> (u16, String) {
    let (mut head, ()) = http::Request::post(url).body(()).unwrap().into_parts();
    sigv4::sign(&mut head, b"hello", key, "us-east-1", service, at);
    let response = pool.request(http::Request::from_parts(head, Body::from("hello")));
    let (head, body) = response.await.unwrap().into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    (
        head.status.as_u16(),
        String::from_utf8_lossy(&body).into_owned(),
    )
}

/// The SDK reads its credentials once for each process, so the test runs in a process of its own.
#[test]
fn signed_requests_act_as_the_keys_owner_until_it_is_revoked() {
    const NAME: &str = "signatures::signed_requests_act_as_the_keys_owner_until_it_is_revoked";
    if std::env::var_os("ALLOT_TEST_ALONE").is_some() {
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(signed_requests());
    } else {
        let mut alone = std::process::Command::new(std::env::current_exe().unwrap());
        let output = alone
            .args(["--exact", NAME])
            .env("ALLOT_TEST_ALONE", "1")
            .output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        assert!(text.contains("1 passed"), "{text}");
    }
}

async fn signed_requests() {
    let directory = tempfile::tempdir().unwrap();
    let (master, admin) = start_master(directory.path()).await;
    let mut admin = AccessKeyTestClient::of(&admin).await;
    let own = admin
        .add(PrincipalKind::Program, "echo", &["run", "as:*"])
        .await;
    own.clone().use_for_process();
    let mut config = Config::new(
        sdk::Config::new(master.url(), "echo"),
        ([127, 0, 0, 1], 0).into(),
    );
    config.subscription.roles = vec!["echo".parse().unwrap()];
    config.credentials = own.clone();
    let mut leader = serve(CallerEchoFramework, (), config.clone())
        .await
        .unwrap();
    assert!(leader.serves().await);
    let mut standby = serve(CallerEchoFramework, (), config).await.unwrap();
    assert!(standby.serves().await);

    let alice = admin.add(PrincipalKind::User, "alice", &["run:echo"]).await;
    let key = AccessKeyTestClient::of(&alice)
        .await
        .create(None)
        .await
        .unwrap();
    // As a function's worker: it knows the CA and has no certificate.
    let roots = own.material().unwrap().roots;
    let anonymous = Credentials::new(Material {
        roots,
        ..Default::default()
    })
    .unwrap();
    let pool = Pool::new(anonymous.dial(PrincipalKind::Program));
    let call = format!("{}/call/arn%3Af/?b=%20&a", standby.url());
    let public = format!("{}/public", standby.url());
    for url in [&call, &public, &format!("{}/call/f", leader.url())] {
        let response = send(&pool, url, &key, "lambda", now()).await;
        assert_eq!(response, (200, "user alice hello".to_owned()), "{url}");
    }

    let wrong = AccessKey {
        secret: "wrong".to_owned(),
        ..key.clone()
    };
    let unknown = AccessKey {
        id: "none".to_owned(),
        ..key.clone()
    };
    for url in [&call, &public] {
        for (key, service, at, cause) in [
            (&wrong, "lambda", now(), MISMATCH),
            (&key, "s3", now(), MISMATCH),
            (&unknown, "lambda", now(), UNKNOWN_KEY),
            (&key, "lambda", now() + Duration::from_secs(1000), EXPIRED),
        ] {
            let (status, body) = send(&pool, url, key, service, at).await;
            assert!(
                status == 403 && body.starts_with(&format!("{{\"message\":\"{cause}")),
                "{body}"
            );
        }
    }

    let log = eventually("the denials are audited", async || {
        let request = allot::ReadAuditRequest {
            limit: 100,
            ..Default::default()
        };
        let mut log = admin
            .0
            .read_audit(request)
            .await
            .unwrap()
            .into_inner()
            .records;
        log.retain(|record| record.call.starts_with("POST") || record.call.contains("AccessKey"));
        (log.len() >= 10).then_some(log)
    });
    let log = log.await;
    let of_alice = log.iter().filter(|record| record.who == "user alice");
    let of_alice: Vec<&str> = of_alice.map(|record| record.call.as_str()).collect();
    assert_eq!(of_alice, ["Access/CreateAccessKey", "POST /public"]);

    let becomes = async |key: &AccessKey, cause: &str| {
        eventually(cause, async || {
            let (status, body) = send(&pool, &call, key, "lambda", now()).await;
            (status == 403 && body.contains(cause)).then_some(())
        })
        .await;
    };
    let rights = vec!["run:echo".to_owned()];
    admin
        .change(Change::Revoke(allot::ChangeRights {
            name: "alice".to_owned(),
            rights,
        }))
        .await;
    becomes(&key, "lacks the permission run:echo").await;
    admin.change(Change::Remove("alice".to_owned())).await;
    admin.add(PrincipalKind::User, "alice", &["run:echo"]).await;
    becomes(&key, UNKNOWN_KEY).await;
    let key = admin.create(Some("alice")).await.unwrap();
    assert_eq!(send(&pool, &call, &key, "lambda", now()).await.0, 200);
    assert!(admin.delete(&key).await);
    becomes(&key, UNKNOWN_KEY).await;

    let key = admin.create(Some("alice")).await.unwrap();
    assert_eq!(send(&pool, &call, &key, "lambda", now()).await.0, 200);
    master.stop().await;
    let call_url = format!("{}/call/f", leader.url());
    let warm = send(&pool, &call_url, &key, "lambda", now());
    assert_eq!(warm.await.0, 200);
}

#[tokio::test]
async fn keys_are_private_bounded_and_survive_a_restart_and_a_new_ca() {
    let directory = tempfile::tempdir().unwrap();
    let (master, admin) = start_master(directory.path()).await;
    let mut admin = AccessKeyTestClient::of(&admin).await;
    let mut alice =
        AccessKeyTestClient::of(&admin.add(PrincipalKind::User, "alice", &["operate"]).await).await;
    let mut small =
        AccessKeyTestClient::of(&admin.add(PrincipalKind::Program, "small", &["run:a"]).await)
            .await;
    let key = admin.create(Some("small")).await.unwrap();
    for _ in 0..10 {
        alice.create(None).await.unwrap();
    }
    let rejection = |created: tonic::Result<AccessKey>| created.unwrap_err().message().to_owned();
    assert!(rejection(alice.create(None).await).contains("limit of 10"));
    assert!(rejection(alice.create(Some("small")).await).contains("administer"));
    assert!(rejection(admin.create(Some("anonymous")).await).contains("not a user"));
    assert_eq!(small.owners().await, ["small"]);
    assert_eq!(admin.owners().await.len(), 11);
    assert!(!alice.delete(&key).await);

    let date = &now().utc()[..10].replace('-', "");
    for client in [&mut admin, &mut alice, &mut small] {
        let denied = client.signing_key(&key, date).await.unwrap_err();
        assert_eq!(denied.code(), tonic::Code::PermissionDenied);
    }
    admin
        .change(Change::Rotate(allot::RotateAuthority {}))
        .await;
    drop((admin, alice, small));
    master.stop().await;
    let mut grep = std::process::Command::new("grep");
    // The new CA makes the clients renew their credentials, whose drafts vanish during the search.
    let found = grep
        .args(["-rq", "--exclude=.*.pem*.part", &key.secret])
        .arg(directory.path())
        .status();
    assert_eq!(found.unwrap().code(), Some(1));

    let (_master, admin) = start_master(directory.path()).await;
    let mut admin = AccessKeyTestClient::of(&admin).await;
    let mut framework =
        AccessKeyTestClient::of(&admin.add(PrincipalKind::Program, "large", &["run"]).await).await;
    let scope = sigv4::Scope {
        date,
        region: "r",
        service: "logs",
    };
    let expected = sigv4::signing_key(&key.secret, scope);
    assert_eq!(
        framework.signing_key(&key, date).await.unwrap(),
        Some(expected)
    );
    assert_eq!(framework.signing_key(&key, "20200101").await.unwrap(), None);
}
