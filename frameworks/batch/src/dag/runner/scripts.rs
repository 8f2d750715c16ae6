//! Scripts that run on this machine before and after a node's jobs.

use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use super::NodeJobsOutcome;
use crate::dag::DagScript;

/// The values of the macros in a script's arguments.
#[derive(Debug, Clone, Default)]
pub(super) struct DagScriptContext {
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
    pub(super) outcome: NodeJobsOutcome,
}

/// Replaces the arguments that are macros, such as `$JOB`. As in DAGMan, a macro is a whole argument.
pub(super) fn expand_macros(line: &str, context: &DagScriptContext) -> String {
    let words = line.split_whitespace();
    let words = words.map(|word| value(word, context).unwrap_or_else(|| word.to_owned()));
    words.collect::<Vec<_>>().join(" ")
}

fn value(word: &str, context: &DagScriptContext) -> Option<String> {
    let DagScriptContext {
        cluster, outcome, ..
    } = context;
    let codes = |format: fn((&i32, &u32)) -> String| {
        let codes: Vec<String> = outcome.codes.iter().map(format).collect();
        codes.join(",")
    };
    Some(
        match word.strip_prefix('$')?.to_ascii_uppercase().as_str() {
            "JOB" | "NODE" => context.name.clone(),
            "RETRY" => context.retry.to_string(),
            "MAX_RETRIES" => context.retries.to_string(),
            "DAG_PARENT_NAMES" => context.parents.join(","),
            "DAGID" => context.dag.to_string(),
            "DAG_STATUS" => context.status.to_string(),
            "NODE_COUNT" => context.nodes.to_string(),
            "QUEUED_COUNT" => context.queued.to_string(),
            "DONE_COUNT" => context.done.to_string(),
            "FAILED_COUNT" => context.failed.to_string(),
            "FUTILE_COUNT" => context.futile.to_string(),
            _ if context.is_pre => return None,
            "CLUSTERID" => cluster.map_or(-1, i64::from).to_string(),
            "JOBID" => match cluster {
                Some(cluster) => format!("{cluster}.{}", outcome.n_jobs.saturating_sub(1)),
                None => "-1.-1".to_owned(),
            },
            "JOB_COUNT" => outcome.n_jobs.to_string(),
            "JOB_ABORT_COUNT" => outcome.n_aborted.to_string(),
            "EXIT_CODES" => codes(|(code, _)| code.to_string()),
            "EXIT_CODE_COUNTS" => codes(|(code, n)| format!("{code}:{n}")),
            "RETURN" => context.value.to_string(),
            "PRE_SCRIPT_RETURN" => context.pre.to_string(),
            "SUCCESS" => if context.value == 0 { "True" } else { "False" }.to_owned(),
            _ => return None,
        },
    )
}

/// Runs a script to completion. Returns its exit code, or its negated signal.
pub(super) async fn run(
    script: &DagScript,
    dir: &str,
    variables: &[(String, String)],
    report_error: impl Fn(&str),
) -> i32 {
    use std::os::unix::process::ExitStatusExt as _;
    loop {
        let code = match run_once(script, dir, variables).await {
            Ok(status) => status
                .code()
                .unwrap_or_else(|| -status.signal().unwrap_or(1)),
            // The exit code that a shell uses for a program that cannot be started.
            Err(error) => {
                report_error(&format!("cannot run `{}`: {error}", script.line));
                127
            }
        };
        match script.defer {
            Some((defer_code, seconds)) if defer_code == code => {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
            }
            _ => return code,
        }
    }
}

async fn run_once(
    script: &DagScript,
    dir: &str,
    variables: &[(String, String)],
) -> std::io::Result<ExitStatus> {
    let mut words = script.line.split_whitespace();
    let (program, dir) = (
        words.next().unwrap_or_default(),
        std::env::current_dir()?.join(dir),
    );
    // DAGMan looks in the node's directory, not in `PATH`.
    let local_path = Some(dir.join(program)).filter(|path| path.is_file());
    let mut command = tokio::process::Command::new(local_path.unwrap_or_else(|| program.into()));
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
    async fn script_macros_expand_to_node_values() {
        let context = DagScriptContext {
            name: "a".to_owned(),
            cluster: Some(7),
            value: 3,
            parents: vec!["x".to_owned(), "y".to_owned()],
            ..DagScriptContext::default()
        };
        let line = "p $JOB $JOBID $RETURN $DAG_PARENT_NAMES $OTHER $node $JOB.out $SUCCESS";
        assert_eq!(
            expand_macros(line, &context),
            "p a 7.0 3 x,y $OTHER a $JOB.out False"
        );
        for (line, dir, code) in [
            ("true", "", 0),
            ("bin/ls /nowhere", "/", 2),
            ("/nowhere", "", 127),
        ] {
            let script = DagScript {
                line: line.to_owned(),
                defer: None,
                stdout: None,
                stderr: None,
            };
            assert_eq!(run(&script, dir, &[], |_| {}).await, code);
        }
    }
}
