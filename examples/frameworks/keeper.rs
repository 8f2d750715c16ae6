//! Keeps commands running, replicated and authenticated: `keeper 127.0.0.1:5050 127.0.0.1:7000`.
//!
//! Start it twice for a standby. `PUT /v1/daemons/NAME` takes
//! `{"command": "sleep 60", "resources": "cpus:0.1;mem:32"}`, and `DELETE` kills the daemon.

use std::time::Duration;

use allotment_framework_sdk::runtime::axum::extract::Path;
use allotment_framework_sdk::runtime::axum::http::StatusCode;
use allotment_framework_sdk::runtime::axum::routing::put;
use allotment_framework_sdk::runtime::axum::{self, Json};
use allotment_framework_sdk::runtime::{
    Access, Action, Api, Basic, Config, Entries, Explanation, Failure, Framework, Input, InputOf,
    KeyValue, Leader, Query, Routes, Start, StepOf, anyhow, serve,
};
use allotment_framework_sdk::security::{Credentials, Right};
use allotment_framework_sdk::tasks::{
    KeyedTask, KeyedTasks, Ranking, RetryPolicy, RunTime, SubmitError, TaskBuilder,
};
use allotment_framework_sdk::{self as sdk, FrameworkId, Resources, Timestamp};

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Daemon {
    pub(crate) command: String,
    pub(crate) resources: Resources,
}

pub(crate) enum Request {
    Define(String, Daemon),
    Remove(String),
}

/// Each daemon is a keyed task that always restarts, so the keeper has no state of its own.
pub(crate) struct Keeper {
    daemons: KeyedTasks,
}

impl Keeper {
    fn on_request(&mut self, request: Request) -> Result<(), Failure> {
        match request {
            Request::Define(name, daemon) => {
                let task = TaskBuilder::shell(daemon.resources, daemon.command);
                let task = KeyedTask::new(name, task.run_time(RunTime::Unlimited))
                    .retry(RetryPolicy::always())
                    .ranking(Ranking::Spread);
                self.daemons.replace(task).map_err(|error| match error {
                    SubmitError::TooLarge { .. } => failure(StatusCode::PAYLOAD_TOO_LARGE, error),
                    SubmitError::Full { .. } => failure(StatusCode::INSUFFICIENT_STORAGE, error),
                    _ => Failure::invalid(error),
                })
            }
            Request::Remove(name) if self.daemons.cancel(&name) => Ok(()),
            Request::Remove(name) => Err(failure(
                StatusCode::NOT_FOUND,
                format!("daemon {name} not found"),
            )),
        }
    }
}

fn failure(status: StatusCode, message: impl ToString) -> Failure {
    Failure::new(status, message.to_string())
}

impl Framework for Keeper {
    type Settings = ();
    type Stored = Entries;
    type Request = Request;
    type Response = Result<(), Failure>;
    type Notice = ();
    type Record = KeyValue;
    type Effect = Action<Self::Response>;

    fn load((): (), start: Start, mut stored: Entries) -> anyhow::Result<Self> {
        let daemons = KeyedTasks::load(&start, &mut stored)?.with_kind("daemon");
        Ok(Self { daemons })
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.daemons.framework_id()
    }

    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        let response = match self.daemons.receive(now, input) {
            Some(Input::Request(id, request)) => {
                Some(Action::Respond(id, self.on_request(request)))
            }
            _ => None,
        };
        // Only a daemon that was removed has an outcome. Taking it deletes its records.
        while self.daemons.next_outcome().is_some() {}
        let mut step = self.daemons.finish_turn();
        step.then.extend(response);
        step
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        self.daemons.next_deadline()
    }

    fn explain(&mut self, now: Timestamp, query: &Query) -> Vec<Explanation> {
        self.daemons.explain(now, query)
    }
}

impl Api for Keeper {
    const NAME: &'static str = "keeper";

    fn routes(routes: Routes<Basic<Self>>) -> Routes<Basic<Self>> {
        let handlers = put(define).delete(remove);
        routes.route("/v1/daemons/{name}", Access::Role(Right::Run), handlers)
    }
}

async fn define(
    leader: Leader<Basic<Keeper>>,
    Path(name): Path<String>,
    body: Result<Json<Daemon>, axum::extract::rejection::JsonRejection>,
) -> Result<(), Failure> {
    let Json(daemon) = body.map_err(|error| Failure::invalid(error.body_text()))?;
    leader.handle.ask(Request::Define(name, daemon)).await?
}

async fn remove(leader: Leader<Basic<Keeper>>, Path(name): Path<String>) -> Result<(), Failure> {
    leader.handle.ask(Request::Remove(name)).await?
}

#[tokio::main]
pub(crate) async fn run(master: &str, listen: &str) -> anyhow::Result<()> {
    let mut config = Config::new(sdk::Config::new(master, "keeper"), listen.parse()?);
    config.subscription.roles = vec!["keeper".parse()?];
    config.subscription.failover_timeout = Duration::from_secs(3600);
    config.credentials = Credentials::of_process()?.clone();
    let mut running = serve(Basic::<Keeper>::default(), (), config).await?;
    Err(running.wait().await)
}

fn main() -> anyhow::Result<()> {
    match &std::env::args().collect::<Vec<_>>()[..] {
        [_, master, listen] => run(master, listen),
        _ => anyhow::bail!("usage: keeper MASTER ADDRESS:PORT"),
    }
}
