use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{
    ChangeRights, IssuerOptions, IssuerRecord, MakeToken, RequireProof, SetPassword,
};
use allotment_security::Object;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};

use super::change::{AccessChangeInputs, AccessChangeOutcome};
use super::*;

const NOW: Timestamp = Timestamp::from_secs(1_800_000_000);

fn secured() -> AccessControl {
    AccessControl::with_first_ca(
        AuthorityRecord {
            tracked: None,
            id: "a1".to_owned(),
            ..AuthorityRecord::default()
        },
        true,
    )
}

fn change(access: &mut AccessControl, change: Change) -> Result<AccessChangeOutcome, String> {
    let fresh = AccessChangeInputs {
        token: ("id".to_owned(), "secret".to_owned()),
        plaintext_clients: vec!["agent old".to_owned()],
        ..AccessChangeInputs::default()
    };
    access
        .change(change, "user admin", NOW, fresh)
        .map_err(|error| error.to_string())
}

fn token(kind: &str, name: Option<&str>, rights: &[&str]) -> Change {
    Change::MakeToken(MakeToken {
        kind: kind.to_owned(),
        name: name.map(ToOwned::to_owned),
        rights: rights.iter().map(|&right| right.to_owned()).collect(),
        ..MakeToken::default()
    })
}

fn rights(name: &str, rights: &[&str]) -> ChangeRights {
    ChangeRights {
        name: name.to_owned(),
        rights: rights.iter().map(|&right| right.to_owned()).collect(),
    }
}

fn identity(kind: PrincipalKind, name: &str) -> Identity {
    Identity {
        cluster: "c".to_owned(),
        kind,
        name: name.to_owned(),
    }
}

#[test]
fn anonymous_access_continues_until_authentication_is_required() {
    let open = AccessControl::default();
    assert!(open.allows_anonymous_admin() && !open.anonymous().is_limited());
    let mut access = secured();
    assert!(access.allows_anonymous_admin());
    let refused = change(&mut access, Change::Require(RequireProof::default()));
    assert!(refused.unwrap_err().contains("agent old"));
    let force = Some(true);
    change(&mut access, Change::Require(RequireProof { force })).unwrap();
    assert!(!access.allows_anonymous_admin());
    assert!(!access.anonymous().can(Right::View, Object::Something));
    // The table survives encoding and decoding.
    assert_eq!(AccessControl::decode(access.encode()).unwrap(), access);
}

#[test]
fn token_enrolls_once_and_explains_later_rejections() {
    let mut access = secured();
    change(&mut access, token("user", Some("alice"), &["run:eng"])).unwrap();
    let alice = (PrincipalKind::User, Some("alice".to_owned()), true);
    assert!(
        access
            .redeem("id", "Secret", NOW)
            .unwrap_err()
            .to_string()
            .contains("does not belong to this cluster")
    );
    assert_eq!(access.redeem("id", "secret", NOW), Ok(alice));
    assert!(
        access
            .redeem("id", "secret", NOW)
            .unwrap_err()
            .to_string()
            .contains("no uses left")
    );
    let mut access = secured();
    change(&mut access, token("agent", None, &[])).unwrap();
    for _ in 0..3 {
        assert_eq!(
            access.redeem("id", "secret", NOW),
            Ok((PrincipalKind::Agent, None, false))
        );
    }
    let later = NOW + std::time::Duration::from_secs(86_400);
    let over = access
        .redeem("id", "secret", later)
        .unwrap_err()
        .to_string();
    assert!(over.contains("expired at 2027-"), "{over}");
    assert!(change(&mut access, token("agent", None, &["run"])).is_err());
    assert!(change(&mut access, token("user", None, &[])).is_err());
}

#[test]
fn permissions_come_from_the_table_not_the_certificate() {
    let mut access = secured();
    change(&mut access, token("user", Some("alice"), &["run:eng"])).unwrap();
    let alice = identity(PrincipalKind::User, "alice");
    let can = |access: &AccessControl| {
        let caller = access.by_certificate(&alice).unwrap();
        caller.can(Right::Run, Object::Role("eng"))
    };
    assert!(can(&access));
    let missing = change(&mut access, Change::Revoke(rights("alice", &["run"])));
    assert!(missing.unwrap_err().contains("run:eng"));
    change(&mut access, Change::Revoke(rights("alice", &["run:eng"]))).unwrap();
    assert!(!can(&access));
    change(&mut access, Change::Grant(rights("alice", &["operate"]))).unwrap();
    assert!(can(&access));
    change(&mut access, Change::Remove("alice".to_owned())).unwrap();
    let gone = access.by_certificate(&alice).unwrap_err().to_string();
    assert!(gone.contains("allot user add"), "{gone}");
    // A service account with that name is a different principal.
    change(&mut access, token("program", Some("alice"), &["run"])).unwrap();
    assert!(access.by_certificate(&alice).is_err());
}

#[test]
fn removing_an_agent_revokes_its_certificate() {
    let mut access = secured();
    let agent = identity(PrincipalKind::Agent, "n1-ab12");
    assert!(access.by_certificate(&agent).is_ok());
    change(&mut access, Change::Remove("n1-ab12".to_owned())).unwrap();
    assert!(access.by_certificate(&agent).is_err());
    change(&mut access, token("agent", Some("n1-ab12"), &[])).unwrap();
    assert!(access.by_certificate(&agent).is_err());
    let rejoined = identity(PrincipalKind::Agent, &access.certificate_name("n1-ab12"));
    assert!(access.by_certificate(&rejoined).is_ok());
}

#[test]
fn last_administrator_cannot_be_removed() {
    let mut access = secured();
    change(
        &mut access,
        Change::Revoke(rights("anonymous", &["administer"])),
    )
    .unwrap();
    let before = access.clone();
    for last in [
        Change::Revoke(rights("admin", &["administer"])),
        Change::Remove("admin".to_owned()),
    ] {
        let refused = change(&mut access, last).unwrap_err();
        assert!(refused.contains("would have no administrator"), "{refused}");
        assert_eq!(access, before);
    }
}

#[test]
fn a_token_is_a_password_too() {
    let mut access = secured();
    change(&mut access, token("user", Some("alice"), &["view"])).unwrap();
    let set = SetPassword {
        name: "alice".to_owned(),
        password: None,
    };
    assert!(access.by_token(None, "").is_none());
    change(&mut access, Change::SetPassword(set)).unwrap();
    for name in [None, Some("alice")] {
        assert_eq!(
            access.by_token(name, "secret").unwrap().name(),
            Some("alice")
        );
    }
    assert!(access.by_token(Some("bob"), "secret").is_none());
    assert!(access.by_token(None, "other").is_none());
}

#[test]
fn namespace_belongs_to_its_first_user() {
    let mut access = secured();
    change(&mut access, token("program", Some("web"), &["run"])).unwrap();
    change(&mut access, token("program", Some("jobs"), &["run"])).unwrap();
    let [web, jobs] = ["web", "jobs"].map(|name| access.by_name(name).unwrap());
    assert_eq!(access.owns_namespace(&web, "state"), Ok(false));
    access.claim_namespace(&web, "state");
    assert_eq!(access.owns_namespace(&web, "state"), Ok(true));
    assert!(access.owns_namespace(&jobs, "state").is_err());
}

/// An OpenID provider that signs any given claims.
struct FakeOidcSigner {
    key: EcdsaKeyPair,
}

impl FakeOidcSigner {
    fn new() -> Self {
        let random = SystemRandom::new();
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let made = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let key = EcdsaKeyPair::from_pkcs8(algorithm, made.as_ref(), &random).unwrap();
        Self { key }
    }

    fn trusted(&self) -> IssuerRecord {
        let point = &self.key.public_key().as_ref()[1..];
        let [x, y] = [&point[..32], &point[32..]].map(|part| URL_SAFE_NO_PAD.encode(part));
        IssuerRecord {
            issuer: "https://iam.example".to_owned(),
            audience: "allotment".to_owned(),
            keys: format!(
                r#"{{"keys":[{{"kty":"EC","crv":"P-256","kid":"k","x":"{x}","y":"{y}"}}]}}"#
            ),
            ..IssuerRecord::default()
        }
    }

    fn sign(&self, head: &str, body: &str) -> String {
        let [head, body] = [head, body].map(|part| URL_SAFE_NO_PAD.encode(part));
        let signed = format!("{head}.{body}");
        let signature = self
            .key
            .sign(&SystemRandom::new(), signed.as_bytes())
            .unwrap();
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

fn claims(token: &str, issuers: &[IssuerRecord]) -> Result<jwt::OidcClaims, String> {
    let issuer = jwt::issuer_of(token, issuers).map_err(|why| why.to_string())?;
    let claims = jwt::validate(
        token,
        (issuer, &issuer.keys),
        jwt::OidcTokenPurpose::Bearer,
        NOW,
    );
    claims.map_err(|why| why.to_string())
}

#[test]
fn options_choose_the_name_claim_the_audience_and_the_clock_skew() {
    let provider = FakeOidcSigner::new();
    let name = |options: IssuerOptions, rest: &str| {
        let issuer = IssuerRecord {
            options: Some(options),
            ..provider.trusted()
        };
        let body = format!(r#"{{"iss":"https://iam.example","sub":"1",{rest}}}"#);
        claims(&provider.sign(r#"{"alg":"ES256"}"#, &body), &[issuer]).map(|claims| claims.name)
    };
    let strict = IssuerOptions {
        clock_skew_seconds: Some(0),
        ..IssuerOptions::default()
    };
    let wide = IssuerOptions {
        name_claim: Some("email".to_owned()),
        any_audience: Some(true),
        ..IssuerOptions::default()
    };
    for rest in [
        r#""email":"a@b","aud":"https://wlcg.cern.ch/jwt/v1/any","exp":1800000060"#,
        r#""email":"a@b","aud":"allotment","exp":1799999970"#,
        r#""email":"a@b","aud":"allotment","exp":1800000060,"iat":1800000030"#,
    ] {
        assert_eq!(name(wide.clone(), rest).as_deref(), Ok("a@b"));
        assert!(name(strict.clone(), rest).is_err(), "{rest}");
    }
    let valid = r#""aud":"allotment","exp":1800000060"#;
    assert!(name(wide.clone(), valid).unwrap_err().contains("`email`"));
    let unverified = format!(r#"{valid},"email":"a@b","email_verified":false"#);
    assert!(name(wide, &unverified).unwrap_err().contains("unverified"));
}

#[test]
fn credentials_of_a_removed_name_stay_revoked_when_it_is_added_again() {
    for kind in [
        PrincipalKind::User,
        PrincipalKind::Program,
        PrincipalKind::Agent,
    ] {
        let mut access = secured();
        let mut earlier = Vec::new();
        for _ in 0..3 {
            change(&mut access, token(kind.as_str(), Some("one"), &[])).unwrap();
            let current = identity(kind, &access.certificate_name("one"));
            assert_eq!(access.by_certificate(&current).unwrap().name(), Some("one"));
            assert!(
                earlier
                    .iter()
                    .all(|old| access.by_certificate(old).is_err())
            );
            change(&mut access, Change::Remove("one".to_owned())).unwrap();
            earlier.push(current);
        }
    }
    for name in ["one+gen3", "session+1"] {
        assert!(change(&mut secured(), token("user", Some(name), &[])).is_err());
    }
}

#[test]
fn a_session_ends_when_it_expires_or_its_user_is_removed() {
    let (mut access, issuer) = (secured(), FakeOidcSigner::new().trusted());
    change(&mut access, Change::Grant(rights("group:eng", &["view"]))).unwrap();
    let claims = jwt::OidcClaims {
        name: "idp|1".to_owned(),
        groups: vec!["eng".to_owned()],
        issued_at: Some(1_799_999_000),
    };
    let ends_at = access.start_session((&issuer, &claims), ("s1", Some("cookie")), NOW);
    assert_eq!(access.by_cookie("cookie").unwrap().name(), Some("idp|1"));
    assert!(access.by_cookie("other").is_none() && !access.end_sessions(None, NOW));
    let mut later = access.clone();
    assert!(later.end_sessions(None, Timestamp::from_secs(ends_at.unwrap())));
    assert!(later.by_cookie("cookie").is_none());
    change(&mut access, Change::Remove("idp|1".to_owned())).unwrap();
    assert!(
        access
            .by_certificate(&identity(PrincipalKind::User, "session+s1"))
            .is_err()
    );
    assert!(access.by_claims(&issuer, &claims).is_err());
}

#[test]
fn oidc_token_needs_all_claims_and_a_valid_signature() {
    let provider = FakeOidcSigner::new();
    let issuers = [provider.trusted()];
    assert_eq!(jwt::check_keys(&issuers[0].keys).unwrap(), 1);
    assert!(jwt::check_keys(r#"{"keys":[]}"#).is_err());
    let head = r#"{"alg":"ES256","kid":"k"}"#;
    let body = r#"{"iss":"https://iam.example","aud":["x","allotment"],"sub":"alice","exp":1800000060,"nbf":1799999990}"#;
    let subject = |token: &str| claims(token, &issuers).map(|claims| claims.name);
    let good = provider.sign(head, body);
    assert_eq!(subject(&good), Ok("alice".to_owned()));
    let none = URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#);
    let middle = good.split('.').nth(1).unwrap();
    let wrong = [
        format!("{none}.{middle}."),
        provider.sign(r#"{"alg":"HS256","kid":"k"}"#, body),
        provider.sign(r#"{"alg":"RS256","kid":"k"}"#, body),
        provider.sign(r#"{"alg":"ES256","kid":"other"}"#, body),
        provider.sign(head, &body.replace("1800000060", "1799999940")),
        provider.sign(head, &body.replace(",\"exp\":1800000060", "")),
        provider.sign(head, &body.replace("1799999990", "1800000061")),
        provider.sign(head, &body.replace("\"allotment\"", "\"other\"")),
        provider.sign(head, &body.replace("iam.example", "evil.example")),
        FakeOidcSigner::new().sign(head, body),
        good.replace('.', ""),
    ];
    for token in wrong {
        assert!(
            subject(&token).unwrap_err().contains("get a new one"),
            "{token}"
        );
    }
}

#[test]
fn oidc_group_permissions_apply_to_all_members() {
    let provider = FakeOidcSigner::new();
    let mut access = secured();
    let trusted = provider.trusted();
    let trust = allotment_proto::allot::TrustIssuer {
        issuer: trusted.issuer,
        audience: trusted.audience,
        keys: trusted.keys,
        ..Default::default()
    };
    change(&mut access, Change::TrustIssuer(trust)).unwrap();
    let token = |subject: &str, groups: &str| {
        let body = format!(
            r#"{{"iss":"https://iam.example","aud":"allotment","sub":"{subject}","exp":1800000060,{groups}}}"#
        );
        provider.sign(r#"{"alg":"ES256"}"#, &body)
    };
    let carol = token("carol", r#""wlcg.groups":["/cms/users"]"#);
    let may = |access: &AccessControl, token: &str, role: &str| {
        let claims = claims(token, access.issuers()).unwrap();
        let caller = access.by_claims(&access.issuers()[0], &claims);
        caller.map(|caller| caller.can(Right::Run, Object::Role(role)))
    };
    let unknown = may(&access, &carol, "eng").unwrap_err().to_string();
    assert!(unknown.contains("allot user grant group:"), "{unknown}");
    change(
        &mut access,
        Change::Grant(rights("group:cms/users", &["run:eng"])),
    )
    .unwrap();
    assert_eq!(may(&access, &carol, "eng"), Ok(true));
    assert_eq!(may(&access, &carol, "ops"), Ok(false));
    assert!(may(&access, &token("dave", r#""groups":["cms"]"#), "eng").is_err());

    // A user with personal permissions also gets the group's.
    change(
        &mut access,
        super::tests::token("user", Some("carol"), &["run:ops"]),
    )
    .unwrap();
    assert_eq!(may(&access, &carol, "eng"), Ok(true));
    assert_eq!(may(&access, &carol, "ops"), Ok(true));

    // A user cannot take a service account's name, and a group can neither log in nor have a
    // password.
    change(
        &mut access,
        super::tests::token("program", Some("web"), &["run"]),
    )
    .unwrap();
    assert!(may(&access, &token("web", r#""groups":["cms/users"]"#), "eng").is_err());
    let group = SetPassword {
        name: "group:cms/users".to_owned(),
        password: None,
    };
    assert!(change(&mut access, Change::SetPassword(group)).is_err());
    change(&mut access, Change::Remove("group:cms/users".to_owned())).unwrap();
    assert_eq!(may(&access, &carol, "eng"), Ok(false));
    assert!(change(&mut access, Change::Remove("group:cms/users".to_owned())).is_err());
}
