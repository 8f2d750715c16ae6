//! Generated requests and responses pass through this proxy and through Traefik. The backend and the
//! client must see the same, apart from the differences that the manual lists.

use std::collections::BTreeSet;
use std::io::{BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use allotment_types::Random;
use serde_json::json;

use crate::harness::{HOST, HTTP_PORT, TestProxy};
use crate::wire::{RawMessage, framed, latin1};

const N_CASES: u64 = 300;
const MANUAL: &str = include_str!("../../../../docs/reference/ingress-compatibility.md");

/// Traefik would switch protocols, so it gets the request without this, which this proxy ignores.
const H2C: &str = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk";

const METHODS: [&str; 9] = [
    "GET", "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PROPFIND",
];
const PATHS: &str = "/ /a/b/ /a%20b /a%2Fb /%C3%A4 /a;v=1 /a+b,c=d:e@f //a//b /.well-known/a..b \
    /a[0] /a|b /~me /\u{c3}\u{a4} /\u{e4} /{\"a\":1} /<a> /a`b /a\\b /a^b /a/../b /100%";
const QUERIES: &str = " ? ?a=1&b=2 ?a=1;b=2 ?a[]=1 ?q=%2F%20+ ?next=http://b/c?d ?q=100% \
    ?filter={\"a\":1} ?q=<b> ?q=a|b^c`d\\e ?q=\u{c3}\u{a4} ?q=\u{e4}";
const REQUEST_HEADERS: [&str; 26] = [
    "Accept: */*",
    "Accept-Encoding: br",
    "Authorization: Basic dTpw",
    "Cache-Control: no-cache",
    "Connection: keep-alive\r\nKeep-Alive: timeout=5",
    "Connection: X-Hop\r\nX-Hop: 1",
    H2C,
    "Content-Type: application/json",
    "Cookie: a=1; b=\"2\"",
    "Cookie: c=3",
    "Expect: 100-continue",
    "Forwarded: for=192.0.2.7",
    "If-None-Match: W/\"1\"",
    "Proxy: http://192.0.2.7",
    "Proxy-Authorization: Basic dTpw",
    "Range: bytes=0-9",
    "TE: trailers",
    "User-Agent: a/1 (b; \"c\")",
    "X-Empty:",
    "X-Forwarded-For: 192.0.2.9\r\nX-Real-Ip: 192.0.2.9",
    "X-Forwarded-Host: outer.example",
    "X-Forwarded-Prefix: /outer",
    "X-Forwarded-Proto: https\r\nX-Forwarded-Port: 8443",
    "X-Forwarded-User: kim\r\nX-Forwarded-Groups: a,b",
    "X-Many: 1\r\nx-many: 2\r\nX_Under: \u{e4}",
    "X-Tab:\ta\tb ",
];
const STATUSES: [&str; 12] = [
    "200 OK",
    "200 ",
    "201 Created",
    "204 No Content",
    "206 Partial Content",
    "302 Found",
    "304 Not Modified",
    "401 Unauthorized",
    "499 Custom",
    "500 Internal Server Error",
    "503 Service Unavailable",
    "103 Early Hints\r\nLink: </a.css>\r\n\r\nHTTP/1.1 200 OK",
];
const RESPONSE_HEADERS: [&str; 12] = [
    "Connection: X-Hop\r\nX-Hop: 1",
    "Content-Disposition: attachment; filename=\"\u{e4}.txt\"",
    "Content-Encoding: br",
    "Content-Type: text/event-stream",
    "Date: Thu, 01 Jan 2026 00:00:00 GMT",
    "Keep-Alive: timeout=5",
    "Location: http://127.0.0.1:1/a b",
    "Proxy-Authenticate: Basic",
    "Server: backend",
    "Set-Cookie: a=1; Expires=Thu, 01 Jan 2026 00:00:00 GMT\r\nSet-Cookie: b=2",
    "X-Empty:",
    "X-Spaced : 1",
];

struct Case {
    method: &'static str,
    /// The request up to its framing, and its rest.
    request: (String, Vec<u8>),
    response: Vec<u8>,
    /// The backend closes the connection after the response.
    closes: bool,
}

fn pick<T: Clone>(random: &mut Random, all: &[T]) -> T {
    all[usize::try_from(random.below(all.len() as u64)).unwrap()].clone()
}

fn headers(random: &mut Random, all: &[&str]) -> String {
    let some = all.iter().filter(|_| random.below(6) == 0);
    let mut lines: String = some.map(|it| format!("{it}\r\n")).collect();
    match random.below(30) {
        0 => lines.extend((0..150).map(|n| format!("X-Number-{n}: 1\r\n"))),
        1 => lines += &format!("X-Token: {}\r\n", "t".repeat(30_000)),
        _ => {}
    }
    lines
}

/// A body has text that looks like a request, which must stay as it is.
fn body(random: &mut Random) -> Vec<u8> {
    let text = b"GET /?a=\"<b>\" HTTP/1.1\r\nContent-Length: 9\r\n\r\n\xe4";
    let len = pick(random, &[0, 1, 100, 40_000, 300_000]);
    text.repeat(len / text.len() + 1)[..len].to_vec()
}

fn generate(seed: u64) -> Case {
    let random = &mut Random::new(seed);
    let method = pick(random, &METHODS);
    let [path, query] = [PATHS, QUERIES].map(|all| pick(random, &Vec::from_iter(all.split(' '))));
    let host = pick(random, &[HOST, HOST, "Shop.Example:8000"]);
    let is_old = random.below(10) == 0;
    let head = format!(
        "{method} {path}{query} HTTP/1.{}\r\nHost: {host}\r\n{}",
        u8::from(!is_old),
        headers(random, &REQUEST_HEADERS)
    );
    let trailers = Some("").filter(|_| !is_old && random.below(3) == 0);
    let rest = match method == "HEAD" || random.below(2) == 0 {
        true => b"\r\n".to_vec(),
        false => framed(&body(random), trailers),
    };
    let request = (head, rest);

    let status = pick(random, &STATUSES);
    let head = headers(random, &RESPONSE_HEADERS);
    let (mut response, body) = (
        latin1(&format!("HTTP/1.1 {status}\r\n{head}")),
        body(random),
    );
    let framing = random.below(4);
    let closes = framing == 0;
    response.extend(if closes {
        &b"Connection: close\r\n"[..]
    } else {
        b""
    });
    response.extend(match framing {
        _ if status.starts_with("204") || status.starts_with("304") => b"\r\n".to_vec(),
        _ if method == "HEAD" => b"Content-Length: 77\r\n\r\n".to_vec(),
        0 => [b"\r\n", &*body].concat(),
        1 => framed(&body, Some("")),
        _ => framed(&body, None),
    });
    Case {
        method,
        request,
        response,
        closes,
    }
}

/// The backend's next response, and the request that it got.
#[derive(Default)]
struct Script {
    response: (Vec<u8>, bool),
    seen: Option<RawMessage>,
}

fn start_backend(script: Arc<Mutex<Script>>) -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut reader, script) = (BufReader::new(stream.unwrap()), Arc::clone(&script));
            std::thread::spawn(move || -> std::io::Result<()> {
                loop {
                    let mut request = RawMessage::read_head(&mut reader)?;
                    if request.headers.contains_key("expect") {
                        (reader.get_mut()).write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
                    }
                    request.read_body(&mut reader)?;
                    script.lock().unwrap().seen = Some(request);
                    let (response, closes) = script.lock().unwrap().response.clone();
                    reader.get_mut().write_all(&response)?;
                    if closes {
                        return Ok(());
                    }
                }
            });
        }
    });
    port
}

/// A client that keeps its connection as long as the proxy does.
struct Client {
    proxy: SocketAddr,
    connection: Option<BufReader<TcpStream>>,
}

#[derive(Debug, Clone, PartialEq)]
struct Observation {
    /// Empty if the backend got none.
    request: RawMessage,
    response: RawMessage,
    is_trusted: bool,
}

impl Client {
    fn observe(&mut self, case: &Case, script: &Mutex<Script>) -> Observation {
        *script.lock().unwrap() = Script {
            response: (case.response.clone(), case.closes),
            seen: None,
        };
        let connect = || BufReader::new(TcpStream::connect(self.proxy).unwrap());
        let mut reader = self.connection.take().unwrap_or_else(connect);
        let limit = Some(Duration::from_secs(30));
        reader.get_ref().set_read_timeout(limit).unwrap();
        let head = match self.proxy.port() {
            HTTP_PORT => case.request.0.clone(),
            _ => case.request.0.replace(&format!("{H2C}\r\n"), ""),
        };
        // A proxy may refuse a request before it has read all of it.
        let _ = reader
            .get_mut()
            .write_all(&[&latin1(&head)[..], &case.request.1].concat());
        let response = RawMessage::read_response(&mut reader, case.method).unwrap_or_default();
        let request = script.lock().unwrap().seen.take().unwrap_or_default();
        let is_kept = response.start.first().is_some_and(|it| it == "HTTP/1.1")
            && !response.headers.contains_key("connection");
        self.connection = (is_kept && !request.start.is_empty()).then_some(reader);
        let mut seen = Observation {
            request,
            response,
            is_trusted: false,
        };
        // Each hop chooses its own framing, and a reason phrase means nothing.
        seen.response.start = Vec::from_iter(seen.response.start.get(1).cloned());
        for message in [&mut seen.request, &mut seen.response] {
            message.headers.remove("connection");
            message.headers.remove("transfer-encoding");
            if case.method != "HEAD" {
                message.headers.remove("content-length");
            }
        }
        let now = |dates: &Vec<String>| !dates[0].contains("01 Jan 2026");
        (seen.response.headers).retain(|name, values| name != "date" || !now(values));
        seen
    }
}

fn decode_target(seen: &mut Observation) {
    if let Some(target) = seen.request.start.get_mut(1) {
        let bytes = latin1(target);
        let decoded = percent_encoding::percent_decode(&bytes);
        *target = decoded.map(char::from).collect();
    }
}

/// Removes a difference from the observations of this proxy and of Traefik.
type Allowance = fn(&mut Observation, &mut Observation);

fn without_request_headers(both: [&mut Observation; 2], names: &[&str]) {
    for seen in both {
        (seen.request.headers).retain(|name, _| !names.contains(&name.as_str()));
    }
}

/// Each with words from its row in the manual.
const DIFFERENCES: &[(&str, Allowance)] = &[
    ("the segment `.` or `..`", |ours, theirs| {
        let target = theirs.request.start.get(1);
        if ours.response.start == ["400"] && target.is_some_and(|it| it.contains("/../")) {
            *ours = theirs.clone();
        }
    }),
    ("a `%` without two digits", |ours, theirs| {
        let target = ours.request.start.get(1);
        if theirs.response.start == ["400"] && target.is_some_and(|it| it.starts_with("/100%")) {
            *ours = theirs.clone();
        }
    }),
    ("more than 100 headers", |ours, theirs| {
        let has_many = |it: &RawMessage| it.headers.len() > 100;
        if ours.response.start == ["431"] && has_many(&theirs.request) {
            *ours = theirs.clone();
        }
    }),
    ("percent-encoded only if", |ours, theirs| {
        [ours, theirs].into_iter().for_each(decode_target);
    }),
    ("keeps `;` and an empty query", |ours, _| {
        if let Some(target) = ours.request.start.get_mut(1) {
            *target = target.trim_end_matches('?').replace("1;b", "1&b");
        }
    }),
    ("adds no `Accept-Encoding`", |ours, theirs| {
        (theirs.request.headers)
            .retain(|name, values| name != "accept-encoding" || *values != ["gzip"]);
        if !ours.response.headers.contains_key("content-type") {
            theirs.response.headers.remove("content-type");
        }
    }),
    (
        "`Forwarded` instead of `X-Forwarded-Server`",
        |ours, theirs| {
            without_request_headers([ours, theirs], &["forwarded", "x-forwarded-server"]);
        },
    ),
    ("the port of the connection", |ours, theirs| {
        if ours
            .request
            .headers
            .get("x-forwarded-port")
            .is_some_and(|it| *it != ["8443"])
        {
            without_request_headers([ours, theirs], &["x-forwarded-port"]);
        }
    }),
    ("only the client's address", |_, theirs| {
        for value in theirs
            .request
            .headers
            .get_mut("x-forwarded-for")
            .into_iter()
            .flatten()
        {
            *value = value.replace(", 127.0.0.1", "");
        }
    }),
    (
        "every `X-Forwarded-*` header of an untrusted",
        |ours, theirs| {
            if !ours.is_trusted {
                let names = [
                    "x-forwarded-user",
                    "x-forwarded-groups",
                    "x-forwarded-prefix",
                ];
                (theirs.request.headers).retain(|name, _| !names.contains(&name.as_str()));
            }
        },
    ),
    ("`Expect` and `Proxy`", |_, theirs| {
        let names = ["expect", "proxy"];
        (theirs.request.headers).retain(|name, _| !names.contains(&name.as_str()));
    }),
    ("that `Connection` names", |_, theirs| {
        theirs.request.headers.remove("x-hop");
        theirs.response.headers.remove("x-hop");
    }),
    ("a space before its colon", |ours, _| {
        ours.response.headers.remove("x-spaced");
    }),
    ("Several `Cookie` headers", |_, theirs| {
        if let Some(cookies) = theirs.request.headers.get_mut("cookie") {
            *cookies = vec![cookies.join("; ")];
        }
    }),
];

struct Traefik(
    Child,
    #[expect(dead_code, reason = "Traefik reads it")] tempfile::TempDir,
);

impl Drop for Traefik {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

fn start_traefik(address: SocketAddr, backend: u16, trusted: &str) -> Traefik {
    let variable = |name: &str| std::env::var_os(name).map(PathBuf::from);
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let installed = cache.map(|it| it.join("allotment/traefik/bin/traefik"));
    let directory = tempfile::tempdir().unwrap();
    let servers = json!([{ "url": format!("http://127.0.0.1:{backend}") }]);
    let routes = json!({ "http": {
        "routers": { "shop": { "rule": format!("Host(`{HOST}`)"), "service": "shop" } },
        "services": { "shop": { "loadBalancer": { "servers": servers } } },
    }});
    std::fs::write(directory.path().join("routes.yml"), routes.to_string()).unwrap();
    let child = Command::new(variable("ALLOT_TEST_TRAEFIK").or(installed).unwrap())
        .env_clear()
        .current_dir(directory.path())
        .arg("--global.checkNewVersion=false")
        .arg("--providers.file.filename=routes.yml")
        .arg(format!("--entryPoints.web.address={address}"))
        .arg(format!(
            "--entryPoints.web.forwardedHeaders.trustedIPs={trusted}"
        ))
        .stdout(Stdio::null())
        .spawn();
    Traefik(
        child.expect("run .ci/install.sh, or set ALLOT_TEST_TRAEFIK"),
        directory,
    )
}

fn describe(ours: &RawMessage, theirs: &RawMessage) -> Vec<String> {
    if ours == theirs {
        return Vec::new();
    }
    let names = BTreeSet::from_iter(ours.headers.keys().chain(theirs.headers.keys()));
    let text = |values: Option<&Vec<String>>| format!("{:.80}", format!("{values:?}"));
    let mut pairs = vec![("start", text(Some(&ours.start)), text(Some(&theirs.start)))];
    if ours.start.len() == theirs.start.len() {
        let pair = |name| (text(ours.headers.get(name)), text(theirs.headers.get(name)));
        pairs.extend(
            names
                .into_iter()
                .map(|it| (it.as_str(), pair(it).0, pair(it).1)),
        );
        if ours.body != theirs.body {
            let [a, b] = [ours, theirs].map(|it| crc32fast::hash(&it.body).to_string());
            pairs.push(("body", a, b));
        }
    }
    let different = pairs.into_iter().filter(|(_, a, b)| a != b);
    Vec::from_iter(different.map(|(name, a, b)| format!("{name}: {a}, but {b} with Traefik")))
}

#[tokio::test]
#[ignore = "needs Traefik 2"]
async fn ordinary_messages_pass_as_through_traefik() {
    let (script, mut test) = (Arc::<Mutex<Script>>::default(), TestProxy::start().await);
    let backend = start_backend(Arc::clone(&script));
    test.add_task("one", backend);
    test.route(|_| {}).await;
    let (mut failures, mut occurred) = (Vec::new(), BTreeSet::<&&str>::new());
    for (trusted, port) in [("192.0.2.1", 18081), ("127.0.0.1", 18082)] {
        test.configure(|it| it.trusted_proxies = vec![trusted.to_owned()])
            .await;
        let _traefik = start_traefik((test.address, port).into(), backend, trusted);
        let script = Arc::clone(&script);
        let mut clients = [HTTP_PORT, port].map(|port| Client {
            proxy: (test.address, port).into(),
            connection: None,
        });
        // The proxy accepts its connections on this thread.
        let observed = tokio::task::spawn_blocking(move || {
            let first = Case {
                method: "GET",
                request: (
                    format!("GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n"),
                    Vec::new(),
                ),
                response: b"HTTP/1.1 204 \r\n\r\n".into(),
                closes: false,
            };
            let is_up = (0..1200).any(|_| {
                std::thread::sleep(Duration::from_millis(50));
                TcpStream::connect(clients[1].proxy).is_ok()
                    && clients[1].observe(&first, &script).response.start == ["204"]
            });
            assert!(is_up, "Traefik did not start");
            let cases = (0..N_CASES).map(generate);
            Vec::from_iter(
                cases.map(|case| clients.each_mut().map(|it| it.observe(&case, &script))),
            )
        });
        for (seed, [mut ours, mut theirs]) in observed.await.unwrap().into_iter().enumerate() {
            ours.is_trusted = trusted == "127.0.0.1";
            // The two listen on different ports.
            let own_port = theirs.request.headers.get_mut("x-forwarded-port");
            if let Some(named) = own_port.filter(|it| **it == [port.to_string()]) {
                *named = vec![HTTP_PORT.to_string()];
            }
            let differences = |a: &Observation, b: &Observation| {
                [
                    describe(&a.request, &b.request),
                    describe(&a.response, &b.response),
                ]
                .concat()
            };
            let mut n_left = differences(&ours, &theirs).len();
            for (words, allow) in DIFFERENCES {
                if n_left > 0 {
                    allow(&mut ours, &mut theirs);
                    let n_before =
                        std::mem::replace(&mut n_left, differences(&ours, &theirs).len());
                    occurred.extend((n_left < n_before).then_some(words));
                }
            }
            let all = differences(&ours, &theirs).into_iter();
            failures.extend(all.map(|it| format!("seed {seed}, trusting {trusted}: {it}")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    for (words, _) in DIFFERENCES {
        assert!(occurred.contains(words), "{words:?} no longer occurs");
        assert!(MANUAL.contains(words), "the manual lacks {words:?}");
    }
}
