//! `kubectl exec` and `attach`: Kubernetes' WebSocket channels, relayed to the agent.

use allotment_framework_sdk::Bytes;
use allotment_framework_sdk::proto::allot::exec_input::Input;
use allotment_framework_sdk::proto::allot::exec_output::Output;
use allotment_framework_sdk::proto::allot::{
    AttachStart, CloseStdin, EnvironmentVariable, ExecInput, ExecStart, WindowSize,
};
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, Query, State};
use axum::response::Response;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::listener::{ControlPlaneHandlerState, Rejection, invalid};
use crate::core::PodContainerTarget;

/// The first byte of each message.
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;

type ExecContainerPath = Path<(String, String, String)>;
type ExecQueryParameters = Query<Vec<(String, String)>>;
type Upgrade = Result<WebSocketUpgrade, WebSocketUpgradeRejection>;

pub(super) async fn exec(
    State(site): State<ControlPlaneHandlerState>,
    Path(container): ExecContainerPath,
    Query(query): ExecQueryParameters,
    upgrade: Upgrade,
) -> Result<Response, Rejection> {
    let target = site.target(container).await?;
    let is_set = |name: &str| query.iter().any(|(key, value)| key == name && value == "1");
    let words = query.iter().filter(|(key, _)| key == "command");
    let term = is_set("tty").then(|| EnvironmentVariable {
        name: "TERM".to_owned(),
        value: "xterm".to_owned(),
    });
    let start = ExecStart {
        framework_id: target.framework.to_string(),
        task_id: target.task.to_string(),
        argv: words.map(|(_, word)| word.clone()).collect(),
        stdin: Some(is_set("input")),
        terminal: is_set("tty").then(WindowSize::default),
        environment: Vec::from_iter(term),
        ..Default::default()
    };
    accept(upgrade, site, target, Input::Start(start))
}

pub(super) async fn attach(
    State(site): State<ControlPlaneHandlerState>,
    Path(container): ExecContainerPath,
    upgrade: Upgrade,
) -> Result<Response, Rejection> {
    let target = site.target(container).await?;
    let start = AttachStart {
        framework_id: target.framework.to_string(),
        task_id: target.task.to_string(),
        ..Default::default()
    };
    accept(upgrade, site, target, Input::Attach(start))
}

fn accept(
    upgrade: Upgrade,
    site: ControlPlaneHandlerState,
    target: PodContainerTarget,
    start: Input,
) -> Result<Response, Rejection> {
    let upgrade = upgrade.map_err(|_| {
        invalid("SPDY is not supported; use kubectl 1.30 or later, or another WebSocket client")
    })?;
    let upgrade = upgrade.protocols(["v5.channel.k8s.io", "v4.channel.k8s.io"]);
    Ok(upgrade.on_upgrade(async move |socket| {
        let (mut sink, stream) = socket.split();
        let (inputs, queued) = mpsc::channel(16);
        let run = run(&site, &target, (start, queued), &mut sink);
        // The command ends with the connection.
        let status = tokio::select! {
            ended = run => status(ended),
            () = forward(stream, inputs) => return,
        };
        let _gone = sink
            .send(message(STATUS, status.to_string().as_bytes()))
            .await;
        let normal = axum::extract::ws::CloseFrame {
            code: 1000,
            reason: "".into(),
        };
        let _gone = sink.send(Message::Close(Some(normal))).await;
    }))
}

fn message(channel: u8, data: &[u8]) -> Message {
    Message::Binary([&[channel], data].concat().into())
}

/// Passes the client's messages on until it disconnects.
async fn forward(mut stream: SplitStream<WebSocket>, inputs: mpsc::Sender<ExecInput>) {
    while let Some(Ok(message)) = stream.next().await {
        let data: Bytes = match message {
            Message::Close(_) => return,
            Message::Ping(_) | Message::Pong(_) => continue,
            other => other.into_data(),
        };
        let input = match &data[..] {
            [STDIN, _, ..] => Input::Stdin(data.slice(1..)),
            [CLOSE, STDIN] => Input::CloseStdin(CloseStdin {}),
            [RESIZE, size @ ..] => {
                let size: Value = serde_json::from_slice(size).unwrap_or_default();
                let side = |name: &str| {
                    size[name]
                        .as_u64()
                        .and_then(|it| u16::try_from(it).ok())
                        .unwrap_or(0)
                        .into()
                };
                Input::Window(WindowSize {
                    rows: side("Height"),
                    columns: side("Width"),
                })
            }
            _ => continue,
        };
        let _ended = inputs.send(ExecInput { input: Some(input) }).await;
    }
}

/// Copies the output to the client, and returns the exit code.
async fn run(
    site: &ControlPlaneHandlerState,
    target: &PodContainerTarget,
    (start, queued): (Input, mpsc::Receiver<ExecInput>),
    sink: &mut SplitSink<WebSocket, Message>,
) -> Result<i32, String> {
    let mut client = site
        .sandboxes
        .containers(&target.agent)
        .await
        .map_err(|it| it.to_string())?;
    let is_attach = matches!(start, Input::Attach(_));
    let inputs = futures_util::stream::iter([ExecInput { input: Some(start) }])
        .chain(ReceiverStream::new(queued));
    let call = if is_attach {
        client.attach(inputs).await
    } else {
        client.exec(inputs).await
    };
    let mut outputs = call
        .map_err(|status| status.message().to_owned())?
        .into_inner();
    while let Some(output) = outputs
        .message()
        .await
        .map_err(|status| status.message().to_owned())?
    {
        let sent = match output.output {
            Some(Output::Stdout(data)) => sink.send(message(STDOUT, &data)).await,
            Some(Output::Stderr(data)) => sink.send(message(STDERR, &data)).await,
            Some(Output::Exited(exit)) => {
                return Ok(exit.code.unwrap_or_else(|| 128 + exit.signal()));
            }
            Some(Output::Started(_)) | None => continue,
        };
        sent.map_err(|error| error.to_string())?;
    }
    is_attach
        .then_some(0)
        .ok_or_else(|| "the agent did not report the command's exit".to_owned())
}

fn status(ended: Result<i32, String>) -> Value {
    match ended {
        Ok(0) => json!({ "metadata": {}, "status": "Success" }),
        Ok(code) => json!({
            "metadata": {},
            "status": "Failure",
            "reason": "NonZeroExitCode",
            "message": format!("command terminated with non-zero exit code: {code}"),
            "details": { "causes": [{ "reason": "ExitCode", "message": code.to_string() }] },
        }),
        Err(message) => {
            json!({ "metadata": {}, "status": "Failure", "reason": "InternalError", "message": message })
        }
    }
}
