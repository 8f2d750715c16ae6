//! One connection to one master: turns received messages into inputs, and sends the core's
//! messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use allotment_proto::allot::agent_client::AgentClient;
use allotment_proto::allot::agent_message::Message as Said;
use allotment_proto::mesos::agent_info::Feature;
use allotment_proto::{MESSAGE_LEN_MAX, allot};
use futures_util::StreamExt;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;

use super::leader::{Fence, Leader};
use super::network;
use super::relay::{self, Relay};
use crate::containerizer::supervisor::provision::Provisioner;
use crate::core::Input;

/// How many messages may be queued for a slow master. Beyond that the connection is closed, and
/// re-registration restores what was lost.
const QUEUE_LEN: usize = 8192;

/// A connection, or a connection attempt.
#[derive(Debug)]
pub(in super::super) struct Link {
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
pub(in super::super) struct Full;

impl Link {
    /// Starts connecting. The connection's events are sent to `inputs`.
    pub(in super::super) fn open(
        session: u64,
        url: String,
        (fence, relay): (Fence, Arc<Relay>),
        (host, provisioner): (watch::Receiver<allot::HostReport>, Provisioner),
        inputs: mpsc::Sender<Input>,
    ) -> Self {
        let (outgoing, queue) = mpsc::channel(QUEUE_LEN);
        let leaving = Arc::new(AtomicBool::new(false));
        let left = Arc::clone(&leaving);
        let unreliable = Arc::new(AtomicUsize::new(0));
        let gone = Arc::clone(&unreliable);
        let reports = Reports {
            host,
            provisioner,
            outgoing: outgoing.downgrade(),
        };
        let task = tokio::spawn(async move {
            // The master that is reached may differ from the configured one.
            let mut at = url;
            let ways = (&fence, &*relay);
            match run(session, &mut at, ways, (queue, gone), reports, &inputs).await {
                Ok(()) => tracing::info!(url = %at, "the master closed the connection"),
                Err(_) if left.load(Ordering::Relaxed) => {}
                Err(Broken::Unreachable(error)) => tracing::warn!(
                    url = %at,
                    %error,
                    "no connection to the master; check that it is running and its address is \
                     correct; retrying"
                ),
                Err(Broken::Unauthenticated(message)) => {
                    let error = &message;
                    tracing::warn!(url = %at, %error, "no connection to the master, which rejects this agent's credentials");
                    let _ = inputs.send(Input::Unauthenticated { message }).await;
                }
                Err(Broken::Elsewhere(answer)) => {
                    tracing::info!(url = %at, %answer, "another master was elected; connecting to it");
                }
                Err(Broken::Lost(error)) => tracing::warn!(
                    url = %at,
                    %error,
                    "lost the connection to the master; retrying"
                ),
            }
            // Sending fails only when the agent is stopping.
            let _ = inputs.send(Input::Disconnected { session }).await;
        });
        Self {
            session,
            outgoing,
            unreliable,
            leaving,
            task,
        }
    }

    pub(in super::super) fn send(&self, message: allot::AgentMessage) -> Result<(), Full> {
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
        self.outgoing.try_send(message).map_err(|_| Full)
    }

    /// From now on the end of the stream is expected.
    pub(in super::super) fn leave(&self) {
        self.leaving.store(true, Ordering::Relaxed);
    }

    /// Drops the connection at once.
    pub(in super::super) fn cut(self) {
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
struct Reports {
    host: watch::Receiver<allot::HostReport>,
    provisioner: Provisioner,
    /// Weak, because the stream ends when the link drops its sender.
    outgoing: mpsc::WeakSender<allot::AgentMessage>,
}

impl Reports {
    async fn forward(mut self) {
        while self.host.changed().await.is_ok()
            && let Some(outgoing) = self.outgoing.upgrade()
        {
            let report = Box::new(self.host.borrow_and_update().clone());
            // If the queue is full, the next report replaces this one.
            let _ = outgoing.try_send(allot::AgentMessage {
                message: Some(Said::Host(report)),
            });
        }
    }
}

/// How a connection ended.
#[derive(Debug)]
enum Broken {
    /// The connection failed before the master answered.
    Unreachable(String),
    /// The expected successor rejected the connection, because another master leads.
    Elsewhere(String),
    /// The leader rejected the agent's credentials.
    Unauthenticated(String),
    /// An established connection was lost.
    Lost(String),
}

async fn run(
    session: u64,
    at: &mut String,
    (fence, relay): (&Fence, &Relay),
    (queue, unreliable): (mpsc::Receiver<allot::AgentMessage>, Arc<AtomicUsize>),
    mut reports: Reports,
    inputs: &mpsc::Sender<Input>,
) -> Result<(), Broken> {
    let leader = Leader::find(at, fence).await;
    let leader = leader.map_err(|error| Broken::Unreachable(error.to_string()))?;
    at.clone_from(&leader.url);
    let mut client =
        AgentClient::new(leader.channel.clone()).max_decoding_message_size(MESSAGE_LEN_MAX);
    let refused = |status: tonic::Status| {
        let text = status_text(&status);
        if leader.names_another(&status) {
            Broken::Elsewhere(text)
        } else if status.code() == tonic::Code::Unauthenticated {
            Broken::Unauthenticated(text)
        } else {
            Broken::Unreachable(text)
        }
    };
    let opened = relay.open(&leader).await.map_err(refused)?;
    let relay_url = opened.as_ref().map(|opened| opened.url.clone());
    // The core answers with `register`, which has to be under way before the master replies.
    let _ = inputs.send(Input::Connected { session }).await;
    reports.host.mark_unchanged();
    let host = reports.host.clone();
    let queue = ReceiverStream::new(queue).map(move |mut message| {
        if let Some(len) = unreliable_len(&message) {
            unreliable.fetch_sub(len, Ordering::Relaxed);
        }
        if let Some(Said::Register(register)) = &mut message.message {
            register.host = Some(Box::new(host.borrow().clone()));
            register.agent.features = [
                Feature::Startup,
                Feature::ResizeVolume,
                Feature::Groups,
                Feature::Wrapper,
            ]
            .map(Into::into)
            .into();
            if let Some(url) = &relay_url {
                relay::advertise(url, register);
            }
        }
        message
    });
    let mut request = Request::new(queue);
    leader.introduce(request.metadata_mut());
    let response = client.connect(request).await.map_err(refused)?;
    leader.accepted(response.metadata());
    let (registered, is_registered) = tokio::sync::oneshot::channel();
    let (table, updates) = mpsc::channel(network::UPDATES_WAITING);
    let beside = async {
        if is_registered.await.is_ok() {
            let (provisioner, outgoing) = (reports.provisioner.clone(), reports.outgoing.clone());
            let network = network::follow(provisioner, updates, outgoing);
            tokio::join!(
                reports.forward(),
                network,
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
        ended = receive(session, &leader, response.into_inner(), registered, (inputs, &table)) => ended,
        reason = relayed => Err(Broken::Lost(reason)),
        never = beside => never,
    }
}

/// Forwards the master's messages to the event loop until the stream ends.
async fn receive(
    session: u64,
    leader: &Leader,
    mut messages: tonic::Streaming<allot::MasterMessage>,
    registered: tokio::sync::oneshot::Sender<()>,
    (inputs, table): (&mpsc::Sender<Input>, &mpsc::Sender<allot::NetworkUpdate>),
) -> Result<(), Broken> {
    let mut registered = Some(registered);
    while let Some(message) = messages
        .message()
        .await
        .map_err(|status| Broken::Lost(status_text(&status)))?
    {
        if !leader.may_say(message.term) {
            let reason = "it is a stale leader: another master was elected";
            return Err(Broken::Lost(reason.to_owned()));
        }
        if let Some(allot::master_message::Message::Registered(_)) = &message.message {
            leader.registered();
            if let Some(registered) = registered.take() {
                let _ = registered.send(());
            }
        }
        if let Some(allot::master_message::Message::Network(update)) = message.message {
            let _ = table.send(update).await;
            continue;
        }
        let _ = inputs.send(Input::Master { session, message }).await;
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
