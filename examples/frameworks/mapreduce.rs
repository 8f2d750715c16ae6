//! Counts words with MapReduce: `mapreduce 127.0.0.1:5050 FILE...`. Start it twice for a standby.
//!
//! An input is a local file, or `HOST=SOURCE` for data that is cheapest to read on one agent. The
//! source is a URL, or a path that all agents can read.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a program")]

use std::cmp::Reverse;
use std::error::Error;
use std::time::Duration;

use allotment_framework_sdk::tasks::{
    KeyedTask, RetryPolicy, RunTime, RunnerError, TaskBuilder, TaskRunner,
};
use allotment_framework_sdk::{Bytes, Config};
use futures_util::future::try_join_all;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Prints `WORD COUNT` for each word of its input.
const MAP: &str = r"LC_ALL=C tr -cs A-Za-z '\n' < input | tr A-Z a-z |
    awk 'NF { n[$1]++ } END { for (word in n) print word, n[word] }'";
/// Adds up the counts of each word.
const REDUCE: &str = "awk '{ n[$1] += $2 } END { for (word in n) print word, n[word] }' input";

const N_REDUCERS: usize = 4;
/// How long a map task waits for the agent that has its input.
const LOCALITY_DELAY: Duration = Duration::from_secs(3);

fn task(key: String, resources: &str, command: &str, input: String) -> Result<KeyedTask> {
    let task = TaskBuilder::shell(resources.parse()?, command)
        .fetch(input, "input")
        .run_time(RunTime::Finite);
    Ok(KeyedTask::new(key, task).retry(RetryPolicy::attempts(4)))
}

async fn map(runner: &TaskRunner, number: usize, input: &str) -> Result<Bytes> {
    let (host, source) = match input.split_once('=') {
        Some((host, source)) if !host.contains('/') => (Some(host), source.to_owned()),
        _ => {
            let text = std::fs::read(input).map_err(|it| format!("cannot read {input}: {it}"))?;
            (None, runner.share(text))
        }
    };
    let task = task(format!("map-{number}"), "cpus:1; mem:64", MAP, source)?;
    Ok(runner.output(task.prefer(host, LOCALITY_DELAY)).await?)
}

/// Sends all counts of one word to the same reducer.
fn shuffle(mapped: &[Bytes]) -> Result<Vec<String>> {
    let mut partitions = vec![Vec::new(); N_REDUCERS];
    for output in mapped {
        for line in str::from_utf8(output)?.lines() {
            let word = line.bytes().take_while(|byte| *byte != b' ');
            partitions[word.map(usize::from).sum::<usize>() % N_REDUCERS].push(line);
        }
    }
    let sorted = partitions.into_iter().map(|mut lines| {
        lines.sort_unstable();
        lines.join("\n")
    });
    Ok(sorted.collect())
}

async fn reduce(runner: &TaskRunner, number: usize, partition: String) -> Result<Bytes> {
    let input = runner.share(partition);
    let task = task(format!("reduce-{number}"), "cpus:1; mem:256", REDUCE, input)?;
    Ok(runner.output(task).await?)
}

async fn count_words(runner: &TaskRunner, inputs: &[String]) -> Result<()> {
    let maps = inputs.iter().enumerate();
    let mapped = try_join_all(maps.map(|(number, input)| map(runner, number, input))).await?;
    let reduces = shuffle(&mapped)?.into_iter().enumerate();
    let reduced = try_join_all(reduces.map(|(number, part)| reduce(runner, number, part))).await?;

    let mut counts = Vec::new();
    for output in &reduced {
        for (word, count) in str::from_utf8(output)?
            .lines()
            .flat_map(|it| it.split_once(' '))
        {
            counts.push((Reverse(count.parse::<u64>()?), word));
        }
    }
    counts.sort_unstable();
    for (Reverse(count), word) in counts {
        println!("{count} {word}");
    }
    Ok(())
}

#[tokio::main]
pub(crate) async fn run(master: &str, inputs: &[String]) -> Result<()> {
    let mut config = Config::new(master, "mapreduce");
    config.roles = vec!["mapreduce".parse()?];
    let runner = match TaskRunner::start(config).await {
        Err(RunnerError::FinishedElsewhere) => {
            eprintln!("the other process has printed the result");
            return Ok(());
        }
        started => started?,
    };
    let result = count_words(&runner, inputs).await;
    runner.finish().await?;
    result
}

fn main() -> Result<()> {
    match &std::env::args().collect::<Vec<_>>()[..] {
        [_, master, inputs @ ..] if !inputs.is_empty() => run(master, inputs),
        _ => Err("usage: mapreduce MASTER INPUT...".into()),
    }
}
