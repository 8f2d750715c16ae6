//! The dedicated Raft thread.

use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

/// A single-threaded runtime reserved for Raft. Its tasks end when it is dropped.
///
/// If votes and heartbeats competed with the connections of ten thousand agents that lost their
/// leader, they would be late, and another master would be elected.
#[derive(Debug)]
pub(in super::super) struct RaftThread(Option<Runtime>);

impl RaftThread {
    pub(in super::super) fn start() -> std::io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("raft").enable_all();
        builder.build().map(|runtime| Self(Some(runtime)))
    }

    /// Runs `f` so that the tasks it spawns run on this thread.
    pub(in super::super) fn within<T>(&self, f: impl FnOnce() -> T) -> T {
        let _entered = self.0.as_ref().map(Runtime::enter);
        f()
    }

    pub(in super::super) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.within(|| tokio::spawn(task))
    }
}

impl Drop for RaftThread {
    fn drop(&mut self) {
        // A plain drop waits for the runtime's thread, which is not allowed in a task of another
        // runtime.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
