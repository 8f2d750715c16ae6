//! `condor_chirp`: requests of running jobs.
//!
//! A run authenticates with a token in its environment, an HMAC of its task id. The key is stored
//! with the queue, so tokens survive a restart. A token is valid only while its run is current.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use allotment_framework_sdk::Call;
use allotment_framework_sdk::runtime;
use allotment_framework_sdk::runtime::replication::ReplicatedDirectory;
use allotment_framework_sdk::security::Credentials;
use allotment_proto::internal::allot::chirp_request::Operation;
use allotment_proto::internal::allot::{ChirpRequest, JobSpec};
use allotment_security::credentials::Material;
use allotment_types::TaskId;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use ring::hmac;
use tonic::Status;

use super::QueueRequest;
use super::serve::QueueServer;
use super::submit_files::operations::{FileOperation, FileWrite};
use crate::internal::core::chirp::{self, Chirp};
use crate::internal::core::job::JobKey;
use crate::internal::core::job_ad;

/// The variable with the queue's URL, the task id and the token, separated by spaces.
pub const CHIRP_VARIABLE: &str = "_CONDOR_CHIRP_QUEUE";
/// The variable with the URLs of the queue's other replicas, separated by spaces.
pub(crate) const CHIRP_REPLICAS_VARIABLE: &str = "_CONDOR_CHIRP_REPLICAS";
/// The variable with the CA certificates of a secured cluster.
pub const CHIRP_CA_VARIABLE: &str = "_CONDOR_CHIRP_CA";

/// The file in the data directory that holds the key.
pub(super) const KEY_FILE: &str = "chirp.key";

/// Issues and checks tokens.
#[derive(Debug)]
pub(crate) struct ChirpTokens {
    key: hmac::Key,
    url: String,
    credentials: Credentials,
}

impl ChirpTokens {
    /// Uses the key in the data directory, and creates it if necessary.
    pub(crate) fn open(data: &Path, url: &str, credentials: Credentials) -> io::Result<Self> {
        const KEY_BYTES: usize = 32;
        let path = data.join(KEY_FILE);
        let mut key = std::fs::read(&path).unwrap_or_default();
        if key.len() != KEY_BYTES {
            key = [(); 2].map(|()| uuid::Uuid::new_v4().into_bytes()).concat();
            let mut options = OpenOptions::new();
            options.write(true).create(true).truncate(true).mode(0o600);
            options.open(&path)?.write_all(&key)?;
        }
        Ok(Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
            url: url.to_owned(),
            credentials,
        })
    }

    /// Gives each task of a launch its token.
    pub(crate) fn add_to_launch(&self, call: &mut Call, directory: &ReplicatedDirectory) {
        let Call::Accept { tasks, .. } = call else {
            return;
        };
        let ca = self.credentials.material().map(|material| {
            let roots = material.roots.clone();
            let public = Material {
                roots,
                ..Material::default()
            };
            public.to_pem()
        });
        let members = directory.group().into_iter().flat_map(|it| it.members);
        let urls = members.map(|(_, member)| member.url);
        let replicas = Vec::from_iter(urls.filter(|url| *url != self.url)).join(" ");
        for task in tasks {
            if !replicas.is_empty() {
                let name = CHIRP_REPLICAS_VARIABLE.to_owned();
                task.env.insert(name, replicas.clone());
            }
            let token = self.sign(task.id.as_str());
            let value = format!("{} {} {token}", self.url, task.id);
            task.env.insert(CHIRP_VARIABLE.to_owned(), value);
            task.env
                .extend(ca.clone().map(|ca| (CHIRP_CA_VARIABLE.to_owned(), ca)));
        }
    }

    /// The token for a text, which is the same on every replica.
    pub(super) fn sign(&self, text: &str) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(hmac::sign(&self.key, text.as_bytes()))
    }

    pub(super) fn is_signed(&self, text: &str, token: &str) -> bool {
        let token = BASE64_URL_SAFE_NO_PAD.decode(token);
        token.is_ok_and(|it| hmac::verify(&self.key, text.as_bytes(), &it).is_ok())
    }

    fn verify(&self, request: &ChirpRequest) -> Option<TaskId> {
        self.is_signed(&request.task_id, &request.token)
            .then_some(())?;
        TaskId::parse(&request.task_id).ok()
    }
}

impl QueueServer {
    pub(super) async fn serve_chirp(&self, request: ChirpRequest) -> Result<Vec<u8>, Status> {
        let invalid =
            || Status::unauthenticated("the chirp token is invalid, or its run has ended");
        let task = self.tokens.verify(&request).ok_or_else(invalid)?;
        let run = task.clone();
        let key = self.inspect(move |core| core.job_of(&run)).await?;
        let key = key.ok_or_else(invalid)?;
        let (job, _) = self.find_job(key).await?;
        let spec = job.spec.as_deref().cloned().unwrap_or_default();
        let operation = request.operation;
        let operation =
            operation.ok_or_else(|| Status::invalid_argument("specify an operation"))?;
        let is_unrestricted = match &operation {
            Operation::GetAttribute(name) => chirp::is_unrestricted(name),
            Operation::SetAttribute(attribute) => chirp::is_unrestricted(&attribute.name),
            _ => false,
        };
        if !is_unrestricted && !chirp::is_enabled(&spec) {
            return Err(Status::permission_denied(
                "this job may use only attributes whose names start with Chirp; submit it with \
                 want_io_proxy = true",
            ));
        }
        let absolute = |path: &str| {
            Path::new(spec.initial_dir())
                .join(path)
                .display()
                .to_string()
        };
        let change = match operation {
            Operation::GetAttribute(name) => {
                let ad = job_ad::from_view(&job, runtime::now().as_secs_f64());
                let value = ad.get(&name).map(ToString::to_string);
                return Ok(value.unwrap_or_else(|| "UNDEFINED".to_owned()).into());
            }
            Operation::SetAttribute(attribute) => Chirp::Set(attribute),
            Operation::Log(text) => Chirp::Log(text),
            Operation::Read(file) => {
                let (path, offset) = (absolute(&file.path), file.offset());
                let read = FileOperation::Read {
                    path: path.clone(),
                    offset,
                };
                return self.on_file((key, &spec), &path, read, Bytes::new()).await;
            }
            Operation::Write(file) => {
                let path = absolute(&file.path);
                let write = FileOperation::Write(FileWrite {
                    path: path.clone(),
                    offset: file.offset(),
                    flags: file.flags().to_owned(),
                    mode: file.mode,
                });
                return self
                    .on_file((key, &spec), &path, write, file.data.unwrap_or_default())
                    .await;
            }
            Operation::Remove(path) => {
                let path = absolute(&path);
                let remove = FileOperation::Remove { path: path.clone() };
                return self
                    .on_file((key, &spec), &path, remove, Bytes::new())
                    .await;
            }
        };
        self.send_request(QueueRequest::Chirp(task, change)).await?;
        Ok(Vec::new())
    }

    /// Performs an operation on `path`, on the job's submit machine.
    async fn on_file(
        &self,
        (key, spec): (JobKey, &JobSpec),
        path: &str,
        operation: FileOperation,
        data: Bytes,
    ) -> Result<Vec<u8>, Status> {
        if spec.spool.is_some() {
            return Err(Status::failed_precondition(
                "a spooled job cannot reach the files of its submit machine; use file transfer",
            ));
        }
        let mut session = self.file_host_of(key).await?.open_as(spec.user.clone());
        let result = session.call(operation, data).await.map(Vec::from);
        result.map_err(|error| Status::failed_precondition(format!("{path}: {error}")))
    }
}
