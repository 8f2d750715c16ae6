//! A test-controlled master that uses the real wire protocol, and an agent registered with it.
//!
//! It replaces the real master so that a test can launch one task and see every update, without
//! offers and frameworks in between. The tests of `cli` run this agent against the real master.

#![allow(
    clippy::unwrap_used,
    dead_code,
    unreachable_pub,
    reason = "tests and benchmarks each use a part of it"
)]

pub mod agent_api;
pub mod executor;
pub mod story;
pub mod subprocess;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use allotment_agent::{AgentConfig, Isolation, LauncherCommand, RunningAgent};
use allotment_proto::convert::{is_terminal, resources_to_wire};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::agent_server::{Agent, AgentServer};
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::internal::allot::sandbox_client::SandboxClient;
use allotment_proto::mesos;
use allotment_proto::mesos::{TaskInfo, TaskState, TaskStatus};
use allotment_proto::session::{HEIR, LEADER, SPREAD};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

pub const FRAMEWORK: &str = "fw-0001";
pub const AGENT: &str = "test-S0";
/// Far longer than any operation takes. Only a failing test reaches it.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

type MasterMessageSender = mpsc::Sender<Result<allot::MasterMessage, Status>>;

#[derive(Clone)]
struct AgentService {
    received: mpsc::UnboundedSender<AgentMessageKind>,
    session: Arc<Mutex<Option<MasterMessageSender>>>,
    successor: Arc<Mutex<Option<String>>>,
    leader: Arc<Mutex<Option<String>>>,
}

#[tonic::async_trait]
impl Agent for AgentService {
    type ConnectStream = ReceiverStream<Result<allot::MasterMessage, Status>>;

    async fn connect(
        &self,
        request: Request<Streaming<allot::AgentMessage>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        if let Some(leader) = &*self.leader.lock().unwrap() {
            let mut status = Status::failed_precondition("this master does not lead");
            let leader = leader.parse().unwrap();
            status.metadata_mut().insert(LEADER, leader);
            return Err(status);
        }
        let mut messages = request.into_inner();
        let (outgoing, stream) = mpsc::channel(1024);
        let this = outgoing.downgrade();
        *self.session.lock().unwrap() = Some(outgoing);
        let (said, session) = (self.received.clone(), Arc::clone(&self.session));
        tokio::spawn(async move {
            while let Ok(Some(message)) = messages.message().await {
                // This master has no endpoint table, so it ignores which part the agent wants.
                if let Some(message) = message.message
                    && !matches!(message, AgentMessageKind::NetworkInterest(_))
                {
                    let _ = said.send(message);
                }
            }
            let mut session = session.lock().expect("no test panicked");
            let this = this.upgrade();
            session.take_if(|current| this.is_some_and(|this| current.same_channel(&this)));
        });
        let mut response = Response::new(ReceiverStream::new(stream));
        if let Some(successor) = &*self.successor.lock().unwrap() {
            let metadata = response.metadata_mut();
            metadata.insert(HEIR, successor.parse().unwrap());
            metadata.insert(SPREAD, "0".parse().unwrap());
        }
        Ok(response)
    }
}

/// The fake master, with the messages that it has received.
pub struct AgentTestMaster {
    received: mpsc::UnboundedReceiver<AgentMessageKind>,
    session: Arc<Mutex<Option<MasterMessageSender>>>,
    updates: BTreeMap<String, VecDeque<TaskStatus>>,
    /// The received messages about executors.
    of_executors: VecDeque<AgentMessageKind>,
    pub url: String,
    successor: Arc<Mutex<Option<String>>>,
    leader: Arc<Mutex<Option<String>>>,
    /// Acknowledge every update at once.
    pub acknowledges: bool,
}

impl AgentTestMaster {
    pub async fn start() -> Self {
        Self::start_with(Routes::default()).await
    }

    /// Starts a master that also serves these additional routes.
    pub async fn start_with(routes: Routes) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (said_in, received) = mpsc::unbounded_channel();
        let (session, successor, leader) = (Arc::default(), Arc::default(), Arc::default());
        let service = AgentService {
            received: said_in,
            session: Arc::clone(&session),
            successor: Arc::clone(&successor),
            leader: Arc::clone(&leader),
        };
        let routes = routes.add_service(AgentServer::new(service));
        let server = tonic::transport::Server::builder().add_routes(routes);
        // As in the real master, Nagle's algorithm is off.
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        tokio::spawn(server.serve_with_incoming(incoming));
        Self {
            received,
            session,
            updates: BTreeMap::new(),
            of_executors: VecDeque::new(),
            url,
            successor,
            leader,
            acknowledges: true,
        }
    }

    /// Tells agents from now on which master is the successor if this one is lost.
    pub fn name_successor(&self, url: &str) {
        let address = url.trim_start_matches("http://");
        *self.successor.lock().unwrap() = Some(address.to_owned());
    }

    /// Rejects agents from now on, naming that other master as the leader.
    pub fn name_leader(&self, url: &str) {
        *self.leader.lock().unwrap() = Some(url.to_owned());
    }

    async fn receive(&mut self) -> AgentMessageKind {
        let said = tokio::time::timeout(TEST_TIMEOUT, self.received.recv())
            .await
            .expect("the agent says something")
            .expect("the master serves");
        if matches!(
            said,
            AgentMessageKind::ExecutorEnded(_) | AgentMessageKind::ExecutorMessage(_)
        ) {
            self.of_executors.push_back(said.clone());
        }
        said
    }

    /// The next message about executors. Status updates are queued for later.
    pub async fn of_executors(&mut self) -> AgentMessageKind {
        loop {
            if let Some(said) = self.of_executors.pop_front() {
                return said;
            }
            if let AgentMessageKind::Update(update) = self.receive().await {
                self.keep(update.status).await;
            }
        }
    }

    async fn keep(&mut self, status: TaskStatus) {
        let connected = self.session.lock().unwrap().is_some();
        if self.acknowledges && connected {
            self.acknowledge(&status).await;
        }
        let queue = self
            .updates
            .entry(status.task_id.value.clone())
            .or_default();
        queue.push_back(status);
    }

    pub async fn send(&self, message: MasterMessageKind) {
        let session = self.session.lock().unwrap().clone().expect("a session");
        let message = Some(message);
        session
            .send(Ok(allot::MasterMessage {
                message,
                ..Default::default()
            }))
            .await
            .unwrap();
    }

    /// Waits for a registration and accepts it.
    pub async fn registration(&mut self) -> allot::Register {
        loop {
            if let AgentMessageKind::Register(register) = self.receive().await {
                self.send(MasterMessageKind::Registered(allot::Registered {
                    agent_id: mesos::AgentId {
                        value: AGENT.to_owned(),
                    },
                    master_id: "test".to_owned(),
                    ping_timeout_seconds: 600.0,
                }))
                .await;
                return register;
            }
        }
    }

    /// Waits for the agent to unregister.
    pub async fn unregistration(&mut self) {
        while !matches!(self.receive().await, AgentMessageKind::Unregister(_)) {}
    }

    /// Breaks the connection.
    pub fn cut(&self) {
        self.session.lock().unwrap().take();
    }

    pub async fn launch(&self, tasks: Vec<TaskInfo>) {
        self.launch_as("root", tasks).await;
    }

    pub async fn launch_as(&self, user: &str, tasks: Vec<TaskInfo>) {
        let framework = mesos::FrameworkInfo {
            user: user.to_owned(),
            name: "test".to_owned(),
            id: Some(framework_id()),
            ..Default::default()
        };
        self.send(MasterMessageKind::Launch(allot::Launch {
            framework,
            tasks,
            ..Default::default()
        }))
        .await;
    }

    pub async fn kill(&self, task: &str, grace: Option<Duration>) {
        let kill_policy = grace.map(|grace| mesos::KillPolicy {
            grace_period: Some(mesos::DurationInfo {
                nanoseconds: i64::try_from(grace.as_nanos()).unwrap(),
            }),
        });
        self.send(MasterMessageKind::Kill(allot::Kill {
            framework_id: framework_id(),
            task_id: task_id(task),
            kill_policy,
        }))
        .await;
    }

    pub async fn acknowledge(&self, status: &TaskStatus) {
        self.send(MasterMessageKind::Acknowledge(allot::Acknowledge {
            framework_id: framework_id(),
            task_id: status.task_id.clone(),
            uuid: status.uuid.clone().unwrap(),
        }))
        .await;
    }

    /// Returns and acknowledges all received updates, waiting for at least one.
    pub async fn updates(&mut self) -> Vec<TaskStatus> {
        let mut statuses = Vec::new();
        let mut said = Some(self.receive().await);
        while let Some(message) = said {
            if let AgentMessageKind::Update(update) = message {
                self.acknowledge(&update.status).await;
                statuses.push(update.status);
            }
            said = self.received.try_recv().ok();
        }
        statuses
    }

    /// The next update of a task; others are kept for later.
    pub async fn update(&mut self, task: &str) -> TaskStatus {
        loop {
            if let Some(status) = self.updates.get_mut(task).and_then(VecDeque::pop_front) {
                return status;
            }
            if let AgentMessageKind::Update(update) = self.receive().await {
                self.keep(update.status).await;
            }
        }
    }

    /// The next update, which must be TASK_RUNNING.
    pub async fn running(&mut self, task: &str) -> TaskStatus {
        // A task with an image first reports what it is waiting for.
        let mut status = self.update(task).await;
        while status.state() == TaskState::TaskStarting {
            status = self.update(task).await;
        }
        assert_eq!(status.state(), TaskState::TaskRunning, "{status:?}");
        status
    }

    /// Whether a task has updates that the test has not consumed.
    pub fn has_more(&self, task: &str) -> bool {
        self.updates
            .get(task)
            .is_some_and(|queue| !queue.is_empty())
    }

    /// The terminal update, skipping TASK_RUNNING.
    pub async fn end(&mut self, task: &str) -> TaskStatus {
        loop {
            let status = self.update(task).await;
            if is_terminal(status.state()) {
                return status;
            }
        }
    }
}

/// A master and an agent that is registered with it.
pub struct AgentTestCluster {
    pub master: AgentTestMaster,
    pub agent: RunningAgent,
    pub directory: tempfile::TempDir,
    work_dir: PathBuf,
    pub registered: allot::Register,
}

/// How a test isolates its tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TestIsolation {
    Plain,
    Isolated,
}

/// Both modes as root, else plain processes only.
pub fn modes() -> Vec<TestIsolation> {
    if nix::unistd::geteuid().is_root() {
        vec![TestIsolation::Plain, TestIsolation::Isolated]
    } else {
        vec![TestIsolation::Plain]
    }
}

pub fn launcher() -> LauncherCommand {
    let built = env!("CARGO_BIN_EXE_allotment-launcher");
    LauncherCommand {
        // A copy, if another user must be able to run it.
        program: std::env::var_os("ALLOT_TEST_LAUNCHER")
            .map_or_else(|| built.into(), PathBuf::from),
        args: vec!["launcher".to_owned()],
    }
}

pub fn config(mode: TestIsolation, master: &str, work_dir: PathBuf) -> AgentConfig {
    AgentConfig {
        listen: "127.0.0.1:0".parse().unwrap(),
        masters: vec![master.to_owned()],
        work_dir,
        resources: allotment_agent::DeclaredResources::exactly(
            "cpus:64; mem:16384; disk:1024; ports:[31000-31999]"
                .parse()
                .unwrap(),
        ),
        isolation: match mode {
            TestIsolation::Plain => Isolation::None,
            TestIsolation::Isolated => "cgroups,namespaces,linux,volume,posix/rlimits,disk/du"
                .parse::<Isolation>()
                .unwrap(),
        },
        launcher: launcher(),
        // A failing test must not leave processes behind. Tests of tasks that outlive their agent
        // override this.
        tasks_outlive_agent: false,
        ..AgentConfig::default()
    }
}

impl AgentTestCluster {
    pub async fn start(mode: TestIsolation) -> Self {
        Self::with(mode, |_| {}).await
    }

    pub async fn with(mode: TestIsolation, change: impl FnOnce(&mut AgentConfig)) -> Self {
        let mut master = AgentTestMaster::start().await;
        let directory = tempfile::tempdir().unwrap();
        let mut config = config(mode, &master.url, directory.path().join("agent"));
        change(&mut config);
        let work_dir = config.work_dir.clone();
        let agent = allotment_agent::start(config).await.unwrap();
        let registered = master.registration().await;
        Self {
            master,
            agent,
            directory,
            work_dir,
            registered,
        }
    }

    pub fn work_dir(&self) -> PathBuf {
        self.work_dir.clone()
    }

    pub fn sandbox(&self, task: &str) -> PathBuf {
        self.work_dir().join(format!(
            "slaves/{AGENT}/frameworks/{FRAMEWORK}/executors/{task}/runs/latest"
        ))
    }

    pub fn stdout(&self, task: &str) -> String {
        std::fs::read_to_string(self.sandbox(task).join("stdout")).unwrap()
    }

    pub async fn files(&self) -> SandboxClient<tonic::transport::Channel> {
        let endpoint = tonic::transport::Endpoint::from_shared(self.agent.url().to_owned());
        SandboxClient::new(endpoint.unwrap().connect().await.unwrap())
    }
}

pub fn framework_id() -> mesos::FrameworkId {
    mesos::FrameworkId {
        value: FRAMEWORK.to_owned(),
    }
}

pub fn task_id(id: &str) -> mesos::TaskId {
    mesos::TaskId {
        value: id.to_owned(),
    }
}

/// A task that requests a small part of the machine.
pub fn task(id: &str, command: mesos::CommandInfo) -> TaskInfo {
    TaskInfo {
        name: id.to_owned(),
        task_id: task_id(id),
        agent_id: mesos::AgentId {
            value: AGENT.to_owned(),
        },
        resources: resources_to_wire(&"cpus:0.1; mem:64".parse().unwrap(), Some("web")),
        command: Some(command),
        ..Default::default()
    }
}

/// A task that runs a line of shell.
pub fn shell(id: &str, line: &str) -> TaskInfo {
    let command = mesos::CommandInfo {
        value: Some(line.to_owned()),
        ..Default::default()
    };
    task(id, command)
}

/// A task that runs a program without a shell.
pub fn program(id: &str, argv: &[&str]) -> TaskInfo {
    let command = mesos::CommandInfo {
        shell: Some(false),
        value: Some(argv[0].to_owned()),
        arguments: argv.iter().map(|arg| (*arg).to_owned()).collect(),
        ..Default::default()
    };
    task(id, command)
}

/// Sets the task's container options.
pub fn contained(mut info: TaskInfo, container: mesos::ContainerInfo) -> TaskInfo {
    info.container = Some(Box::new(mesos::ContainerInfo {
        r#type: i32::from(mesos::container_info::Type::Mesos),
        ..container
    }));
    info
}

/// Whether this process is root, which most isolators require.
pub fn root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// Fails the test unless it runs as root.
pub fn needs_root() {
    assert!(root(), "this test needs root");
}

/// Fails the test unless these programs are installed.
pub fn needs_programs(programs: &[&str]) {
    let path = std::env::var_os("PATH").unwrap_or_default();
    for program in programs {
        let mut directories = std::env::split_paths(&path);
        let is_there = directories.any(|directory| directory.join(program).exists());
        assert!(is_there, "this test needs {program} on the PATH");
    }
}

/// Copies a program in another process. A child of another test's thread could inherit a descriptor
/// of this one that is open for writing, and the copy could not be executed meanwhile.
pub fn copy_program(from: &std::path::Path, to: &std::path::Path) {
    let copied = std::process::Command::new("cp").args([from, to]).status();
    assert!(copied.unwrap().success(), "cannot copy {}", from.display());
}

/// The container cgroups below this agent's own cgroups, in any hierarchy.
pub fn cgroups_of(work_dir: &std::path::Path) -> Vec<PathBuf> {
    let short = allotment_agent::cgroup_name(work_dir);
    let hierarchies = std::fs::read_dir("/sys/fs/cgroup").unwrap().flatten();
    hierarchies
        .map(|hierarchy| hierarchy.path())
        .flat_map(|top| [top.join("allot-tasks.service"), top])
        .chain([PathBuf::from("/sys/fs/cgroup")])
        .map(|top| top.join("allotment").join(&short))
        .filter(|path| path.exists())
        .collect()
}

/// Waits until a condition holds.
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting)
        .await
        .unwrap_or_else(|_| panic!("never: {what}"));
}

/// Processes of this machine whose environment holds `mark`.
pub fn marked_processes(mark: &str) -> Vec<i32> {
    let Ok(processes) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    processes
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid| {
            std::fs::read(format!("/proc/{pid}/environ"))
                .is_ok_and(|env| env.windows(mark.len()).any(|part| part == mark.as_bytes()))
        })
        .collect()
}
