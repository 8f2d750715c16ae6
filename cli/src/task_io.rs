//! Connects this process's terminal and streams to a task.
//!
//! - [`exec`]: runs a command in a task's container. [`attach`]: connects to a task's live output
//!   and terminal.
//! - [`mod@logs`]: output with its times, merged from several tasks. [`untimed`]: other output.
//! - `terminal`: the local terminal. `writer`: this process's output.

pub(crate) mod attach;
pub(crate) mod exec;
pub(crate) mod logs;
mod terminal;
pub(crate) mod untimed;
mod writer;

use allotment_proto::allot::sandbox_client::SandboxClient;
use allotment_proto::allot::{SandboxReadRequest, TaskView};

pub(crate) use attach::{AttachEndReason, attach_terminal};
pub(crate) use terminal::window;

use crate::output;
use crate::rpc::{self, PeerComponent};

/// Streams one log of a task unchanged.
async fn copy_log(task: &TaskView, args: logs::LogArgs) -> anyhow::Result<()> {
    let (file, follow) = (args.stream(), args.follow);
    let channel = rpc::connect(PeerComponent::Agent, &task.agent_url).await?;
    let refused =
        |status: tonic::Status| rpc::call_error(PeerComponent::Agent, &task.agent_url, &status);
    let mut chunks = SandboxClient::new(channel)
        .max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX)
        .read(SandboxReadRequest {
            framework_id: task.framework_id.clone(),
            task_id: task.id.clone(),
            path: file.to_owned(),
            offset: 0,
            length: None,
            follow,
            file: None,
        })
        .await
        .map_err(refused)?
        .into_inner();
    while let Some(chunk) = chunks.message().await.map_err(refused)? {
        if chunk.gap() {
            output::print_error(&format!(
                "earlier output may be missing: {file} was rotated and deleted faster than it \
                 could be read"
            ));
        }
        args.write(&chunk.data)?;
    }
    Ok(())
}
