//! `kubectl port-forward`: TCP connections to the loopback address of a pod.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use allotment_framework_sdk::Bytes;
use allotment_framework_sdk::proto::allot::TaskConnectInput;
use allotment_framework_sdk::proto::allot::tasks_client::TasksClient;
use axum::extract::ws::{Message, WebSocket};
use axum::extract::{Path, Query, State};
use axum::response::Response;
use futures_util::stream::{self, BoxStream};
use futures_util::{SinkExt as _, StreamExt as _};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::session::ContainerStreamError;
use super::spdy::{SpdyEvent, SpdyReader, SpdyStreamId, SpdyWriter};
use super::{StreamQuery, StreamUpgrade, close_message, message};
use crate::edge::listener::{ControlPlaneHandlerState, Rejection, invalid};
use crate::spec::NamespacedName;

const QUEUE_LEN: usize = 16;
/// The open connections of one client.
const CONNECTIONS_MAX: usize = 1024;
/// Each port takes two of a WebSocket's channels.
const WEBSOCKET_PORTS_MAX: usize = 128;

#[derive(Clone)]
struct PodDialer {
    site: ControlPlaneHandlerState,
    pod: NamespacedName,
    client: TasksClient<Channel>,
}

impl PodDialer {
    /// Returns the pod's data. Any running container serves, because they share one network.
    async fn connect(
        mut self,
        port: u16,
        data: mpsc::Receiver<TaskConnectInput>,
    ) -> Result<BoxStream<'static, Bytes>, ContainerStreamError> {
        let target = self.site.network_target(self.pod).await;
        let target = target.map_err(|(_, message)| ContainerStreamError::NotRunning { message })?;
        let mut first = TaskConnectInput::default();
        first.framework_id = Some(target.framework.to_string());
        first.task_id = Some(target.task.to_string());
        first.port = Some(port.into());
        let rest = ReceiverStream::new(data);
        let outputs = self
            .client
            .connect(stream::iter([first]).chain(rest))
            .await?;
        // A reset ends this connection alone. An error would make kubectl end all of them.
        let data =
            tokio_stream::StreamExt::map_while(outputs.into_inner(), |it| Some(it.ok()?.data));
        Ok(data.boxed())
    }
}

fn input(data: Bytes) -> TaskConnectInput {
    let mut input = TaskConnectInput::default();
    input.data = Some(data);
    input
}

pub(in crate::edge) async fn forward(
    State(site): State<ControlPlaneHandlerState>,
    Path(pod): Path<NamespacedName>,
    Query(query): StreamQuery,
    upgrade: StreamUpgrade,
) -> Result<Response, Rejection> {
    let target = site.network_target(pod.clone()).await?;
    let client = site.sandboxes.tasks(&target.agent).await.map_err(invalid)?;
    let dialer = PodDialer { site, pod, client };
    match upgrade {
        StreamUpgrade::Spdy(upgrade) => upgrade.accept("portforward.k8s.io", |reader, writer| {
            over_spdy(dialer, reader, writer)
        }),
        StreamUpgrade::WebSocket(upgrade) => {
            let lists = query.iter().filter(|(key, _)| key == "port");
            let ports = lists
                .flat_map(|(_, list)| list.split(','))
                .map(|it| it.parse().ok());
            let ports = ports
                .collect::<Option<Vec<u16>>>()
                .filter(|it| (1..=WEBSOCKET_PORTS_MAX).contains(&it.len()));
            let ports = ports.ok_or_else(|| {
                invalid(format!(
                    "name 1 to {WEBSOCKET_PORTS_MAX} port numbers in the query"
                ))
            })?;
            let upgrade = upgrade.protocols(["v4.channel.k8s.io"]);
            Ok(upgrade.on_upgrade(|socket| over_websocket(dialer, ports, socket)))
        }
    }
}

/// Each connection is two streams with one `requestid`: one for errors, and then one for data.
async fn over_spdy(dialer: PodDialer, mut reader: SpdyReader, writer: SpdyWriter) {
    let mut error_streams: BTreeMap<Option<String>, SpdyStreamId> = BTreeMap::new();
    let mut open: BTreeMap<SpdyStreamId, (Option<mpsc::Sender<TaskConnectInput>>, AbortHandle)> =
        BTreeMap::new();
    let mut connections = JoinSet::new();
    while let Ok(event) = reader.next().await {
        while let Some(ended) = connections.try_join_next() {
            if let Ok(id) = ended {
                open.remove(&id);
            }
        }
        match event {
            SpdyEvent::Opened(..) if error_streams.len() > CONNECTIONS_MAX => return,
            SpdyEvent::Opened(id, mut headers) => {
                let errors = match error_streams.entry(headers.remove("requestid")) {
                    Entry::Occupied(first) => first.remove(),
                    Entry::Vacant(entry) => {
                        entry.insert(id);
                        continue;
                    }
                };
                let port = headers
                    .get("port")
                    .and_then(|it| it.parse().ok())
                    .unwrap_or(0);
                let (sender, data) = mpsc::channel(QUEUE_LEN);
                let connect =
                    (open.len() < CONNECTIONS_MAX).then(|| dialer.clone().connect(port, data));
                let writer = writer.clone();
                let task = connections.spawn(async move {
                    let _client_is_gone = relay(connect, &writer, (id, errors)).await;
                    id
                });
                open.insert(id, (Some(sender), task));
            }
            SpdyEvent::Data(id, data) => {
                if let Some((Some(sender), _)) = open.get(&id) {
                    let _ended = sender.send(input(data)).await;
                }
            }
            SpdyEvent::Finished(id) => drop(open.get_mut(&id).map(|(sender, _)| sender.take())),
            SpdyEvent::Reset(id) => {
                if let Some((_, task)) = open.remove(&id) {
                    task.abort();
                }
            }
        }
    }
}

async fn relay(
    connect: Option<impl Future<Output = Result<BoxStream<'static, Bytes>, ContainerStreamError>>>,
    writer: &SpdyWriter,
    (data, errors): (SpdyStreamId, SpdyStreamId),
) -> std::io::Result<()> {
    let too_many = || format!("the limit is {CONNECTIONS_MAX} forwarded connections");
    let connected = match connect {
        Some(connect) => connect.await.map_err(|error| error.to_string()),
        None => Err(too_many()),
    };
    match connected {
        Ok(mut pieces) => {
            while let Some(piece) = pieces.next().await {
                writer.send(data, &piece).await?;
            }
        }
        Err(message) => writer.send(errors, message.as_bytes()).await?,
    }
    writer.finish(data).await?;
    writer.finish(errors).await
}

/// One connection for each port, with a channel for data and one for errors.
async fn over_websocket(dialer: PodDialer, ports: Vec<u16>, socket: WebSocket) {
    let (mut sink, mut inputs) = socket.split();
    let (mut senders, mut outputs) = (BTreeMap::new(), Vec::new());
    for (channel, port) in (0..=u8::MAX).step_by(2).zip(ports) {
        let (sender, data) = mpsc::channel(QUEUE_LEN);
        senders.insert(channel, sender);
        let replies = stream::once(dialer.clone().connect(port, data)).flat_map(move |connected| {
            match connected {
                Ok(pieces) => pieces.map(move |it| message(channel, &it)).boxed(),
                Err(error) => {
                    stream::iter([message(channel + 1, error.to_string().as_bytes())]).boxed()
                }
            }
        });
        let announcements = [channel, channel + 1].map(|it| message(it, &port.to_le_bytes()));
        outputs.push(stream::iter(announcements).chain(replies).boxed());
    }
    let reply = async {
        let mut messages = stream::select_all(outputs);
        while let Some(message) = messages.next().await {
            sink.send(message).await?;
        }
        sink.send(close_message()).await
    };
    let forward = async {
        while let Some(Ok(message)) = inputs.next().await {
            let data = match message {
                Message::Close(_) => return,
                Message::Ping(_) | Message::Pong(_) => continue,
                other => other.into_data(),
            };
            if let Some(sender) = data.first().and_then(|channel| senders.get(channel)) {
                let _ended = sender.send(input(data.slice(1..))).await;
            }
        }
    };
    tokio::select! {
        _ = reply => {}
        () = forward => {}
    }
}
