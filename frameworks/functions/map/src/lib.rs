//! A typed parallel map: runs a function of your program on the cluster.
//!
//! The program uploads its own executable, and each worker runs it as far as [`Function::new`].
//! The map is driven by `allot map`, which must be in `PATH`. That gives it your login, retries and
//! the progress bar, and keeps the executable small. Inputs and results travel as JSON.

mod worker;

use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, BufWriter, Lines, Write as _};
use std::marker::PhantomData;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Names the function that a worker serves.
const VARIABLE: &str = "ALLOT_MAP_FUNCTION";

/// Why an input has no result.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// This input panicked, crashed or timed out in all its attempts. The map continues.
    #[error("an input failed: {0}")]
    Input(String),
    /// A value does not survive JSON, as NaN does not.
    #[error("cannot convert a value to or from JSON")]
    Json(#[from] serde_json::Error),
    /// `allot` is missing, or its pipes failed.
    #[error("cannot run `allot map`; check that `allot` is in PATH")]
    Io(#[from] io::Error),
    /// The map ended before its last result.
    #[error("`allot map` ended early ({0}); its error is on stderr")]
    Ended(ExitStatus),
}

/// A function from `I` to `O` that runs on workers.
#[derive(Debug)]
pub struct Function<I, O> {
    name: String,
    flags: Vec<OsString>,
    types: PhantomData<fn(I) -> O>,
}

impl<I: Serialize + DeserializeOwned, O: Serialize + DeserializeOwned> Function<I, O> {
    /// Declares a function. In its workers this call serves inputs and never returns.
    ///
    /// Declare all functions at the start of `main`. The code before them also runs in each worker,
    /// without your arguments, variables and files, so pass such values in the inputs.
    ///
    /// # Panics
    /// The program has already declared a function of this name.
    pub fn new(name: &str, function: impl FnMut(I) -> O) -> Self {
        static NAMES: std::sync::Mutex<Vec<String>> = std::sync::Mutex::new(Vec::new());
        if std::env::var_os(VARIABLE).is_some_and(|wanted| wanted == name) {
            let Err(error) = worker::serve(function);
            let _closed = writeln!(io::stderr(), "the worker lost its connection: {error}");
            std::process::exit(1);
        }
        let name = name.to_owned();
        let mut names = NAMES
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner);
        assert!(
            !names.contains(&name),
            "the function {name:?} is declared twice; rename one"
        );
        names.push(name.clone());
        Self {
            name,
            flags: Vec::new(),
            types: PhantomData,
        }
    }

    /// Adds flags of `allot map`, such as `--mem=4g` or `--retries=0`.
    #[must_use]
    pub fn flags(mut self, flags: impl IntoIterator<Item: Into<OsString>>) -> Self {
        self.flags.extend(flags.into_iter().map(Into::into));
        self
    }

    /// Starts a map. Inputs are sent in blocks as the workers need them, so they may be endless.
    ///
    /// # Errors
    /// `allot` cannot be started.
    ///
    /// # Panics
    /// In a worker whose function is declared only after this call.
    pub fn map(
        &self,
        inputs: impl IntoIterator<Item = I> + Send + 'static,
    ) -> Result<Results<O>, Error> {
        assert!(
            std::env::var_os(VARIABLE).is_none(),
            "a worker cannot start a map; declare all functions before the first map"
        );
        let mut child = Command::new("allot")
            .args([
                "map",
                "--output=json",
                &format!("--env={VARIABLE}={}", self.name),
                "--code",
            ])
            .arg(std::env::current_exe()?)
            .args(&self.flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (stdin, stdout) = pipes.ok_or_else(|| io::Error::from(io::ErrorKind::BrokenPipe))?;
        let feeder = std::thread::spawn(move || {
            let (mut stdin, mut n_sent) = (BufWriter::new(stdin), 0);
            for input in inputs {
                stdin.write_all(&serde_json::to_vec(&input)?)?;
                stdin.write_all(b"\n")?;
                n_sent += 1;
            }
            stdin.flush()?;
            Ok(n_sent)
        });
        let lines = BufReader::new(stdout).lines();
        Ok(Results {
            child,
            lines,
            feeder: Some(feeder),
            n_received: 0,
            types: PhantomData,
        })
    }
}

/// One result for each input, in their order. Dropping it cancels the rest of the map.
#[derive(Debug)]
pub struct Results<O> {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    feeder: Option<JoinHandle<Result<u64, Error>>>,
    n_received: u64,
    types: PhantomData<fn() -> O>,
}

fn parse<O: DeserializeOwned>(line: &str) -> Result<O, Error> {
    #[derive(Deserialize)]
    struct Succeeded<O> {
        // Makes the field required even if `O` is an `Option`.
        #[serde(deserialize_with = "O::deserialize", bound = "O: Deserialize<'de>")]
        result: O,
    }
    #[derive(Deserialize)]
    struct FailedMapLine {
        error: String,
    }
    match serde_json::from_str(line) {
        Ok(Succeeded { result }) => Ok(result),
        Err(cause) => Err(serde_json::from_str(line)
            .map_or(Error::Json(cause), |FailedMapLine { error }| {
                Error::Input(error)
            })),
    }
}

impl<O: DeserializeOwned> Iterator for Results<O> {
    type Item = Result<O, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(line) = self.lines.next() {
            self.n_received += 1;
            return Some(line.map_err(Error::Io).and_then(|line| parse(&line)));
        }
        let sent = self.feeder.take()?.join();
        match (
            sent.unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            self.child.wait(),
        ) {
            (Ok(n_sent), _) if n_sent == self.n_received => None,
            (Err(error @ Error::Json(_)), _) => Some(Err(error)),
            (_, status) => Some(Err(status.map_or_else(Error::Io, Error::Ended))),
        }
    }
}

impl<O> Drop for Results<O> {
    /// The framework stops the workers of a map whose client has gone.
    fn drop(&mut self) {
        let _already_ended = self.child.kill().and_then(|()| self.child.wait());
    }
}
