//! Lookups through the host's `getent`, with a time limit and a short cache.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

use allotment_types::Timestamp;

use super::Account;
use crate::clock;

const TIMEOUT: Duration = Duration::from_secs(5);
/// Failures are cached too, so that an unavailable directory delays few lookups.
const CACHE_TIME: Duration = Duration::from_secs(15);
const CACHE_LEN_MAX: usize = 4096;
/// The exit code of `getent` for an unknown key.
const NOT_FOUND: i32 = 2;

/// The line that `getent` printed, `None` for an unknown key, or an error message.
type GetentResult = Result<Option<String>, String>;
type GetentCache = BTreeMap<(&'static str, String), (Timestamp, GetentResult)>;

#[derive(Debug)]
pub(super) struct Getent {
    /// The program and its first arguments.
    command: &'static [&'static str],
    cache: Mutex<GetentCache>,
}

impl Getent {
    pub(super) const fn new(command: &'static [&'static str]) -> Self {
        Self {
            command,
            cache: Mutex::new(BTreeMap::new()),
        }
    }

    pub(super) fn account(&self, name: &str) -> io::Result<Option<Account>> {
        // `getent` would take a number for a uid, and a leading dash for an option.
        let unsigned = name.trim_start().trim_start_matches('+');
        if unsigned.starts_with('-')
            || unsigned.chars().all(|c| c.is_ascii_digit())
            || name.contains(['\0', ':'])
        {
            return Ok(None);
        }
        let Some(line) = self.lookup("passwd", name).map_err(io::Error::other)? else {
            return Ok(None);
        };
        let mut account = parse_passwd(&line)
            .ok_or_else(|| io::Error::other(format!("getent printed an invalid entry {line:?}")))?;
        let line = self.lookup("initgroups", &account.name);
        let line = line.map_err(io::Error::other)?.unwrap_or_default();
        let groups = line.strip_prefix(&account.name).unwrap_or_default();
        let groups = groups.split_whitespace().filter_map(|gid| gid.parse().ok());
        let primary = account.gid;
        account
            .groups
            .extend(groups.filter(|gid: &u32| *gid != primary));
        Ok(Some(account))
    }

    /// The name for an id in the database `passwd` or `group`.
    pub(super) fn name(&self, database: &'static str, id: u32) -> Option<String> {
        let line = self.lookup(database, &id.to_string()).ok()??;
        Some(line.split_once(':')?.0.to_owned())
    }

    fn lookup(&self, database: &'static str, key: &str) -> GetentResult {
        let key = (database, key.to_owned());
        let now = clock::now();
        if let Some((at, answer)) = self.cache().get(&key)
            && (*at..*at + CACHE_TIME).contains(&now)
        {
            return answer.clone();
        }
        let answer = self.run(database, &key.1, TIMEOUT).map_err(|error| {
            format!(
                "`getent {database} {}` failed: {error}; check this host's NSS configuration",
                key.1
            )
        });
        let mut cache = self.cache();
        if cache.len() >= CACHE_LEN_MAX {
            cache.clear();
        }
        cache.insert(key, (clock::now(), answer.clone()));
        answer
    }

    fn run(&self, database: &str, key: &str, timeout: Duration) -> io::Result<Option<String>> {
        let (program, arguments) = self.command.split_first().ok_or(ErrorKind::InvalidInput)?;
        let spawned = Command::new(program)
            .args(arguments)
            .args([database, key])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn();
        let mut child = match spawned {
            // A host without `getent` has only the accounts that the C library finds.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            other => other?,
        };
        let mut stdout = child.stdout.take().ok_or(ErrorKind::BrokenPipe)?;
        let (sender, receiver) = mpsc::channel();
        let reader = std::thread::Builder::new().spawn(move || {
            let mut bytes = Vec::new();
            let _ = sender.send(stdout.read_to_end(&mut bytes).map(|_| bytes));
        });
        let timed_out = |_| io::Error::other(format!("no response within {timeout:?}"));
        let output = reader.and_then(|_| receiver.recv_timeout(timeout).map_err(timed_out)?);
        if output.is_err() {
            let _ = child.kill();
        }
        let status = child.wait()?;
        let output = output?;
        match status.code() {
            Some(0) => Ok(String::from_utf8_lossy(&output)
                .lines()
                .next()
                .map(str::to_owned)),
            Some(NOT_FOUND) => Ok(None),
            _ => Err(io::Error::other(status.to_string())),
        }
    }

    fn cache(&self) -> MutexGuard<'_, GetentCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn parse_passwd(line: &str) -> Option<Account> {
    let fields: Vec<&str> = line.split(':').collect();
    let [name, _, uid, gid, _, home, _] = fields[..] else {
        return None;
    };
    let gid = gid.parse().ok()?;
    Some(Account {
        name: name.to_owned(),
        uid: uid.parse().ok()?,
        gid,
        groups: vec![gid],
        home: home.to_owned(),
        is_dynamic: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lookup_that_hangs_is_killed() {
        let hangs = Getent::new(&["sh", "-c", "exec sleep 600"]);
        let error = hangs
            .run("passwd", "x", Duration::from_millis(20))
            .unwrap_err();
        assert!(error.to_string().contains("no response"), "{error}");
    }

    #[test]
    fn answers_are_cached() {
        let pids = Getent::new(&["sh", "-c", "echo $$:"]);
        let first = pids.name("passwd", 1).unwrap();
        assert_eq!(pids.name("passwd", 1).unwrap(), first);
        assert_ne!(pids.name("passwd", 2).unwrap(), first);
    }
}
