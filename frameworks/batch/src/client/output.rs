//! The destination of command output. The caller owns the terminal.

/// The status that a line reports, which determines its colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputTone {
    Plain,
    Good,
    Busy,
    Bad,
}

/// A command's stdout and stderr. A write to stdout can fail, and then the command stops.
pub trait CommandOutput: Send + Sync {
    /// Writes bytes to stdout and flushes it.
    fn bytes(&self, what: &[u8]) -> anyhow::Result<()>;
    /// Writes bytes to stderr.
    fn error_bytes(&self, what: &[u8]);
    /// Prints a note on stderr.
    fn note(&self, what: &str);
    /// Prints an error that does not stop the command on stderr.
    ///
    /// You must implement this. Its default only calls the name that it had in release 0.1.0.
    fn print_error(&self, what: &str) {
        self.complain(what);
    }

    /// The former name of [`Self::print_error`].
    #[doc(hidden)]
    fn complain(&self, what: &str) {
        self.print_error(what);
    }
    /// Sanitizes text from other users into one line that is safe to print on a terminal.
    ///
    /// You must implement this. Its default only calls the name that it had in release 0.1.0.
    fn sanitize(&self, text: &str) -> String {
        self.readable(text)
    }

    /// The former name of [`Self::sanitize`].
    #[doc(hidden)]
    fn readable(&self, text: &str) -> String {
        self.sanitize(text)
    }
    /// `text` in the colour of `tone`, if `colours` is true.
    fn paint(&self, text: &str, tone: OutputTone, colours: bool) -> String;
    /// Whether stdout is a terminal.
    fn is_terminal(&self) -> bool;
    /// Whether stdout shows colours.
    fn colours_on_stdout(&self) -> bool;

    /// Prints text on stdout.
    fn text(&self, content: &str) -> anyhow::Result<()> {
        self.bytes(content.as_bytes())
    }

    /// Prints one line on stdout.
    fn line(&self, content: &str) -> anyhow::Result<()> {
        self.text(&format!("{content}\n"))
    }

    /// As [`Self::sanitize`], for text of several lines.
    fn sanitize_lines(&self, text: &str) -> String {
        let lines: Vec<_> = text.split('\n').map(|line| self.sanitize(line)).collect();
        lines.join("\n")
    }

    /// The former name of [`Self::sanitize_lines`].
    #[doc(hidden)]
    fn lines(&self, text: &str) -> String {
        self.sanitize_lines(text)
    }
}
