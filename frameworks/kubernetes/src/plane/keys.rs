//! The control plane's certificate authorities, and the certificates that they issue.
//!
//! The *cluster* CA identifies the API server and its clients. The *internal* CA identifies etcd,
//! the framework's port and their clients, so no user's certificate reaches those.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The private keys of an installation.
#[derive(Clone, Serialize, Deserialize)]
pub struct ControlPlaneKeys {
    pub(super) cluster: ControlPlaneCa,
    pub(super) internal: ControlPlaneCa,
    /// Signs service account tokens.
    pub(super) service_accounts: String,
}

impl std::fmt::Debug for ControlPlaneKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ControlPlaneCa {
    name: String,
    pub(super) certificate: String,
    key: String,
}

/// A certificate and its key, in PEM.
pub(super) struct ControlPlaneIdentity {
    certificate: String,
    key: String,
}

impl ControlPlaneIdentity {
    /// Both in one file.
    pub(super) fn pem(&self) -> String {
        format!("{}{}", self.certificate, self.key)
    }

    pub(super) fn kubeconfig(&self, server: &str, authority: &ControlPlaneCa) -> Value {
        let user = json!({
            "client-certificate-data": STANDARD.encode(&self.certificate),
            "client-key-data": STANDARD.encode(&self.key),
        });
        super::kubeconfig(server, &authority.certificate, "default", &user)
    }
}

fn named(mut params: CertificateParams, name: &str, group: Option<&str>) -> CertificateParams {
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    if let Some(group) = group {
        params
            .distinguished_name
            .push(DnType::OrganizationName, group);
    }
    params
}

impl ControlPlaneCa {
    fn params(name: &str) -> CertificateParams {
        let mut params = named(CertificateParams::default(), name, None);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::DigitalSignature,
        ];
        params
    }

    fn new(name: &str) -> anyhow::Result<Self> {
        let key = KeyPair::generate()?;
        Ok(Self {
            name: name.to_owned(),
            certificate: Self::params(name).self_signed(&key)?.pem(),
            key: key.serialize_pem(),
        })
    }

    /// A certificate for a client, and for a server at `hosts`. It lasts as long as the CA,
    /// because nothing would renew it.
    pub(super) fn issue(
        &self,
        name: &str,
        group: Option<&str>,
        hosts: &[&str],
    ) -> anyhow::Result<ControlPlaneIdentity> {
        let hosts: Vec<String> = hosts
            .iter()
            .map(|host| host.trim_matches(['[', ']']).to_owned())
            .collect();
        let mut usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        usages.extend((!hosts.is_empty()).then_some(ExtendedKeyUsagePurpose::ServerAuth));
        let mut params = named(CertificateParams::new(hosts)?, name, group);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let issuer = Issuer::new(Self::params(&self.name), KeyPair::from_pem(&self.key)?);
        Ok(ControlPlaneIdentity {
            certificate: params.signed_by(&key, &issuer)?.pem(),
            key: key.serialize_pem(),
        })
    }
}

impl ControlPlaneKeys {
    /// New keys.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn generate() -> anyhow::Result<Self> {
        Ok(Self {
            cluster: ControlPlaneCa::new("Allotment Kubernetes CA")?,
            internal: ControlPlaneCa::new("Allotment Kubernetes internal CA")?,
            service_accounts: KeyPair::generate()?.serialize_pem(),
        })
    }

    /// A kubeconfig for a client of the API server.
    pub(super) fn kubeconfig(
        &self,
        server: &str,
        user: &str,
        group: Option<&str>,
    ) -> anyhow::Result<Value> {
        Ok(self
            .cluster
            .issue(user, group, &[])?
            .kubeconfig(server, &self.cluster))
    }

    pub(super) fn service_accounts_public(&self) -> anyhow::Result<String> {
        Ok(KeyPair::from_pem(&self.service_accounts)?.public_key_pem())
    }
}
