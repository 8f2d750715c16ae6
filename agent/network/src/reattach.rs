//! Joining a network that an earlier agent attached.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use crate::books::By;
use crate::error::ContainerNetworkError;
use crate::kernel::{self, Link};
use crate::networks::{Agent, lock};
use crate::request::{Attached, Dns, Request};

impl Agent {
    /// See [`crate::Networks::reattach`].
    pub(crate) async fn reattach(
        self: &Arc<Self>,
        request: &Request,
        namespace: Option<OwnedFd>,
    ) -> Result<Option<Attached>, ContainerNetworkError> {
        let container = request.container.as_str();
        let record = lock(&self.books).get(container).cloned();
        let attached = match (record.map(|record| record.by), namespace) {
            (None, None) => return Ok(None),
            // Loopback alone needs no record.
            (None, Some(namespace)) => Attached {
                namespace,
                addresses: Vec::new(),
                gateway: None,
                dns: Dns::default(),
            },
            (Some(By::Agent(address)), namespace) => {
                let subnet = self.range().await?;
                let link = Link {
                    name: self.names.link(address),
                    address,
                    gateway: subnet.at(1),
                    mtu_max: self.cluster.as_ref().and_then(|own| own.offer().mtu),
                };
                Attached {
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
            (Some(By::Plugins(attachment)), Some(namespace)) => Attached {
                namespace,
                addresses: attachment.addresses(),
                gateway: attachment.gateway(),
                dns: match attachment.dns() {
                    Some(dns) => dns,
                    None => self.resolver(self.range().await?).await,
                },
            },
            (Some(By::Plugins(_)), None) => {
                self.detach(container).await;
                return Ok(None);
            }
        };
        Ok(Some(attached))
    }
}
