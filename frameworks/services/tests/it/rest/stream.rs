//! The event stream, byte by byte.

use std::time::Duration;

use allotment_services::Running;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::rest::cluster::{agent, ask, master, ready, services};
use crate::rest::{AGENT, WEB};

struct MarathonStreamClient {
    stream: TcpStream,
    received: String,
}

impl MarathonStreamClient {
    async fn new(services: &Running, target: &str, header: &str) -> Self {
        let address = services.url().strip_prefix("http://").unwrap();
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {target} HTTP/1.1\r\nHost: x\r\n{header}\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut ear = Self {
            stream,
            received: String::new(),
        };
        ear.until("\r\n\r\n").await;
        ear
    }

    /// Reads until `wanted` is received. Returns false if the stream ends first.
    async fn until(&mut self, wanted: &str) -> bool {
        let mut piece = [0; 4096];
        while !self.received.contains(wanted) {
            let read = self.stream.read(&mut piece);
            let n = tokio::time::timeout(Duration::from_secs(60), read).await;
            let n = n.expect(wanted).unwrap_or(0);
            if n == 0 {
                return false;
            }
            self.received
                .push_str(&String::from_utf8_lossy(&piece[..n]));
        }
        true
    }

    /// The id of the last completely received event.
    fn last(&self) -> String {
        let mut lines = self.received.lines().rev();
        let ids = lines.find_map(|line| line.strip_prefix("id: "));
        ids.unwrap().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_receive_requested_and_missed_events() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let _agent = agent(master.url(), AGENT).await;
    let services = services(master.url()).await;
    ready(services.url()).await;
    let mut all = MarathonStreamClient::new(&services, "/v2/events?plan-format=light", "").await;
    let wanted = "/v2/events?event_type=deployment_success&event_type=app_terminated_event";
    let mut some =
        MarathonStreamClient::new(&services, wanted, "Accept: text/event-stream\r\n").await;
    assert!(all.received.contains("text/event-stream"));
    ask(services.url(), "POST", "/v2/apps", WEB).await;
    assert!(all.until("event: deployment_success\n").await);
    for part in [
        "event: api_post_event\n",
        "\"clientIp\":\"127.0.0.1\"",
        "event: status_update_event\n",
        "\"taskStatus\":\"TASK_RUNNING\"",
    ] {
        assert!(
            all.received.contains(part),
            "{part} is not in {}",
            all.received
        );
    }
    assert!(some.until("event: deployment_success\n").await);
    assert!(!some.received.contains("status_update_event"));
    let last = some.last();
    drop(some);
    ask(services.url(), "DELETE", "/v2/apps/web", "").await;
    assert!(all.until("event: app_terminated_event\n").await);
    let header = format!("Last-Event-ID: {last}\r\n");
    let mut again = MarathonStreamClient::new(&services, wanted, &header).await;
    assert!(
        again.until("event: app_terminated_event\n").await,
        "it was missed"
    );
    let mut stranger =
        MarathonStreamClient::new(&services, "/v2/events", "Last-Event-ID: 1-1\r\n").await;
    assert!(stranger.until("are no longer available").await);
    services.stop().await;
    assert!(
        !all.until("nothing like this").await,
        "the stream ends with the process"
    );
    master.stop().await;
}
