//! Scripts that run on this machine before and after a node's jobs.

use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use super::Outcome;
use crate::dag::Script;

/// The values of the macros in a script's arguments.
#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    pub(super) name: String,
    pub(super) retry: u32,
    pub(super) retries: u32,
    pub(super) value: i32,
    pub(super) pre: i32,
    /// `None` if it has submitted no jobs.
    pub(super) cluster: Option<u32>,
    /// In a PRE script the macros about jobs are not replaced.
    pub(super) is_pre: bool,
    pub(super) parents: Vec<String>,
    pub(super) status: u32,
    pub(super) failed: usize,
    pub(super) dag: u32,
    pub(super) nodes: usize,
    pub(super) queued: usize,
    pub(super) done: usize,
    pub(super) futile: usize,
    pub(super) outcome: Outcome,
}

/// Replaces the arguments that are macros, such as `$JOB`. As in DAGMan, a macro is a whole argument.
pub(super) fn filled(line: &str, facts: &Facts) -> String {
    let words = line.split_whitespace();
    let words = words.map(|word| value(word, facts).unwrap_or_else(|| word.to_owned()));
    words.collect::<Vec<_>>().join(" ")
}

fn value(word: &str, facts: &Facts) -> Option<String> {
    let Facts {
        cluster, outcome, ..
    } = facts;
    let codes = |format: fn((&i32, &u32)) -> String| {
        let codes: Vec<String> = outcome.codes.iter().map(format).collect();
        codes.join(",")
    };
    Some(
        match word.strip_prefix('$')?.to_ascii_uppercase().as_str() {
            "JOB" | "NODE" => facts.name.clone(),
            "RETRY" => facts.retry.to_string(),
            "MAX_RETRIES" => facts.retries.to_string(),
            "DAG_PARENT_NAMES" => facts.parents.join(","),
            "DAGID" => facts.dag.to_string(),
            "DAG_STATUS" => facts.status.to_string(),
            "NODE_COUNT" => facts.nodes.to_string(),
            "QUEUED_COUNT" => facts.queued.to_string(),
            "DONE_COUNT" => facts.done.to_string(),
            "FAILED_COUNT" => facts.failed.to_string(),
            "FUTILE_COUNT" => facts.futile.to_string(),
            _ if facts.is_pre => return None,
            "CLUSTERID" => cluster.map_or(-1, i64::from).to_string(),
            "JOBID" => match cluster {
                Some(cluster) => format!("{cluster}.{}", outcome.n_jobs.saturating_sub(1)),
                None => "-1.-1".to_owned(),
            },
            "JOB_COUNT" => outcome.n_jobs.to_string(),
            "JOB_ABORT_COUNT" => outcome.n_aborted.to_string(),
            "EXIT_CODES" => codes(|(code, _)| code.to_string()),
            "EXIT_CODE_COUNTS" => codes(|(code, n)| format!("{code}:{n}")),
            "RETURN" => facts.value.to_string(),
            "PRE_SCRIPT_RETURN" => facts.pre.to_string(),
            "SUCCESS" => if facts.value == 0 { "True" } else { "False" }.to_owned(),
            _ => return None,
        },
    )
}

/// Runs a script to completion. Returns its exit code, or its negated signal.
pub(super) async fn run(
    script: &Script,
    dir: &str,
    variables: &[(String, String)],
    complain: impl Fn(&str),
) -> i32 {
    use std::os::unix::process::ExitStatusExt as _;
    loop {
        let code = match once(script, dir, variables).await {
            Ok(status) => status
                .code()
                .unwrap_or_else(|| -status.signal().unwrap_or(1)),
            // The exit code that a shell uses for a program that cannot be started.
            Err(error) => {
                complain(&format!("cannot run `{}`: {error}", script.line));
                127
            }
        };
        match script.defer {
            Some((again, seconds)) if again == code => {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
            }
            _ => return code,
        }
    }
}

async fn once(
    script: &Script,
    dir: &str,
    variables: &[(String, String)],
) -> std::io::Result<ExitStatus> {
    let mut words = script.line.split_whitespace();
    let (program, dir) = (
        words.next().unwrap_or_default(),
        std::env::current_dir()?.join(dir),
    );
    // DAGMan looks in the node's directory, not in `PATH`.
    let there = Some(dir.join(program)).filter(|path| path.is_file());
    let mut command = tokio::process::Command::new(there.unwrap_or_else(|| program.into()));
    let open = |name: &String| {
        std::fs::File::options()
            .append(true)
            .create(true)
            .open(dir.join(name))
    };
    if let Some(name) = &script.stdout {
        command.stdout(open(name)?);
    }
    if let Some(name) = &script.stderr {
        command.stderr(open(name)?);
    }
    command
        .args(words)
        .envs(variables.iter().cloned())
        .current_dir(&dir)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .status()
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_script_is_told_about_its_node() {
        let facts = Facts {
            name: "a".to_owned(),
            cluster: Some(7),
            value: 3,
            parents: vec!["x".to_owned(), "y".to_owned()],
            ..Facts::default()
        };
        let line = "p $JOB $JOBID $RETURN $DAG_PARENT_NAMES $OTHER $node $JOB.out $SUCCESS";
        assert_eq!(
            filled(line, &facts),
            "p a 7.0 3 x,y $OTHER a $JOB.out False"
        );
        for (line, dir, code) in [
            ("true", "", 0),
            ("bin/ls /nowhere", "/", 2),
            ("/nowhere", "", 127),
        ] {
            let script = Script {
                line: line.to_owned(),
                defer: None,
                stdout: None,
                stderr: None,
            };
            assert_eq!(run(&script, dir, &[], |_| {}).await, code);
        }
    }
}
