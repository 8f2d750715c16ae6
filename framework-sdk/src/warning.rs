//! Warnings for the framework's author.

use tracing::subscriber::NoSubscriber;

/// Warns through `tracing`, or on standard error if the program has no subscriber. A beginner's
/// framework has none, and is the most likely to make these mistakes.
pub(crate) fn emit(warning: &str) {
    if tracing::dispatcher::get_default(|to| to.is::<NoSubscriber>()) {
        #[expect(clippy::print_stderr, reason = "there is nobody else to tell")]
        {
            eprintln!("warning: {warning}");
        }
    } else {
        tracing::warn!("{warning}");
    }
}
