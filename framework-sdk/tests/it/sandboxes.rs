//! Sandboxes by agent, against the real master: agents move, disconnect and leave.

use crate::scripted::{ScriptedAgent, master};
use allotment_framework_sdk::sandbox::{Sandboxes, SandboxesError, Window};
use allotment_proto::allot;
use allotment_proto::allot::sandbox_server::{Sandbox, SandboxServer};
use allotment_types::{AgentId, FrameworkId, TaskId};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

/// The sandbox service of an agent that has one task, `t`, whose `stdout` is the agent's name.
struct FakeSandboxService(&'static str);

#[tonic::async_trait]
impl Sandbox for FakeSandboxService {
    type ReadStream =
        futures_util::stream::Iter<std::vec::IntoIter<Result<allot::SandboxChunk, Status>>>;

    async fn read(
        &self,
        request: Request<allot::SandboxReadRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let request = request.into_inner();
        if request.task_id != "t" {
            return Err(Status::not_found(format!("no task {}", request.task_id)));
        }
        let chunk = allot::SandboxChunk {
            data: self.0.into(),
            ..Default::default()
        };
        Ok(Response::new(futures_util::stream::iter(vec![Ok(chunk)])))
    }

    async fn list(
        &self,
        _: Request<allot::SandboxListRequest>,
    ) -> Result<Response<allot::SandboxListResponse>, Status> {
        Ok(Response::new(allot::SandboxListResponse::default()))
    }
}

/// A server that listens at an address until it is stopped.
struct FakeSandboxServer {
    url: String,
    stop: oneshot::Sender<()>,
    server: tokio::task::JoinHandle<()>,
}

impl FakeSandboxServer {
    async fn start(name: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (stop, stopped) = oneshot::channel::<()>();
        let server = tonic::transport::Server::builder()
            .add_service(SandboxServer::new(FakeSandboxService(name)))
            .serve_with_incoming_shutdown(TcpListenerStream::new(listener), async {
                let _ = stopped.await;
            });
        let server = tokio::spawn(async { server.await.unwrap() });
        Self { url, stop, server }
    }

    /// Returns once its connections are closed, too.
    async fn stop(self) {
        self.stop.send(()).unwrap();
        self.server.await.unwrap();
    }
}

struct SandboxTestReader {
    sandboxes: Sandboxes,
    agent: AgentId,
}

impl SandboxTestReader {
    async fn reads(&self, task: &str) -> Result<String, SandboxesError> {
        let framework: FrameworkId = "F1".parse().unwrap();
        let task: TaskId = task.parse().unwrap();
        let read = self
            .sandboxes
            .read_text(&self.agent, &framework, &task, "stdout", 100);
        read.await
    }
}

const AGENT_RESOURCES: &str = "cpus:1; mem:64";

#[tokio::test]
async fn an_agent_that_came_back_elsewhere_is_found_there() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let before = FakeSandboxServer::start("before").await;
    let agent = ScriptedAgent::register_at(&master, AGENT_RESOURCES, &before.url, None).await;
    let id = agent.id.clone();
    let reader = SandboxTestReader {
        sandboxes: Sandboxes::new(&[master.url().to_owned()]).unwrap(),
        agent: id.value.parse().unwrap(),
    };
    assert_eq!(reader.reads("t").await.unwrap(), "before");
    assert!(matches!(
        reader.reads("never-ran").await,
        Err(SandboxesError::NotFound(_))
    ));

    // While the agent is disconnected, every error is temporary.
    drop(agent);
    before.stop().await;
    let away = reader.reads("t").await.unwrap_err();
    assert!(away.is_temporary(), "{away}");

    let after = FakeSandboxServer::start("after").await;
    let agent = ScriptedAgent::register_at(&master, AGENT_RESOURCES, &after.url, Some(id)).await;
    assert_eq!(reader.reads("t").await.unwrap(), "after");

    agent.unregisters().await;
    after.stop().await;
    let gone = reader.reads("t").await;
    assert!(matches!(gone, Err(SandboxesError::Gone(_))), "{gone:?}");
    master.stop().await;
}

#[tokio::test]
async fn another_agent_at_the_old_address_is_not_trusted() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let other = FakeSandboxServer::start("another").await;
    let agent = ScriptedAgent::register_at(&master, AGENT_RESOURCES, &other.url, None).await;
    let reader = SandboxTestReader {
        sandboxes: Sandboxes::new(&[master.url().to_owned()]).unwrap(),
        agent: agent.id.value.parse().unwrap(),
    };
    drop(agent);
    // The master may notice a moment later. Until then, "not found" is attributed to the agent
    // itself.
    let error = loop {
        match reader.reads("of-the-agent-that-left").await.unwrap_err() {
            SandboxesError::NotFound(_) => tokio::task::yield_now().await,
            error => break error,
        }
    };
    assert!(error.is_temporary(), "{error}");
    master.stop().await;
}

#[tokio::test]
async fn without_a_master_the_agent_counts_as_away() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let nobody = listener.local_addr().unwrap().to_string();
    drop(listener);
    let sandboxes = Sandboxes::new(std::slice::from_ref(&nobody)).unwrap();
    let (agent, framework, task) = (
        "A1".parse().unwrap(),
        "F1".parse().unwrap(),
        "t".parse().unwrap(),
    );
    let read = sandboxes.read(&agent, &framework, &task, "stdout", Window::default());
    let Err(error) = read.await else {
        panic!("nobody is there");
    };
    assert!(error.is_temporary(), "{error}");
    assert!(error.to_string().contains(&nobody), "{error}");
}
