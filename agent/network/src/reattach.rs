//! Joining a network that an earlier agent attached.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use crate::assignments::NetworkProvider;
use crate::error::ContainerNetworkError;
use crate::kernel::{self, ContainerLink};
use crate::networks::{NetworkManager, lock};
use crate::request::{AttachedNetwork, Dns, NetworkAttachRequest};

impl NetworkManager {
    /// See [`crate::Networks::reattach`].
    pub(crate) async fn reattach(
        self: &Arc<Self>,
        request: &NetworkAttachRequest,
        namespace: Option<OwnedFd>,
    ) -> Result<Option<AttachedNetwork>, ContainerNetworkError> {
        let container = request.container.as_str();
        let record = lock(&self.assignments).get(container).cloned();
        let attached = match (record.map(|record| record.by), namespace) {
            (None, None) => return Ok(None),
            // Loopback alone needs no record.
            (None, Some(namespace)) => AttachedNetwork {
                namespace,
                addresses: Vec::new(),
                gateway: None,
                dns: Dns::default(),
            },
            (Some(NetworkProvider::Agent(address)), namespace) => {
                let subnet = self.range().await?;
                let link = ContainerLink {
                    name: self.names.link(address),
                    address,
                    gateway: subnet.at(1),
                    mtu_max: self
                        .cluster
                        .as_ref()
                        .and_then(|cluster_state| cluster_state.container_defaults().mtu),
                };
                AttachedNetwork {
                    namespace: match namespace {
                        Some(namespace) => namespace,
                        None => kernel::isolate(Some(link)).await?,
                    },
                    addresses: vec![address.into()],
                    gateway: Some(subnet.at(1).into()),
                    dns: match self.cluster_dns(&request.scope) {
                        Some(dns) => dns,
                        None => self.resolver(subnet).await,
                    },
                }
            }
            (Some(NetworkProvider::Plugins(attachment)), Some(namespace)) => AttachedNetwork {
                namespace,
                addresses: attachment.addresses(),
                gateway: attachment.gateway(),
                dns: match attachment.dns() {
                    Some(dns) => dns,
                    None => self.resolver(self.range().await?).await,
                },
            },
            (Some(NetworkProvider::Plugins(_)), None) => {
                self.detach(container).await;
                return Ok(None);
            }
        };
        Ok(Some(attached))
    }
}
