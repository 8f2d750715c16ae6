//! OpenID Connect against a provider on loopback: discovery, key rotation, and both login flows.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use allotment_benches::browser::Browser;
use axum::extract::{Query, State};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ES256, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};

use crate::common::{ComponentProcess, command, curl, eventually, text};
use crate::secured::SecuredTestCluster;

type OidcParameters = BTreeMap<String, String>;

struct MockOidcProvider {
    url: String,
    key: (String, EcdsaKeyPair),
    /// The user has entered the device code.
    is_approved: bool,
    /// The last authorization request of a browser.
    last_authorization: OidcParameters,
}

type SharedOidcProvider = Arc<Mutex<MockOidcProvider>>;

fn key(id: &str) -> (String, EcdsaKeyPair) {
    let random = SystemRandom::new();
    let made = EcdsaKeyPair::generate_pkcs8(&ES256, &random).unwrap();
    (
        id.to_owned(),
        EcdsaKeyPair::from_pkcs8(&ES256, made.as_ref(), &random).unwrap(),
    )
}

impl MockOidcProvider {
    fn start() -> SharedOidcProvider {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let provider = Arc::new(Mutex::new(Self {
            url: format!("http://{}", listener.local_addr().unwrap()),
            key: key("first"),
            is_approved: false,
            last_authorization: OidcParameters::new(),
        }));
        let router = Router::new()
            .route("/.well-known/openid-configuration", get(discovery))
            .route("/keys", get(keys))
            .route("/authorize", get(authorize))
            .route("/device", post(device))
            .route("/token", post(token))
            .with_state(Arc::clone(&provider));
        std::thread::spawn(move || {
            tokio::runtime::Runtime::new().unwrap().block_on(async {
                axum::serve(tokio::net::TcpListener::from_std(listener).unwrap(), router).await
            })
        });
        provider
    }

    /// A token for user1 of the group `/eng`, with these claims changed.
    fn sign(&self, changes: &Value) -> String {
        let now = jiff::Timestamp::now().as_second();
        let mut claims = json!({
            "iss": self.url, "aud": "allotment", "sub": "8d1c", "preferred_username": "user1",
            "wlcg.groups": ["/eng"], "iat": now, "exp": now + 600,
        });
        claims
            .as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        let header = json!({"alg": "ES256", "kid": self.key.0});
        let signed = [header, claims]
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        let signature = self
            .key
            .1
            .sign(&SystemRandom::new(), signed.as_bytes())
            .unwrap();
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

async fn discovery(State(provider): State<SharedOidcProvider>) -> Json<Value> {
    let url = provider.lock().unwrap().url.clone();
    Json(json!({
        "issuer": url,
        "jwks_uri": format!("{url}/keys"),
        "authorization_endpoint": format!("{url}/authorize"),
        "device_authorization_endpoint": format!("{url}/device"),
        "token_endpoint": format!("{url}/token"),
    }))
}

async fn keys(State(provider): State<SharedOidcProvider>) -> Json<Value> {
    let provider = provider.lock().unwrap();
    let point = &provider.key.1.public_key().as_ref()[1..];
    let [x, y] = [&point[..32], &point[32..]].map(|part| URL_SAFE_NO_PAD.encode(part));
    Json(json!({"keys": [{"kty": "EC", "crv": "P-256", "kid": provider.key.0, "x": x, "y": y}]}))
}

async fn authorize(
    State(provider): State<SharedOidcProvider>,
    Query(asked): Query<OidcParameters>,
) -> Redirect {
    let back = format!(
        "{}?code=granted&state={}",
        asked["redirect_uri"], asked["state"]
    );
    provider.lock().unwrap().last_authorization = asked;
    Redirect::to(&back)
}

async fn device(State(provider): State<SharedOidcProvider>) -> Json<Value> {
    let url = provider.lock().unwrap().url.clone();
    Json(json!({
        "device_code": "device", "user_code": "WDJB-MJHT", "expires_in": 60, "interval": 1,
        "verification_uri": format!("{url}/activate"),
    }))
}

async fn token(
    State(provider): State<SharedOidcProvider>,
    headers: http::HeaderMap,
    form: String,
) -> Response {
    let Query::<OidcParameters>(form) =
        Query::try_from_uri(&format!("/?{form}").parse().unwrap()).unwrap();
    let provider = provider.lock().unwrap();
    let client = format!("Basic {}", STANDARD.encode("allotment:client-secret"));
    let challenge = form.get("code_verifier").map(|verifier| {
        URL_SAFE_NO_PAD.encode(ring::digest::digest(
            &ring::digest::SHA256,
            verifier.as_bytes(),
        ))
    });
    let error = match form.get("code") {
        _ if headers["authorization"] != client => "invalid_client",
        Some(_) if challenge.as_ref() != provider.last_authorization.get("code_challenge") => {
            "invalid_grant"
        }
        None if !provider.is_approved => "authorization_pending",
        _ => {
            let id_token =
                provider.sign(&json!({"nonce": provider.last_authorization.get("nonce")}));
            let tokens =
                json!({"access_token": "opaque", "token_type": "Bearer", "id_token": id_token});
            return Json(tokens).into_response();
        }
    };
    (http::StatusCode::BAD_REQUEST, Json(json!({"error": error}))).into_response()
}

/// A cluster that trusts the provider, and the argument of `allot login --oidc`.
fn trusting(provider: &SharedOidcProvider) -> (SecuredTestCluster, String) {
    let (cluster, url) = (
        SecuredTestCluster::start(),
        provider.lock().unwrap().url.clone(),
    );
    let secret = cluster.path("client-secret");
    std::fs::write(&secret, "client-secret\r\n").unwrap();
    let flags = [
        "--client-id=allotment",
        "--name-claim=preferred_username",
        "--client-secret-file",
        text(&secret),
    ];
    let trust = |url: &str| cluster.by_admin(&[&["user", "trust", url], &flags[..]].concat());
    let misspelled = trust(&format!("{url}/"));
    assert!(
        misspelled.stderr.contains("use exactly that URL"),
        "{misspelled:?}"
    );
    let login = trust(&url)
        .ok()
        .split_whitespace()
        .last()
        .unwrap()
        .to_owned();
    cluster.by_admin(&["team", "add", "eng", "group:eng"]).ok();
    (cluster, login)
}

#[test]
#[ignore = "needs curl"]
fn bearer_tokens_follow_the_providers_key_rotation() {
    let provider = MockOidcProvider::start();
    let (cluster, _) = trusting(&provider);
    let url = cluster.url().replace("http:", "https:") + "/ui/api/cluster";
    let ask = |token: &str| {
        curl(&[
            "--cacert",
            text(&cluster.admin()),
            "--oauth2-bearer",
            token,
            &url,
        ])
    };
    let sign = |changes: Value| provider.lock().unwrap().sign(&changes);
    let first = sign(json!({"aud": "https://wlcg.cern.ch/jwt/v1/any"}));
    let (status, body) = ask(&first);
    assert!(
        status == 200 && body.contains(r#""visitor":"user1""#),
        "{body}"
    );
    assert!(
        ask(&sign(json!({"aud": "other"})))
            .1
            .contains("audience allotment")
    );
    assert!(
        ask(&sign(json!({"preferred_username": "admin"})))
            .1
            .contains("reserved")
    );
    provider.lock().unwrap().key = key("second");
    let second = sign(json!({}));
    eventually("the new key is fetched", || {
        (ask(&second).0 == 200).then_some(())
    });
    assert_eq!(ask(&first).0, 401);
}

#[test]
fn the_cli_logs_in_with_a_device_code() {
    let provider = MockOidcProvider::start();
    let (cluster, name) = trusting(&provider);
    let file = cluster.path("user1.pem");
    let log_in = |args: &[&str]| {
        provider.lock().unwrap().is_approved = false;
        let mut login = command(args);
        login.env("ALLOT_CREDENTIALS", &file);
        let mut login = ComponentProcess::start_command(login);
        eventually("the code is shown", || {
            login.stderr().contains("WDJB-MJHT").then_some(())
        });
        provider.lock().unwrap().is_approved = true;
        login.line("logged in as user user1 until");
        assert_eq!(login.wait(), 0);
    };
    log_in(&["login", "--oidc", &name]);
    let who = cluster.by(&file, &["whoami"]).ok();
    assert!(
        who.contains("user user1") && who.contains("run:/eng"),
        "{who}"
    );
    log_in(&["login", "--oidc"]);
    cluster.by(&file, &["secret", "list"]).ok();
    cluster.by_admin(&["user", "rm", "user1"]).ok();
    let ended = cluster.by(&file, &["secret", "list"]);
    assert!(ended.stderr.contains("session has ended"), "{ended:?}");
    let wrong = cluster.by(&file, &["login", "--oidc", "one:5050"]);
    assert!(
        wrong.code == 2 && wrong.stderr.contains("FINGERPRINT@"),
        "{wrong:?}"
    );
}

#[test]
#[ignore = "needs Chromium and curl"]
fn a_browser_signs_in_and_out() {
    let provider = MockOidcProvider::start();
    let (cluster, _) = trusting(&provider);
    let ui = cluster.url().replace("http:", "https:") + "/ui/";
    let forged = format!("{ui}login/callback?code=granted&state=guessed");
    assert_eq!(curl(&["--cacert", text(&cluster.admin()), &forged]).0, 400);

    let mut browser = Browser::start().unwrap();
    browser
        .call(
            "Security.setIgnoreCertificateErrors",
            json!({"ignore": true}),
        )
        .unwrap();
    let link = |start: &str| format!("[...document.links].find(a => a.text.startsWith('{start}'))");
    let follow = |browser: &mut Browser, start: &str| {
        // A page cannot be queried while the browser navigates away from it.
        eventually(start, || {
            let found = browser.evaluate(&format!("!!{}", link(start)));
            (found.ok()? == true).then_some(())
        });
        browser
            .evaluate(&format!("{}.click()", link(start)))
            .unwrap();
    };
    let shows = |browser: &mut Browser, part: &str| {
        eventually(part, || {
            let text = browser.evaluate("document.body.innerText").ok()?;
            text.as_str()?.contains(part).then_some(())
        });
    };
    browser.open(&ui).unwrap();
    follow(&mut browser, "Sign in with http");
    shows(&mut browser, "user1");
    let cookies = browser
        .call("Network.getCookies", json!({"urls": [ui]}))
        .unwrap();
    let [name, value] = ["name", "value"].map(|key| cookies["cookies"][0][key].as_str().unwrap());
    let (cookie, api) = (format!("{name}={value}"), format!("{ui}api/cluster"));
    let replay = || {
        curl(&[
            "--cacert",
            text(&cluster.admin()),
            "--cookie",
            &cookie,
            &api,
        ])
        .0
    };
    assert_eq!(replay(), 200);
    follow(&mut browser, "Sign out");
    shows(&mut browser, "signed out");
    assert_eq!(replay(), 401);
}
