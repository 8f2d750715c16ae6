//! The real master, and a scripted agent: a gRPC client that registers and sends what the test
//! specifies.

use std::path::Path;

use allotment_framework_sdk::api::TaskState;
use allotment_proto::allot::agent_client::AgentClient;
use allotment_proto::allot::{self, agent_message, master_message};
use allotment_proto::{convert, mesos};
use allotment_types::FrameworkId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

pub(crate) async fn master(folder: &Path, port: u16) -> allotment_master::Running {
    let config = allotment_master::Config {
        listen: ([127, 0, 0, 1], port).into(),
        data_dir: folder.to_owned(),
        ..allotment_master::Config::default()
    };
    allotment_master::start(config).await.unwrap()
}

pub(crate) struct ScriptedAgent {
    say: mpsc::Sender<allot::AgentMessage>,
    hear: Streaming<allot::MasterMessage>,
    pub(crate) id: mesos::AgentId,
}

impl ScriptedAgent {
    pub(crate) async fn register(master: &allotment_master::Running, resources: &str) -> Self {
        Self::register_at(master, resources, "http://127.0.0.1:5051", None).await
    }

    /// Registers as an agent that serves at `url`. With an id, it reregisters.
    pub(crate) async fn register_at(
        master: &allotment_master::Running,
        resources: &str,
        url: &str,
        id: Option<mesos::AgentId>,
    ) -> Self {
        let (say, said) = mpsc::channel(16);
        let mut client = AgentClient::new(
            tonic::transport::Endpoint::from_shared(master.url().to_owned())
                .unwrap()
                .connect()
                .await
                .unwrap(),
        );
        let register = allot::Register {
            agent: mesos::AgentInfo {
                id,
                hostname: "scripted".to_owned(),
                resources: convert::resources_to_wire(&resources.parse().unwrap(), None),
                ..Default::default()
            },
            url: url.to_owned(),
            version: allotment_proto::VERSION.to_owned(),
            boot_id: "boot".to_owned(),
            ..Default::default()
        };
        let message = Some(agent_message::Message::Register(register));
        say.send(allot::AgentMessage { message }).await.unwrap();
        let hear = client.connect(ReceiverStream::new(said)).await.unwrap();
        let mut agent = Self {
            say,
            hear: hear.into_inner(),
            id: mesos::AgentId::default(),
        };
        match agent.hears().await {
            master_message::Message::Registered(registered) => agent.id = registered.agent_id,
            other => panic!("not registered but {other:?}"),
        }
        agent
    }

    /// The next message other than a ping.
    pub(crate) async fn hears(&mut self) -> master_message::Message {
        loop {
            match self.hear.message().await.unwrap().unwrap().message.unwrap() {
                master_message::Message::Ping(_) => {}
                message => return message,
            }
        }
    }

    pub(crate) async fn launched(&mut self) -> allot::Launch {
        match self.hears().await {
            master_message::Message::Launch(launch) => launch,
            other => panic!("not launched but {other:?}"),
        }
    }

    pub(crate) async fn updates(
        &self,
        framework: &FrameworkId,
        task: &str,
        state: TaskState,
        uuid: u8,
    ) {
        let update = allot::StatusUpdate {
            framework_id: framework.into(),
            status: mesos::TaskStatus {
                task_id: mesos::TaskId {
                    value: task.to_owned(),
                },
                state: state.into(),
                agent_id: Some(self.id.clone()),
                source: Some(mesos::task_status::Source::Agent.into()),
                uuid: Some(vec![uuid; 16].into()),
                ..Default::default()
            },
            latest_state: state.into(),
        };
        let message = Some(agent_message::Message::Update(update));
        self.say
            .send(allot::AgentMessage { message })
            .await
            .unwrap();
    }

    /// Leaves the cluster permanently.
    pub(crate) async fn unregisters(self) {
        let message = Some(agent_message::Message::Unregister(allot::Unregister {}));
        self.say
            .send(allot::AgentMessage { message })
            .await
            .unwrap();
        let mut hear = self.hear;
        while let Ok(Some(_)) = hear.message().await {}
    }
}
