//! Counts to each number in one process of its own: `counters 127.0.0.1:5050 ./counter 100 250 70`.
//! The process is the executor of `examples/executors/counter.rs`.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a program")]
use allotment_framework_sdk::{
    Command, Config, Event, Executor, ExecutorEvent, Scheduler, Task, Uri,
};
use std::{error::Error, mem::take};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let master = args.next().ok_or("usage: counters MASTER EXECUTOR N...")?;
    let program = std::path::absolute(args.next().ok_or("the EXECUTOR is missing")?)?;

    let begin = Command::Exec {
        program: "./counter".to_owned(),
        arguments: Vec::new(),
    };
    let mut executor = Executor::custom("counter".parse()?, "cpus:0.1; mem:32".parse()?, begin);
    executor.uris.push(Uri {
        value: program.display().to_string(),
        executable: true,
        extract: false,
        cache: false,
        output_file: Some("counter".to_owned()),
    });

    let mut needs = executor.resources.clone();
    let mut tasks = Vec::new();
    for (number, goal) in args.enumerate() {
        let count = Command::InExecutor {
            executor: Box::new(executor.clone()),
            data: goal.into(),
        };
        let (id, uses) = (number.to_string().parse()?, "cpus:0.1; mem:8".parse()?);
        let task = Task::new(id, uses, count);
        needs.add(&task.resources);
        tasks.push(task);
    }

    let mut left = tasks.len();
    let mut scheduler = Scheduler::connect(Config::new(master, "counters"))?;
    while left > 0 {
        match scheduler.next().await.ok_or("the subscription ended")? {
            Event::Offers(offers) => {
                for offer in offers {
                    let fits = offer.resources.contains(&needs);
                    let tasks = if fits { take(&mut tasks) } else { Vec::new() };
                    scheduler.call(offer.accept(tasks)).await?;
                }
            }
            Event::Update(update) => {
                scheduler.call_all(update.acknowledgement()).await?;
                if update.is_terminal() {
                    left -= 1;
                    let why = update.message.unwrap_or_default();
                    println!("task {}: {:?} {why}", update.task, update.state);
                }
            }
            Event::Executor {
                news: ExecutorEvent::Message(sum),
                ..
            } => println!("counted {} so far", String::from_utf8_lossy(&sum)),
            Event::Disconnected { reason } => eprintln!("{reason}"),
            Event::Error(reason) => return Err(reason.into()),
            _ => {}
        }
    }
    scheduler.teardown().await;
    Ok(())
}
