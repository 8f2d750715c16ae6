//! The names that methods had in release 0.1.0. Each one stands for its successor.

use crate::core::SparkResponse;
use crate::core::manifest::NewPod;

#[doc(hidden)]
impl NewPod {
    pub fn entrust(&mut self, token: String, authorities: String) {
        self.set_driver_credentials(token, authorities);
    }
}

#[doc(hidden)]
impl SparkResponse {
    pub fn refuse(status: u16, message: impl Into<String>) -> Self {
        Self::error(status, message)
    }
}
