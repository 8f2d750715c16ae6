//! The four steps of one resource offer, as in figure 3 of the Mesos paper (NSDI 2011).
//!
//! The demo subscribes as a framework, because the cluster's events aggregate several offers.

use allotment_framework_sdk::api::{Command, Event, Task, TaskState};
use allotment_framework_sdk::{Config, Scheduler};
use allotment_proto::allot::AgentView;
use allotment_types::Resources;
use anyhow::{Context as _, bail, ensure};

use super::story::DemoRun;
use crate::view;

const FRAMEWORK: &str = "demo";
const COMMAND: &str = "echo hello";

/// Runs one task on one offer, and prints the steps.
pub(crate) async fn demonstrate(demo: &mut DemoRun, agents: &[AgentView]) {
    demo.screen.begin_act("Offer", "a framework runs one task");
    let config = Config {
        // A number also works on a machine without a user database.
        user: nix::unistd::geteuid().to_string(),
        ..Config::new(&demo.ctx.master, FRAMEWORK)
    };
    let following = async {
        let mut scheduler = Scheduler::connect(config)?;
        let steps = follow(&mut scheduler, agents).await;
        scheduler.teardown().await;
        steps
    };
    match demo.wait_for("a task to finish", following).await {
        Ok(steps) => {
            demo.screen.check(Ok("the task finished".to_owned()));
            demo.screen.section("One resource offer");
            for (number, step) in (1..).zip(steps) {
                demo.screen.print(&format!("{number}. {step}"));
            }
        }
        Err(error) => demo.screen.end_act(Err(error)),
    }
}

async fn follow(scheduler: &mut Scheduler, agents: &[AgentView]) -> anyhow::Result<Vec<String>> {
    let needs: Resources = "cpus:0.5; mem:32".parse()?;
    let mut steps = Vec::new();
    while let Some(event) = scheduler.next().await {
        match event {
            // The teardown returns the other offers.
            Event::Offers(offers) if steps.is_empty() => {
                let Some(offer) = offers.into_iter().find(|it| it.resources.contains(&needs))
                else {
                    continue;
                };
                let agent = agents.iter().find(|agent| agent.id == offer.agent.as_str());
                let total = &agent.context("an offer names an unknown agent")?.total;
                let total = size(view::scalar(total, "cpus"), view::scalar(total, "mem"));
                let offered = size(offer.resources.cpus(), offer.resources.mem());
                let used = size(needs.cpus(), needs.mem());
                steps = vec![
                    format!("An agent reports {total} to the master."),
                    format!("The master offers its free {offered} to the framework `{FRAMEWORK}`."),
                    format!("The framework accepts {used} for a task, and declines the rest."),
                ];
                let command = Command::Shell(COMMAND.to_owned());
                let task = Task::new("hello".parse()?, needs.clone(), command);
                scheduler.call(offer.accept(vec![task])).await?;
            }
            Event::Update(update) => {
                scheduler.call_all(update.acknowledgement()).await?;
                if update.is_terminal() {
                    let state = update.state.as_str_name();
                    ensure!(
                        update.state == TaskState::TaskFinished,
                        "the task ended with {state}: {}",
                        update.message.unwrap_or_default()
                    );
                    steps.push(format!("The agent runs `{COMMAND}` and reports {state}."));
                    return Ok(steps);
                }
            }
            Event::Error(reason) => bail!("the master rejected the framework: {reason}"),
            _ => {}
        }
    }
    bail!("the subscription ended before the task did")
}

fn size<T: std::fmt::Display>(cpus: T, mem: T) -> String {
    format!("{cpus} CPU and {mem} MiB")
}
