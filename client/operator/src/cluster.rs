//! The addresses of one cluster, and connections to its leader.

use allotment_proto::allot::masters_client::MastersClient;
use allotment_proto::allot::operator_client::OperatorClient;

use crate::discover;
use crate::failure::CliError;
use crate::leader::LeaderChannel;
use crate::rpc::{self, PeerComponent};

/// Reaches one cluster with the credentials of this process. It holds no connection.
#[derive(Debug, Clone)]
pub struct ClusterClient {
    /// The masters' addresses, comma-separated, each as `http://host:port` without a trailing
    /// slash.
    pub master: String,
    /// The same addresses as a list.
    pub masters: Vec<String>,
    /// Whether the masters were specified. If so, the command must not act on any other cluster.
    pub is_named: bool,
    /// The address of the services framework, which replaces discovery.
    pub services: Option<String>,
    /// The address of the batch framework, which replaces discovery.
    pub batch: Option<String>,
    /// Receives warnings and progress notes for the user.
    pub on_note: fn(&str),
}

impl ClusterClient {
    /// A client of the cluster of this one master, whose frameworks are discovered.
    pub fn of_master(address: &str, on_note: fn(&str)) -> Self {
        Self {
            master: base_url(address),
            masters: vec![base_url(address)],
            is_named: true,
            services: None,
            batch: None,
            on_note,
        }
    }

    /// Shows a note to the user.
    pub fn note(&self, text: &str) {
        (self.on_note)(text);
    }

    /// The URL of the services framework, without a trailing slash.
    ///
    /// # Errors
    /// [`CliError::Unreachable`] if it no longer responds at its registered address, or if the
    /// specified masters do not know it.
    pub async fn services_url(&self) -> Result<String, CliError> {
        match &self.services {
            Some(url) => Ok(url.clone()),
            None => discover::framework(self, PeerComponent::Services, "services", 8080).await,
        }
    }

    /// The URL of the batch framework, without a trailing slash.
    ///
    /// # Errors
    /// As [`Self::services_url`].
    pub async fn batch_url(&self) -> Result<String, CliError> {
        match &self.batch {
            Some(url) => Ok(url.clone()),
            None => discover::framework(self, PeerComponent::Batch, "batch", 9618).await,
        }
    }

    /// A client of the master's operator API.
    pub async fn operator(&self) -> anyhow::Result<OperatorClient<LeaderChannel>> {
        Ok(self.find_operator().await?)
    }

    /// A client of the master's operator API, with a typed error for callers that must report the
    /// cause.
    pub async fn find_operator(&self) -> Result<OperatorClient<LeaderChannel>, CliError> {
        let operator = OperatorClient::new(self.leader().await?);
        Ok(operator.max_decoding_message_size(allotment_proto::ANSWER_LEN_MAX))
    }

    /// A client of the leading master's membership API.
    pub async fn leading_master(&self) -> anyhow::Result<MastersClient<LeaderChannel>> {
        Ok(MastersClient::new(self.leader().await?))
    }

    /// A connection to the leader of the one cluster that all masters belong to.
    pub async fn leader(&self) -> Result<LeaderChannel, CliError> {
        LeaderChannel::find(&self.masters, self.on_note).await
    }

    /// Converts the status of a failed call to the master into an error for the user.
    pub fn refused(&self, status: &tonic::Status) -> anyhow::Error {
        rpc::call_error(PeerComponent::Master, &self.master, status)
    }
}

/// Normalizes an address: `host:port`, `http://host:port/` and `http://host:port` are equivalent.
/// So is `https://`, because a client with credentials always uses TLS.
pub fn base_url(address: &str) -> String {
    let trimmed = address.trim_end_matches('/');
    if let Some(authority) = trimmed.strip_prefix("https://") {
        format!("http://{authority}")
    } else if trimmed.contains("://") {
        trimmed.to_owned()
    } else {
        format!("http://{trimmed}")
    }
}

#[cfg(test)]
mod tests {
    use super::base_url;

    #[test]
    fn an_address_may_come_without_scheme_or_with_a_slash() {
        for given in [
            "10.0.0.1:5050",
            "http://10.0.0.1:5050/",
            "http://10.0.0.1:5050",
            "https://10.0.0.1:5050/",
        ] {
            assert_eq!(base_url(given), "http://10.0.0.1:5050");
        }
    }
}
