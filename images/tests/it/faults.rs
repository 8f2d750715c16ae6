//! Registry faults, from a scripted registry: rate limits, broken transfers, tokens and mirrors.
//! Tests that unpack a layer need root.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Mutex};

use allotment_images::layer::LayerLimits;
use allotment_images::login::{DockerConfig, Logins};
use allotment_images::store::ImageStore;
use allotment_images::web::{HttpResponseBody, WebTransportError};
use allotment_images::{
    DownloadClient, ImagePuller, ImageReference, PullError, RegistrySettings, TagResolver,
};
use bytes::Bytes;
use futures_util::{FutureExt, stream};
use http::{Request, Response, header};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use ring::digest::{SHA256, digest};

use crate::require_root;

/// The received requests: URL, authorization and byte range.
type RequestLog = Arc<Mutex<Vec<(String, Option<String>, Option<String>)>>>;
type ResponseOverride =
    Box<dyn Fn(&str, Option<&str>) -> Option<Response<HttpResponseBody>> + Send + Sync>;

fn hash(text: &[u8]) -> String {
    let hash = digest(&SHA256, text);
    let hex: String = hash
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    format!("sha256:{hex}")
}

fn full(text: impl Into<Bytes>) -> HttpResponseBody {
    Full::new(text.into())
        .map_err(|never| match never {})
        .boxed()
}

fn status(code: u16, headers: &[(&str, &str)]) -> Response<HttpResponseBody> {
    let mut response = Response::builder().status(code);
    for (name, value) in headers {
        response = response.header(*name, *value);
    }
    response.body(full("")).unwrap()
}

/// An image with one file, as its registry stores it.
struct ScriptedImage {
    manifest: String,
    config: String,
    layer: Vec<u8>,
}

impl ScriptedImage {
    fn new() -> Self {
        let mut tar = tar::Builder::new(Vec::new());
        // Start with a global header, as `git archive` does. Every pull here must skip it.
        let mut global = tar::Header::new_ustar();
        global.set_entry_type(tar::EntryType::XGlobalHeader);
        global.set_size(13);
        tar.append_data(&mut global, "pax_global_header", &b"13 comment=a\n"[..])
            .unwrap();
        let mut header = tar::Header::new_ustar();
        header.set_size(300_000);
        header.set_mode(0o644);
        tar.append_data(&mut header, "file", &vec![7_u8; 300_000][..])
            .unwrap();
        let layer = tar.into_inner().unwrap();
        let config = format!(
            r#"{{"architecture":"amd64","os":"linux","config":{{"Cmd":["/file"]}},"rootfs":{{"type":"layers","diff_ids":["{}"]}}}}"#,
            hash(&layer)
        );
        let manifest = format!(
            r#"{{"schemaVersion":2,"config":{{"mediaType":"application/vnd.oci.image.config.v1+json","digest":"{}","size":{}}},"layers":[{{"mediaType":"application/vnd.oci.image.layer.v1.tar","digest":"{}","size":{}}}]}}"#,
            hash(config.as_bytes()),
            config.len(),
            hash(&layer),
            layer.len()
        );
        Self {
            manifest,
            config,
            layer,
        }
    }

    /// The response of a healthy registry.
    fn answer(&self, url: &str, range: Option<&str>) -> Response<HttpResponseBody> {
        let from: usize = range.map_or(0, |range| range[6..range.len() - 1].parse().unwrap());
        if url.contains("/manifests/") {
            let digest = hash(self.manifest.as_bytes());
            let response = Response::builder().header("docker-content-digest", digest);
            return response.body(full(self.manifest.clone())).unwrap();
        }
        let text = if url.contains(&hash(self.config.as_bytes())) {
            self.config.clone().into_bytes()
        } else if url.contains(&hash(&self.layer)) {
            self.layer[from..].to_vec()
        } else {
            return status(404, &[]);
        };
        let code = if from > 0 { 206 } else { 200 };
        Response::builder().status(code).body(full(text)).unwrap()
    }
}

/// An HTTP client for which `special` can override the registry's responses.
fn web(requests: &RequestLog, special: ResponseOverride) -> DownloadClient {
    let (requests, made, special) = (
        Arc::clone(requests),
        Arc::new(ScriptedImage::new()),
        Arc::new(special),
    );
    DownloadClient::new(move |request: Request<Full<Bytes>>| {
        let of = |name: header::HeaderName| {
            let value = request.headers().get(name)?;
            Some(value.to_str().unwrap().to_owned())
        };
        let (url, who, range) = (
            request.uri().to_string(),
            of(header::AUTHORIZATION),
            of(header::RANGE),
        );
        requests
            .lock()
            .unwrap()
            .push((url.clone(), who.clone(), range.clone()));
        let answer = special(&url, who.as_deref());
        let answer = answer.unwrap_or_else(|| made.answer(&url, range.as_deref()));
        async move { Ok(answer) }.boxed()
    })
}

fn images(web: DownloadClient, directory: &Path, registries: RegistrySettings) -> ImagePuller {
    let store = Arc::new(ImageStore::open(directory).unwrap());
    ImagePuller::new(web, registries, store, LayerLimits::default())
}

fn name() -> ImageReference {
    "reg.example/app:1".parse().unwrap()
}

#[tokio::test(start_paused = true)]
#[ignore = "needs root"]
async fn a_registry_that_asks_to_wait_is_waited_for() {
    require_root();
    let (requests, directory) = (RequestLog::default(), tempfile::tempdir().unwrap());
    let limits = Mutex::new(VecDeque::from([429, 503]));
    let special = move |_: &str, _: Option<&str>| {
        let code = limits.lock().unwrap().pop_front()?;
        Some(status(code, &[("retry-after", "30")]))
    };
    let images = images(
        web(&requests, Box::new(special)),
        directory.path(),
        RegistrySettings::default(),
    );
    let began = tokio::time::Instant::now();
    images.pull(&name(), false).await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 60);
}

#[tokio::test(start_paused = true)]
async fn an_excessive_retry_after_fails_the_pull() {
    let (requests, directory) = (RequestLog::default(), tempfile::tempdir().unwrap());
    let special = |_: &str, _: Option<&str>| Some(status(429, &[("retry-after", "7200")]));
    let images = images(
        web(&requests, Box::new(special)),
        directory.path(),
        RegistrySettings::default(),
    );
    let error = images.pull(&name(), false).await.unwrap_err();
    assert!(matches!(error, PullError::RateLimited { .. }), "{error}");
    assert!(
        error.is_temporary() && error.to_string().contains("7200 s"),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_broken_transfer_is_resumed() {
    require_root();
    let (requests, directory) = (RequestLog::default(), tempfile::tempdir().unwrap());
    let layer = ScriptedImage::new().layer;
    let (digest, broken) = (hash(&layer), Mutex::new(false));
    let special = move |url: &str, _: Option<&str>| {
        if !url.contains(&digest) || std::mem::replace(&mut *broken.lock().unwrap(), true) {
            return None;
        }
        let half = Frame::data(Bytes::copy_from_slice(&layer[..100_000]));
        let frames = stream::iter([Ok(half), Err(WebTransportError::new("the line went dead"))]);
        Some(Response::new(BodyExt::boxed(StreamBody::new(frames))))
    };
    let images = images(
        web(&requests, Box::new(special)),
        directory.path(),
        RegistrySettings::default(),
    );
    images.pull(&name(), false).await.unwrap();
    let requests = requests.lock().unwrap();
    assert_eq!(requests.last().unwrap().2.as_deref(), Some("bytes=100000-"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_token_is_fetched_once_and_sent_only_to_the_registry() {
    require_root();
    let (requests, directory) = (RequestLog::default(), tempfile::tempdir().unwrap());
    let config = directory.path().join("config.json");
    std::fs::write(
        &config,
        r#"{"auths": {"reg.example": {"username": "u", "password": "p"}}}"#,
    )
    .unwrap();
    let challenge = "Bearer realm=\"https://auth.example/t\",service=\"s\"";
    let special = move |url: &str, who: Option<&str>| match who {
        _ if url.starts_with("https://auth.example/t?") => {
            let text = r#"{"token": "bought", "expires_in": 300}"#;
            Some(Response::new(full(text)))
        }
        _ if url.starts_with("https://far.example/") => None,
        None => Some(status(401, &[("www-authenticate", challenge)])),
        // Layers are served from another host, as with most large registries.
        Some(_) if url.contains("/blobs/") => {
            let there = url.replace("reg.example", "far.example");
            Some(status(307, &[("location", &there)]))
        }
        Some(_) => None,
    };
    let logins = Logins::File(config);
    let registries = RegistrySettings {
        logins,
        ..RegistrySettings::default()
    };
    let images = images(
        web(&requests, Box::new(special)),
        &directory.path().join("i"),
        registries,
    );
    images.pull(&name(), false).await.unwrap();
    let requests = requests.lock().unwrap();
    let to = |host: &str| {
        requests
            .iter()
            .filter(|(url, ..)| url.starts_with(host))
            .collect::<Vec<_>>()
    };
    let bought = to("https://auth.example/");
    assert_eq!(
        (bought.len(), bought[0].1.as_deref()),
        (1, Some("Basic dTpw"))
    );
    assert!(
        bought[0].0.contains("scope=repository%3Aapp%3Apull") && bought[0].0.contains("service=s")
    );
    assert!(
        to("https://far.example/")
            .iter()
            .all(|(_, who, _)| who.is_none())
    );
    assert!(!to("https://far.example/").is_empty());
}

#[tokio::test]
#[ignore = "needs root"]
async fn mirrors_are_tried_before_the_registry() {
    require_root();
    let (requests, directory) = (RequestLog::default(), tempfile::tempdir().unwrap());
    let special =
        |url: &str, _: Option<&str>| url.contains("empty.example").then(|| status(404, &[]));
    let mirrors = vec!["empty.example".to_owned(), "127.0.0.1:7".to_owned()];
    let registries = RegistrySettings {
        mirrors: [("reg.example".to_owned(), mirrors)].into(),
        ..RegistrySettings::default()
    };
    let images = images(
        web(&requests, Box::new(special)),
        directory.path(),
        registries,
    );
    images.pull(&name(), false).await.unwrap();
    let requests = requests.lock().unwrap();
    let first: Vec<&str> = requests
        .iter()
        .take(2)
        .map(|(url, ..)| url.as_str())
        .collect();
    let expected = [
        "https://empty.example/v2/app/manifests/1?ns=reg.example",
        "http://127.0.0.1:7/v2/app/manifests/1?ns=reg.example",
    ];
    assert_eq!(first, expected);
}

#[tokio::test]
#[ignore = "needs root"]
async fn concurrent_pulls_download_a_shared_layer_once() {
    require_root();
    let (requests, directory) = (RequestLog::default(), tempfile::tempdir().unwrap());
    let images = images(
        web(&requests, Box::new(|_, _| None)),
        directory.path(),
        RegistrySettings::default(),
    );
    let names: Vec<ImageReference> = (0..10)
        .map(|n| format!("reg.example/app{n}").parse().unwrap())
        .collect();
    let all = futures_util::future::join_all(names.iter().map(|name| images.pull(name, false)));
    for pulled in all.await {
        assert_eq!(pulled.unwrap().layers.len(), 1);
    }
    let layer = hash(&ScriptedImage::new().layer);
    let requests = requests.lock().unwrap();
    let brought = requests.iter().filter(|(url, ..)| url.contains(&layer));
    assert_eq!(brought.count(), 1);
    assert_eq!(
        std::fs::read_dir(directory.path().join("parts"))
            .unwrap()
            .count(),
        0
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn concurrent_requests_cause_one_pull() {
    require_root();
    let (requests, directory) = (RequestLog::default(), tempfile::tempdir().unwrap());
    let images = images(
        web(&requests, Box::new(|_, _| None)),
        directory.path(),
        RegistrySettings::default(),
    );
    let name = name();
    let all = futures_util::future::join_all((0..20).map(|_| images.pull(&name, false))).await;
    assert!(all.iter().all(Result::is_ok));
    assert_eq!(
        requests.lock().unwrap().len(),
        3,
        "manifest, configuration, layer"
    );
    assert_eq!(images.progress(&name), None);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_cached_private_image_needs_credentials_that_its_registry_accepts() {
    require_root();
    let (directory, requests) = (tempfile::tempdir().unwrap(), RequestLog::default());
    let web = web(
        &requests,
        Box::new(|url, who| {
            if url.contains("copycat.example") {
                // This registry knows the digests, but has no blob.
                return url.contains("/blobs/").then(|| status(404, &[]));
            }
            // `a:secret` and `c:secret`.
            let is_known = matches!(who, Some("Basic YTpzZWNyZXQ=" | "Basic YzpzZWNyZXQ="));
            (!is_known).then(|| status(401, &[("www-authenticate", "Basic realm=\"r\"")]))
        }),
    );
    let agent = images(web, directory.path(), RegistrySettings::default());
    let team = |user: &str| {
        let config =
            format!(r#"{{"auths":{{"reg.example":{{"username":"{user}","password":"secret"}}}}}}"#);
        agent.with_login(DockerConfig::parse(&config).unwrap())
    };
    let image = team("a").pull(&name(), false).await.unwrap();
    let by_digest = format!("reg.example/app@{}", image.digest);
    for other in [agent.clone(), team("b")] {
        for name in ["reg.example/app:1", &by_digest, "copycat.example/app:1"] {
            assert!(
                other.pull(&name.parse().unwrap(), false).await.is_err(),
                "{name}"
            );
        }
    }
    assert_eq!(
        team("c").pull(&name(), false).await.unwrap().layers,
        image.layers
    );
    requests.lock().unwrap().clear();
    for user in ["a", "c"] {
        team(user).pull(&name(), false).await.unwrap();
    }
    assert_eq!(*requests.lock().unwrap(), []);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pulled_image_survives_sweeps_until_it_is_dropped() {
    require_root();
    let directory = tempfile::tempdir().unwrap();
    let web = web(&RequestLog::default(), Box::new(|_, _| None));
    let images = images(web, directory.path(), RegistrySettings::default());
    // Downloaded, cached, and confirmed by the registry.
    for force in [false, false, true] {
        let pulled = images.pull(&name(), force).await.unwrap();
        assert_eq!(images.store().sweep(0), []);
        let layer = images.store().layers_dir().join(&pulled.layers[0]);
        let files = std::fs::read_dir(layer).unwrap();
        let files: Vec<_> = files.map(|file| file.unwrap().file_name()).collect();
        assert_eq!(files, ["file"]);
    }
    assert_eq!(images.store().sweep(0).len(), 1);
}

/// A registry with the mirror `mirror.example`.
fn mirrored(web: DownloadClient) -> TagResolver {
    let mirrors = vec!["mirror.example".to_owned()];
    let registries = RegistrySettings {
        mirrors: [("reg.example".to_owned(), mirrors)].into(),
        ..RegistrySettings::default()
    };
    TagResolver::new(web, registries)
}

#[tokio::test(start_paused = true)]
async fn a_dead_mirror_is_tried_once() {
    for (fault, virtual_seconds) in [("refuses", 0), ("503", 0), ("hangs", 5)] {
        let hosts = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&hosts);
        let tags = mirrored(DownloadClient::new(move |request| {
            let host = request.uri().host().unwrap().to_owned();
            log.lock().unwrap().push(host.clone());
            async move {
                match fault {
                    _ if host == "reg.example" => {
                        Ok(ScriptedImage::new().answer("/manifests/1", None))
                    }
                    "refuses" => Err(WebTransportError::new("connection refused")),
                    "503" => Ok(status(503, &[("retry-after", "30")])),
                    _ => std::future::pending().await,
                }
            }
            .boxed()
        }));
        let began = tokio::time::Instant::now();
        tags.digest(&name()).await.unwrap();
        tags.digest(&name()).await.unwrap();
        assert_eq!(began.elapsed().as_secs(), virtual_seconds, "{fault}");
        let expected = ["mirror.example", "reg.example", "reg.example"];
        assert_eq!(*hosts.lock().unwrap(), expected, "{fault}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_mirror_is_tried_again_while_its_registry_is_down() {
    let faults = Mutex::new(vec![503]);
    let special = move |url: &str, _: Option<&str>| {
        let code = if url.starts_with("https://reg.example") {
            502
        } else {
            faults.lock().unwrap().pop()?
        };
        Some(status(code, &[]))
    };
    let tags = mirrored(web(&RequestLog::default(), Box::new(special)));
    let digest = tags.digest(&name()).await.unwrap();
    assert_eq!(digest, hash(ScriptedImage::new().manifest.as_bytes()));
}

#[tokio::test(start_paused = true)]
async fn a_token_server_is_retried_only_for_temporary_errors() {
    let digest = async |faults: &[u16]| {
        let faults = Mutex::new(faults.to_vec());
        let special = move |url: &str, who: Option<&str>| {
            if url.starts_with("https://auth.example/") {
                let fault = faults.lock().unwrap().pop().map(|code| status(code, &[]));
                return fault.or_else(|| Some(Response::new(full(r#"{"token": "t"}"#))));
            }
            let challenge = (
                "www-authenticate",
                "Bearer realm=\"https://auth.example/t\"",
            );
            who.is_none().then(|| status(401, &[challenge]))
        };
        let web = web(&RequestLog::default(), Box::new(special));
        TagResolver::new(web, RegistrySettings::default())
            .digest(&name())
            .await
    };
    digest(&[503, 429]).await.unwrap();
    let down = digest(&[503; 5]).await.unwrap_err();
    assert!(down.is_temporary(), "{down}");
    assert!(down.to_string().contains("token server returned 503"));
    let denied = digest(&[401]).await.unwrap_err();
    assert!(matches!(denied, PullError::Refused { .. }), "{denied}");
}

#[tokio::test]
async fn only_loopback_gets_plaintext_and_may_still_require_tls() {
    for (registry, schemes) in [
        ("127.0.0.1:5000", &["http", "https"][..]),
        ("localhost:5000", &["http", "https"]),
        ("localhost.example", &["https"]),
        ("127.example", &["https"]),
    ] {
        let requests = RequestLog::default();
        let special =
            |url: &str, _: Option<&str>| url.starts_with("http:").then(|| status(400, &[]));
        let tags = TagResolver::new(
            web(&requests, Box::new(special)),
            RegistrySettings::default(),
        );
        let name = format!("{registry}/app:1").parse().unwrap();
        tags.digest(&name).await.unwrap();
        let requests = requests.lock().unwrap();
        let used = requests
            .iter()
            .filter_map(|(url, ..)| url.split(':').next());
        assert_eq!(used.collect::<Vec<_>>(), schemes, "{registry}");
    }
}
