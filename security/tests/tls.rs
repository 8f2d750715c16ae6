//! TLS over real sockets: valid and invalid certificates, plaintext, and silent clients.

#![expect(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a test may stop at what it did not expect, and certificates have real times"
)]

use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use allotment_security::credentials::{Key, Material};
use allotment_security::dial::{Dial, Stream};
use allotment_security::verify::{InvalidCertificate, fingerprint};
use allotment_security::{
    Accepted, Authority, Credentials, Identity, Incoming, Leaf, Peer, PeerCertificate,
    PrincipalKind,
};
use allotment_types::Timestamp;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::StreamExt as _;
use tonic::codegen::Service as _;
use tonic::transport::server::Connected as _;

const DAY: Duration = Duration::from_secs(24 * 3600);

fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    Timestamp::from_secs(since.as_secs())
}

fn signed(
    authority: &Authority,
    kind: PrincipalKind,
    (begins, life): (Timestamp, Duration),
    between: Vec<CertificateDer<'static>>,
) -> Material {
    let key = Key::make().unwrap();
    let identity = Identity {
        cluster: "c".to_owned(),
        kind,
        name: "somebody".to_owned(),
    };
    let leaf = Leaf {
        public_key: key.public(),
        identity: &identity,
        hosts: &["localhost".to_owned(), "127.0.0.1".to_owned()],
    };
    let certificate = authority.sign(&leaf, begins, life).unwrap();
    Material {
        chain: [vec![certificate], between].concat(),
        key: key.into_private(),
        roots: vec![authority.certificate().clone()],
        masters: vec!["a:1".to_owned()],
        valid: (begins, begins + life),
    }
}

fn valid_credentials(authority: &Authority, kind: PrincipalKind) -> Credentials {
    let material = signed(authority, kind, (now(), DAY), Vec::new());
    Credentials::new(material).unwrap()
}

/// A server that sends one byte on each connection and reports its peer.
async fn serve(credentials: Credentials) -> (SocketAddr, tokio::sync::mpsc::Receiver<Peer>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (seen, sees) = tokio::sync::mpsc::channel(10);
    tokio::spawn(async move {
        let mut incoming = Incoming::new(listener, credentials);
        while let Some(accepted) = incoming.next().await {
            let accepted: Accepted = accepted.unwrap();
            let seen = seen.clone();
            tokio::spawn(async move {
                let mut accepted = accepted;
                let _ = accepted.write_all(b"!").await;
                let _ = seen.send(accepted.connect_info()).await;
                let _ = accepted.read(&mut [0]).await;
            });
        }
    });
    (address, sees)
}

async fn answers(stream: std::io::Result<Stream>) -> std::io::Result<()> {
    let mut byte = [0];
    stream?.read_exact(&mut byte).await?;
    assert_eq!(&byte, b"!");
    Ok(())
}

#[tokio::test]
async fn both_sides_know_who_the_other_is() {
    let authority = Authority::make(now()).unwrap();
    let (at, mut seen) = serve(valid_credentials(&authority, PrincipalKind::Master)).await;
    let agent = valid_credentials(&authority, PrincipalKind::Agent);
    answers(
        agent
            .open(PrincipalKind::Master, "127.0.0.1", at.port())
            .await,
    )
    .await
    .unwrap();
    let peer = seen.recv().await.unwrap();
    let PeerCertificate::Somebody(identity) = peer.certified else {
        panic!("{peer:?}")
    };
    assert_eq!(identity.to_string(), "agent somebody");
    assert!(peer.is_encrypted);

    // A server is accepted only if its certificate is of the expected kind.
    let wrong = agent
        .open(PrincipalKind::Agent, "127.0.0.1", at.port())
        .await;
    let wrong = wrong.unwrap_err().to_string();
    assert!(wrong.contains("identifies as master somebody"), "{wrong}");

    // A plaintext client connects anonymously, and gets the server's response.
    let clear = Credentials::none();
    let stream = clear
        .open(PrincipalKind::Master, "127.0.0.1", at.port())
        .await;
    let mut stream = stream.unwrap();
    stream.write_all(b"GET").await.unwrap();
    answers(Ok(stream)).await.unwrap();
    let peer = seen.recv().await.unwrap();
    assert_eq!(
        (peer.certified, peer.is_encrypted),
        (PeerCertificate::Nobody, false)
    );
}

#[tokio::test]
async fn masters_with_one_secret_resume_each_others_sessions() {
    let authority = Authority::make(now()).unwrap();
    let agent = valid_credentials(&authority, PrincipalKind::Agent);
    let mut found = Vec::new();
    for secret in ["ours", "ours", "another one's"] {
        let master = valid_credentials(&authority, PrincipalKind::Master);
        master.share_tickets(secret);
        let (at, mut seen) = serve(master).await;
        let opened = agent
            .open(PrincipalKind::Master, "127.0.0.1", at.port())
            .await;
        let Stream::Tls(mut stream) = opened.unwrap() else {
            panic!("in the clear");
        };
        // The ticket arrives with the first byte.
        stream.read_exact(&mut [0]).await.unwrap();
        let who = seen.recv().await.unwrap().certified;
        assert!(matches!(who, PeerCertificate::Somebody(who) if who.kind == PrincipalKind::Agent));
        found.push(stream.get_ref().1.handshake_kind().unwrap());
    }
    use rustls::HandshakeKind::{Full, Resumed};
    assert_eq!(found, [Full, Resumed, Full]);
}

#[tokio::test]
async fn an_enrolling_client_accepts_only_the_ca_with_its_fingerprint() {
    let authority = Authority::make(now()).unwrap();
    let (at, _seen) = serve(valid_credentials(&authority, PrincipalKind::Master)).await;
    let (agent, _) = serve(valid_credentials(&authority, PrincipalKind::Agent)).await;
    let known = fingerprint(authority.certificate()).unwrap();
    let other = fingerprint(Authority::make(now()).unwrap().certificate()).unwrap();
    let mut reached = Vec::new();
    for (fingerprint, at) in [(&known, at), (&other, at), (&known, agent)] {
        let mut dial = Dial::newcomer(fingerprint).unwrap();
        let stream = dial.call(format!("http://{at}").parse().unwrap()).await;
        reached.push(stream.map(|_| ()).map_err(|error| error.to_string()));
    }
    assert_eq!(reached[0], Ok(()));
    assert!(
        reached[1]
            .as_ref()
            .unwrap_err()
            .contains("not issued by this cluster")
    );
    assert!(reached[2].as_ref().unwrap_err().contains("agent somebody"));
}

#[tokio::test]
async fn an_expired_certificate_is_distinguished_from_a_foreign_one() {
    let authority = Authority::make(now()).unwrap();
    let (at, mut seen) = serve(valid_credentials(&authority, PrincipalKind::Master)).await;
    let expired = (now() - 3 * DAY, DAY);
    let future = (now() + DAY, DAY);
    let mut heard = Vec::new();
    let foreign = Authority::make(now()).unwrap();
    for (signer, valid) in [
        (&authority, expired),
        (&authority, future),
        (&foreign, (now(), DAY)),
        (&foreign, expired),
    ] {
        let mut material = signed(signer, PrincipalKind::Agent, valid, Vec::new());
        material.roots = vec![authority.certificate().clone()];
        let credentials = Credentials::new(material).unwrap();
        // The second time the session is resumed.
        for _ in 0..2 {
            let stream = credentials
                .open(PrincipalKind::Master, "localhost", at.port())
                .await;
            answers(stream).await.unwrap();
            match seen.recv().await.unwrap().certified {
                PeerCertificate::Worthless(why) => heard.push(InvalidCertificate::clone(&why)),
                other => panic!("{other:?}"),
            }
        }
    }
    let [a, b, c, d, rest @ ..] = heard.as_slice() else {
        panic!()
    };
    assert!(
        matches!(a, InvalidCertificate::Expired { identity, .. } if identity.name == "somebody")
    );
    assert!(matches!(b, InvalidCertificate::Expired { .. }), "{b}");
    assert!(
        matches!(c, InvalidCertificate::NotYet { .. })
            && matches!(d, InvalidCertificate::NotYet { .. })
    );
    assert!(
        rest.iter().all(|why| *why == InvalidCertificate::Foreign),
        "{rest:?}"
    );
}

#[tokio::test]
async fn clients_that_trust_either_ca_accept_both() {
    let old = Authority::make(now()).unwrap();
    let new = Authority::make(now()).unwrap();
    let vouched = old.vouch_for(&new, now()).unwrap();
    let mut master = signed(&new, PrincipalKind::Master, (now(), DAY), vec![vouched]);
    master.roots.push(old.certificate().clone());
    let (at, mut seen) = serve(Credentials::new(master).unwrap()).await;
    for authority in [&old, &new] {
        let agent = valid_credentials(authority, PrincipalKind::Agent);
        answers(
            agent
                .open(PrincipalKind::Master, "localhost", at.port())
                .await,
        )
        .await
        .unwrap();
        let certified = seen.recv().await.unwrap().certified;
        assert!(
            matches!(certified, PeerCertificate::Somebody(_)),
            "{certified:?}"
        );
    }
}

#[tokio::test]
async fn credentials_are_replaced_while_the_port_is_open() {
    let authority = Authority::make(now()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("deep/credentials.pem");
    let held = Credentials::kept_in(&file);
    let (at, mut seen) = serve(held.clone()).await;
    let agent = valid_credentials(&authority, PrincipalKind::Agent);
    let early = agent
        .open(PrincipalKind::Master, "localhost", at.port())
        .await;
    assert!(early.unwrap_err().to_string().contains("does not use TLS"));
    seen.recv().await.unwrap();
    let material = signed(&authority, PrincipalKind::Master, (now(), DAY), Vec::new());
    held.renew(material.clone()).unwrap();
    answers(
        agent
            .open(PrincipalKind::Master, "localhost", at.port())
            .await,
    )
    .await
    .unwrap();
    // The next process reads the same credentials, and other users cannot read them.
    assert_eq!(Credentials::read(&file).unwrap().material(), Some(material));
    use std::os::unix::fs::PermissionsExt as _;
    let mode = std::fs::metadata(&file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    std::fs::write(&file, "-----BEGIN NOTHING-----").unwrap();
    let damaged = Credentials::read(&file).unwrap_err().to_string();
    assert!(damaged.contains("allot login"), "{damaged}");
}

#[tokio::test]
async fn silent_clients_do_not_block_others() {
    let authority = Authority::make(now()).unwrap();
    let (at, _seen) = serve(valid_credentials(&authority, PrincipalKind::Master)).await;
    let mut silent = Vec::new();
    for n in 0..200 {
        let mut stream = TcpStream::connect(at).await.unwrap();
        // The first three bytes of a TLS hello.
        if n % 2 == 0 {
            stream.write_all(&[0x16, 3, 1]).await.unwrap();
        }
        silent.push(stream);
    }
    let agent = valid_credentials(&authority, PrincipalKind::Agent);
    answers(
        agent
            .open(PrincipalKind::Master, "localhost", at.port())
            .await,
    )
    .await
    .unwrap();
    // Silent connections are closed after a timeout.
    for stream in &mut silent {
        assert!(matches!(stream.read(&mut [0]).await, Ok(0) | Err(_)));
    }
}

/// Connects from an address that has a connection limit.
async fn connect_from(last: u8, at: SocketAddr) -> TcpStream {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, last], 0).into()).unwrap();
    socket.connect(at).await.unwrap()
}

/// The connection, if the server accepts it.
async fn connect_uncertified(last: u8, at: SocketAddr) -> Option<TcpStream> {
    let mut stream = connect_from(last, at).await;
    stream.write_all(b"G").await.ok()?;
    stream.read_exact(&mut [0]).await.ok()?;
    Some(stream)
}

#[tokio::test]
async fn connections_without_a_certificate_are_limited_per_address() {
    let authority = Authority::make(now()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    let mut incoming = Incoming::new(
        listener,
        valid_credentials(&authority, PrincipalKind::Master),
    );
    tokio::spawn(async move {
        while let Some(Ok(mut accepted)) = incoming.next().await {
            tokio::spawn(async move {
                let _ = accepted.write_all(b"!").await;
                let _ = accepted.read_to_end(&mut Vec::new()).await;
            });
        }
    });
    let mut held = Vec::new();
    while let Some(stream) = connect_uncertified(2, at).await {
        held.push(stream);
        assert!(held.len() <= 1024);
    }
    assert!(held.len() >= 100, "{}", held.len());
    assert!(
        connect_uncertified(3, at).await.is_some(),
        "another address"
    );

    // An agent at the same address as the unauthenticated client still connects.
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = relay.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (mut near, _) = relay.accept().await.unwrap();
        let _ = tokio::io::copy_bidirectional(&mut near, &mut connect_from(2, at).await).await;
    });
    let agent = valid_credentials(&authority, PrincipalKind::Agent);
    answers(agent.open(PrincipalKind::Master, "127.0.0.1", port).await)
        .await
        .unwrap();

    // A closed connection no longer counts.
    let mut last = held.pop().unwrap();
    last.shutdown().await.unwrap();
    assert_eq!(last.read(&mut [0]).await.unwrap(), 0);
    assert!(connect_uncertified(2, at).await.is_some());
}
