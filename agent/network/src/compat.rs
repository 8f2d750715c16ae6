//! The names that methods had in release 0.1.0. Each one stands for its successor.

use crate::HostPortMapping;
use crate::rootless::PortProxies;

#[doc(hidden)]
impl PortProxies {
    pub fn take(ports: &[HostPortMapping]) -> Result<Self, String> {
        Self::bind(ports).map_err(|error| error.to_string())
    }
}
