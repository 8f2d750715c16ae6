//! Conversions from released messages.

#[path = "../../proto/shared/twin.rs"]
mod twin;

use allotment_proto::{allot, internal};

use crate::replay::HistoryJob;

impl From<allot::JobView> for HistoryJob {
    fn from(view: allot::JobView) -> Self {
        Self::from(twin::transcode::<internal::allot::JobView>(&view))
    }
}
