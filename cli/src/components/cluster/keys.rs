//! The certificates of a local cluster that was restored from the backup of a secured one.
//!
//! Its registry requires authentication, so its agents and frameworks enroll like any others. The
//! frameworks share one service account, because the SDK has one identity per process.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_client::channel::endpoint;
use allotment_client::enroll::{self, EnrollmentRequest};
use allotment_proto::allot::access_client::AccessClient;
use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{ChangeAccessRequest, MakeToken};
use allotment_security::{Credentials, Invitation, PrincipalKind};
use anyhow::Context as _;

use crate::clock;

/// The service account of all frameworks.
pub(crate) const FRAMEWORKS_PRINCIPAL: &str = "allot-local";
/// The directory of the certificates. A local cluster has certificates if it exists.
const DIRECTORY: &str = "keys";
/// The administrator's credentials, which the master writes.
pub(crate) const ADMIN_FILE: &str = "master/admin.pem";
/// How long the master may take to issue them, and to accept a connection.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Makes the cluster in `directory` use certificates from now on.
pub(crate) fn enable(directory: &Path) -> anyhow::Result<()> {
    let keys = directory.join(DIRECTORY);
    let created = DirBuilder::new().mode(0o700).create(&keys);
    created.with_context(|| format!("cannot create {}", keys.display()))
}

/// Provides the credentials of a local cluster's components. They are empty in a plaintext cluster.
#[derive(Debug)]
pub(super) struct LocalClusterKeys {
    pub(super) directory: PathBuf,
    pub(super) master_url: String,
}

impl LocalClusterKeys {
    /// The frameworks' credentials, which become those of the process.
    pub(super) async fn of_frameworks(&self) -> anyhow::Result<Credentials> {
        let token = MakeToken {
            kind: PrincipalKind::Program.to_string(),
            name: Some(FRAMEWORKS_PRINCIPAL.to_owned()),
            // The frameworks' namespaces in the store belong to their former service accounts.
            rights: ["administer", "run", "as:*"].map(str::to_owned).into(),
            ..MakeToken::default()
        };
        let credentials = self.load("frameworks", token).await?;
        if credentials.are_there() {
            credentials.clone().use_for_process();
            tokio::spawn(enroll::keep(credentials.clone(), Vec::new()));
        }
        Ok(credentials)
    }

    pub(super) async fn of_agent(&self, name: &str) -> anyhow::Result<Credentials> {
        let token = MakeToken {
            kind: PrincipalKind::Agent.to_string(),
            uses: Some(1),
            ..MakeToken::default()
        };
        let credentials = self.load(name, token).await?;
        if credentials.are_there() {
            tokio::spawn(enroll::keep_hourly(credentials.clone()));
        }
        Ok(credentials)
    }

    async fn load(&self, name: &str, token: MakeToken) -> anyhow::Result<Credentials> {
        let keys = self.directory.join(DIRECTORY);
        if !keys.exists() {
            return Ok(Credentials::none());
        }
        let file = keys.join(format!("{name}.pem"));
        // The port may differ from that of the last run, which the registry may still name.
        let masters = vec![self.master_url.trim_start_matches("http://").to_owned()];
        let hosts = crate::credentials::hosts(&[Some("localhost")], super::IP);
        if !file.exists() {
            let mut invitation = self.invite(token).await?;
            invitation.masters.clone_from(&masters);
            let request = EnrollmentRequest {
                name: Some(name.to_owned()),
                hosts: hosts.clone(),
            };
            let enrolled = enroll::try_enroll(&invitation, request).await?;
            enrolled.material.write(&file)?;
        }
        let credentials = Credentials::read(&file)?;
        credentials.set_masters(&masters)?;
        credentials.set_hosts(hosts);
        Ok(credentials)
    }

    async fn invite(&self, token: MakeToken) -> anyhow::Result<Invitation> {
        let start = clock::now();
        let admin = loop {
            match Credentials::read(&self.directory.join(ADMIN_FILE)) {
                Err(_) if start.elapsed() < TIMEOUT => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                read => break read.context("the master has not issued any certificate")?,
            }
        };
        let endpoint = endpoint(&self.master_url, TIMEOUT, TIMEOUT)?;
        let channel = admin.connect(&endpoint, PrincipalKind::Master).await?;
        let change = Some(Change::MakeToken(token));
        let mut access = AccessClient::new(channel);
        let response = access.change(ChangeAccessRequest { change }).await;
        let response = response.map_err(|status| anyhow::anyhow!(status.message().to_owned()))?;
        let token = response.into_inner().token.unwrap_or_default();
        token.parse().map_err(crate::exit::usage)
    }
}
