//! The connection to a log collector.

use std::io;
use std::time::Duration;

use allotment_images::web::{DownloadClient, HttpResponseBody, WebRequestError};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UdpSocket};
use url::Url;

use super::backlog::LogLines;
use super::encode;
use crate::config::LogDestination;

const TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_LEN_MAX: usize = 64 * 1024;
/// The only statuses after which OTLP allows another attempt.
const RETRYABLE: [u16; 4] = [429, 502, 503, 504];
/// The statuses that usually concern the address or the login, and not a batch.
const MISCONFIGURED: [u16; 5] = [401, 403, 404, 405, 407];

#[derive(Debug, thiserror::Error)]
pub(super) enum DeliveryError {
    /// The same lines would be rejected again.
    #[error("it answered {0}")]
    Rejected(StatusCode),
    #[error("it answered {0}")]
    Unavailable(StatusCode),
    #[error("it did not respond within {} s", TIMEOUT.as_secs())]
    TimedOut,
    #[error(transparent)]
    Http(#[from] WebRequestError),
    #[error(transparent)]
    Socket(#[from] io::Error),
}

pub(super) struct CollectorConnection {
    destination: LogDestination,
    web: DownloadClient,
    hostname: String,
    stream: Option<TcpStream>,
}

impl CollectorConnection {
    pub(super) const fn new(
        destination: LogDestination,
        web: DownloadClient,
        hostname: String,
    ) -> Self {
        Self {
            destination,
            web,
            hostname,
            stream: None,
        }
    }

    /// Returns the number of lines that the collector reports as rejected.
    pub(super) async fn send(&mut self, batch: &[LogLines]) -> Result<u64, DeliveryError> {
        let sent = async {
            match self.destination.clone() {
                LogDestination::Otlp(url) => return self.post(&url, batch).await,
                LogDestination::SyslogTcp(address) => self.write(&address, batch).await?,
                LogDestination::SyslogUdp(address) => self.send_datagrams(&address, batch).await?,
            }
            Ok(0)
        };
        let sent = tokio::time::timeout(TIMEOUT, sent).await;
        sent.unwrap_or(Err(DeliveryError::TimedOut))
    }

    async fn request(
        &self,
        url: &Url,
        batch: &[LogLines],
    ) -> Result<Response<HttpResponseBody>, WebRequestError> {
        let json = HeaderValue::from_static("application/json");
        let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, json)]);
        let body = encode::otlp(&self.hostname, batch).into();
        self.web.post(url, &headers, body, TIMEOUT).await
    }

    async fn post(&self, url: &Url, batch: &[LogLines]) -> Result<u64, DeliveryError> {
        let mut response = self.request(url, batch).await?;
        let status = response.status();
        // An operator can repair a wrong address or password, and the lines wait for that. A firewall
        // gives the same answers to some lines, but it accepts a request without any.
        if status.is_redirection() || MISCONFIGURED.contains(&status.as_u16()) {
            if !self.request(url, &[]).await?.status().is_success() {
                return Err(DeliveryError::Unavailable(status));
            }
            response = self.request(url, batch).await?;
        }
        match response.status() {
            status if status.is_success() => {}
            status if RETRYABLE.contains(&status.as_u16()) => {
                return Err(DeliveryError::Unavailable(status));
            }
            status => return Err(DeliveryError::Rejected(status)),
        }
        let body = Limited::new(response.into_body(), RESPONSE_LEN_MAX).collect();
        let body = body.await.map(|body| body.to_bytes()).unwrap_or_default();
        let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        let rejected = &answer["partialSuccess"]["rejectedLogRecords"];
        let rejected = rejected
            .as_u64()
            .or_else(|| rejected.as_str()?.parse().ok());
        Ok(rejected.unwrap_or(0))
    }

    /// Frames each message with its length, as in RFC 6587.
    async fn write(&mut self, address: &str, batch: &[LogLines]) -> io::Result<()> {
        // The first write to a closed connection would succeed, and its lines would be lost.
        let is_open = |stream: &TcpStream| {
            let read = stream.try_read(&mut [0]);
            read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        };
        let mut stream = match self.stream.take().filter(is_open) {
            Some(stream) => stream,
            None => TcpStream::connect(address).await?,
        };
        for lines in batch {
            let frames = encode::syslog(&self.hostname, lines);
            let frames: String = frames.map(|it| format!("{} {it}", it.len())).collect();
            stream.write_all(frames.as_bytes()).await?;
        }
        self.stream = Some(stream);
        Ok(())
    }

    async fn send_datagrams(&self, address: &str, batch: &[LogLines]) -> io::Result<()> {
        let server = tokio::net::lookup_host(address).await?.next();
        let server = server.ok_or(io::ErrorKind::NotFound)?;
        let socket = UdpSocket::bind(if server.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        })
        .await?;
        socket.connect(server).await?;
        for lines in batch {
            for message in encode::syslog(&self.hostname, lines) {
                socket.send(message.as_bytes()).await?;
            }
        }
        socket.take_error()?.map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use http_body_util::Empty;

    use super::*;

    #[tokio::test]
    async fn a_batch_is_repeated_only_if_otlp_says_so_or_the_address_is_wrong() {
        for (statuses, is_repeated) in [
            (&[429, 502, 503, 504, 401, 404, 405][..], true),
            (&[400, 413, 415, 422, 500, 501, 507], false),
        ] {
            for &status in statuses {
                let web = DownloadClient::new(move |_| {
                    let body = Empty::new().map_err(|never| match never {}).boxed();
                    std::future::ready(Ok(Response::builder().status(status).body(body).unwrap()))
                        .boxed()
                });
                let destination = LogDestination::Otlp("http://127.0.0.1:4318".parse().unwrap());
                let error = CollectorConnection::new(destination, web, String::new())
                    .send(&[])
                    .await
                    .unwrap_err();
                assert_eq!(
                    !matches!(error, DeliveryError::Rejected(_)),
                    is_repeated,
                    "{status}"
                );
            }
        }
    }
}
