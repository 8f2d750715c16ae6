//! Fetching the URIs of tasks: TLS, archives and the cache.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use allotment_agent::Proxies;
use allotment_proto::mesos::command_info::Uri;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{TaskInfo, TaskState};

use crate::support::{AgentTestCluster, TestIsolation, modes, program, root, shell};

fn uri(value: &str) -> Uri {
    Uri {
        value: value.to_owned(),
        ..Default::default()
    }
}

fn fetching(mut info: TaskInfo, uri: Uri) -> TaskInfo {
    let command = info.command.as_mut().expect("a command");
    command.uris.push(uri);
    info
}

fn archive(name: &str) -> String {
    let archives = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/archives");
    archives.join(name).display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn archives_are_unpacked_as_the_tasks_user_unless_told_not_to() {
    for mode in modes() {
        let mut c = AgentTestCluster::start(mode).await;
        let user = if root() && mode == TestIsolation::Isolated {
            let open = std::os::unix::fs::PermissionsExt::from_mode(0o755);
            fs::set_permissions(c.directory.path(), open).unwrap();
            "nobody"
        } else {
            "root"
        };
        let whole = Uri {
            extract: Some(false),
            ..uri(&archive("a.tar.gz"))
        };
        let line = "stat -c %U d/hello.txt; cat d/link";
        c.master
            .launch_as(
                user,
                vec![
                    fetching(shell("out", line), uri(&archive("a.tar.xz"))),
                    fetching(shell("whole", "ls"), whole),
                ],
            )
            .await;
        let end = c.master.end("out").await;
        assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
        let out = c.stdout("out");
        assert!(out.ends_with("hello\n"), "{out}");
        if user == "nobody" {
            assert!(out.starts_with("nobody\n"), "{out}");
        }
        c.master.end("whole").await;
        assert_eq!(c.stdout("whole"), "a.tar.gz\nstderr\nstdout\n");
        c.agent.stop().await;
    }
}

/// Answers every request with `body` and counts them.
fn serve(body: &'static [u8], delay: Duration) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let asked = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&asked);
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else {
                return;
            };
            count.fetch_add(1, Ordering::SeqCst);
            let _ = stream.read(&mut [0; 4096]);
            std::thread::sleep(delay);
            let head = format!(
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
                body.len()
            );
            let _ = stream.write_all(head.as_bytes());
            let _ = stream.write_all(body);
        }
    });
    (url, asked)
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_share_one_download_through_the_cache() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    // Slow enough that all tasks request the file concurrently.
    let (url, asked) = serve(b"shared", Duration::from_millis(200));
    let cached = Uri {
        cache: Some(true),
        ..uri(&format!("{url}/file"))
    };
    let ids: Vec<String> = (0..6).map(|i| format!("t{i}")).collect();
    let tasks = ids
        .iter()
        .map(|id| fetching(shell(id, "cat file"), cached.clone()));
    c.master.launch(tasks.collect()).await;
    for id in &ids {
        let end = c.master.end(id).await;
        assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
        assert_eq!(c.stdout(id), "shared");
    }
    assert_eq!(asked.load(Ordering::SeqCst), 1);
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_stalls_is_named_with_what_it_sent() {
    let mut c = AgentTestCluster::with(TestIsolation::Plain, |config| {
        // The server's first bytes must also arrive within this time, on a busy machine.
        config.fetcher.stall_timeout = Duration::from_secs(3);
    })
    .await;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/big", listener.local_addr().unwrap());
    let (done, wait) = std::sync::mpsc::channel::<()>();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let _ = stream.read(&mut [0; 4096]);
        stream
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n12345")
            .unwrap();
        let _ = wait.recv();
    });
    c.master
        .launch(vec![fetching(program("t", &["true"]), uri(&url))])
        .await;
    let end = c.master.end("t").await;
    assert_eq!(end.reason(), Reason::ContainerLaunchFailed);
    let message = end.message();
    assert!(
        message.contains(&url) && message.contains("no data for 3s after 5 bytes"),
        "{message}"
    );
    assert!(!c.sandbox("t").join("big").exists());
    drop(done);
    c.agent.stop().await;
}

/// Responds to each request with the result of `answer` for its head.
fn answering(answer: impl Fn(&str) -> String + Send + 'static) -> std::net::SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut head = [0; 4096];
            let n = stream.read(&mut head).unwrap_or(0);
            let answer = answer(&String::from_utf8_lossy(&head[..n]));
            let _ = stream.write_all(answer.as_bytes());
        }
    });
    address
}

fn found(body: &str) -> String {
    let n = body.len();
    format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {n}\r\n\r\n{body}")
}

#[tokio::test(flavor = "multi_thread")]
async fn redirections_are_followed_however_they_are_written() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let address = answering(|head| {
        let path = head.split(' ').nth(1).unwrap_or_default();
        let to = match path {
            "/a/b/start" => "../next step",
            "/a/next%20step" => "?again",
            "/a/next%20step?again" => "//localhost:PORT/end",
            "/end" => return found(head),
            other => return found(other),
        };
        let host = head.to_ascii_lowercase();
        let (_, port) = host.split_once("host: 127.0.0.1:").unwrap_or_default();
        let port = port.split('\r').next().unwrap_or_default();
        let to = to.replace("PORT", port);
        format!("HTTP/1.1 302 Found\r\nconnection: close\r\nlocation: {to}\r\n\r\n")
    });
    let from = uri(&format!("HTTP://{address}/a/b/start"));
    c.master
        .launch(vec![fetching(shell("t", "cat start"), from)])
        .await;
    let end = c.master.end("t").await;
    assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
    let seen = c.stdout("t").to_ascii_lowercase();
    assert!(seen.starts_with("get /end "), "{seen}");
    assert!(seen.contains("user-agent: allotment/"), "{seen}");
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_is_asked_for_files_beyond_it() {
    let proxy = answering(|head| match head.split(' ').next() {
        Some("CONNECT") => "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n".to_owned(),
        _ => found(head),
    });
    let mut c = AgentTestCluster::with(TestIsolation::Plain, |config| {
        config.fetcher.proxies = Some(Proxies {
            http: Some(format!("me:secret@{proxy}")),
            https: Some(format!("http://{proxy}")),
            no_proxy: String::new(),
        });
    })
    .await;
    let far = |scheme: &str| uri(&format!("{scheme}://files.example/x?y"));
    let tasks = vec![
        fetching(shell("open", "cat x"), far("http")),
        fetching(shell("closed", "cat x"), far("https")),
    ];
    c.master.launch(tasks).await;
    let end = c.master.end("open").await;
    assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
    let seen = c.stdout("open");
    assert!(seen.starts_with("GET http://files.example/x?y "), "{seen}");
    let seen = seen.to_ascii_lowercase();
    assert!(seen.contains("host: files.example\r"), "{seen}");
    assert!(seen.contains("proxy-authorization: basic "), "{seen}");
    let end = c.master.end("closed").await;
    assert_eq!(end.reason(), Reason::ContainerLaunchFailed, "{end:?}");
    let message = end.message();
    let told = format!("the proxy http://{proxy} did not connect");
    assert!(message.contains(&told), "{message}");
    assert!(message.contains("files.example:443"), "{message}");
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_from_the_cache_has_the_mode_of_the_original() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let directory = tempfile::tempdir().unwrap();
    let tool = directory.path().join("tool.gz");
    fs::write(&tool, "#!/bin/sh\necho works\n").unwrap();
    fs::set_permissions(&tool, std::os::unix::fs::PermissionsExt::from_mode(0o750)).unwrap();
    let tool = tool.display().to_string();
    let cached = Uri {
        cache: Some(true),
        extract: Some(false),
        ..uri(&tool)
    };
    // An executable is not unpacked, whatever it is called.
    let plain = Uri {
        executable: Some(true),
        ..uri(&tool)
    };
    for (id, uri) in [("cached", cached), ("plain", plain)] {
        c.master
            .launch(vec![fetching(shell(id, "./tool.gz"), uri)])
            .await;
        let end = c.master.end(id).await;
        assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
        assert_eq!(c.stdout(id), "works\n");
    }
    c.agent.stop().await;
}

/// Starts a server for `localhost` and `files.example` with a self-signed certificate, and returns
/// its port and the certificate's file. It handles CONNECT like a proxy, and everything else over
/// TLS.
async fn tls_server(directory: &Path) -> (u16, PathBuf) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let names = ["localhost", "files.example"].map(str::to_owned);
    // Marked as a CA, as `openssl req -x509` does.
    let mut params = rcgen::CertificateParams::new(names).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let signing_key = rcgen::KeyPair::generate().unwrap();
    let cert = params.self_signed(&signing_key).unwrap();
    let pem = directory.join("ca.pem");
    fs::write(&pem, cert.pem()).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::try_from(signing_key.serialize_der());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key.unwrap())
        .unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut first = [0; 7];
            if stream.peek(&mut first).await.is_ok() && first == *b"CONNECT" {
                let mut head = [0; 4096];
                let n = stream.read(&mut head).await.unwrap_or(0);
                assert!(head[..n].starts_with(b"CONNECT files.example:443 HTTP/1.1\r\n"));
                let _ = stream.write_all(b"HTTP/1.1 200 Connected\r\n\r\n").await;
            }
            let Ok(mut stream) = acceptor.accept(stream).await else {
                continue;
            };
            let _ = stream.read(&mut [0; 4096]).await;
            let _ = stream.write_all(found("secret").as_bytes()).await;
            let _ = stream.shutdown().await;
        }
    });
    (port, pem)
}

#[tokio::test(flavor = "multi_thread")]
async fn https_is_trusted_by_the_operators_authorities_only() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let directory = tempfile::tempdir().unwrap();
    let (port, pem) = tls_server(directory.path()).await;
    let task = |id: &str| {
        fetching(
            shell(id, "cat f"),
            uri(&format!("https://localhost:{port}/f")),
        )
    };
    c.master.launch(vec![task("strange")]).await;
    let end = c.master.end("strange").await;
    assert_eq!(end.reason(), Reason::ContainerLaunchFailed, "{end:?}");
    assert!(end.message().contains("certificate"), "{end:?}");
    c.agent.stop().await;
    let mut c = AgentTestCluster::with(TestIsolation::Plain, |config| {
        config.fetcher.authorities = Some(pem.clone());
    })
    .await;
    c.master.launch(vec![task("trusted")]).await;
    let end = c.master.end("trusted").await;
    assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
    assert_eq!(c.stdout("trusted"), "secret");
    c.agent.stop().await;
    // The same works through a proxy tunnel, still over TLS.
    let mut c = AgentTestCluster::with(TestIsolation::Plain, |config| {
        config.fetcher.authorities = Some(pem.clone());
        config.fetcher.proxies = Some(Proxies {
            https: Some(format!("127.0.0.1:{port}")),
            ..Proxies::default()
        });
    })
    .await;
    let far = uri("https://files.example/f");
    c.master
        .launch(vec![fetching(shell("far", "cat f"), far)])
        .await;
    let end = c.master.end("far").await;
    assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
    assert_eq!(c.stdout("far"), "secret");
    c.agent.stop().await;
}
