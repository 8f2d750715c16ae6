//! The real master, and a scripted agent: a gRPC client that registers and sends what the test
//! specifies.

use std::path::Path;

use allotment_framework_sdk::api::TaskState;
use allotment_proto::internal::allot::agent_client::AgentClient;
use allotment_proto::internal::allot::{self, agent_message, master_message};
use allotment_proto::{convert, mesos};
use allotment_types::FrameworkId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

pub(crate) async fn master(directory: &Path, port: u16) -> allotment_master::RunningMaster {
    let config = allotment_master::MasterConfig {
        listen: ([127, 0, 0, 1], port).into(),
        data_dir: directory.to_owned(),
        ..allotment_master::MasterConfig::default()
    };
    allotment_master::start(config).await.unwrap()
}

pub(crate) struct ScriptedAgent {
    sender: mpsc::Sender<allot::AgentMessage>,
    messages: Streaming<allot::MasterMessage>,
    pub(crate) id: mesos::AgentId,
}

impl ScriptedAgent {
    pub(crate) async fn register(
        master: &allotment_master::RunningMaster,
        resources: &str,
    ) -> Self {
        Self::register_at(master, resources, "http://127.0.0.1:5051", None).await
    }

    /// Registers as an agent that serves at `url`. With an id, it reregisters.
    pub(crate) async fn register_at(
        master: &allotment_master::RunningMaster,
        resources: &str,
        url: &str,
        id: Option<mesos::AgentId>,
    ) -> Self {
        let (sender, outgoing) = mpsc::channel(16);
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
        sender.send(allot::AgentMessage { message }).await.unwrap();
        let messages = client.connect(ReceiverStream::new(outgoing)).await.unwrap();
        let mut agent = Self {
            sender,
            messages: messages.into_inner(),
            id: mesos::AgentId::default(),
        };
        match agent.receive().await {
            master_message::Message::Registered(registered) => agent.id = registered.agent_id,
            other => panic!("not registered but {other:?}"),
        }
        agent
    }

    /// The next message other than a ping.
    pub(crate) async fn receive(&mut self) -> master_message::Message {
        loop {
            match self
                .messages
                .message()
                .await
                .unwrap()
                .unwrap()
                .message
                .unwrap()
            {
                master_message::Message::Ping(_) => {}
                message => return message,
            }
        }
    }

    pub(crate) async fn launched(&mut self) -> allot::Launch {
        match self.receive().await {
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
        self.sender
            .send(allot::AgentMessage { message })
            .await
            .unwrap();
    }

    /// Leaves the cluster permanently.
    pub(crate) async fn unregisters(self) {
        let message = Some(agent_message::Message::Unregister(allot::Unregister {}));
        self.sender
            .send(allot::AgentMessage { message })
            .await
            .unwrap();
        let mut hear = self.messages;
        while let Ok(Some(_)) = hear.message().await {}
    }
}
