//! The core's inputs and effects, with the released messages of the agent protocol.

use std::sync::Arc;

use allotment_proto::{allot, scheduler};

use crate::internal::core::registry::StoreRecord;
use crate::internal::core::state::MasterStateChange;
use crate::internal::core::{
    self as current, ConnId, CoreRequestId, MasterReply, MasterRequest, MasterRequestError,
};

twin_message!(allot::AgentMessage = allotment_proto::internal::allot::AgentMessage);
twin_message!(allot::MasterMessage = allotment_proto::internal::allot::MasterMessage);

twin! {
    /// An input to the core.
    #[derive(Debug, Clone, PartialEq)]
    pub enum MasterInput = current::MasterInput {
        Tick,
        FrameworkOpened { conn: ConnId },
        FrameworkCall { conn: ConnId, call: scheduler::Call },
        FrameworkClosed { conn: ConnId },
        AgentOpened { conn: ConnId },
        AgentMessage { conn: ConnId, message: allot::AgentMessage },
        AgentClosed { conn: ConnId },
        Masters { addresses: Vec<String> },
        Request { id: CoreRequestId, request: MasterRequest },
    }
}

twin! {
    /// An action for the edge to perform once the records of the same step are durable.
    #[derive(Debug, Clone, PartialEq)]
    pub enum MasterEffect = current::MasterEffect {
        ToFramework { conn: ConnId, event: Box<scheduler::Event> },
        CloseFramework { conn: ConnId, reason: String },
        ToAgent { conn: ConnId, message: allot::MasterMessage },
        CloseAgent { conn: ConnId, reason: String },
        Reply { to: CoreRequestId, reply: Result<MasterReply, MasterRequestError> },
        Publish(event: Arc<allot::ClusterEvent>),
        StoreChanged(record: Arc<StoreRecord>),
        Changed(change: Arc<MasterStateChange>),
    }
}
