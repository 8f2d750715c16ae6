//! A scripted framework, with the same methods for gRPC, JSON and protobuf.

use allotment_proto::scheduler::{Call, Event};
use tokio::sync::mpsc::UnboundedSender;
use tonic::Streaming;

use super::*;

pub(crate) struct ScriptedFramework {
    pub(crate) id: Value,
    /// Empty with gRPC.
    pub(crate) stream_id: String,
    via: TestTransport,
    address: String,
    link: ScriptedConnection,
    inbox: InboxByKind,
    transcript: Transcript,
}

enum ScriptedConnection {
    Grpc(UnboundedSender<Call>, Box<Streaming<Event>>),
    Http(PendingHttpResponse),
}

impl MesosTestCluster {
    #[track_caller]
    pub(crate) fn framework(&self, info: Value) -> ScriptedFramework {
        self.subscribed(json!({"framework_info": info}))
    }

    /// A framework like [`info`] subscribes with an id.
    #[track_caller]
    pub(crate) fn framework_returns(&self, id: &Value) -> ScriptedFramework {
        self.framework(patched(&info(), json!({"id": id})))
    }

    #[track_caller]
    pub(crate) fn subscribed(&self, subscribe: Value) -> ScriptedFramework {
        let mut framework = self.subscribe(subscribe);
        framework.id = framework.next("SUBSCRIBED")["framework_id"].clone();
        framework
    }

    /// The message of the ERROR that answers a SUBSCRIBE and ends its stream.
    #[track_caller]
    pub(crate) fn subscription_error(&self, subscribe: Value) -> String {
        let mut framework = self.subscribe(subscribe);
        let error = framework.error();
        assert_eq!(framework.inbox.take("SUBSCRIBED"), None);
        error
    }

    #[track_caller]
    pub(crate) fn subscribe(&self, subscribe: Value) -> ScriptedFramework {
        let id = subscribe["framework_info"]["id"].clone();
        let mut call = patched(&typed("SUBSCRIBE", subscribe), json!({"framework_id": id}));
        let mut stream_id = String::new();
        let link = if self.via == TestTransport::Grpc {
            let (sender, events) = socket::duplex(&self.address, "/allot.v1.Scheduler/Connect");
            call["mesos_semantics"] = true.into();
            sender.send(to_message(&call)).unwrap();
            ScriptedConnection::Grpc(sender, Box::new(events))
        } else {
            let response = post(&self.address, self.via, None, &call);
            if response.status != 200 {
                panic!("{}", response.reply().text());
            }
            assert_eq!(response.header("content-type"), Some(self.via.media_type()));
            stream_id += response.header("mesos-stream-id").unwrap();
            ScriptedConnection::Http(response)
        };
        ScriptedFramework {
            id,
            stream_id,
            via: self.via,
            address: self.address.clone(),
            link,
            inbox: InboxByKind::default(),
            transcript: self.transcript.clone(),
        }
    }

    /// Posts a call to the scheduler API.
    pub(crate) fn post(&self, stream_id: Option<&str>, call: &Value) -> PendingHttpResponse {
        post(&self.address, self.via, stream_id, call)
    }
}

fn post(
    address: &str,
    via: TestTransport,
    stream_id: Option<&str>,
    call: &Value,
) -> PendingHttpResponse {
    let mut headers = vec![
        ("Content-Type", via.media_type()),
        ("Accept", via.media_type()),
    ];
    headers.extend(stream_id.map(|id| ("Mesos-Stream-Id", id)));
    let body = via.encode::<Call>(call);
    request(address, "POST /api/v1/scheduler", &headers, &body)
}

/// Calls.
impl ScriptedFramework {
    /// A call with this framework's id.
    pub(crate) fn message(&self, kind: &str, body: Value) -> Value {
        patched(&typed(kind, body), json!({"framework_id": self.id}))
    }

    /// Sends a call. Over HTTP it asserts the status code, and returns the response's text.
    #[track_caller]
    pub(crate) fn post(&self, status: u16, kind: &str, body: Value) -> String {
        let call = self.message(kind, body);
        if let ScriptedConnection::Grpc(sender, _) = &self.link {
            sender.send(to_message(&call)).unwrap();
            return String::new();
        }
        let response = post(&self.address, self.via, Some(&self.stream_id), &call);
        response.is(status, "").text()
    }

    /// A call that succeeds. Returns when the master has handled it.
    #[track_caller]
    pub(crate) fn call(&mut self, kind: &str, body: Value) {
        let status = if kind == "UPDATE_FRAMEWORK" { 200 } else { 202 };
        assert_eq!(self.post(status, kind, body), "");
        self.assert_no("CALL_REJECTED");
    }

    /// A call that Mesos accepts with 202 and then drops. Only gRPC reports it.
    #[track_caller]
    pub(crate) fn dropped(&mut self, kind: &str, body: Value) {
        self.post(202, kind, body);
        if self.via == TestTransport::Grpc {
            self.take("CALL_REJECTED");
        }
        self.assert_no("CALL_REJECTED");
    }

    /// A call that Mesos answers with 400. The error must contain `part`.
    #[track_caller]
    pub(crate) fn invalid(&mut self, kind: &str, body: Value, part: &str) {
        let mut error = self.post(400, kind, body);
        if self.via == TestTransport::Grpc {
            error = self.take("CALL_REJECTED")["message"].to_string();
        }
        assert!(error.contains(part), "no {part} in {error}");
    }

    /// Accepts an offer, and refuses the rest of it for an hour.
    #[track_caller]
    pub(crate) fn accept(&mut self, offer: &Value, operations: &[Value]) {
        self.accept_all(&[offer], operations);
    }

    #[track_caller]
    pub(crate) fn accept_all(&mut self, offers: &[&Value], operations: &[Value]) {
        let ids: Value = offers.iter().map(|offer| offer["id"].clone()).collect();
        let filters = json!({"refuse_seconds": 3600});
        let accept = json!({"offer_ids": ids, "operations": operations, "filters": filters});
        self.call("ACCEPT", accept);
    }

    /// Accepts the next offer.
    #[track_caller]
    pub(crate) fn apply(&mut self, operations: &[Value]) {
        let offer = self.revived_offer();
        self.accept(&offer, operations);
    }

    #[track_caller]
    pub(crate) fn decline(&mut self, offer: &Value, refuse_seconds: f64) {
        let filters = json!({"refuse_seconds": refuse_seconds});
        self.call(
            "DECLINE",
            json!({"offer_ids": [offer["id"]], "filters": filters}),
        );
    }

    #[track_caller]
    pub(crate) fn acknowledge(&mut self, status: &Value) {
        let (agent, task, uuid) = (&status["agent_id"], &status["task_id"], &status["uuid"]);
        self.call(
            "ACKNOWLEDGE",
            json!({"agent_id": agent, "task_id": task, "uuid": uuid}),
        );
    }

    /// Asks for the state of one task. `agent_id` may be [`NONE`].
    #[track_caller]
    pub(crate) fn reconcile(&mut self, task: &str, agent_id: &Value) {
        let tasks = json!([{"task_id": id(task), "agent_id": agent_id}]);
        self.call("RECONCILE", json!({"tasks": tasks}));
    }

    /// UPDATE_FRAMEWORK's body, with changes to [`info`].
    pub(crate) fn updated(&self, patch: Value) -> Value {
        let info = patched(&info(), json!({"id": self.id}));
        json!({"framework_info": patched(&info, patch)})
    }

    /// Launches a command task, and acknowledges its TASK_RUNNING.
    #[track_caller]
    pub(crate) fn run(&mut self, agent: &mut MesosTestAgent, name: &str) {
        self.run_task(agent, task(name, &agent.id));
    }

    #[track_caller]
    pub(crate) fn run_task(&mut self, agent: &mut MesosTestAgent, task: Value) {
        let name = text(&task["task_id"]["value"]).to_owned();
        self.apply(&[launch(task)]);
        agent.next("launch");
        self.advance(agent, &name, "TASK_RUNNING");
    }

    /// The agent reports a state, and the framework acknowledges it.
    #[track_caller]
    pub(crate) fn advance(&mut self, agent: &mut MesosTestAgent, task: &str, state: &str) -> Value {
        agent.report(&self.id, task, state);
        let status = self.update(task, state);
        self.acknowledge(&status);
        assert_eq!(agent.next("acknowledge")["uuid"], status["uuid"]);
        status
    }

    /// Closes the stream, and returns the framework's id.
    pub(crate) fn disconnect(self) -> Value {
        self.id
    }
}

/// Events.
impl ScriptedFramework {
    /// The body of the next event of a type. `OFFERS` yields one offer at a time.
    #[track_caller]
    pub(crate) fn next(&mut self, kind: &str) -> Value {
        let body = self.take(kind);
        self.transcript.record(self.via, kind, &body);
        body
    }

    #[track_caller]
    pub(crate) fn offer(&mut self) -> Value {
        self.next("OFFERS")
    }

    #[track_caller]
    pub(crate) fn revived_offer(&mut self) -> Value {
        self.call("REVIVE", NONE);
        self.offer()
    }

    /// The next status, which must have this task and state.
    #[track_caller]
    pub(crate) fn update(&mut self, task: &str, state: &str) -> Value {
        let status = self.next("UPDATE")["status"].take();
        assert_like(&status, json!({"task_id": id(task), "state": state}));
        status
    }

    /// Like [`Self::update`], for a status that the master made, which needs no acknowledgement.
    #[track_caller]
    pub(crate) fn master_update(&mut self, task: &str, state: &str, reason: &str) -> Value {
        let status = self.update(task, state);
        assert_like(
            &status,
            json!({
            "source": "SOURCE_MASTER", "reason": reason, "timestamp": ANY, "uuid": null}),
        );
        status
    }

    /// The next operation status, which must have this id and state.
    #[track_caller]
    pub(crate) fn feedback(&mut self, operation: &str, state: &str) -> Value {
        let status = self.next("UPDATE_OPERATION_STATUS")["status"].take();
        assert_like(
            &status,
            json!({"operation_id": id(operation), "state": state}),
        );
        status
    }

    /// The message of the ERROR that ends the stream.
    #[track_caller]
    pub(crate) fn error(&mut self) -> String {
        let error = self.next("ERROR");
        self.assert_end();
        text(&error["message"]).to_owned()
    }

    #[track_caller]
    pub(crate) fn assert_end(&mut self) {
        let deadline = Deadline::new();
        while self.receive() {
            assert!(!deadline.has_passed(), "the stream does not end");
        }
    }

    /// Asserts that the calls so far caused no event of this type. The answer to a reconciliation
    /// comes after all such events.
    #[track_caller]
    pub(crate) fn assert_no(&mut self, kind: &str) {
        let barrier = json!({"task_id": id("barrier"), "agent_id": id("barrier")});
        self.post(202, "RECONCILE", json!({"tasks": [barrier]}));
        self.take("BARRIER");
        assert_eq!(self.inbox.take(kind), None, "the framework received {kind}");
    }

    /// Like [`Self::assert_no`], after at least one allocation round.
    #[track_caller]
    pub(crate) fn assert_no_offer(&mut self) {
        self.settle();
        self.assert_no("OFFERS");
    }

    /// Waits for an allocation round after the calls so far.
    #[track_caller]
    pub(crate) fn settle(&mut self) {
        self.assert_no("ERROR");
        while self.inbox.take("HEARTBEAT").is_some() {}
        self.take("HEARTBEAT");
        self.take("HEARTBEAT");
    }

    #[track_caller]
    fn take(&mut self, kind: &str) -> Value {
        let deadline = Deadline::new();
        loop {
            if let Some(body) = self.inbox.take(kind) {
                return body;
            }
            if deadline.has_passed() || !self.receive() {
                while self.inbox.take("HEARTBEAT").is_some() {}
                panic!("no {kind} arrived, only {:?}", self.inbox.0);
            }
        }
    }

    /// Reads one event. Returns false at the end of the stream.
    fn receive(&mut self) -> bool {
        let event = match &mut self.link {
            ScriptedConnection::Http(stream) => {
                stream.record().map(|r| self.via.decode::<Event>(&r))
            }
            ScriptedConnection::Grpc(_, events) => {
                let next = async { tokio::time::timeout(TEST_TIMEOUT, events.message()).await };
                let event = RUNTIME.block_on(next).expect("an event in time");
                event.ok().flatten().map(|event| to_value(&event))
            }
        };
        let Some(event) = event else {
            return false;
        };
        let kind = text(&event["type"]);
        let name = kind.to_lowercase();
        if self.via != TestTransport::Grpc {
            let mut members = event.as_object().unwrap().keys();
            let is_mesos = kind != "CALL_REJECTED" && members.all(|m| m == "type" || *m == name);
            assert!(is_mesos, "Mesos has no such event: {event}");
        }
        let body = &event[&name];
        let is_barrier = body["status"]["task_id"]["value"] == "barrier";
        let kind = if is_barrier { "BARRIER" } else { kind };
        let bodies = match kind {
            "OFFERS" | "INVERSE_OFFERS" => items(&body[&name]),
            _ => std::slice::from_ref(body),
        };
        let entries = bodies.iter().map(|body| (kind.to_owned(), body.clone()));
        self.inbox.0.extend(entries);
        true
    }
}
