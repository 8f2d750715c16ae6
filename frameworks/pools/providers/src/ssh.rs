//! One agent on each host of a list, through the `ssh` client.
//!
//! Every call sends a script to `sh` on stdin. A machine's id is `HOST/NAME`.

use std::process::Command;
use std::time::Duration;

use allotment_types::shell::quote;
use anyhow::{Context as _, anyhow, bail, ensure};

use crate::contract::{ListedMachine, ListedMachineState, ProviderMachine, ProviderRequest};
use crate::options::ProviderOptions;
use crate::records::{ProviderRecord, ProviderRecords, TAIL_BYTES};
use crate::script;
use crate::{PoolProvider, client};

const OPTIONS: [&str; 8] = [
    "hosts", "user", "port", "identity", "config", "allot", "work-dir", "setup",
];
/// `list` connects to all of them at once.
const HOSTS_MAX: usize = 256;
/// The time for a call that only reads. [`ATTEMPTS_MAX`] of them and a start fit in 60 s.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const ATTEMPTS_MAX: usize = 4;
/// The keys of a record: the machine's host, and its directory there.
const HOST: &str = "host";
const DIRECTORY: &str = "directory";
/// Precedes a script's answer, because a login shell may print other text.
const ANSWER: &str = "allot-answer:";
/// Shell functions. `identity PID` changes when the pid is reused, and fails for a zombie.
const FUNCTIONS: &str = r#"identity() {
    read -r boot < /proc/sys/kernel/random/boot_id && read -r stat < "/proc/$1/stat" || return
    set -- "$1" ${stat##*) }
    [ "$2" != Z ] && echo "$1 ${21} $boot"
} 2> /dev/null
is_ours() { [ -O "$dir" ] && [ ! -L "$dir" ]; }
is_running() {
    is_ours && read -r pid rest < "$dir/process" && [ "$(identity "$pid")" = "$pid $rest" ]
} 2> /dev/null
"#;
const STOP: &str = r#"for signal in TERM KILL; do
    is_running && kill -s $signal "$pid"
    n=0
    while is_running && [ $((n += 1)) -le 100 ]; do sleep 0.2; done
done
if is_running; then echo "the agent still runs after SIGKILL" >&2; exit 1; fi
if is_ours; then chmod -R u+rwX "$dir"; rm -rf "$dir"; fi
"#;

#[derive(Debug)]
pub(crate) struct Ssh<'a> {
    options: ProviderOptions<'a>,
    hosts: Vec<&'a str>,
    records: ProviderRecords,
}

impl<'a> Ssh<'a> {
    pub(crate) fn new(request: &'a ProviderRequest) -> anyhow::Result<Self> {
        let options = ProviderOptions::new(request, &OPTIONS)?;
        options.required("hosts")?;
        let hosts = options.list("hosts");
        ensure!(
            (1..=HOSTS_MAX).contains(&hosts.len()),
            "option hosts has {} hosts; list 1 to {HOSTS_MAX}",
            hosts.len()
        );
        for (i, host) in hosts.iter().enumerate() {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-_:@".contains(c);
            ensure!(
                !host.starts_with('-') && host.chars().all(is_plain),
                "invalid host {host:?} in option hosts; use HOST or USER@HOST, separated by commas"
            );
            ensure!(
                !hosts[..i].contains(host),
                "option hosts lists {host} twice; remove one"
            );
        }
        if let Some(port) = options.get("port") {
            ensure!(
                port.parse::<u16>().is_ok_and(|port| port > 0),
                "invalid value {port:?} for option port; use a number from 1 to 65535"
            );
        }
        for name in ["identity", "config", "allot", "work-dir"] {
            options.path(name)?;
        }
        Ok(Self {
            options,
            hosts,
            records: ProviderRecords::of(request),
        })
    }

    fn command(&self, host: &str) -> Command {
        let mut command = Command::new("ssh");
        command.args(["-T", "-a", "-x", "-oBatchMode=yes", "-oConnectTimeout=5"]);
        let flags = [
            ("user", "-l"),
            ("port", "-p"),
            ("identity", "-i"),
            ("config", "-F"),
        ];
        for (name, flag) in flags {
            if let Some(value) = self.options.get(name) {
                command.args([flag, value]);
            }
        }
        command.args(["--", host, "sh"]);
        command
    }

    fn query(&self, host: &str, script: &str) -> anyhow::Result<String> {
        let script = format!("echo {ANSWER}\n{script}");
        let printed = client::run_within(&mut self.command(host), &script, QUERY_TIMEOUT)?;
        let answer = printed.split_once(ANSWER);
        let (_, answer) = answer.with_context(|| client::unexpected("ssh", &printed))?;
        Ok(answer.trim().to_owned())
    }

    fn allot(&self) -> String {
        quote(self.options.get("allot").unwrap_or("allot"))
    }

    /// Checks that the host is reachable, and returns the parent of work directories there.
    fn probe(&self, host: &str) -> anyhow::Result<String> {
        let parent = self.options.get("work-dir");
        let parent = parent.map_or_else(|| "\"${TMPDIR:-/tmp}\"".to_owned(), quote);
        let mut script = format!("cd {parent} || exit\n");
        // A setup script may install the binary.
        if self.options.get("setup").is_none() {
            script += &format!(
                "[ -x \"$(command -v {})\" ] ||\n\
                 {{ echo 'allot is not installed; install it, or set option allot' >&2; exit 1; }}\n",
                self.allot()
            );
        }
        self.query(host, &(script + "pwd\n"))
            .map_err(|error| anyhow!("{host}: {error:#}"))
    }

    /// Reserves a host that has no agent and is not in `attempted_hosts`.
    fn claim(
        &self,
        record: &ProviderRecord,
        attempted_hosts: &[&str],
    ) -> anyhow::Result<Option<&'a str>> {
        self.records.with_all(|records| {
            let claimed_hosts = records.iter().filter_map(|r| r.get(HOST).transpose());
            let claimed_hosts = claimed_hosts.collect::<anyhow::Result<Vec<_>>>()?;
            // Each machine starts at another host, so that broken hosts do not always come first.
            let number = record.name.rsplit('-').next().and_then(|n| n.parse().ok());
            let first = number.unwrap_or(0_usize).saturating_sub(1) % self.hosts.len();
            let mut hosts = self.hosts[first..].iter().chain(&self.hosts[..first]);
            let free = hosts.find(|host| {
                !attempted_hosts.contains(host) && !claimed_hosts.iter().any(|t| t == *host)
            });
            free.map(|host| record.set(HOST, host).map(|()| *host))
                .transpose()
        })
    }

    /// Reserves a reachable host, and returns it with the machine's directory there.
    fn choose(&self, record: &ProviderRecord) -> anyhow::Result<(&'a str, String)> {
        let (mut tried, mut errors) = (Vec::new(), Vec::new());
        while tried.len() < ATTEMPTS_MAX {
            let Some(host) = self.claim(record, &tried)? else {
                break;
            };
            match self.probe(host) {
                Ok(parent) => return Ok((host, format!("{parent}/allot-{}", record.name))),
                Err(error) => errors.push(error.to_string()),
            }
            tried.push(host);
        }
        ensure!(errors.is_empty(), "{}", errors.join("; "));
        bail!("every host already has an agent; add hosts, or lower the pool's --max")
    }

    fn listed(&self, record: &ProviderRecord) -> anyhow::Result<Option<ListedMachine>> {
        // The host, which is part of the id, is final once the directory is set.
        let directory = record.get(DIRECTORY)?;
        let host = record.get(HOST)?.unwrap_or_default();
        let (state, reason) = match directory {
            None if record.is_starting => return Ok(None),
            _ if record.is_starting => (ListedMachineState::Queued, Some("connecting".to_owned())),
            None => (
                ListedMachineState::Ended,
                Some("its start was interrupted".to_owned()),
            ),
            Some(directory) => self.state(&host, &directory),
        };
        Ok(Some(ListedMachine {
            id: format!("{host}/{}", record.name),
            name: record.name.clone(),
            state,
            reason,
        }))
    }

    fn state(&self, host: &str, directory: &str) -> (ListedMachineState, Option<String>) {
        let script = format!(
            "{}if is_running; then echo running; exit; fi\necho ended\n\
             if is_ours; then tail -c {TAIL_BYTES} \"$dir/log\"; fi\nexit 0\n",
            prelude(directory)
        );
        match self.query(host, &script) {
            Ok(answer) => match answer.strip_prefix("ended") {
                None => (ListedMachineState::Running, None),
                Some(log) => {
                    let log = client::log_excerpt(log).map(|log| format!(": {log}"));
                    let reason = format!("the agent on {host} exited{}", log.unwrap_or_default());
                    (ListedMachineState::Ended, Some(reason))
                }
            },
            // Its agent may still run.
            Err(error) => (
                ListedMachineState::Running,
                Some(format!("{host} is unreachable: {error:#}")),
            ),
        }
    }
}

impl PoolProvider for Ssh<'_> {
    fn check(&self, machine: &ProviderMachine) -> anyhow::Result<()> {
        script::agent(self.options, &self.allot(), machine)?;
        let probes = in_parallel(&self.hosts, |host| self.probe(host));
        if probes.iter().any(Result::is_ok) {
            return Ok(());
        }
        let errors = probes.into_iter().filter_map(Result::err);
        let errors: Vec<_> = errors.take(ATTEMPTS_MAX).map(|e| e.to_string()).collect();
        bail!("no host is usable: {}", errors.join("; "))
    }

    fn start(&self, machine: &ProviderMachine) -> anyhow::Result<String> {
        let agent = script::agent(self.options, &self.allot(), machine)?;
        let (record, starting) = self.records.create(&machine.name)?;
        let (host, directory) = match self.choose(&record) {
            Ok(chosen) => chosen,
            Err(error) => {
                drop(starting);
                return record.remove().and(Err(error));
            }
        };
        // From here on the agent may run even if ssh fails, so the record stays for `list`.
        record.set(DIRECTORY, &directory)?;
        let prelude = prelude(&directory);
        let detached = format!(
            "{prelude}identity $$ > \"$dir/process\" || exit\n\
             (umask 077; : > \"$dir/log\")\nexec > \"$dir/log\" 2>&1\n{agent}"
        );
        // The substitution returns when the detached shell has recorded itself and opened its log.
        let script = format!(
            "{prelude}mkdir -m 711 \"$dir\" || exit\n{}\
             error=$(setsid -f sh \"$dir/start\" < /dev/null 2>&1)\n\
             [ -z \"$error\" ] || {{ echo \"$error\" >&2; exit 1; }}\n",
            script::private_file("start", &detached)
        );
        self.query(host, &script)
            .map_err(|error| anyhow!("{host}: {error:#}"))?;
        Ok(format!("{host}/{}", machine.name))
    }

    fn list(&self) -> anyhow::Result<Vec<ListedMachine>> {
        let listed = in_parallel(&self.records.all()?, |record| self.listed(record));
        listed.into_iter().filter_map(Result::transpose).collect()
    }

    fn stop(&self, id: &str) -> anyhow::Result<()> {
        let name = id.rsplit('/').next().unwrap_or(id);
        let Some(record) = self.records.settled(|record| record.name == name)? else {
            return Ok(());
        };
        if let (Some(host), Some(directory)) = (record.get(HOST)?, record.get(DIRECTORY)?) {
            let stopped = client::run(&mut self.command(&host), &(prelude(&directory) + STOP));
            if let Err(error) = stopped {
                let path = record.path.display();
                bail!("{host}: {error:#}; if the host is permanently gone, delete {path}");
            }
        }
        record.remove()
    }
}

fn prelude(directory: &str) -> String {
    format!("dir={}\n{FUNCTIONS}", quote(directory))
}

fn in_parallel<T: Sync, R: Send>(items: &[T], call: impl Fn(&T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|i| scope.spawn(|| call(i))).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}
