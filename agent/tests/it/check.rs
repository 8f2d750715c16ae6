//! Task checks against real servers and commands. `times` tests their timing on virtual time.

mod times;

use std::net::TcpListener;
use std::sync::Arc;

use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, CheckInfo, HealthCheck, TaskState, check_info};
use allotment_proto::mesos::{TaskStatus, health_check};

use crate::support::{self, AgentTestCluster, TestIsolation, modes, shell};

fn health(failures: u32) -> HealthCheck {
    HealthCheck {
        r#type: Some(health_check::Type::Http.into()),
        http: Some(health_check::HttpCheckInfo {
            port: 8080,
            path: Some("/health".to_owned()),
            ..Default::default()
        }),
        consecutive_failures: Some(failures),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn real_servers_are_probed_over_http_and_tcp() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = u32::from(listener.local_addr().unwrap().port());
    let server = std::thread::spawn(move || {
        use std::io::{Read, Write};
        // TCP probes send no data. The second probe shows that the first result was processed.
        // Until then the task is healthy, so it lives to report it.
        let (mut n_silent, mut n_refused) = (0, 0);
        while n_refused < 2 {
            let (mut connection, _) = listener.accept().unwrap();
            let mut request = [0; 1024];
            let n = connection.read(&mut request).unwrap_or(0);
            if n == 0 {
                n_silent += 1;
                continue;
            }
            assert!(request[..n].starts_with(b"GET /ok "));
            let status = if n_silent < 2 { "200 OK" } else { "418 Teapot" };
            n_refused += i32::from(n_silent >= 2);
            let answer = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
            let _ = connection.write_all(answer.as_bytes());
        }
    });
    let mut info = shell("t", "sleep 1000");
    info.check = Some(Box::new(CheckInfo {
        r#type: Some(check_info::Type::Tcp.into()),
        tcp: Some(check_info::Tcp { port }),
        delay_seconds: Some(0.0),
        interval_seconds: Some(0.05),
        ..Default::default()
    }));
    info.health_check = Some(Box::new(HealthCheck {
        r#type: Some(health_check::Type::Http.into()),
        http: Some(health_check::HttpCheckInfo {
            port,
            path: Some("/ok".to_owned()),
            ..Default::default()
        }),
        delay_seconds: Some(0.0),
        interval_seconds: Some(0.01),
        grace_period_seconds: Some(0.0),
        consecutive_failures: Some(2),
        ..Default::default()
    }));
    c.master.launch(vec![info]).await;
    let (mut connected, mut teapot) = (false, false);
    let end = loop {
        let status = c.master.update("t").await;
        let tcp = status.check_status.as_ref().and_then(|s| s.tcp.as_ref());
        connected |= tcp.and_then(|tcp| tcp.succeeded) == Some(true);
        teapot |= status.message().contains("418");
        if status.state() != TaskState::TaskRunning {
            break status;
        }
    };
    assert!(connected && teapot);
    assert_eq!(end.state(), TaskState::TaskKilled, "{end:?}");
    assert_eq!(end.healthy, Some(false));
    server.join().unwrap();
    c.agent.stop().await;
}

fn line(text: &str) -> mesos::CommandInfo {
    mesos::CommandInfo {
        value: Some(text.to_owned()),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn command_checks_run_in_the_container_and_report_code_and_output() {
    for mode in modes() {
        let mut c = AgentTestCluster::start(mode).await;
        let mut info = shell("t", "echo up > state; exec sleep 1000");
        let command = "cat state; test $CHECKED = yes && test $MESOS_TASK_ID = t || exit 99; \
                       if test -e bad; then exit $(cat bad); fi; readlink /proc/self/ns/pid";
        info.check = Some(Box::new(CheckInfo {
            r#type: Some(check_info::Type::Command.into()),
            command: Some(check_info::Command {
                command: mesos::CommandInfo {
                    environment: Some(mesos::Environment {
                        variables: vec![mesos::environment::Variable {
                            name: "CHECKED".to_owned(),
                            value: Some("yes".to_owned()),
                            ..Default::default()
                        }],
                    }),
                    ..line(command)
                },
            }),
            delay_seconds: Some(0.0),
            interval_seconds: Some(0.05),
            timeout_seconds: Some(0.0),
            ..Default::default()
        }));
        c.master.launch(vec![info]).await;
        let running = c.master.running("t").await;
        let code = |status: &TaskStatus| {
            let found = status.check_status.as_ref().unwrap();
            assert_eq!(found.r#type(), check_info::Type::Command);
            found.command.as_ref().unwrap().exit_code
        };
        assert_eq!(code(&running), None);
        let good = c.master.running("t").await;
        assert_eq!(code(&good), Some(0), "{good:?}");
        assert!(good.message().starts_with("up\n"), "{good:?}");
        let ours = std::fs::read_link("/proc/self/ns/pid").unwrap();
        let shares = good.message().contains(ours.to_str().unwrap());
        assert_eq!(shares, mode == TestIsolation::Plain);
        std::fs::write(c.sandbox("t").join("bad"), "42").unwrap();
        let bad = c.master.running("t").await;
        assert_eq!(code(&bad), Some(42), "{bad:?}");
        assert_eq!(bad.reason(), Reason::TaskCheckStatusUpdated);
        c.agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_takes_too_long_ends_with_its_tree_and_counts_as_a_failure() {
    for mode in modes() {
        let mut c = AgentTestCluster::start(mode).await;
        let mark = uuid::Uuid::new_v4().to_string();
        let mut info = shell("t", "sleep 1000");
        let command = format!(
            "export MARK={mark}; echo thinking; (setsid sleep 1000 >/dev/null 2>&1 &); sleep 1000"
        );
        info.health_check = Some(Box::new(HealthCheck {
            r#type: Some(health_check::Type::Command.into()),
            command: Some(line(&command)),
            delay_seconds: Some(0.0),
            interval_seconds: Some(0.01),
            timeout_seconds: Some(2.0),
            grace_period_seconds: Some(0.0),
            consecutive_failures: Some(1),
            ..Default::default()
        }));
        c.master.launch(vec![info]).await;
        c.master.running("t").await;
        let sick = c.master.running("t").await;
        assert_eq!(sick.healthy, Some(false));
        let message = sick.message();
        assert!(message.contains("1 of 1"), "{message}");
        assert!(message.contains("2s: thinking"), "{message}");
        let end = c.master.end("t").await;
        assert_eq!(end.state(), TaskState::TaskKilled, "{end:?}");
        support::until("nothing is left", || {
            support::marked_processes(&mark).is_empty()
        })
        .await;
        c.agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_with_any_certificate_is_probed_over_https() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let issued = rcgen::generate_simple_self_signed(["elsewhere".to_owned()]).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::try_from(issued.signing_key.serialize_der());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key.unwrap())
        .unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = u32::from(listener.local_addr().unwrap().port());
    let server = tokio::spawn(async move {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        while let Ok((connection, _)) = listener.accept().await {
            let Ok(mut stream) = acceptor.accept(connection).await else {
                continue;
            };
            let mut request = [0; 1024];
            let n = stream.read(&mut request).await.unwrap_or(0);
            assert!(request[..n].starts_with(b"GET /safe "));
            let answer = b"HTTP/1.1 204 No Content\r\n\r\n";
            let _ = stream.write_all(answer).await;
        }
    });
    let mut info = shell("t", "sleep 1000");
    info.health_check = Some(Box::new(HealthCheck {
        r#type: Some(health_check::Type::Http.into()),
        http: Some(health_check::HttpCheckInfo {
            port,
            scheme: Some("https".to_owned()),
            path: Some("/safe".to_owned()),
            ..Default::default()
        }),
        delay_seconds: Some(0.0),
        interval_seconds: Some(0.01),
        timeout_seconds: Some(0.0),
        ..Default::default()
    }));
    c.master.launch(vec![info]).await;
    assert_eq!(c.master.running("t").await.healthy, None);
    assert_eq!(c.master.running("t").await.healthy, Some(true));
    c.agent.stop().await;
    server.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_checks_are_rejected_with_the_reason() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let with = |id: &str, health_check: HealthCheck| {
        let mut info = shell(id, "true");
        info.health_check = Some(Box::new(health_check));
        info
    };
    let http = |port, path: &str| HealthCheck {
        http: Some(health_check::HttpCheckInfo {
            port,
            path: Some(path.to_owned()),
            ..Default::default()
        }),
        ..health(3)
    };
    let mut scheme = health(3);
    scheme.http.as_mut().unwrap().scheme = Some("gopher".to_owned());
    let command = HealthCheck {
        r#type: Some(health_check::Type::Command.into()),
        command: Some(mesos::CommandInfo::default()),
        ..Default::default()
    };
    let with_command = |command| HealthCheck {
        r#type: Some(health_check::Type::Command.into()),
        command: Some(command),
        ..Default::default()
    };
    let other = with_command(mesos::CommandInfo {
        user: Some("nobody".to_owned()),
        ..line("true")
    });
    let fetches = with_command(mesos::CommandInfo {
        uris: vec![mesos::command_info::Uri {
            value: "/etc/passwd".to_owned(),
            ..Default::default()
        }],
        ..line("true")
    });
    let endless = HealthCheck {
        interval_seconds: Some(f64::NAN),
        ..health(3)
    };
    let early = HealthCheck {
        timeout_seconds: Some(-1.0),
        ..health(3)
    };
    let cases = [
        ("port", http(70_000, "/"), "port 70000"),
        ("path", http(80, "health"), "start it with a slash"),
        (
            "split",
            http(80, "/a HTTP/1.1\r\nx: y"),
            "start it with a slash",
        ),
        ("scheme", scheme, "\"gopher\""),
        ("command", command, "empty shell command"),
        ("other", other, "set the user in the task's own command"),
        ("fetches", fetches, "has URIs"),
        ("typeless", HealthCheck::default(), "without a type"),
        ("endless", endless, "interval_seconds NaN"),
        ("early", early, "timeout_seconds -1"),
    ];
    for (id, check, why) in cases {
        c.master.launch(vec![with(id, check)]).await;
        let end = c.master.end(id).await;
        assert_eq!(end.state(), TaskState::TaskError, "{end:?}");
        assert!(end.message().contains(why), "{}", end.message());
    }
    c.agent.stop().await;
}
