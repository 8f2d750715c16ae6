//! `kubectl exec` and `attach`: the channels of a WebSocket, or the streams of a SPDY connection.

use std::collections::BTreeMap;
use std::io;

use allotment_framework_sdk::Bytes;
use allotment_framework_sdk::proto::allot::exec_input::Input;
use allotment_framework_sdk::proto::allot::{CloseStdin, ExecInput, WindowSize};
use axum::extract::ws::{Message, WebSocket};
use axum::extract::{Path, Query, State};
use axum::response::Response;
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::session::{ContainerSession, STATUS, STDERR, STDOUT};
use super::spdy::{SpdyEvent, SpdyReader, SpdyWriter};
use super::{CLIENT_TIMEOUT, StreamQuery, StreamUpgrade, close_message, message};
use crate::edge::listener::{ContainerName, ControlPlaneHandlerState, Rejection};

const STDIN: u8 = 0;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;
/// The `streamtype` of each channel in SPDY.
const STREAM_TYPES: [&str; 5] = ["stdin", "stdout", "stderr", "error", "resize"];
const V4: &str = "v4.channel.k8s.io";
const QUEUE_LEN: usize = 16;

pub(in crate::edge) async fn exec(
    State(site): State<ControlPlaneHandlerState>,
    Path(name): Path<ContainerName>,
    Query(query): StreamQuery,
    upgrade: StreamUpgrade,
) -> Result<Response, Rejection> {
    let words = query.iter().filter(|(key, _)| key == "command");
    let command = Some(words.map(|(_, word)| word.clone()).collect());
    accept(
        upgrade,
        ContainerSession::new(site, name, command, &query).await?,
    )
}

pub(in crate::edge) async fn attach(
    State(site): State<ControlPlaneHandlerState>,
    Path(name): Path<ContainerName>,
    Query(query): StreamQuery,
    upgrade: StreamUpgrade,
) -> Result<Response, Rejection> {
    accept(
        upgrade,
        ContainerSession::new(site, name, None, &query).await?,
    )
}

fn accept(upgrade: StreamUpgrade, session: ContainerSession) -> Result<Response, Rejection> {
    match upgrade {
        StreamUpgrade::Spdy(upgrade) => {
            upgrade.accept(V4, |reader, writer| over_spdy(session, reader, writer))
        }
        StreamUpgrade::WebSocket(upgrade) => {
            let upgrade = upgrade.protocols(["v5.channel.k8s.io", V4]);
            Ok(upgrade.on_upgrade(|socket| over_websocket(session, socket)))
        }
    }
}

/// The last size in a piece of the resize channel.
fn window(data: &[u8]) -> Option<Input> {
    let sizes = serde_json::Deserializer::from_slice(data).into_iter::<Value>();
    let size = sizes.map_while(Result::ok).last()?;
    let side = |name: &str| {
        size[name]
            .as_u64()
            .and_then(|it| u16::try_from(it).ok())
            .unwrap_or(0)
            .into()
    };
    Some(Input::Window(WindowSize {
        rows: side("Height"),
        columns: side("Width"),
    }))
}

async fn over_websocket(session: ContainerSession, socket: WebSocket) {
    let (mut sink, mut stream) = socket.split();
    let (inputs, queued) = mpsc::channel(QUEUE_LEN);
    let forward = async {
        while let Some(Ok(message)) = stream.next().await {
            let data: Bytes = match message {
                Message::Close(_) => return,
                Message::Ping(_) | Message::Pong(_) => continue,
                other => other.into_data(),
            };
            let input = match &data[..] {
                [STDIN, _, ..] => Some(Input::Stdin(data.slice(1..))),
                [CLOSE, STDIN] => Some(Input::CloseStdin(CloseStdin {})),
                [RESIZE, size @ ..] => window(size),
                _ => None,
            };
            if input.is_some() {
                let _ended = inputs.send(ExecInput { input }).await;
            }
        }
    };
    let reply = async {
        let mut outputs = session.run(queued);
        while let Some((channel, data)) = outputs.next().await {
            sink.send(message(channel, &data)).await?;
        }
        sink.send(close_message()).await
    };
    // The command ends with the connection.
    tokio::select! {
        _ = reply => {}
        () = forward => {}
    }
}

async fn over_spdy(
    session: ContainerSession,
    mut reader: SpdyReader,
    writer: SpdyWriter,
) -> io::Result<()> {
    let mut streams = BTreeMap::new();
    while streams.len() < session.n_channels() {
        if let SpdyEvent::Opened(id, headers) = timeout(CLIENT_TIMEOUT, reader.next()).await?? {
            let kind = headers.get("streamtype").map(String::as_str);
            let channel = (0..)
                .zip(STREAM_TYPES)
                .find(|(_, name)| Some(*name) == kind);
            streams.extend(channel.map(|(channel, _): (u8, _)| (channel, id)));
        }
    }
    let (inputs, queued) = mpsc::channel(QUEUE_LEN);
    let forward = async {
        while let Ok(event) = reader.next().await {
            let is = |channel, id| streams.get(&channel) == Some(&id);
            let input = match event {
                SpdyEvent::Data(id, data) if is(STDIN, id) => Some(Input::Stdin(data)),
                SpdyEvent::Data(id, data) if is(RESIZE, id) => window(&data),
                SpdyEvent::Finished(id) | SpdyEvent::Reset(id) if is(STDIN, id) => {
                    Some(Input::CloseStdin(CloseStdin {}))
                }
                _ => None,
            };
            if input.is_some() {
                let _ended = inputs.send(ExecInput { input }).await;
            }
        }
    };
    let reply = async {
        let mut outputs = session.run(queued);
        while let Some((channel, data)) = outputs.next().await {
            if let Some(id) = streams.get(&channel) {
                writer.send(*id, &data).await?;
            }
        }
        for id in [STDOUT, STDERR, STATUS]
            .iter()
            .filter_map(|it| streams.get(it))
        {
            writer.finish(*id).await?;
        }
        // Closing first could reset the connection while the client still reads.
        tokio::time::sleep(CLIENT_TIMEOUT).await;
        Ok(())
    };
    tokio::select! {
        result = reply => result,
        () = forward => Ok(()),
    }
}
