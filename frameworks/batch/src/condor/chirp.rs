//! `condor_chirp`: a running job reads and sets its attributes, logs, and copies files.

use std::fs::File;
use std::io::{self, Read, Write};
use std::process::ExitCode;
use std::time::Duration;

use allotment_proto::internal::allot::batch_client::BatchClient;
use allotment_proto::internal::allot::chirp_request::Operation;
use allotment_proto::internal::allot::{ChirpFile, ChirpRequest, JobVariable};
use allotment_security::credentials::Material;
use allotment_security::{Credentials, PrincipalKind};
use anyhow::{Context as _, bail};
use futures_util::future::select_ok;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use super::PoolConnector;
use crate::edge::chirp::CHIRP_REPLICAS_VARIABLE;
use crate::file_chunks::CHUNK_BYTES_MAX;
use crate::internal::client::CommandOutput;
use crate::internal::core::chirp::is_unrestricted;
use crate::internal::protocol::is_interrupted;
use crate::{CHIRP_CA_VARIABLE, CHIRP_VARIABLE};

const USAGE: &str = "usage: condor_chirp COMMAND, one of
  fetch REMOTE_FILE LOCAL_FILE
  put [-mode LETTERS] [-perm OCTAL] LOCAL_FILE REMOTE_FILE
  remove REMOTE_FILE
  get_job_attr[_delayed] NAME
  set_job_attr[_delayed] NAME EXPRESSION
  ulog TEXT";

/// How long a replicated queue may take to get a new leader.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(45);
/// The time limit for asking one replica.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before each further replica is asked, and between rounds.
const PROBE_STAGGER: Duration = Duration::from_millis(250);

/// The job's connection to its queue.
struct ChirpConnection {
    client: BatchClient<Channel>,
    task_id: String,
    token: String,
}

/// Sets attributes of the job in which this process runs.
pub async fn set_own_attributes(attributes: Vec<JobVariable>) -> anyhow::Result<()> {
    let connection = ChirpConnection::open(async |url, credentials| {
        let endpoint = Endpoint::from_shared(url.to_owned())?.connect_timeout(PROBE_TIMEOUT);
        let endpoint = endpoint.timeout(TAKEOVER_TIMEOUT);
        Ok(credentials
            .connect(&endpoint, PrincipalKind::Program)
            .await?)
    });
    let mut connection = connection.await?;
    for attribute in attributes {
        (connection.request(Operation::SetAttribute(attribute))).await?;
    }
    Ok(())
}

impl ChirpConnection {
    async fn connect(connector: &dyn PoolConnector) -> anyhow::Result<Self> {
        Self::open(async |url, credentials| connector.job_channel(url, credentials).await).await
    }

    async fn open(
        channel_to: impl AsyncFn(&str, Credentials) -> anyhow::Result<Channel>,
    ) -> anyhow::Result<Self> {
        let value = std::env::var(CHIRP_VARIABLE).unwrap_or_default();
        let [url, task_id, token] = value.split(' ').collect::<Vec<_>>()[..] else {
            bail!("{CHIRP_VARIABLE} is not set; condor_chirp works only inside a job");
        };
        // Authenticate only with the job's token, never with its user's credentials.
        let credentials = match std::env::var(CHIRP_CA_VARIABLE) {
            Ok(pem) => Credentials::new(Material::from_pem(&pem)?)?,
            Err(_) => Credentials::none(),
        };
        let open = async |url: &str| {
            let channel = channel_to(url, credentials.clone()).await?;
            anyhow::Ok(Self {
                client: BatchClient::new(channel),
                task_id: task_id.to_owned(),
                token: token.to_owned(),
            })
        };
        let Ok(replicas) = std::env::var(CHIRP_REPLICAS_VARIABLE) else {
            return open(url).await;
        };
        // Most requests must not be repeated, so a harmless one finds a way to the leader.
        let probe = async |url: &str, index: u32| {
            sleep(PROBE_STAGGER * index).await;
            let mut connection = open(url).await?;
            let request = connection.message(Operation::GetAttribute("ChirpProbe".to_owned()));
            match timeout(PROBE_TIMEOUT, connection.client.chirp(request)).await {
                Err(_) => bail!("the queue at {url} does not respond"),
                Ok(Err(status)) if is_interrupted(&status) => bail!("{}", status.message()),
                Ok(_) => anyhow::Ok(connection),
            }
        };
        let start = Instant::now();
        loop {
            let urls = std::iter::once(url).chain(replicas.split(' ')).zip(0..);
            match select_ok(urls.map(|(url, index)| Box::pin(probe(url, index)))).await {
                Err(_) if start.elapsed() < TAKEOVER_TIMEOUT => sleep(PROBE_STAGGER).await,
                found => return found.map(|(connection, _)| connection),
            }
        }
    }

    fn message(&self, operation: Operation) -> ChirpRequest {
        ChirpRequest {
            task_id: self.task_id.clone(),
            token: self.token.clone(),
            operation: Some(operation),
        }
    }

    async fn request(&mut self, operation: Operation) -> anyhow::Result<Vec<u8>> {
        let request = self.message(operation);
        match self.client.chirp(request).await {
            Ok(response) => Ok(response.get_ref().data().to_vec()),
            Err(status) => bail!("{}", status.message()),
        }
    }

    async fn fetch(&mut self, remote: &str, local: &str) -> anyhow::Result<()> {
        let mut part = ChirpFile {
            path: remote.to_owned(),
            ..ChirpFile::default()
        };
        let mut data = self.request(Operation::Read(part.clone())).await?;
        let mut file: Box<dyn Write + Send> = match local {
            "-" => Box::new(io::stdout()),
            _ => Box::new(File::create(local).with_context(|| format!("cannot write {local}"))?),
        };
        while !data.is_empty() {
            file.write_all(&data)?;
            part.offset = Some(part.offset() + data.len() as u64);
            data = self.request(Operation::Read(part.clone())).await?;
        }
        Ok(file.flush()?)
    }

    async fn put(&mut self, mut words: &[&str]) -> anyhow::Result<()> {
        let (mut flags, mut mode) = ("cwt".to_owned(), None);
        let (local, remote) = loop {
            words = match words {
                ["-mode", letters, rest @ ..] => {
                    (*letters).clone_into(&mut flags);
                    rest
                }
                ["-perm", octal, rest @ ..] => {
                    let parsed = u32::from_str_radix(octal, 8);
                    mode = Some(parsed.with_context(|| format!("-perm {octal} is not octal"))?);
                    rest
                }
                [local, remote] => break (*local, *remote),
                _ => bail!("{USAGE}"),
            };
        };
        let mut file: Box<dyn Read + Send> = match local {
            "-" => Box::new(io::stdin()),
            _ => Box::new(File::open(local).with_context(|| format!("cannot read {local}"))?),
        };
        for offset in (0..).step_by(CHUNK_BYTES_MAX) {
            let mut data = Vec::new();
            let length = (&mut file)
                .take(CHUNK_BYTES_MAX as u64)
                .read_to_end(&mut data)?;
            let part = ChirpFile {
                path: remote.to_owned(),
                offset: Some(offset),
                data: Some(data.into()),
                flags: Some(flags.clone()),
                mode,
            };
            self.request(Operation::Write(part)).await?;
            if length < CHUNK_BYTES_MAX {
                break;
            }
            flags.retain(|letter| letter == 'a');
        }
        Ok(())
    }
}

/// Runs the command. Its arguments do not use the common option syntax.
pub(super) async fn run(
    connector: &dyn PoolConnector,
    output: &dyn CommandOutput,
    arguments: &[String],
) -> anyhow::Result<ExitCode> {
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let operation = match words[..] {
        ["-h" | "-help" | "--help"] => return output.line(USAGE).map(|()| ExitCode::SUCCESS),
        ["fetch", remote, local] => {
            ChirpConnection::connect(connector)
                .await?
                .fetch(remote, local)
                .await?;
            return Ok(ExitCode::SUCCESS);
        }
        ["put", ref rest @ ..] => {
            ChirpConnection::connect(connector).await?.put(rest).await?;
            return Ok(ExitCode::SUCCESS);
        }
        ["remove", remote] => Operation::Remove(remote.to_owned()),
        ["ulog", text] => Operation::Log(text.to_owned()),
        ["get_job_attr" | "get_job_attr_delayed", name] => Operation::GetAttribute(name.to_owned()),
        ["set_job_attr_delayed", name, _] if !is_unrestricted(name) => {
            bail!("the name of a delayed attribute must start with Chirp, and {name} does not")
        }
        ["set_job_attr" | "set_job_attr_delayed", name, value] => {
            Operation::SetAttribute(JobVariable {
                name: name.to_owned(),
                value: value.to_owned(),
            })
        }
        _ => bail!("{USAGE}"),
    };
    let prints = matches!(operation, Operation::GetAttribute(_));
    let mut value = ChirpConnection::connect(connector)
        .await?
        .request(operation)
        .await?;
    if prints {
        value.push(b'\n');
        output.bytes(&value)?;
    }
    Ok(ExitCode::SUCCESS)
}
