//! The names that methods and variants had in release 0.1.0. Each one stands for its successor.

use crate::LayerUnpacker;
use crate::run_options::PublishOption;

#[doc(hidden)]
impl PublishOption {
    pub fn names(&self, ports: (u16, u16), is_udp: bool) -> bool {
        self.applies_to(ports, is_udp)
    }
}

#[doc(hidden)]
#[expect(non_upper_case_globals, reason = "it was a variant")]
impl LayerUnpacker {
    pub const Own: Self = Self::InProcess;
}
