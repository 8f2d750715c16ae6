//! One connection to one master: turns received messages into inputs, and sends the core's
//! messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use allotment_containerizer::supervisor::provision::Provisioner;
use allotment_proto::MESSAGE_LEN_MAX;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_client::AgentClient;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;

use super::leader::{AgentLeaderConnection, LeaderFence};
use super::network;
use super::relay::{self, AgentRelay};
use crate::internal::core::AgentInput;

/// How many messages may be queued for a slow master. Beyond that the connection is closed, and
/// re-registration restores what was lost.
const QUEUE_LEN: usize = 8192;

/// A connection, or a connection attempt.
#[derive(Debug)]
pub(in super::super) struct MasterLink {
    pub(in super::super) session: u64,
    outgoing: mpsc::Sender<allot::AgentMessage>,
    /// The queued bytes of executor messages, which are best effort.
    unreliable: Arc<AtomicUsize>,
    /// The agent is leaving, so errors at the end of the stream are not logged.
    leaving: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

/// The most queued bytes of executor messages; more are dropped.
const UNRELIABLE_MAX: usize = 16 << 20;

/// The size of a best-effort message; `None` for a message that must not be dropped.
fn unreliable_len(message: &allot::AgentMessage) -> Option<usize> {
    match &message.message {
        Some(allot::agent_message::Message::ExecutorMessage(message)) => Some(message.data.len()),
        _ => None,
    }
}

/// The send queue is full, because the master is too slow or unreachable.
#[derive(Debug)]
pub(in super::super) struct LinkQueueFull;

impl MasterLink {
    /// Starts connecting. The connection's events are sent to `inputs`.
    pub(in super::super) fn open(
        session: u64,
        url: String,
        (fence, relay): (LeaderFence, Arc<AgentRelay>),
        (host, provisioner): (watch::Receiver<allot::HostReport>, Provisioner),
        inputs: mpsc::Sender<AgentInput>,
    ) -> Self {
        let (outgoing, queue) = mpsc::channel(QUEUE_LEN);
        let leaving = Arc::new(AtomicBool::new(false));
        let is_leaving = Arc::clone(&leaving);
        let unreliable = Arc::new(AtomicUsize::new(0));
        let queued_bytes = Arc::clone(&unreliable);
        let reports = HostReportForwarder {
            host,
            provisioner,
            outgoing: outgoing.downgrade(),
        };
        let task = tokio::spawn(async move {
            // The master that is reached may differ from the configured one.
            let mut master_url = url;
            let fence_and_relay = (&fence, &*relay);
            match run(
                session,
                &mut master_url,
                fence_and_relay,
                (queue, queued_bytes),
                reports,
                &inputs,
            )
            .await
            {
                Ok(()) => tracing::info!(url = %master_url, "the master closed the connection"),
                Err(_) if is_leaving.load(Ordering::Relaxed) => {}
                Err(MasterLinkError::Unreachable(error)) => tracing::warn!(
                    url = %master_url,
                    %error,
                    "no connection to the master; check that it is running and its address is \
                     correct; retrying"
                ),
                Err(MasterLinkError::Unauthenticated(message)) => {
                    let error = &message;
                    tracing::warn!(url = %master_url, %error, "no connection to the master, which rejects this agent's credentials");
                    let _ = inputs.send(AgentInput::Unauthenticated { message }).await;
                }
                Err(MasterLinkError::Redirected(answer)) => {
                    tracing::info!(url = %master_url, %answer, "another master was elected; connecting to it");
                }
                Err(MasterLinkError::Lost(error)) => tracing::warn!(
                    url = %master_url,
                    %error,
                    "lost the connection to the master; retrying"
                ),
            }
            // Sending fails only when the agent is stopping.
            let _ = inputs.send(AgentInput::Disconnected { session }).await;
        });
        Self {
            session,
            outgoing,
            unreliable,
            leaving,
            task,
        }
    }

    pub(in super::super) fn send(&self, message: allot::AgentMessage) -> Result<(), LinkQueueFull> {
        if let Some(len) = unreliable_len(&message) {
            // An executor that sends too much must not cause the agent to lose its connection.
            let waiting = self.unreliable.load(Ordering::Relaxed);
            let crowded = self.outgoing.capacity() < QUEUE_LEN / 2;
            if crowded || waiting + len > UNRELIABLE_MAX {
                tracing::debug!(
                    "an executor sends messages faster than the master reads them; dropping a \
                     message"
                );
                return Ok(());
            }
            self.unreliable.fetch_add(len, Ordering::Relaxed);
        }
        self.outgoing.try_send(message).map_err(|_| LinkQueueFull)
    }

    /// From now on the end of the stream is expected.
    pub(in super::super) fn leave(&self) {
        self.leaving.store(true, Ordering::Relaxed);
    }

    /// Drops the connection at once.
    pub(in super::super) fn abort(self) {
        self.task.abort();
    }

    /// Closes the connection after flushing queued messages, with a timeout.
    pub(in super::super) async fn close(self) {
        self.leave();
        let Self { outgoing, task, .. } = self;
        drop(outgoing);
        let abort = task.abort_handle();
        if tokio::time::timeout(Duration::from_secs(2), task)
            .await
            .is_err()
        {
            abort.abort();
        }
    }
}

/// Forwards host reports to the master.
#[derive(Debug)]
struct HostReportForwarder {
    host: watch::Receiver<allot::HostReport>,
    provisioner: Provisioner,
    /// Weak, because the stream ends when the link drops its sender.
    outgoing: mpsc::WeakSender<allot::AgentMessage>,
}

impl HostReportForwarder {
    async fn forward(mut self) {
        while self.host.changed().await.is_ok()
            && let Some(outgoing) = self.outgoing.upgrade()
        {
            let report = Box::new(self.host.borrow_and_update().clone());
            // If the queue is full, the next report replaces this one.
            let message = Some(AgentMessageKind::Host(report));
            let _ = outgoing.try_send(allot::AgentMessage { message });
        }
    }
}

/// How a connection ended.
#[derive(Debug)]
enum MasterLinkError {
    /// The connection failed before the master answered.
    Unreachable(String),
    /// The expected successor rejected the connection, because another master leads.
    Redirected(String),
    /// The leader rejected the agent's credentials.
    Unauthenticated(String),
    /// An established connection was lost.
    Lost(String),
}

/// Finds the leader, opens the stream to it, and forwards messages until the connection ends.
async fn run(
    session: u64,
    master_url: &mut String,
    (fence, relay): (&LeaderFence, &AgentRelay),
    (queue, unreliable): (mpsc::Receiver<allot::AgentMessage>, Arc<AtomicUsize>),
    mut reports: HostReportForwarder,
    inputs: &mpsc::Sender<AgentInput>,
) -> Result<(), MasterLinkError> {
    let leader = AgentLeaderConnection::find(master_url, fence).await;
    let leader = leader.map_err(|error| MasterLinkError::Unreachable(error.to_string()))?;
    master_url.clone_from(&leader.url);
    let mut client =
        AgentClient::new(leader.channel.clone()).max_decoding_message_size(MESSAGE_LEN_MAX);
    let link_error = |status: tonic::Status| {
        let text = status_text(&status);
        if leader.record_redirect(&status) {
            MasterLinkError::Redirected(text)
        } else if status.code() == tonic::Code::Unauthenticated {
            MasterLinkError::Unauthenticated(text)
        } else {
            MasterLinkError::Unreachable(text)
        }
    };
    let opened = relay.open(&leader).await.map_err(link_error)?;
    let relay_url = opened.as_ref().map(|opened| opened.url.clone());
    // The core answers with `register`, which has to be under way before the master replies.
    let _ = inputs.send(AgentInput::Connected { session }).await;
    reports.host.mark_unchanged();
    let host = reports.host.clone();
    let queue = ReceiverStream::new(queue).map(move |mut message| {
        if let Some(len) = unreliable_len(&message) {
            unreliable.fetch_sub(len, Ordering::Relaxed);
        }
        if let Some(AgentMessageKind::Register(register)) = &mut message.message {
            register.host = Some(Box::new(host.borrow().clone()));
            (register.agent.features).extend(super::super::platform::FEATURES);
            if let Some(url) = &relay_url {
                relay::advertise(url, register);
            }
        }
        message
    });
    let mut request = Request::new(queue);
    leader.add_metadata(request.metadata_mut());
    let response = client.connect(request).await.map_err(link_error)?;
    leader.on_accepted(response.metadata());
    let (registered, is_registered) = tokio::sync::oneshot::channel();
    let (network_updates, updates) = mpsc::channel(network::UPDATE_QUEUE_LEN);
    let background = async {
        if is_registered.await.is_ok() {
            let (provisioner, outgoing) = (reports.provisioner.clone(), reports.outgoing.clone());
            let network = network::follow(provisioner.clone(), updates, outgoing);
            let ingress = (provisioner.opened_networks()).map(|networks| {
                provisioner
                    .ingress()
                    .serve(networks, leader.channel.clone())
            });
            tokio::join!(
                reports.forward(),
                network,
                OptionFuture::from(ingress),
                leader.watch(),
                leader.stand_by()
            );
        }
        std::future::pending().await
    };
    let relayed = async {
        match opened {
            Some(opened) => relay.serve(&leader.url, opened).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        ended = receive(session, &leader, response.into_inner(), registered, (inputs, &network_updates)) => ended,
        reason = relayed => Err(MasterLinkError::Lost(reason)),
        never = background => never,
    }
}

/// Forwards the master's messages to the event loop until the stream ends.
async fn receive(
    session: u64,
    leader: &AgentLeaderConnection,
    mut messages: tonic::Streaming<allot::MasterMessage>,
    registered: tokio::sync::oneshot::Sender<()>,
    (inputs, network_updates): (
        &mpsc::Sender<AgentInput>,
        &mpsc::Sender<allot::NetworkUpdate>,
    ),
) -> Result<(), MasterLinkError> {
    let mut registered = Some(registered);
    while let Some(message) = messages
        .message()
        .await
        .map_err(|status| MasterLinkError::Lost(status_text(&status)))?
    {
        let message = (message.expand()).map_err(|error| {
            MasterLinkError::Lost(format!("cannot decompress the endpoint table: {error}"))
        })?;
        if !leader.accepts_term(message.term) {
            let reason = "it is a stale leader: another master was elected";
            return Err(MasterLinkError::Lost(reason.to_owned()));
        }
        if let Some(allot::master_message::Message::Registered(_)) = &message.message {
            leader.on_registered();
            if let Some(registered) = registered.take() {
                let _ = registered.send(());
            }
        }
        if let Some(allot::master_message::Message::Network(update)) = message.message {
            let _ = network_updates.send(update).await;
            continue;
        }
        let _ = inputs.send(AgentInput::Master { session, message }).await;
    }
    Ok(())
}

pub(super) fn status_text(status: &tonic::Status) -> String {
    match status.message() {
        "" => status.code().to_string(),
        message => message.to_owned(),
    }
}

/// An error with its causes, which tonic hides.
pub(super) fn describe(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}
