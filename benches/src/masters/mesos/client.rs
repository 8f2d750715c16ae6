//! A client of the Mesos scheduler API: an event stream, and connections for calls.

use allotment_proto::recordio::RecordIoReader;
use allotment_proto::scheduler::{Call, Event, call, event};
use allotment_proto::{MESSAGE_LEN_MAX, json, mesos};
use anyhow::{Context as _, bail, ensure};
use prost::{Message, Name};

use super::http::RawHttpConnection;

const SCHEDULER: &str = "POST /api/v1/scheduler";

#[derive(Debug, Clone, Copy)]
pub(super) enum MesosBenchEncoding {
    Json,
    Protobuf,
}

impl MesosBenchEncoding {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Json => "JSON",
            Self::Protobuf => "protobuf",
        }
    }

    /// `Content-Type` and `Accept`.
    pub(super) fn headers(self) -> String {
        let media_type = match self {
            Self::Json => "application/json",
            Self::Protobuf => "application/x-protobuf",
        };
        format!("Content-Type: {media_type}\r\nAccept: {media_type}\r\n")
    }

    pub(super) fn encode<M: Message + Name>(self, message: &M) -> Vec<u8> {
        match self {
            Self::Json => json::encode(message),
            Self::Protobuf => message.encode_to_vec(),
        }
    }
}

/// A subscribed framework. It is torn down when its [`MesosEventReader`] are dropped.
#[derive(Debug)]
pub(super) struct MesosBenchSubscription {
    pub(super) heartbeat_seconds: f64,
    id: mesos::FrameworkId,
    master: String,
    encoding: MesosBenchEncoding,
    /// The request headers, including the stream ID.
    headers: String,
}

impl MesosBenchSubscription {
    /// Subscribes in the role `*`.
    pub(super) async fn open(
        master: &str,
        encoding: MesosBenchEncoding,
        name: &str,
    ) -> anyhow::Result<(Self, MesosEventReader)> {
        let framework_info = mesos::FrameworkInfo {
            user: "nobody".to_owned(),
            name: name.to_owned(),
            ..Default::default()
        };
        let subscribe = Call {
            r#type: Some(call::Type::Subscribe.into()),
            subscribe: Some(Box::new(call::Subscribe {
                framework_info,
                ..Default::default()
            })),
            ..Default::default()
        };
        let (headers, body) = (encoding.headers(), encoding.encode(&subscribe));
        let mut connection = RawHttpConnection::open(master).await?;
        let head = connection.send(SCHEDULER, &headers, &body, 200).await?;
        let stream = head.header("mesos-stream-id");
        let stream = stream.context("the response to SUBSCRIBE has no Mesos-Stream-Id")?;
        let mut events = MesosEventReader {
            connection,
            encoding,
            chunk: Vec::new(),
            records: RecordIoReader::new(MESSAGE_LEN_MAX),
        };
        let subscribed = events.next().await?.subscribed;
        let subscribed = subscribed.context("the first event is not SUBSCRIBED")?;
        let subscription = Self {
            heartbeat_seconds: subscribed.heartbeat_interval_seconds(),
            id: subscribed.framework_id,
            master: master.to_owned(),
            encoding,
            headers: format!("{headers}Mesos-Stream-Id: {stream}\r\n"),
        };
        Ok((subscription, events))
    }

    /// Opens a connection for calls.
    pub(super) async fn caller(&self) -> anyhow::Result<MesosCallSender> {
        Ok(MesosCallSender {
            connection: RawHttpConnection::open(&self.master).await?,
            id: self.id.clone(),
            encoding: self.encoding,
            headers: self.headers.clone(),
        })
    }
}

#[derive(Debug)]
pub(super) struct MesosEventReader {
    connection: RawHttpConnection,
    encoding: MesosBenchEncoding,
    chunk: Vec<u8>,
    records: RecordIoReader,
}

impl MesosEventReader {
    /// The next event. An ERROR event and the end of the stream are errors.
    pub(super) async fn next(&mut self) -> anyhow::Result<Event> {
        let record = loop {
            if let Some(record) = self.records.take()? {
                break record;
            }
            self.chunk.clear();
            let is_open = self.connection.chunk(&mut self.chunk).await?;
            ensure!(is_open, "the master ended the event stream");
            self.records.extend(&self.chunk);
        };
        let event: Event = match self.encoding {
            MesosBenchEncoding::Json => json::decode(&record)?,
            MesosBenchEncoding::Protobuf => Event::decode(record.as_slice())?,
        };
        if let Some(event::Error { message }) = &event.error {
            bail!("the master sent ERROR: {message}");
        }
        Ok(event)
    }
}

#[derive(Debug)]
pub(super) struct MesosCallSender {
    connection: RawHttpConnection,
    id: mesos::FrameworkId,
    encoding: MesosBenchEncoding,
    headers: String,
}

impl MesosCallSender {
    /// Sends the call that `fill` completes, and waits for its 202.
    pub(super) async fn call(
        &mut self,
        kind: call::Type,
        fill: impl FnOnce(&mut Call),
    ) -> anyhow::Result<()> {
        let mut call = Call {
            framework_id: Some(self.id.clone()),
            r#type: Some(kind.into()),
            ..Default::default()
        };
        fill(&mut call);
        let (connection, body) = (&mut self.connection, self.encoding.encode(&call));
        let head = connection
            .send(SCHEDULER, &self.headers, &body, 202)
            .await?;
        connection.body(&head, &mut Vec::new()).await
    }
}
