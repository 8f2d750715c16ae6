//! Serves a function as a client of Lambda's Runtime API.
//!
//! It sends each result together with the next poll, which halves the context switches. No HTTP
//! client library pipelines requests, and the only peer is Allotment's own worker.

use std::convert::Infallible;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::Serialize;
use serde::de::DeserializeOwned;

const NEXT: &str = "GET /2018-06-01/runtime/invocation/next HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// Reads a response's request id and body.
fn receive(link: &mut BufReader<TcpStream>) -> io::Result<(String, Vec<u8>)> {
    let (mut line, mut id, mut body) = (String::with_capacity(256), String::new(), Vec::new());
    while line != "\r\n" {
        line.clear();
        if link.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (name, value) = line.split_once(':').unwrap_or_default();
        if name.eq_ignore_ascii_case("content-length") {
            body.resize(value.trim().parse().map_err(io::Error::other)?, 0);
        } else if name.eq_ignore_ascii_case("lambda-runtime-aws-request-id") {
            value.trim().clone_into(&mut id);
        }
    }
    link.read_exact(&mut body)?;
    Ok((id, body))
}

/// The result, or an error's type and message.
fn call<I: DeserializeOwned, O: Serialize>(
    function: impl FnOnce(I) -> O,
    event: &[u8],
) -> Result<String, (&'static str, String)> {
    let input = serde_json::from_slice(event)
        .map_err(|error| ("Runtime.UnmarshalError", error.to_string()))?;
    let output = catch_unwind(AssertUnwindSafe(|| function(input))).map_err(|panic| {
        let literal = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
        (
            "Panic",
            literal
                .or_else(|| panic.downcast_ref().cloned())
                .unwrap_or_default(),
        )
    })?;
    serde_json::to_string(&output).map_err(|error| ("Runtime.MarshalError", error.to_string()))
}

pub(crate) fn serve<I: DeserializeOwned, O: Serialize>(
    mut function: impl FnMut(I) -> O,
) -> io::Result<Infallible> {
    let address = std::env::var("AWS_LAMBDA_RUNTIME_API").map_err(io::Error::other)?;
    let mut link = BufReader::new(TcpStream::connect(address)?);
    link.get_ref().set_nodelay(true)?;
    link.get_mut().write_all(NEXT.as_bytes())?;
    loop {
        let (id, event) = receive(&mut link)?;
        let (route, body) = match call(&mut function, &event) {
            Ok(result) => ("response", result),
            Err((kind, message)) => (
                "error",
                serde_json::json!({ "errorType": kind, "errorMessage": message }).to_string(),
            ),
        };
        let requests = format!(
            "POST /2018-06-01/runtime/invocation/{id}/{route} HTTP/1.1\r\nHost: localhost\r\n\
             Content-Length: {}\r\n\r\n{body}{NEXT}",
            body.len()
        );
        link.get_mut().write_all(requests.as_bytes())?;
        receive(&mut link)?;
    }
}
