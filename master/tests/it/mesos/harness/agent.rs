//! A scripted agent. It runs nothing, and only answers pings by itself.

use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};

use allotment_proto::internal::allot::{AgentMessage, MasterMessage};
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::JoinHandle;

use super::*;

/// The port in the agents' URLs. This process holds it, so it belongs to no other server.
pub(crate) fn agent_port() -> u16 {
    static LISTENER: LazyLock<TcpListener> =
        LazyLock::new(|| TcpListener::bind("127.0.0.1:0").unwrap());
    LISTENER.local_addr().unwrap().port()
}

/// The `Register` message of agent `node1`, with changes to its `AgentInfo`.
pub(crate) fn registration(patch: Value) -> Value {
    let port = agent_port();
    let info = json!({"hostname": "node1", "port": port, "resources": resources(ALL),
        "features": ["RESIZE_VOLUME"]});
    json!({"agent": patched(&info, patch), "url": format!("http://127.0.0.1:{port}"),
        "version": "0.1.0", "boot_id": "boot"})
}

pub(crate) struct MesosTestAgent {
    pub(crate) id: Value,
    via: TestTransport,
    sender: UnboundedSender<AgentMessage>,
    messages: Receiver<Value>,
    reader: JoinHandle<()>,
    inbox: InboxByKind,
    transcript: Transcript,
    n_updates: u8,
}

impl MesosTestCluster {
    pub(crate) fn agent(&self) -> MesosTestAgent {
        self.agent_with(json!({}))
    }

    pub(crate) fn agent_with(&self, patch: Value) -> MesosTestAgent {
        self.register(registration(patch))
    }

    /// The default agent registers again, with running tasks of a framework like [`info`].
    pub(crate) fn agent_returns(
        &self,
        agent_id: &Value,
        framework: &Value,
        tasks: &[&str],
    ) -> MesosTestAgent {
        let record = |name: &&str| {
            let mut task = task(name, agent_id);
            for resource in task["resources"].as_array_mut().unwrap() {
                resource["allocation_info"] = json!({"role": "web"});
            }
            json!({"framework_id": framework, "task": task, "state": "TASK_RUNNING"})
        };
        let mut register = registration(json!({"id": agent_id}));
        register["tasks"] = tasks.iter().map(record).collect();
        if !tasks.is_empty() {
            register["frameworks"] = json!([patched(&info(), json!({"id": framework}))]);
        }
        self.register(register)
    }

    pub(crate) fn register(&self, register: Value) -> MesosTestAgent {
        let mut agent = self.try_to_register(register);
        agent.id = agent.take("registered")["agent_id"].clone();
        agent
    }

    pub(crate) fn try_to_register(&self, register: Value) -> MesosTestAgent {
        let (sender, mut stream) = socket::duplex(&self.address, "/allot.v1.Agent/Connect");
        let (forward, messages) = channel();
        let pongs = sender.clone();
        let reader = RUNTIME.spawn(async move {
            while let Ok(Some(message)) = stream.message().await {
                let message = to_value::<MasterMessage>(&message);
                // A failure to send means that the test has dropped the agent.
                match message.get("ping") {
                    Some(ping) => drop(pongs.send(to_message(&json!({"pong": ping})))),
                    None => drop(forward.send(message)),
                }
            }
        });
        let agent = MesosTestAgent {
            id: NONE,
            via: self.via,
            sender,
            messages,
            reader,
            inbox: InboxByKind::default(),
            transcript: self.transcript.clone(),
            n_updates: 0,
        };
        agent.post("register", register);
        agent
    }
}

impl MesosTestAgent {
    /// Sends a message without waiting for the master.
    pub(crate) fn post(&self, kind: &str, body: Value) {
        self.sender.send(to_message(&json!({kind: body}))).unwrap();
    }

    /// Sends a message, and waits until the master has handled it.
    pub(crate) fn send(&mut self, kind: &str, body: Value) {
        self.post(kind, body);
        self.sync();
    }

    /// The master answers an update of an unknown framework, after all that it sent earlier.
    fn sync(&mut self) {
        let update = self.update(&id("barrier"), "barrier", "TASK_RUNNING");
        self.post("update", update);
        self.take("barrier");
    }

    /// A `StatusUpdate` with a new uuid.
    pub(crate) fn update(&mut self, framework: &Value, task: &str, state: &str) -> Value {
        self.n_updates += 1;
        json!({"framework_id": framework, "latest_state": state, "status": {
            "task_id": id(task), "agent_id": self.id, "state": state, "source": "SOURCE_EXECUTOR",
            "timestamp": 1000.0 + f64::from(self.n_updates), "uuid": base64(&[self.n_updates; 16])}})
    }

    pub(crate) fn report(&mut self, framework: &Value, task: &str, state: &str) {
        let update = self.update(framework, task, state);
        self.post("update", update);
    }

    /// The body of the next message of a kind, such as `launch`.
    #[track_caller]
    pub(crate) fn next(&mut self, kind: &str) -> Value {
        let body = self.take(kind);
        self.transcript.record(self.via, kind, &body);
        body
    }

    #[track_caller]
    pub(crate) fn assert_no(&mut self, kind: &str) {
        self.sync();
        assert_eq!(self.inbox.take(kind), None, "the agent received {kind}");
    }

    #[track_caller]
    fn take(&mut self, kind: &str) -> Value {
        loop {
            if let Some(body) = self.inbox.take(kind) {
                return body;
            }
            let Ok(Value::Object(message)) = self.messages.recv_timeout(TEST_TIMEOUT) else {
                panic!("the agent received no {kind}, only {:?}", self.inbox.0);
            };
            let (kind, body) = message.into_iter().find(|(key, _)| key != "term").unwrap();
            let is_barrier = body["framework_id"]["value"] == "barrier";
            let kind = if is_barrier { "barrier".into() } else { kind };
            self.inbox.0.push_back((kind, body));
        }
    }

    /// Closes the connection, and returns the agent's id.
    pub(crate) fn disconnect(self) -> Value {
        self.id.clone()
    }
}

impl Drop for MesosTestAgent {
    fn drop(&mut self) {
        self.reader.abort();
    }
}
