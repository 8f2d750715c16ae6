//! The channel from request handlers and background tasks to the loop that owns the core.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::explanation::{Explanation, Query};
use super::failure::Failure;
use super::framework::Framework;
use crate::clock::wall_clock;

/// The capacity of the loop's message queue. Further requests wait in their connections.
pub(super) const MESSAGES_MAX: usize = 1024;
/// The number of chunks buffered for the client of a stream. Beyond this the stream is closed.
const CHUNKS_MAX: usize = 16 * 1024;

/// Delivers a result to its caller once the state that it was read from is durable, or else the
/// reason why that state never will be.
pub(super) type DurabilityCallback = Box<dyn FnOnce(Result<(), Failure>) + Send>;
pub(super) type RuntimeReplySender<T> = oneshot::Sender<Result<T, Failure>>;
type CoreAccess<F> = Box<dyn FnOnce(&mut F) -> Option<DurabilityCallback> + Send>;

pub(super) enum RuntimeMessage<F: Framework> {
    Request {
        request: F::Request,
        reply: RuntimeReplySender<F::Response>,
        stream: Option<mpsc::Sender<Bytes>>,
    },
    Notices(Vec<F::Notice>),
    Read(CoreAccess<F>),
    Update(CoreAccess<F>),
    Abdicate(RuntimeReplySender<()>),
}

/// A handle to the core of one term of leadership. Every call fails once the term has ended.
pub struct Handle<F: Framework> {
    messages: mpsc::Sender<RuntimeMessage<F>>,
    timeout: Option<Duration>,
}

impl<F: Framework> Clone for Handle<F> {
    fn clone(&self) -> Self {
        Self {
            messages: self.messages.clone(),
            timeout: self.timeout,
        }
    }
}

impl<F: Framework> std::fmt::Debug for Handle<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle").finish_non_exhaustive()
    }
}

impl<F: Framework> Handle<F> {
    pub(super) fn new(timeout: Option<Duration>) -> (Self, mpsc::Receiver<RuntimeMessage<F>>) {
        let (messages, received) = mpsc::channel(MESSAGES_MAX);
        (Self { messages, timeout }, received)
    }

    /// Sends a request to the core and returns its response, after its changes are durable.
    ///
    /// # Errors
    /// 503 if leadership is lost or the commit times out. The message says whether the request may
    /// have been applied. 400, 413 or 507 if its records exceed a [limit](crate::store::limits).
    pub async fn ask(&self, request: F::Request) -> Result<F::Response, Failure> {
        let stream = None;
        self.send(|reply| RuntimeMessage::Request {
            request,
            reply,
            stream,
        })
        .await
    }

    /// As [`Self::ask`], and also returns what [`Context::send`](super::Context::send) streams.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub async fn watch(
        &self,
        request: F::Request,
    ) -> Result<(F::Response, mpsc::Receiver<Bytes>), Failure> {
        let (stream, chunks) = mpsc::channel(CHUNKS_MAX);
        let stream = Some(stream);
        let response = self.send(|reply| RuntimeMessage::Request {
            request,
            reply,
            stream,
        });
        Ok((response.await?, chunks))
    }

    /// Sends notices to the core. They are dropped if the term has ended.
    pub async fn notify(&self, notices: Vec<F::Notice>) {
        let _ended = self.messages.send(RuntimeMessage::Notices(notices)).await;
    }

    /// Reads the core, and returns the result once everything that it saw is durable.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&F) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.inspect_then(read, |value| value).await
    }

    /// As [`Self::inspect`]. `then` runs in the loop, after the effects of all earlier steps and
    /// before those of any later one, so a listener that it registers misses nothing.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub async fn inspect_then<T: Send + 'static, U: Send + 'static>(
        &self,
        read: impl FnOnce(&F) -> T + Send + 'static,
        then: impl FnOnce(T) -> U + Send + 'static,
    ) -> Result<U, Failure> {
        self.read(|core| read(core), then).await
    }

    /// Changes the core directly, and steps it with a tick, which must return the change's records.
    /// Returns once those are durable. Prefer [`Self::ask`] if you can add a request.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub async fn update<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut F) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.send(|reply| {
            RuntimeMessage::Update(Box::new(move |core| {
                let value = change(core);
                let release: DurabilityCallback =
                    Box::new(move |is_durable| drop(reply.send(is_durable.map(|()| value))));
                Some(release)
            }))
        })
        .await
    }

    /// Reads the core without waiting for a commit. Use it for metrics and hints only.
    ///
    /// # Errors
    /// The term has ended.
    pub async fn peek<T: Send + 'static>(
        &self,
        read: impl FnOnce(&F) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.send(|reply| {
            RuntimeMessage::Read(Box::new(move |core| {
                let _gone = reply.send(Ok(read(core)));
                None
            }))
        })
        .await
    }

    /// Calls [`Framework::explain`].
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub async fn explain(&self, query: Query) -> Result<Vec<Explanation>, Failure> {
        let explain = move |core: &mut F| core.explain(wall_clock(), &query);
        self.read(explain, |items| items).await
    }

    /// Gives up leadership, so that a standby takes over.
    ///
    /// # Errors
    /// The term has already ended.
    pub async fn abdicate(&self) -> Result<(), Failure> {
        self.send(RuntimeMessage::Abdicate).await
    }

    async fn read<T: Send + 'static, U: Send + 'static>(
        &self,
        read: impl FnOnce(&mut F) -> T + Send + 'static,
        then: impl FnOnce(T) -> U + Send + 'static,
    ) -> Result<U, Failure> {
        self.send(|reply| {
            RuntimeMessage::Read(Box::new(move |core| {
                let value = read(core);
                let release: DurabilityCallback =
                    Box::new(move |is_durable| drop(reply.send(is_durable.map(|()| then(value)))));
                Some(release)
            }))
        })
        .await
    }

    async fn send<T>(
        &self,
        message: impl FnOnce(RuntimeReplySender<T>) -> RuntimeMessage<F>,
    ) -> Result<T, Failure> {
        let (reply, response) = oneshot::channel();
        let message = message(reply);
        let exchange = async {
            self.messages.send(message).await.map_err(|_| {
                Failure::unavailable("leadership lost before the request was read: try again")
            })?;
            response.await.map_err(|_| {
                Failure::unavailable(
                    "leadership lost: the request may have been applied, so check before retrying",
                )
            })?
        };
        let Some(limit) = self.timeout else {
            return exchange.await;
        };
        tokio::time::timeout(limit, exchange).await.map_err(|_| {
            Failure::unavailable(format!(
                "the framework's state was not committed within {} s (see `allot master check`): \
                 the request may still be applied, so check before retrying",
                limit.as_secs()
            ))
        })?
    }
}
