//! A headless Chromium with one tab, driven over its DevTools pipe. It can reach only this machine.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, geteuid};
use serde_json::{Value, json};

use crate::clock;

/// Only a failing wait takes this long.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// The browser, which is killed when this is dropped.
#[derive(Debug)]
pub struct Browser {
    process: Child,
    pipe: BufReader<UnixStream>,
    session: Value,
    calls: u64,
    /// Exceptions and Content-Security-Policy violations.
    pub errors: Vec<String>,
    /// The URL of every request.
    pub requests: Vec<String>,
    /// The total size of the responses on the wire.
    pub bytes: f64,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Starts `chromium`, or the program that the variable `CHROMIUM` names.
    ///
    /// # Errors
    /// Fails if there is no such program.
    pub fn start() -> anyhow::Result<Self> {
        let profile = tempfile::tempdir()?;
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let process = Command::new("sh")
            .args(["-c", r#"exec "${CHROMIUM:-chromium}" "$@" 3<&0 4<&0 </dev/null"#, "sh"])
            .args(["--headless", "--remote-debugging-pipe", "--disable-gpu", "--no-first-run"])
            .args(["--disable-background-networking", "--disable-component-update"])
            .args(["--disable-sync", "--disable-quic", "--no-proxy-server", "--hide-scrollbars"])
            .arg("--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost")
            .arg(format!("--user-data-dir={}", profile.path().display()))
            // It does not start as root otherwise.
            .args(geteuid().is_root().then_some("--no-sandbox"))
            .env("TMPDIR", profile.path())
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        let mut browser = Self {
            process,
            pipe: BufReader::new(ours),
            session: Value::Null,
            calls: 0,
            errors: Vec::new(),
            requests: Vec::new(),
            bytes: 0.0,
            _profile: profile,
        };
        let tab = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let tab = tab.context("cannot start Chromium; install it, or set CHROMIUM to its path")?;
        let attach = json!({ "targetId": tab["targetId"], "flatten": true });
        browser.session = browser.call("Target.attachToTarget", attach)?["sessionId"].take();
        for domain in ["Runtime", "Log", "Network", "Page"] {
            browser.call(&format!("{domain}.enable"), json!({}))?;
        }
        browser.call(
            "Emulation.setFocusEmulationEnabled",
            json!({ "enabled": true }),
        )?;
        Ok(browser)
    }

    /// Makes one call of the DevTools protocol.
    ///
    /// # Errors
    /// Fails if the browser rejects the call or has exited.
    pub fn call(&mut self, method: &str, params: Value) -> anyhow::Result<Value> {
        self.calls += 1;
        let mut call = json!({ "id": self.calls, "method": method, "params": params });
        if !self.session.is_null() {
            call["sessionId"] = self.session.clone();
        }
        self.pipe
            .get_mut()
            .write_all(format!("{call}\0").as_bytes())?;
        loop {
            let mut bytes = Vec::new();
            self.pipe.read_until(0, &mut bytes)?;
            bytes.pop().context("the browser has exited")?;
            let mut heard: Value = serde_json::from_slice(&bytes)?;
            if heard["id"] == self.calls {
                ensure!(heard["error"].is_null(), "{method}: {}", heard["error"]);
                return Ok(heard["result"].take());
            }
            self.on_event(
                heard["method"].as_str().unwrap_or_default(),
                &heard["params"],
            );
        }
    }

    fn on_event(&mut self, event: &str, params: &Value) {
        match event {
            "Runtime.exceptionThrown" => self.errors.push(params.to_string()),
            // An HTTP error status is an ordinary response.
            "Log.entryAdded"
                if params["entry"]["level"] == "error"
                    && params["entry"]["source"] != "network" =>
            {
                self.errors.push(params.to_string());
            }
            "Network.requestWillBeSent" => {
                self.requests
                    .extend(params["request"]["url"].as_str().map(str::to_owned));
            }
            "Network.loadingFinished" => {
                self.bytes += params["encodedDataLength"].as_f64().unwrap_or(0.0)
            }
            _ => {}
        }
    }

    /// Navigates to a URL.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub fn open(&mut self, url: &str) -> anyhow::Result<()> {
        self.call("Page.navigate", json!({ "url": url })).map(drop)
    }

    /// Evaluates an expression in the page, and awaits its value.
    ///
    /// # Errors
    /// Fails if the expression throws.
    pub fn evaluate(&mut self, expression: &str) -> anyhow::Result<Value> {
        let params =
            json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let mut answer = self.call("Runtime.evaluate", params)?;
        ensure!(answer["exceptionDetails"].is_null(), "{}", answer["result"]);
        Ok(answer["result"]["value"].take())
    }

    /// Waits until an expression has a value other than null or `false`.
    ///
    /// # Errors
    /// Fails on timeout, with the page's text.
    pub fn until(&mut self, expression: &str) -> anyhow::Result<Value> {
        let started_at = clock();
        loop {
            // Evaluation fails during navigation.
            let value = self.evaluate(expression).unwrap_or_default();
            if !value.is_null() && value != false {
                return Ok(value);
            }
            if started_at.elapsed() > WAIT_TIMEOUT {
                let shown = self.evaluate("document.body.innerText")?;
                let shown = shown.as_str().unwrap_or_default();
                anyhow::bail!(
                    "timed out waiting for: {expression}\n{shown}\n{:?}",
                    self.errors
                );
            }
            crate::back_off(started_at);
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _gone = killpg(
            Pid::from_raw(self.process.id().cast_signed()),
            Signal::SIGKILL,
        );
        let _gone = self.process.wait();
    }
}
