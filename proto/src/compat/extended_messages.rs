//! The messages of `agent.proto` as 0.3.0 sent and read them.

use super::twin::transcode;
use crate::allot::{
    AgentMessage, MasterMessage, NetworkInterest, NetworkUpdate, agent_message, master_message,
};
use crate::internal::allot as current;

/// An `AgentMessage` with field 73, which its released Rust type lacks.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct ExtendedAgentMessage {
    /// As in `AgentMessage`.
    #[prost(
        oneof = "agent_message::Message",
        tags = "1, 2, 3, 4, 5, 6, 40, 50, 60, 70, 71, 72"
    )]
    pub message: Option<agent_message::Message>,
    /// Set instead of `message`.
    #[prost(message, optional, tag = "73")]
    pub interest: Option<NetworkInterest>,
}

impl From<AgentMessage> for ExtendedAgentMessage {
    fn from(released: AgentMessage) -> Self {
        Self {
            message: released.message,
            interest: None,
        }
    }
}

impl From<NetworkInterest> for ExtendedAgentMessage {
    fn from(interest: NetworkInterest) -> Self {
        Self {
            message: None,
            interest: Some(interest),
        }
    }
}

/// A `MasterMessage` with field 73, which its released Rust type lacks.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ExtendedMasterMessage {
    #[prost(
        oneof = "master_message::Message",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 40, 70"
    )]
    message: Option<master_message::Message>,
    #[prost(uint64, optional, tag = "20")]
    term: Option<u64>,
    #[prost(bytes = "vec", tag = "73")]
    compressed_update: Vec<u8>,
}

impl ExtendedMasterMessage {
    /// An update for agents that have sent a `NetworkInterest`.
    pub fn compressed(update: &NetworkUpdate) -> std::io::Result<Self> {
        let message = current::MasterMessage::compressed(&transcode(update))?;
        Ok(transcode(&message))
    }

    /// The message, with its update decompressed.
    pub fn expand(self) -> std::io::Result<MasterMessage> {
        let message: current::MasterMessage = transcode(&self);
        Ok(transcode(&message.expand()?))
    }
}
