//! Hands the mails of jobs to this machine's `sendmail`.

use std::convert::Infallible;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use allotment_framework_sdk::runtime;
use anyhow::{Context as _, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::serve::QueueServer;
use crate::internal::core::mail::JobMail;

const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(30);
/// The longest header text that is sent as it is. RFC 5322 allows lines of 998 bytes.
const PLAIN_LEN_MAX: usize = 900;
/// The characters in one encoded word of RFC 2047, which has at most 75 bytes.
const WORD_CHARS: usize = 11;

/// The first `sendmail` in `PATH`, or else at its usual places.
pub(super) fn find_sendmail() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/usr/lib".into()]);
    let mut candidates = directories.map(|directory| directory.join("sendmail"));
    candidates.find(|it| it.is_absolute() && it.is_file())
}

/// A text as the value of a header, in which no character of it has a meaning.
fn header_text(text: &str) -> String {
    let is_plain = text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
    if is_plain && text.len() <= PLAIN_LEN_MAX && !text.contains("=?") {
        return text.to_owned();
    }
    let chars = Vec::from_iter(text.chars().map(|c| if c.is_control() { ' ' } else { c }));
    let words = chars.chunks(WORD_CHARS).map(|word| {
        let encoded = BASE64_STANDARD.encode(String::from_iter(word));
        format!("=?UTF-8?B?{encoded}?=")
    });
    Vec::from_iter(words).join("\n ")
}

async fn send(mail: &JobMail) -> anyhow::Result<()> {
    let program = find_sendmail().context("this machine has no sendmail; install a mail server")?;
    let message = format!(
        "To: {}\nSubject: {}\nAuto-Submitted: auto-generated\nMIME-Version: 1.0\n\
         Content-Type: text/plain; charset=UTF-8\nContent-Transfer-Encoding: 8bit\n\n{}",
        mail.to,
        header_text(&mail.subject),
        mail.body
    );
    let mut command = Command::new(&program);
    // Without `-i`, a line with only a dot would end the message.
    command.args(["-i", "--"]).args(mail.to.split(','));
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut child = command.kill_on_drop(true).spawn()?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(message.as_bytes()).await?;
    }
    let status = child.wait().await?;
    ensure!(status.success(), "{} failed ({status})", program.display());
    Ok(())
}

impl QueueServer {
    pub(super) async fn run_mail(&self) -> Infallible {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let has_mail = self.handle.peek(|core| core.has_mail(runtime::now()));
            if !has_mail.await.unwrap_or(false) {
                continue;
            }
            let mails = self.handle.update(|core| core.take_mail(runtime::now()));
            let (mut n_sent, mut n_failed) = (0, 0);
            for mail in mails.await.unwrap_or_default() {
                let sent = tokio::time::timeout(TIMEOUT, send(&mail)).await;
                match sent.context("sendmail hangs").and_then(|sent| sent) {
                    Ok(()) => n_sent += 1,
                    Err(error) => {
                        n_failed += 1;
                        tracing::warn!(to = mail.to, %error, "cannot send a job's mail");
                    }
                }
            }
            let counted = self
                .handle
                .update(move |it| it.count_mail(n_sent, n_failed));
            let _term_ended = counted.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_add_a_header() {
        for name in [
            "a\nBcc: b",
            "a\r\n\r\nb",
            "=?UTF-8?B?YQ==?=",
            &"𝄞".repeat(300),
        ] {
            for (n, line) in header_text(name).split('\n').enumerate() {
                let word = if n == 0 {
                    line
                } else {
                    line.strip_prefix(' ').unwrap()
                };
                assert!(word.starts_with("=?UTF-8?B?") && word.len() <= 75, "{word}");
            }
        }
        assert_eq!(header_text("Name=a Began"), "Name=a Began");
    }
}
