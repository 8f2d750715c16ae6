//! Leader discovery: an agent finds the leading master at any position in its list, whatever the
//! state of the masters before it.

use std::time::Duration;

use allotment_proto::allot;
use allotment_proto::allot::masters_server::{Masters, MastersServer};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio_stream::Empty;
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use crate::support::{AgentTestMaster, TestIsolation, config};

/// A master's response to the question of who leads.
#[derive(Debug, Clone, Default, PartialEq)]
struct FakeLeaderResponse {
    here: bool,
    leader: Option<String>,
    /// The leader that it names after the agent reports the first one as unreachable.
    next: Option<String>,
    term: u64,
    /// The cluster id. Defaults to the test's own.
    cluster: Option<&'static str>,
}

impl FakeLeaderResponse {
    fn leads(term: u64) -> Self {
        Self {
            here: true,
            term,
            ..Self::default()
        }
    }

    fn follows(leader: &str, term: u64) -> Self {
        Self {
            leader: Some(leader.to_owned()),
            term,
            ..Self::default()
        }
    }
}

struct FakeMastersService(watch::Receiver<FakeLeaderResponse>);

impl FakeMastersService {
    fn routes(view: watch::Receiver<FakeLeaderResponse>) -> Routes {
        Routes::new(MastersServer::new(Self(view)))
    }
}

fn unexpected_call<T>() -> Result<T, Status> {
    Err(Status::internal("agents do not ask this"))
}

#[tonic::async_trait]
impl Masters for FakeMastersService {
    type BackupStream = Empty<Result<allot::BackupChunk, Status>>;

    async fn get_leader(
        &self,
        request: Request<allot::GetLeaderRequest>,
    ) -> Result<Response<allot::GetLeaderResponse>, Status> {
        let view = self.0.borrow().clone();
        let in_vain = request.into_inner().unlike;
        let leader = if in_vain.is_some() && in_vain == view.leader {
            view.next
        } else {
            view.leader
        };
        Ok(Response::new(allot::GetLeaderResponse {
            leader,
            here: view.here,
            cluster_id: view.cluster.unwrap_or("test").to_owned(),
            term: view.term,
            spread_seconds: 0.0,
            ..Default::default()
        }))
    }

    async fn get_status(
        &self,
        _: Request<allot::GetMasterStatusRequest>,
    ) -> Result<Response<allot::MasterStatus>, Status> {
        unexpected_call()
    }

    async fn join(
        &self,
        _: Request<allot::JoinRequest>,
    ) -> Result<Response<allot::JoinResponse>, Status> {
        unexpected_call()
    }

    async fn change(
        &self,
        _: Request<allot::ChangeMastersRequest>,
    ) -> Result<Response<allot::ChangeMastersResponse>, Status> {
        unexpected_call()
    }

    type DeliverStream = tokio_stream::Empty<Result<allot::RaftFrame, Status>>;

    async fn deliver(
        &self,
        _: Request<Streaming<allot::RaftFrame>>,
    ) -> Result<Response<Self::DeliverStream>, Status> {
        unexpected_call()
    }

    async fn backup(
        &self,
        _: Request<allot::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        unexpected_call()
    }
}

async fn leader() -> (AgentTestMaster, watch::Sender<FakeLeaderResponse>) {
    let (view, sees) = watch::channel(FakeLeaderResponse::leads(1));
    (
        AgentTestMaster::start_with(FakeMastersService::routes(sees)).await,
        view,
    )
}

/// A master that follows the leader that `view` names.
async fn follower(view: watch::Receiver<FakeLeaderResponse>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server = tonic::transport::Server::builder().add_routes(FakeMastersService::routes(view));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    url
}

/// An address where nothing listens.
async fn dead() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    format!("http://{}", listener.local_addr().unwrap())
}

/// An address that answers no SYN, like a powered-off machine. The kernel drops connections because
/// the accept queue is full.
struct BlackHole {
    url: String,
    _listener: TcpListener,
    _waiting: Vec<TcpStream>,
}

impl BlackHole {
    async fn open() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(0).unwrap();
        let at = listener.local_addr().unwrap();
        let mut waiting = Vec::new();
        // Once one connection times out, the queue is full.
        let span = Duration::from_millis(300);
        while let Ok(connected) = tokio::time::timeout(span, TcpStream::connect(at)).await {
            waiting.push(connected.unwrap());
        }
        Self {
            url: format!("http://{at}"),
            _listener: listener,
            _waiting: waiting,
        }
    }
}

/// Checks that an agent with these masters registers with `leader`.
async fn registers(mut leader: AgentTestMaster, masters: Vec<String>) {
    let directory = tempfile::tempdir().unwrap();
    let mut config = config(TestIsolation::Plain, "", directory.path().join("agent"));
    config.masters = masters;
    config.reconnect_min = Duration::from_millis(1);
    let agent = allotment_agent::start(config).await.unwrap();
    leader.registration().await;
    agent.stop().await;
}

/// Puts the leader at each position of a list of three, with the other two given by `others`.
async fn at_every_position<F>(others: impl AsyncFn(&str) -> F, urls: impl Fn(&F) -> [String; 2]) {
    let mut agents = tokio::task::JoinSet::new();
    let mut kept = Vec::new();
    for place in 0..3 {
        let (leader, view) = leader().await;
        let two = others(&leader.url).await;
        let mut masters = urls(&two).to_vec();
        masters.insert(place, leader.url.clone());
        kept.push((two, view));
        agents.spawn(registers(leader, masters));
    }
    while let Some(agent) = agents.join_next().await {
        agent.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_masters_are_skipped() {
    at_every_position(async |_| [dead().await, dead().await], Clone::clone).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn masters_on_unreachable_hosts_are_skipped() {
    let gone = async |_: &str| [BlackHole::open().await, BlackHole::open().await];
    at_every_position(gone, |two| two.each_ref().map(|hole| hole.url.clone())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_name_the_leader() {
    let followers = async |leader: &str| {
        let (view, sees) = watch::channel(FakeLeaderResponse::follows(leader, 1));
        (view, [follower(sees.clone()).await, follower(sees).await])
    };
    at_every_position(followers, |(_, urls)| urls.clone()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_names_a_leader_who_is_gone_is_asked_for_the_next_one() {
    let gone = BlackHole::open().await;
    let (next, _next_view) = leader().await;
    let (_view, sees) = watch::channel(FakeLeaderResponse {
        next: Some(next.url.clone()),
        ..FakeLeaderResponse::follows(&gone.url, 1)
    });
    let masters = vec![follower(sees).await, gone.url.clone()];
    registers(next, masters).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_whose_leader_is_gone_finds_the_next_one_past_a_machine_without_power() {
    for place in 0..3 {
        let directory = tempfile::tempdir().unwrap();
        let (mut old, old_view) = leader().await;
        let (mut next, next_view) = leader().await;
        next_view.send_replace(FakeLeaderResponse::default());
        let gone = BlackHole::open().await;
        let mut masters = vec![old.url.clone(), next.url.clone()];
        masters.insert(place, gone.url.clone());
        let mut config = config(TestIsolation::Plain, "", directory.path().join("agent"));
        config.masters = masters;
        config.reconnect_min = Duration::from_millis(1);
        let agent = allotment_agent::start(config).await.unwrap();
        old.registration().await;
        // The old leader now follows the new one.
        old_view.send_replace(FakeLeaderResponse::follows(&next.url, 2));
        next_view.send_replace(FakeLeaderResponse::leads(2));
        old.cut();
        next.registration().await;
        agent.stop().await;
    }
}

/// An agent loses its stream to a leader that named `successor`, and that leader then reports
/// `then`. The agent registers with `with`, or else with its old leader.
async fn loses_leader(
    successor: &str,
    others: &[&str],
    then: FakeLeaderResponse,
    with: Option<AgentTestMaster>,
) {
    let directory = tempfile::tempdir().unwrap();
    let (mut old, view) = leader().await;
    old.name_successor(successor);
    let mut config = config(TestIsolation::Plain, "", directory.path().join("agent"));
    config.masters = vec![old.url.clone()];
    config
        .masters
        .extend(others.iter().map(ToString::to_string));
    config.reconnect_min = Duration::from_millis(1);
    let agent = allotment_agent::start(config).await.unwrap();
    old.registration().await;
    view.send_replace(then);
    old.cut();
    with.unwrap_or(old).registration().await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_successor_of_a_lost_leader_is_asked_though_no_list_names_it() {
    let (successor, _view) = leader().await;
    let url = successor.url.clone();
    loses_leader(&url, &[], FakeLeaderResponse::default(), Some(successor)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_continuing_leader_is_found_although_its_successor_is_silent() {
    let hole = BlackHole::open().await;
    loses_leader(&hole.url, &[], FakeLeaderResponse::leads(1), None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_that_is_gone_too_leaves_the_list() {
    let (hole, gone) = (BlackHole::open().await, dead().await);
    for successor in [&hole.url, &gone] {
        let (next, view) = leader().await;
        view.send_replace(FakeLeaderResponse::leads(2));
        let url = next.url.clone();
        loses_leader(
            successor,
            &[&url],
            FakeLeaderResponse::default(),
            Some(next),
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_that_was_not_elected_sends_agents_to_the_master_that_was() {
    let (successor, _successor_view) = leader().await;
    let (elected, view) = leader().await;
    view.send_replace(FakeLeaderResponse::leads(2));
    successor.name_leader(&elected.url);
    loses_leader(
        &successor.url,
        &[],
        FakeLeaderResponse::default(),
        Some(elected),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_that_names_a_master_who_is_gone_too_leaves_the_list() {
    let (successor, _successor_view) = leader().await;
    successor.name_leader(&dead().await);
    let (next, view) = leader().await;
    view.send_replace(FakeLeaderResponse::leads(2));
    let url = next.url.clone();
    loses_leader(
        &successor.url,
        &[&url],
        FakeLeaderResponse::default(),
        Some(next),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_of_another_cluster_is_skipped_after_a_restart_too() {
    let directory = tempfile::tempdir().unwrap();
    let (mut own, _view) = leader().await;
    let (mut stranger, view) = leader().await;
    view.send_replace(FakeLeaderResponse {
        cluster: Some("other"),
        ..FakeLeaderResponse::leads(9)
    });
    let mut config = config(TestIsolation::Plain, "", directory.path().join("agent"));
    config.masters = vec![own.url.clone()];
    config.reconnect_min = Duration::from_millis(1);
    let agent = allotment_agent::start(config.clone()).await.unwrap();
    own.registration().await;
    let known = directory.path().join("agent/meta/cluster");
    while !known.exists() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    agent.leave().await;
    config.masters = vec![stranger.url.clone(), own.url.clone()];
    let agent = allotment_agent::start(config).await.unwrap();
    own.registration().await;
    let came = tokio::time::timeout(Duration::from_millis(100), stranger.registration()).await;
    assert!(came.is_err(), "it registered with the other cluster");
    agent.stop().await;
}
