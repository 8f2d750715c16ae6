//! One master, and an operator's client for it.

use std::net::SocketAddr;
use std::time::Duration;

use allotment_allocator::{AllocatorSettings, Drf};
use allotment_master::{MasterConfig, RunningMaster, start_with};
use allotment_proto::allot::masters_client::MastersClient;
use allotment_proto::allot::operator_client::OperatorClient;
use allotment_proto::allot::secrets_client::SecretsClient;
use allotment_proto::allot::{GetClusterRequest, GetMasterStatusRequest, PutSecretRequest};
use allotment_proto::master;

use super::*;

pub(crate) struct MesosTestCluster {
    pub(crate) via: TestTransport,
    /// The master's `host:port`.
    pub(crate) address: String,
    pub(super) transcript: Transcript,
    master: Option<RunningMaster>,
    config: MasterConfig,
    _directory: tempfile::TempDir,
}

impl MesosTestCluster {
    pub(crate) fn json() -> Self {
        Self::start(TestTransport::Json, |_| {})
    }

    pub(crate) fn start(via: TestTransport, configure: impl FnOnce(&mut MasterConfig)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut config = MasterConfig {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            data_dir: directory.path().to_owned(),
            // `ScriptedFramework::settle` relies on a round between any two heartbeats.
            heartbeat_interval: Duration::from_millis(50),
            allocation_interval: Duration::from_millis(20),
            ..MasterConfig::default()
        };
        configure(&mut config);
        let mut cluster = Self {
            via,
            address: String::new(),
            transcript: Transcript::default(),
            master: None,
            config,
            _directory: directory,
        };
        cluster.restart();
        cluster
    }

    /// Stops the master, and starts another on the same registry.
    pub(crate) fn restart(&mut self) {
        if let Some(master) = self.master.take() {
            RUNTIME.block_on(master.stop());
        }
        let mut settings = AllocatorSettings::default();
        settings.common.domain.clone_from(&self.config.domain);
        let config = self.config.clone();
        let started = start_with(config, move || Box::new(Drf::new(settings.clone())));
        let master = RUNTIME.block_on(started).unwrap();
        self.address = master.url().replace("http://", "");
        self.master = Some(master);
        // A master may reject a call that races with the start of its leadership. Real clients try
        // again, but the scripted ones do not.
        let mut operator = OperatorClient::new(socket::channel(&self.address));
        for _ in 0..100 {
            if RUNTIME
                .block_on(operator.get_cluster(GetClusterRequest::default()))
                .is_ok()
            {
                break;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// The default agent, and a framework that has not read its offer yet.
    pub(crate) fn pair(&self) -> (MesosTestAgent, ScriptedFramework) {
        (self.agent(), self.framework(info()))
    }

    /// Like [`Self::pair`], with a running task `t`.
    pub(crate) fn running(&self) -> (MesosTestAgent, ScriptedFramework) {
        let (mut agent, mut framework) = self.pair();
        framework.run(&mut agent, "t");
        (agent, framework)
    }

    pub(crate) fn http(
        &self,
        line: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> PendingHttpResponse {
        request(&self.address, line, headers, body)
    }

    /// Reads one of the older endpoints.
    #[track_caller]
    pub(crate) fn endpoint(&self, path: &str) -> Value {
        let response = self.http(&format!("GET {path}"), &[], b"");
        assert_eq!(response.header("content-type"), Some(JSON), "{path}");
        response.is(200, "").json()
    }

    /// Sends a call of the operator API.
    pub(crate) fn call(&self, kind: &str, body: Value) -> PendingHttpResponse {
        let media_type = self.via.media_type();
        let headers = [("Content-Type", media_type), ("Accept", media_type)];
        let call = self.via.encode::<master::Call>(&typed(kind, body));
        self.http("POST /api/v1", &headers, &call)
    }

    #[track_caller]
    pub(crate) fn ok(&self, kind: &str, body: Value) {
        self.call(kind, body).is(200, "");
    }

    /// The body of the response to a read such as `GET_AGENTS`.
    #[track_caller]
    pub(crate) fn get(&self, kind: &str) -> Value {
        let body = if kind == "GET_METRICS" {
            json!({})
        } else {
            NONE
        };
        let response = self.call(kind, body);
        assert_eq!(response.header("content-type"), Some(self.via.media_type()));
        let response = self
            .via
            .decode::<master::Response>(&response.is(200, "").body);
        assert_eq!(response["type"], kind);
        response[kind.to_lowercase()].clone()
    }

    /// Waits until the response to a read matches `pattern`.
    #[track_caller]
    pub(crate) fn until(&self, kind: &str, pattern: Value) -> Value {
        until(&|| self.get(kind), pattern)
    }

    #[track_caller]
    pub(crate) fn schedule(&self, windows: Value) {
        let schedule = json!({"schedule": {"windows": windows}});
        self.ok("UPDATE_MAINTENANCE_SCHEDULE", schedule);
    }

    /// Subscribes to the operator API's events.
    pub(crate) fn watch(&self) -> OperatorEventStream {
        let stream = self.call("SUBSCRIBE", NONE);
        assert_eq!(stream.status, 200);
        assert_eq!(stream.header("content-type"), Some(self.via.media_type()));
        let via = self.via;
        OperatorEventStream { via, stream }
    }

    pub(crate) fn n_voters(&self) -> usize {
        let mut masters = MastersClient::new(socket::channel(&self.address));
        let status = RUNTIME.block_on(masters.get_status(GetMasterStatusRequest {}));
        let members = status.unwrap().into_inner().masters;
        members.iter().filter(|m| m.role == "voter").count()
    }

    pub(crate) fn put_secret(&self, path: &str, value: &'static str) {
        let (path, value) = (path.to_owned(), value.into());
        let mut secrets = SecretsClient::new(socket::channel(&self.address));
        let put = secrets.put(PutSecretRequest { path, value });
        RUNTIME.block_on(put).unwrap();
    }
}

impl Drop for MesosTestCluster {
    fn drop(&mut self) {
        let _runtime = RUNTIME.enter();
        self.master = None;
    }
}

/// The operator API's event stream.
pub(crate) struct OperatorEventStream {
    via: TestTransport,
    stream: PendingHttpResponse,
}

impl OperatorEventStream {
    /// The body of the next event other than a heartbeat, which must be of this type.
    #[track_caller]
    pub(crate) fn next(&mut self, kind: &str) -> Value {
        let deadline = Deadline::new();
        loop {
            let record = self.stream.record().expect("an event");
            let event = self.via.decode::<master::Event>(&record);
            if event["type"] == kind {
                return event[kind.to_lowercase()].clone();
            }
            assert_eq!(event["type"], "HEARTBEAT", "expected {kind}: {event}");
            assert!(!deadline.has_passed(), "no {kind} arrived");
        }
    }
}
