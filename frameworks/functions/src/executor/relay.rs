//! Relays between a Python executor and the framework, and writes the files that calls return.
//!
//! Python keeps each call until it has a result, and sends it again after a broken link.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_framework_sdk::security::Credentials;
use bytes::{Buf as _, Bytes, BytesMut};
use prost::Message as _;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;

use super::REPLY_ID;
use super::record::{self, RecordReader};
use super::sync::{FilesRequest, SharedFiles};
use crate::internal::result_files::{LOST_ATTEMPT, ResultFiles};
use crate::link::{
    BATCH_LEN, CallItem, CallOutcome, FunctionLink, LinkError, LinkFrame, SILENCE_MAX,
};
use crate::map::body::{ResultBody, Spool};

/// A call's further files wait on disk until it has sent the last one.
const IN_MEMORY_LEN_MAX: u64 = 64 << 10;

/// Why the relay has stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RelayEnd {
    #[error("the Python process has closed its executor")]
    CallerGone(#[from] io::Error),
    #[error("the connection to the functions framework broke")]
    LinkBroken,
    /// The framework has ended the map for this reason.
    #[error("{0}")]
    Failed(String),
}

/// An open link to an executor's function.
#[derive(Debug)]
pub struct ExecutorLink(FunctionLink);

impl ExecutorLink {
    /// # Errors
    /// The framework is unavailable, or the function is not an executor of the caller.
    pub async fn open(credentials: &Credentials, url: &str, name: &str) -> Result<Self, LinkError> {
        let path = format!("/v1/functions/{name}/map?executor=true");
        FunctionLink::open(credentials, url, &path).await.map(Self)
    }
}

/// The connection to the Python process.
#[derive(Debug)]
pub struct ExecutorRelay {
    reader: RecordReader<OwnedReadHalf>,
    writer: OwnedWriteHalf,
    /// The records that are not written yet.
    unwritten: BytesMut,
    /// How many new links Python has yet to confirm. Until then, its records are for earlier ones.
    n_unconfirmed: u64,
}

/// The files of the calls that are finishing.
#[derive(Debug)]
pub struct ReturnedFiles {
    pub(crate) files: ResultFiles,
    incomplete: BTreeMap<u64, anyhow::Result<ResultBody>>,
    spool: Spool,
    /// `None` without a project.
    pub(crate) shared: Option<Arc<Mutex<SharedFiles>>>,
}

fn lock(shared: &Mutex<SharedFiles>) -> MutexGuard<'_, SharedFiles> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ExecutorRelay {
    /// Also returns the executor's settings, which are its first record.
    ///
    /// # Errors
    /// Python has closed the socket.
    pub async fn accept(socket: UnixStream) -> io::Result<(Self, Bytes)> {
        let (reader, writer) = socket.into_split();
        let mut reader = RecordReader::new(reader);
        let (_, settings) = reader.next().await?;
        let relay = Self {
            reader,
            writer,
            unwritten: BytesMut::new(),
            n_unconfirmed: 0,
        };
        Ok((relay, settings))
    }

    /// Tells Python why it has no link, and returns only when Python is gone. Cancel safe.
    pub async fn report_outage(&mut self, problem: &str) -> io::Result<()> {
        put_status(&mut self.unwritten, 0, Some(problem));
        let mut discard = async || -> io::Result<()> {
            loop {
                if self.reader.next().await?.0 == record::CONNECTED {
                    self.n_unconfirmed = self.n_unconfirmed.saturating_sub(1);
                }
            }
        };
        let written = self.writer.write_all_buf(&mut self.unwritten);
        futures_util::future::try_join(written, discard())
            .await
            .map(|((), ())| ())
    }

    /// Relays until either side ends. `greeting` tells Python about the new link.
    ///
    /// The two directions run independently, because Python does not read while it writes.
    pub async fn run(
        &mut self,
        link: ExecutorLink,
        greeting: &str,
        files: &mut ReturnedFiles,
    ) -> RelayEnd {
        let FunctionLink { sender, mut frames } = link.0;
        record::put(&mut self.unwritten, record::CONNECTED, greeting.as_bytes());
        self.n_unconfirmed += 1;
        let (shared, (replies, mut unsent)) = (files.shared.clone(), mpsc::unbounded_channel());
        // A worker has one request at a time. Receiving must not wait for room in the link.
        let send_replies = async {
            while let Some(reply) = unsent.recv().await {
                let frame = LinkFrame {
                    items: vec![reply],
                    ..LinkFrame::default()
                };
                let _ended = sender.send(frame.to_bytes()).await;
            }
            Ok(RelayEnd::LinkBroken)
        };
        let receive = async {
            loop {
                self.writer.write_all_buf(&mut self.unwritten).await?;
                let Ok(Some(frame)) = tokio::time::timeout(SILENCE_MAX, frames.next()).await else {
                    return Ok(RelayEnd::LinkBroken);
                };
                if let Some(error) = frame.error {
                    return Ok(RelayEnd::Failed(error));
                }
                match frame
                    .status
                    .as_ref()
                    .map(|it| (it.workers, it.problem.as_deref()))
                {
                    Some((_, Some(LOST_ATTEMPT))) if shared.is_some() => {
                        record::put(&mut self.unwritten, record::NOTE, LOST_ATTEMPT.as_bytes());
                    }
                    None | Some((_, Some(LOST_ATTEMPT))) => {}
                    Some((workers, problem)) => put_status(&mut self.unwritten, workers, problem),
                }
                for outcome in frame.outcomes {
                    files.on_outcome(outcome, &mut self.unwritten, &replies);
                }
            }
        };
        let ended = tokio::select! {
            biased;
            ended = receive => ended,
            ended = send(&mut self.reader, &mut self.n_unconfirmed, &sender, shared.as_deref()) => ended,
            ended = send_replies => ended,
        };
        ended.unwrap_or_else(RelayEnd::from)
    }
}

fn put_status(out: &mut BytesMut, workers: u64, problem: Option<&str>) {
    record::put(
        out,
        record::STATUS,
        json!([workers, problem]).to_string().as_bytes(),
    );
}

/// Returns only when Python is gone. The other direction learns why a link has ended.
async fn send(
    reader: &mut RecordReader<OwnedReadHalf>,
    n_unconfirmed: &mut u64,
    sender: &mpsc::Sender<Bytes>,
    shared: Option<&Mutex<SharedFiles>>,
) -> io::Result<RelayEnd> {
    let mut frame = LinkFrame::default();
    loop {
        let (mut next, mut len) = (Some(reader.next().await?), 0);
        while let Some((kind, mut payload)) = next {
            let number = payload.try_get_u64()?;
            len += payload.len();
            if let Some(shared) = shared.filter(|_| kind == record::CALL) {
                payload = lock(shared).with_generation(number, payload);
            }
            match kind {
                record::SUBMITTED => shared
                    .into_iter()
                    .for_each(|it| lock(it).on_submitted(number)),
                record::CONNECTED => *n_unconfirmed = n_unconfirmed.saturating_sub(1),
                _ if *n_unconfirmed > 0 => {}
                record::BACKLOG => frame.returned = number,
                _ => frame.items.push(CallItem {
                    index: number,
                    payload,
                    request_id: if kind == record::REPLY { REPLY_ID } else { "" }.to_owned(),
                    may_stream: true,
                    ..CallItem::default()
                }),
            }
            next = (len < BATCH_LEN).then(|| reader.try_next()).flatten();
        }
        let _ended = sender.send(frame.to_bytes()).await;
        frame.items.clear();
    }
}

impl ReturnedFiles {
    /// Writes below `directory`, and keeps what the user has changed there since `started_ns`.
    pub fn new(directory: PathBuf, started_ns: u64) -> Self {
        Self {
            files: ResultFiles::new(directory, started_ns, true),
            incomplete: BTreeMap::new(),
            spool: Spool::default(),
            shared: None,
        }
    }

    /// Takes the files out of a part of a result, and adds the rest to `out`.
    fn on_outcome(
        &mut self,
        mut outcome: CallOutcome,
        out: &mut BytesMut,
        replies: &mpsc::UnboundedSender<CallItem>,
    ) {
        let head = [outcome.index, outcome.offset].map(u64::to_be_bytes);
        record::put(out, record::OUTCOME, head.as_flattened());
        if outcome.offset == 0 || outcome.is_error {
            self.incomplete.remove(&outcome.index);
        }
        if outcome.is_error {
            return record::put(out, record::FAILED, &outcome.payload);
        }
        while let Some((kind, mut data)) = record::take(&mut outcome.payload) {
            match kind {
                record::FILE => self.add(outcome.index, &data),
                record::NEED_FILES => {
                    let request = FilesRequest::decode(data).unwrap_or_default();
                    let _ended = replies.send(CallItem {
                        index: outcome.index,
                        payload: self.reply(&request, out),
                        request_id: REPLY_ID.to_owned(),
                        may_stream: true,
                        ..CallItem::default()
                    });
                }
                record::FILES_END => {
                    let worker = data.try_get_u64().unwrap_or_default();
                    if let Err(error) = self.deliver(outcome.index, worker, out) {
                        let failure =
                            CallOutcome::error("Command.LostOutput", &format!("{error:#}"));
                        return record::put(out, record::FAILED, &failure.payload);
                    }
                }
                _ => record::put(out, kind, &data),
            }
        }
    }

    fn add(&mut self, call: u64, part: &[u8]) {
        let body = self
            .incomplete
            .entry(call)
            .or_insert_with(|| Ok(ResultBody::default()));
        match body {
            // A temporary file would cost a call more than its small result.
            Ok(parts) if parts.len() + part.len() as u64 <= IN_MEMORY_LEN_MAX => {
                parts.push(Bytes::copy_from_slice(part));
            }
            Ok(parts) => {
                if let Err(error) = parts.push_to_disk(part, &mut self.spool) {
                    *body = Err(error.into());
                }
            }
            Err(_) => {}
        }
    }

    fn deliver(&mut self, call: u64, worker: u64, out: &mut BytesMut) -> anyhow::Result<()> {
        let body = self
            .incomplete
            .remove(&call)
            .transpose()?
            .unwrap_or_default();
        let extracted = self.files.extract(body, (worker, true), true);
        if let Some(shared) = &self.shared {
            let written = self.files.written.replace(Vec::new());
            lock(shared)
                .project
                .on_delivered(written.unwrap_or_default());
        }
        for note in self.files.notes.drain(..) {
            record::put(out, record::NOTE, note.to_string().as_bytes());
        }
        extracted.map(drop)
    }

    fn reply(&self, request: &FilesRequest, out: &mut BytesMut) -> Bytes {
        let Some(mut shared) = self.shared.as_deref().map(lock) else {
            return Bytes::copy_from_slice(&request.id.to_be_bytes());
        };
        let reply = shared.reply(request);
        for note in shared.project.take_notes() {
            record::put(out, record::NOTE, note.as_bytes());
        }
        reply
    }
}
