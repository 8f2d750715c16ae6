//! Ends a term whose core is permanently ahead of its storage, and reports the outcome to each
//! client.

use super::pending::{BatchMark, BatchOrigin, Deferred};
use super::{LeaderTermEnd, RuntimeDriver};
use crate::runtime::handle::RuntimeMessage;
use crate::runtime::{Failure, Service, Status};
use crate::store::limits::LimitError;

impl<S: Service> RuntimeDriver<S> {
    /// Handles a rejected batch: performs the effects before `mark`, and fails the requests from
    /// there on. The storage holds only the records before `mark`.
    pub(super) async fn on_rejected(
        &mut self,
        error: LimitError,
        mark: BatchMark,
        mut deferred: Vec<Deferred<S::Framework>>,
    ) -> LeaderTermEnd {
        // First, so that a client's next request waits for the next term.
        let status = Status::Waiting("this process is loading its state again".to_owned());
        self.process.set_status(status);
        self.process.counters.rejections.inc();
        self.messages.close();

        let dropped = deferred.split_off(mark.n_deferred);
        self.perform(deferred).await;

        let retry = Failure::unavailable(format!(
            "the request was not applied, because {} is loading its state again after the store \
             rejected another change; try again",
            S::NAME
        ));
        let mut rejection = Some(Failure::from(error.clone()));
        if let BatchOrigin::Request(id) = mark.origin {
            self.context.fail(id..=id, &Failure::from(error.clone()));
        }
        self.context.fail(mark.after_request + 1.., &retry);
        let later = std::mem::take(&mut self.pending).deferred;
        for next in dropped.into_iter().chain(later) {
            if let Deferred::Release(release) = next {
                let rejection = rejection.take_if(|_| mark.origin == BatchOrigin::Update);
                release(Err(rejection.unwrap_or_else(|| retry.clone())));
            }
        }
        while let Ok(message) = self.messages.try_recv() {
            if let RuntimeMessage::Request { reply, .. } = message {
                let _gone = reply.send(Err(retry.clone()));
            }
        }
        match mark.origin {
            BatchOrigin::Request(_) | BatchOrigin::Update => LeaderTermEnd::RequestRejected(error),
            BatchOrigin::Background => LeaderTermEnd::Unwritable(error.to_string()),
        }
    }
}
