//! The gRPC method `Agent.Connect`, whose messages may be encoded already.
//!
//! The generated server encodes every message itself. The endpoint table goes to every agent, so
//! that would copy and encode each row thousands of times.

use allotment_proto::CALL_LEN_MAX;
use allotment_proto::internal::allot;
use axum::routing::any;
use bytes::{BufMut as _, Bytes};
use futures_util::future::BoxFuture;
use prost::Message as _;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use tonic::server::{Grpc, StreamingService};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstDecoder;

use super::grpc::CoreService;
use super::outbox::OutboxStream;

/// One `MasterMessage`. Protobuf reads the fields of both parts as one message.
#[derive(Debug)]
pub(super) struct OutgoingAgentMessage {
    /// The encoded fields that many agents get.
    pub(super) shared: Bytes,
    pub(super) own: allot::MasterMessage,
}

impl OutgoingAgentMessage {
    pub(super) fn encoded_len(&self) -> usize {
        self.shared.len() + self.own.encoded_len()
    }
}

#[derive(Debug)]
struct AgentStreamCodec;

impl Codec for AgentStreamCodec {
    type Encode = OutgoingAgentMessage;
    type Decode = allot::AgentMessage;
    type Encoder = Self;
    type Decoder = ProstDecoder<allot::AgentMessage>;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::default())
    }
}

impl Encoder for AgentStreamCodec {
    type Item = OutgoingAgentMessage;
    type Error = Status;

    fn encode(&mut self, item: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item.shared);
        (item.own.encode(buffer)).map_err(|error| Status::internal(error.to_string()))
    }
}

#[derive(Debug)]
struct ConnectMethod(CoreService);

impl StreamingService<allot::AgentMessage> for ConnectMethod {
    type Response = OutgoingAgentMessage;
    type ResponseStream = OutboxStream<OutgoingAgentMessage>;
    type Future = BoxFuture<'static, Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<allot::AgentMessage>>) -> Self::Future {
        let service = self.0.clone();
        Box::pin(async move { service.connect_agent(request).await })
    }
}

/// Adds the method to `routes`.
pub(super) fn add_route(routes: Routes, service: CoreService) -> Routes {
    let connect = move |request: axum::extract::Request| async move {
        let mut grpc = Grpc::new(AgentStreamCodec).max_decoding_message_size(CALL_LEN_MAX);
        grpc.streaming(ConnectMethod(service), request).await
    };
    let path = format!("/{}/Connect", allot::agent_server::SERVICE_NAME);
    routes.into_axum_router().route(&path, any(connect)).into()
}
