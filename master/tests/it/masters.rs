//! Several masters over real sockets, in one process: election, replication, rejection and
//! rejoining. Tests that kill and suspend processes are in `cli/tests/e2e/masters.rs`.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use allotment_master::{
    MasterConfig, MasterRunError, MasterStartError, RegistryError, RunningMaster, restore, start,
};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_client::AgentClient;
use allotment_proto::internal::allot::agent_message::Message as FromAgent;
use allotment_proto::internal::allot::master_message::Message as FromMaster;
use allotment_proto::internal::allot::masters_client::MastersClient;
use allotment_proto::internal::allot::store_client::StoreClient;
use allotment_proto::session::{HEIR, LOST, OF_CLUSTER, SPREAD};
use allotment_proto::{convert, mesos};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use crate::port::free_port;

/// Long enough for a slow machine; only a failing test waits for it.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const SECRET: &str = "a-secret-that-tests-share";

fn config(directory: &Path) -> MasterConfig {
    MasterConfig {
        listen: SocketAddr::from(([127, 0, 0, 1], free_port())),
        data_dir: directory.to_owned(),
        secret: Some(SECRET.to_owned()),
        ..MasterConfig::default()
    }
}

fn address(master: &RunningMaster) -> String {
    master.url().trim_start_matches("http://").to_owned()
}

async fn bootstrap(directory: &Path) -> RunningMaster {
    let config = MasterConfig {
        bootstrap: true,
        ..config(directory)
    };
    start(config).await.unwrap()
}

async fn join(directory: &Path, to: &RunningMaster) -> RunningMaster {
    let config = MasterConfig {
        join: vec![address(to)],
        ..config(directory)
    };
    start(config).await.unwrap()
}

/// Restarts a dropped master as soon as its last write has finished.
async fn restart(directory: &Path, join: Vec<String>) -> RunningMaster {
    let started = async {
        loop {
            let config = MasterConfig {
                join: join.clone(),
                ..config(directory)
            };
            match start(config).await {
                Ok(master) => return master,
                Err(MasterStartError::Registry(RegistryError::InUse { .. })) => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(error) => panic!("{error}"),
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, started).await.unwrap()
}

async fn channel(url: &str) -> Channel {
    let endpoint = Channel::from_shared(url.to_owned()).unwrap();
    endpoint.connect().await.unwrap()
}

async fn masters(master: &RunningMaster) -> MastersClient<Channel> {
    MastersClient::new(channel(master.url()).await)
}

async fn status(master: &RunningMaster) -> allot::MasterStatus {
    let mut client = masters(master).await;
    let asked = client.get_status(allot::GetMasterStatusRequest {}).await;
    asked.unwrap().into_inner()
}

/// Waits until the status of `master` satisfies the predicate.
async fn wait_for_status(master: &RunningMaster, what: impl Fn(&allot::MasterStatus) -> bool) {
    let waited = async {
        while !what(&status(master).await) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    if tokio::time::timeout(TEST_TIMEOUT, waited).await.is_err() {
        panic!("not so: {:#?}", status(master).await);
    }
}

fn voters(status: &allot::MasterStatus) -> usize {
    status.masters.iter().filter(|m| m.role == "voter").count()
}

/// Waits until one of these masters is the leader, and returns its URL.
async fn leader_of(masters_left: &[&RunningMaster]) -> String {
    let found = async {
        loop {
            for master in masters_left {
                let mut client = masters(master).await;
                let request = allot::GetLeaderRequest {
                    revision: None,
                    wait_ms: Some(1000),
                    unlike: None,
                };
                if client.get_leader(request).await.unwrap().get_ref().here {
                    return master.url().to_owned();
                }
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, found).await.unwrap()
}

async fn put(url: &str, key: &str, value: &'static str) -> Result<u64, Status> {
    let request = allot::StoreCommitRequest {
        namespace: "web".to_owned(),
        operations: vec![allot::StoreOperation {
            key: key.to_owned(),
            value: Some(value.into()),
            expected_version: None,
            lease_ms: None,
        }],
    };
    let mut store = StoreClient::new(channel(url).await);
    Ok(store.commit(request).await?.into_inner().version)
}

async fn keys(url: &str) -> Vec<String> {
    let request = allot::StoreListRequest {
        namespace: "web".to_owned(),
        prefix: String::new(),
    };
    let mut store = StoreClient::new(channel(url).await);
    let mut entries = store.list(request).await.unwrap().into_inner();
    let mut keys = Vec::new();
    while let Some(entry) = entries.message().await.unwrap() {
        keys.push(entry.key);
    }
    keys
}

fn directories() -> [tempfile::TempDir; 3] {
    std::array::from_fn(|_| tempfile::tempdir().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_leader_change() {
    let [a, b, c] = directories();
    let first = bootstrap(a.path()).await;
    let second = join(b.path(), &first).await;
    let third = join(c.path(), &first).await;
    wait_for_status(&first, |status| voters(status) == 3).await;
    put(first.url(), "before", "1").await.unwrap();
    drop(first);
    let leader = leader_of(&[&second, &third]).await;
    assert_eq!(keys(&leader).await, ["before"]);
    put(&leader, "after", "2").await.unwrap();

    // Restarted on its directory at another port, it catches up and announces its new address.
    let first = restart(a.path(), Vec::new()).await;
    let here = address(&first);
    wait_for_status(&first, |status| {
        status.masters.iter().any(|m| m.address == here) && status.leader.is_some()
    })
    .await;
    // A clean stop transfers the leadership, and the restarted master can take it.
    let (leading, following) = if leader == second.url() {
        (second, third)
    } else {
        (third, second)
    };
    leading.stop().await;
    let leader = leader_of(&[&first, &following]).await;
    assert_eq!(keys(&leader).await, ["after", "before"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_redirects_clients_to_the_leader() {
    let [a, b, _] = directories();
    let first = bootstrap(a.path()).await;
    let second = join(b.path(), &first).await;
    wait_for_status(&second, |status| status.leader.is_some()).await;
    let refused = put(second.url(), "k", "v").await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let leader = refused.metadata().get("allot-leader").unwrap();
    assert_eq!(leader.to_str().unwrap(), first.url());
    let (code, head) = get(second.url(), "/frameworks?x=1").await;
    assert_eq!(code, 307);
    let location = format!("location: //{}/frameworks?x=1\r\n", address(&first));
    assert!(head.to_lowercase().contains(&location), "{head}");
    assert_eq!(get(second.url(), "/health").await.0, 200);
    let (_, metrics) = get(second.url(), "/metrics").await;
    assert!(metrics.contains("master_elected 0.0"), "{metrics}");
    let mut client = masters(&second).await;
    let answer = client.get_leader(allot::GetLeaderRequest::default()).await;
    let answer = answer.unwrap().into_inner();
    assert_eq!(
        (answer.leader.as_deref(), answer.here),
        (Some(first.url()), false)
    );
}

async fn get(url: &str, path: &str) -> (u16, String) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let address = url.strip_prefix("http://").unwrap();
    let mut socket = tokio::net::TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    socket.read_to_string(&mut answer).await.unwrap();
    let code = answer.split(' ').nth(1).unwrap().parse().unwrap();
    (code, answer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_disk_and_a_removed_master_rejoin_as_new_members() {
    let [a, b, c] = directories();
    let first = bootstrap(a.path()).await;
    let second = join(b.path(), &first).await;
    let third = join(c.path(), &first).await;
    wait_for_status(&first, |status| voters(status) == 3).await;
    put(first.url(), "k", "v").await.unwrap();

    // The same address, with an empty directory.
    let place = address(&third).parse().unwrap();
    let old = status(&third).await.id;
    third.stop().await;
    let empty = tempfile::tempdir().unwrap();
    let third = MasterConfig {
        listen: place,
        join: vec![address(&first)],
        ..config(empty.path())
    };
    let third = start(third).await.unwrap();
    wait_for_status(&first, |status| {
        voters(status) == 3 && status.masters.iter().all(|m| m.id != old)
    })
    .await;

    // A removed master stops by itself and reports why.
    let mut second = second;
    let gone = address(&second);
    let mut client = masters(&first).await;
    let change = allot::change_masters_request::Change::Remove(gone);
    let change = allot::ChangeMastersRequest {
        change: Some(change),
    };
    // Raft forgets who has responded at each check of its quorum, until the next heartbeat.
    let removed = async {
        while let Err(status) = client.change(change.clone()).await {
            assert!(status.message().contains("would lose quorum"), "{status}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, removed).await.unwrap();
    let ended = tokio::time::timeout(TEST_TIMEOUT, second.wait())
        .await
        .unwrap();
    assert!(matches!(ended, MasterRunError::Removed), "{ended}");
    drop(second);
    wait_for_status(&first, |status| voters(status) == 2).await;
    let second = restart(b.path(), vec![address(&first)]).await;
    wait_for_status(&first, |status| voters(status) == 3).await;
    drop(first);
    let leader = leader_of(&[&second, &third]).await;
    assert_eq!(keys(&leader).await, ["k"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_that_lost_its_directory_exits_before_serving_a_new_cluster() {
    let [a, b, c] = directories();
    let first = bootstrap(a.path()).await;
    let second = join(b.path(), &first).await;
    let third = join(c.path(), &first).await;
    wait_for_status(&first, |status| voters(status) == 3).await;
    let cluster = status(&first).await.cluster_id;
    let place = address(&first).parse().unwrap();
    first.stop().await;
    leader_of(&[&second, &third]).await;

    // The same command line, but with an empty directory and a different secret.
    let empty = tempfile::tempdir().unwrap();
    let lost = |join: Vec<String>, secret: &str| MasterConfig {
        listen: place,
        bootstrap: true,
        join,
        secret: Some(secret.to_owned()),
        ..config(empty.path())
    };
    for _ in 0..2 {
        let error = start(lost(Vec::new(), "a-secret-made-anew")).await;
        let error = error.unwrap_err().to_string();
        let way_back = [address(&second), address(&third), "--join".to_owned()];
        assert!(
            error.contains(&cluster) && way_back.iter().all(|part| error.contains(part)),
            "{error}"
        );
    }

    // With `join` added, the same command line makes it rejoin.
    let all = vec![place.to_string(), address(&second), address(&third)];
    let first = start(lost(all, SECRET)).await.unwrap();
    assert_eq!(status(&first).await.cluster_id, cluster);
    wait_for_status(&second, |status| voters(status) == 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_with_join_starts_a_cluster_if_no_master_responds() {
    let [a, b, _] = directories();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let alone = MasterConfig {
        bootstrap: true,
        // One address is silent, like a master that waits to join, and nothing listens at the
        // other.
        join: vec![
            silent.local_addr().unwrap().to_string(),
            "127.0.0.1:9".to_owned(),
        ],
        ..config(a.path())
    };
    let first = start(alone).await.unwrap();
    wait_for_status(&first, |status| status.role == "leader").await;
    let second = join(b.path(), &first).await;
    wait_for_status(&second, |status| voters(status) == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_replicates_the_registry_and_votes_only_once_promoted() {
    use allot::change_masters_request::Change;
    let [a, b, _] = directories();
    let first = bootstrap(a.path()).await;
    put(first.url(), "k", "v").await.unwrap();
    let listen = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let change = async |change| {
        let change = allot::ChangeMastersRequest {
            change: Some(change),
        };
        // On a busy machine, a promotion is rejected until the learner has caught up.
        let changed = async {
            while let Err(status) = masters(&first).await.change(change.clone()).await {
                assert!(status.message().contains("has caught up"), "{status}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, changed).await.unwrap();
    };
    change(Change::Add(allot::AddMaster {
        address: listen.to_string(),
        keep_learner: true,
    }))
    .await;
    let second = MasterConfig {
        listen,
        join: vec![address(&first)],
        ..config(b.path())
    };
    let second = start(second).await.unwrap();
    let learned = |status: &allot::MasterStatus| {
        let learner = status.masters.iter().find(|m| m.role == "learner");
        learner.is_some_and(|m| m.matched.is_some_and(|at| at >= status.committed))
    };
    wait_for_status(&first, learned).await;
    put(first.url(), "l", "v").await.unwrap();
    wait_for_status(&first, learned).await;
    assert_eq!(voters(&status(&first).await), 1);

    change(Change::Promote(listen.to_string())).await;
    wait_for_status(&second, |status| voters(status) == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn masters_without_the_secret_or_from_other_clusters_are_rejected() {
    let [a, b, c] = directories();
    let first = bootstrap(a.path()).await;
    let stranger = MasterConfig {
        join: vec![address(&first)],
        secret: Some("some-other-secret-text".to_owned()),
        ..config(b.path())
    };
    let error = anyhow::Error::from(start(stranger).await.unwrap_err());
    assert!(
        format!("{error:#}").contains("secret does not match"),
        "{error:#}"
    );

    // No Raft data is accepted without the secret.
    let mut client = masters(&first).await;
    let frame = allot::RaftFrame {
        data: "anything".into(),
        last: true,
    };
    let speak = Request::new(tokio_stream::iter([frame]));
    let refused = client.deliver(speak).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);

    // The correct secret, but the directory of another cluster.
    bootstrap(c.path()).await.stop().await;
    let other = MasterConfig {
        join: vec![address(&first)],
        ..config(c.path())
    };
    let error = anyhow::Error::from(start(other).await.unwrap_err());
    assert!(
        format!("{error:#}").contains("belongs to cluster"),
        "{error:#}"
    );
}

/// Opens a Raft stream to `master` as the member `from`. Returns the sender and the responses.
async fn open_raft_stream(
    master: &RunningMaster,
    from: u64,
) -> (mpsc::Sender<allot::RaftFrame>, Streaming<allot::RaftFrame>) {
    let to = status(master).await;
    let (frames, outgoing) = mpsc::channel(4);
    let mut request = Request::new(ReceiverStream::new(outgoing));
    for (name, value) in [
        ("allot-secret", SECRET),
        ("allot-cluster", &to.cluster_id),
        ("allot-from", &format!("{from:x}")),
        ("allot-to", &format!("{:x}", to.id)),
        ("allot-answers", "1"),
    ] {
        request.metadata_mut().insert(name, value.parse().unwrap());
    }
    let heard = masters(master).await.deliver(request).await;
    (frames, heard.unwrap().into_inner())
}

fn framed(message: &allot::RaftMessage) -> allot::RaftFrame {
    allot::RaftFrame {
        data: message.encode_to_vec().into(),
        last: true,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_responses_use_the_requesters_stream() {
    let [a, _, _] = directories();
    let first = bootstrap(a.path()).await;
    // Nothing listens at this address, so the member is reachable only through its own stream.
    let add = allot::AddMaster {
        address: "127.0.0.1:9".to_owned(),
        keep_learner: true,
    };
    let change = allot::ChangeMastersRequest {
        change: Some(allot::change_masters_request::Change::Add(add)),
    };
    masters(&first).await.change(change).await.unwrap();
    let seen = status(&first).await;
    let learner = seen
        .masters
        .iter()
        .find(|m| m.role == "learner")
        .unwrap()
        .id;
    // A member that considers itself the leader of an older term is informed of the newer one.
    assert!(seen.term > 1);
    let heartbeat = allot::RaftMessage {
        // `MsgHeartbeat`. The response is a `MsgAppendResponse`.
        kind: 8,
        to: seen.id,
        from: learner,
        term: 1,
        ..Default::default()
    };
    let (said, mut heard) = open_raft_stream(&first, learner).await;
    said.send(framed(&heartbeat)).await.unwrap();
    let answer = heard.message().await.unwrap().unwrap();
    assert!(answer.last);
    let answer = allot::RaftMessage::decode(answer.data).unwrap();
    assert_eq!(
        (answer.kind, answer.from, answer.to, answer.term),
        (4, seen.id, learner, seen.term)
    );
    drop(said);
    let end = heard.message().await.unwrap();
    assert_eq!(end, Some(allot::RaftFrame::default()));
    assert_eq!(heard.message().await.unwrap(), None);

    let (said, mut heard) = open_raft_stream(&first, learner).await;
    let of_another = allot::RaftMessage {
        from: learner ^ 1,
        ..heartbeat
    };
    said.send(framed(&of_another)).await.unwrap();
    let refused = heard.message().await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_restores_all_state_into_a_new_cluster() {
    let [a, b, _] = directories();
    let first = bootstrap(a.path()).await;
    put(first.url(), "k", "v").await.unwrap();
    let mut client = masters(&first).await;
    let mut chunks = client.backup(allot::BackupRequest {}).await.unwrap();
    let mut backup = Vec::new();
    while let Some(chunk) = chunks.get_mut().message().await.unwrap() {
        backup.extend_from_slice(&chunk.data);
    }
    let occupied = restore(a.path(), backup.clone(), "127.0.0.1:1");
    assert!(matches!(occupied, Err(RegistryError::InUse { .. })));
    let mut damaged = backup.clone();
    damaged[30] ^= 1;
    let refused = restore(b.path(), damaged, "127.0.0.1:1").unwrap_err();
    assert!(refused.to_string().contains("checksum"), "{refused}");
    restore(b.path(), backup.clone(), "127.0.0.1:1").unwrap();
    let twice = restore(b.path(), backup, "127.0.0.1:1");
    assert!(matches!(twice, Err(RegistryError::Occupied { .. })));
    let restored = restart(b.path(), Vec::new()).await;
    assert_eq!(keys(restored.url()).await, ["k"]);
    let ids = (status(&first).await, status(&restored).await);
    assert_ne!(ids.0.cluster_id, ids.1.cluster_id);
    // A component of the old cluster belongs to the new one, whichever master it connects to.
    let c = tempfile::tempdir().unwrap();
    restored.stop().await;
    let restored = MasterConfig {
        bootstrap: true,
        succeeds: Some("4b6f1d3e-1111-4222-8333-444455556666".to_owned()),
        ..config(b.path())
    };
    let restored = start(restored).await.unwrap();
    let joined = join(c.path(), &restored).await;
    for master in [&restored, &joined] {
        let mut client = masters(master).await;
        let answer = client.get_leader(allot::GetLeaderRequest::default()).await;
        let answer = answer.unwrap().into_inner();
        assert_eq!(answer.cluster_id, ids.1.cluster_id);
        let lost = "4b6f1d3e-1111-4222-8333-444455556666";
        assert_eq!(answer.succeeds, [ids.0.cluster_id.as_str(), lost]);
    }
}

/// Opens an agent session at a master. Returns that master's successor and its first message.
/// `lost` holds the leader that the agent lost, and its cluster.
async fn register(url: &str, lost: Option<[&str; 2]>) -> Result<(String, FromMaster), Status> {
    let info = mesos::AgentInfo {
        hostname: "a1".to_owned(),
        resources: convert::resources_to_wire(&"cpus:1;mem:64".parse().unwrap(), None),
        ..Default::default()
    };
    let register = FromAgent::Register(allot::Register {
        agent: info,
        url: "http://127.0.0.1:1".to_owned(),
        version: "1".to_owned(),
        boot_id: "b".to_owned(),
        ..Default::default()
    });
    let message = allot::AgentMessage {
        message: Some(register),
    };
    let said = tokio_stream::once(message).chain(tokio_stream::pending());
    let mut request = Request::new(said);
    for (name, value) in [LOST, OF_CLUSTER]
        .into_iter()
        .zip(lost.into_iter().flatten())
    {
        request.metadata_mut().insert(name, value.parse().unwrap());
    }
    let mut client = AgentClient::new(channel(url).await);
    let answer = client.connect(request).await?;
    let metadata = answer.metadata();
    let successor = metadata
        .get(HEIR)
        .map(|successor| successor.to_str().unwrap());
    let successor = successor.unwrap_or_default().to_owned();
    assert!(successor.is_empty() || metadata.contains_key(SPREAD));
    let first = answer.into_inner().message().await?.unwrap();
    Ok((successor, first.message.unwrap()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_wait_at_the_successor_of_a_lost_leader_until_it_leads() {
    let [a, b, c] = directories();
    let first = bootstrap(a.path()).await;
    let second = join(b.path(), &first).await;
    let third = join(c.path(), &first).await;
    for master in [&first, &second, &third] {
        wait_for_status(master, |status| voters(status) == 3).await;
    }
    let cluster = status(&first).await.cluster_id;
    let (successor, _) = register(first.url(), None).await.unwrap();
    let (successor, other) = if successor == address(&second) {
        (&second, &third)
    } else {
        assert_eq!(successor, address(&third));
        (&third, &second)
    };
    let stranger = register(successor.url(), None).await.unwrap_err();
    assert_eq!(stranger.code(), Code::FailedPrecondition);
    let elsewhere = register(successor.url(), Some([first.url(), "other"])).await;
    let elsewhere = elsewhere.unwrap_err();
    assert_eq!(elsewhere.code(), Code::FailedPrecondition);
    assert!(
        elsewhere.message().contains("cluster \"other\""),
        "{elsewhere}"
    );

    let lost = first.url().to_owned();
    let lost = Some([lost.as_str(), cluster.as_str()]);
    // The agents connect while the first master is still the leader, before it is stopped.
    let (at_successor, at_other, ()) = tokio::join!(
        register(successor.url(), lost),
        register(other.url(), lost),
        async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            drop(first);
        },
    );
    // If the machine stalls for a while, the other master may be elected.
    let (accepted, refused, leads) = match (at_successor, at_other) {
        (Ok(accepted), Err(refused)) => (accepted, refused, successor),
        (Err(refused), Ok(accepted)) => (accepted, refused, other),
        both => panic!("one of them leads, not {both:?}"),
    };
    let (successor, message) = accepted;
    assert_ne!(successor, address(leads));
    assert!(matches!(message, FromMaster::Registered(_)), "{message:?}");
    let leader = refused.metadata().get("allot-leader").unwrap();
    assert_eq!(leader.to_str().unwrap(), leads.url());
}
