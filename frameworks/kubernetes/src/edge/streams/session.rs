//! A command in a container, or an attachment to it, relayed to its agent.

use allotment_framework_sdk::groups::labels::OUTPUT_ONLY;
use allotment_framework_sdk::proto::allot::exec_input::Input;
use allotment_framework_sdk::proto::allot::exec_output::Output;
use allotment_framework_sdk::proto::allot::{
    AttachStart, EnvironmentVariable, ExecInput, ExecOutput, ExecStart, WindowSize,
};
use allotment_framework_sdk::{Bytes, SandboxesError};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;

use crate::core::PodContainerTarget;
use crate::edge::listener::{ContainerName, ControlPlaneHandlerState, Rejection};

/// The channels to the client.
pub(super) const STDOUT: u8 = 1;
pub(super) const STDERR: u8 = 2;
pub(super) const STATUS: u8 = 3;

#[derive(Debug, thiserror::Error)]
pub(super) enum ContainerStreamError {
    #[error(transparent)]
    Agent(#[from] SandboxesError),
    #[error("{}", .0.message())]
    Call(#[from] tonic::Status),
    #[error("the agent did not report the command's exit")]
    NoExit,
    #[error("{message}")]
    NotRunning { message: String },
}

type SessionOutputs = BoxStream<'static, Result<ExecOutput, ContainerStreamError>>;

pub(super) struct ContainerSession {
    site: ControlPlaneHandlerState,
    name: ContainerName,
    target: PodContainerTarget,
    /// `None` attaches.
    command: Option<Vec<String>>,
    /// The query's parameters that are set.
    options: Vec<String>,
}

impl ContainerSession {
    pub(super) async fn new(
        site: ControlPlaneHandlerState,
        name: ContainerName,
        command: Option<Vec<String>>,
        query: &[(String, String)],
    ) -> Result<Self, Rejection> {
        let set = query.iter().filter(|(_, value)| value == "1");
        let options = set.map(|(key, _)| key.clone()).collect();
        Ok(Self {
            target: site.target(name.clone()).await?,
            site,
            name,
            command,
            options,
        })
    }

    fn has(&self, option: &str) -> bool {
        self.options.iter().any(|it| it == option)
    }

    /// How many channels the client uses. A terminal has one for its size, and none for errors.
    pub(super) fn n_channels(&self) -> usize {
        let used = [
            true,
            self.has("input"),
            self.has("output"),
            self.has("tty") || self.has("error"),
        ];
        used.into_iter().map(usize::from).sum()
    }

    /// The output by channel. The last item is the status.
    pub(super) fn run(self, inputs: mpsc::Receiver<ExecInput>) -> BoxStream<'static, (u8, Bytes)> {
        let is_attach = self.command.is_none();
        let outputs = stream::once(self.start(inputs)).try_flatten().boxed();
        let next = move |outputs: Option<SessionOutputs>| async move {
            let mut outputs = outputs?;
            let ended = loop {
                match outputs
                    .try_next()
                    .await
                    .map(|next| next.map(|it| it.output))
                {
                    Ok(Some(Some(Output::Stdout(data)))) => {
                        return Some(((STDOUT, data), Some(outputs)));
                    }
                    Ok(Some(Some(Output::Stderr(data)))) => {
                        return Some(((STDERR, data), Some(outputs)));
                    }
                    // kubectl reads an attached container's exit code from the pod.
                    Ok(Some(Some(Output::Exited(_))) | None) if is_attach => break Ok(0),
                    Ok(Some(Some(Output::Exited(exit)))) => {
                        break Ok(exit.code.unwrap_or_else(|| 128 + exit.signal()));
                    }
                    Ok(Some(_)) => {}
                    Ok(None) => break Err(ContainerStreamError::NoExit),
                    Err(error) => break Err(error),
                }
            };
            Some(((STATUS, status(ended)), None))
        };
        stream::unfold(Some(outputs), next).boxed()
    }

    async fn start(
        self,
        inputs: mpsc::Receiver<ExecInput>,
    ) -> Result<SessionOutputs, ContainerStreamError> {
        let mut client = self.site.sandboxes.containers(&self.target.agent).await?;
        let (framework_id, task_id) = (
            self.target.framework.to_string(),
            self.target.task.to_string(),
        );
        let term = self.has("tty").then(|| EnvironmentVariable {
            name: "TERM".to_owned(),
            value: "xterm".to_owned(),
        });
        let first = match self.command.clone() {
            Some(argv) => Input::Start(ExecStart {
                framework_id,
                task_id,
                argv,
                stdin: Some(self.has("input")),
                terminal: self.has("tty").then(WindowSize::default),
                environment: Vec::from_iter(term),
                ..Default::default()
            }),
            None => Input::Attach(AttachStart {
                framework_id,
                task_id,
                from_start: Some(self.site.readers.is_first(&self.target)),
                ..Default::default()
            }),
        };
        let inputs =
            stream::iter([ExecInput { input: Some(first) }]).chain(ReceiverStream::new(inputs));
        let mut request = tonic::Request::new(inputs);
        if self.command.is_some() {
            return Ok(client.exec(request).await?.into_inner().err_into().boxed());
        }
        if !self.has("input") {
            request
                .metadata_mut()
                .insert(OUTPUT_ONLY, MetadataValue::from_static("true"));
        }
        let outputs = client
            .attach(request)
            .await?
            .into_inner()
            .err_into()
            .boxed();
        Ok(self.site.until_run_ends(self.name, &self.target, outputs))
    }
}

fn status(ended: Result<i32, ContainerStreamError>) -> Bytes {
    let status = match ended {
        Ok(0) => json!({ "metadata": {}, "status": "Success" }),
        Ok(code) => json!({
            "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode",
            "message": format!("command terminated with non-zero exit code: {code}"),
            "details": { "causes": [{ "reason": "ExitCode", "message": code.to_string() }] },
        }),
        Err(error) => json!({
            "metadata": {}, "status": "Failure", "reason": "InternalError", "message": error.to_string(),
        }),
    };
    status.to_string().into()
}
