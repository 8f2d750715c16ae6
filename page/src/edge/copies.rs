//! Caches of the master's lists, assembled from slices on demand, and the history, which is
//! recorded even without requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_master::core::rows::{AgentRow, Run, Summary, Survey, Surveyed, TaskDetail, TaskRow};
use allotment_proto::allot::ClusterEvent;
use allotment_security::teams::{TaskScope, app_of_task};
use allotment_security::{Caller, Right};
use allotment_types::{FrameworkId, TaskId};
use serde::Deserialize;
use serde_json::Value;

use super::cached::Cached;
use super::problem::Problem;
use super::{Page, Visit};
use crate::model::history::{self, History};

#[derive(Debug, Default)]
pub(super) struct Copies {
    summary: Cached<Summary>,
    agents: Cached<Vec<AgentRow>>,
    live: Cached<Vec<TaskRow>>,
    ended: Cached<Vec<TaskRow>>,
    events: Cached<Vec<Arc<ClusterEvent>>>,
    /// The per-caller caches, keyed by name and permissions.
    personal: Mutex<BTreeMap<String, Arc<Personal>>>,
    pub(super) history: Mutex<History>,
}

/// The frameworks' cached responses for one caller.
#[derive(Debug, Default)]
pub(super) struct Personal {
    pub(super) attention: Cached<Value>,
    pub(super) apps: Cached<Vec<Value>>,
}

pub(super) fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

fn mismatch() -> Problem {
    Problem::bug("unexpected response from the master")
}

impl Copies {
    pub(super) fn of(&self, caller: &Caller) -> Arc<Personal> {
        Arc::clone(
            lock(&self.personal)
                .entry(format!("{caller:?}"))
                .or_default(),
        )
    }

    /// Invalidates the caches after a change, so that the caller sees it immediately.
    pub(super) fn forget(&self, caller: &Caller) {
        lock(&self.personal).remove(&format!("{caller:?}"));
        self.summary.forget();
        self.agents.forget();
    }

    fn expire(&self) {
        self.agents.expire();
        self.live.expire();
        self.ended.expire();
        self.events.expire();
        lock(&self.personal).retain(|_, own| !(own.attention.expire() & own.apps.expire()));
    }
}

impl Page {
    /// Records history samples for as long as the master runs.
    pub(super) async fn keep_history(self: Arc<Self>) {
        let mut ended = std::pin::pin!(self.master.ended());
        while tokio::time::timeout(history::INTERVAL, &mut ended)
            .await
            .is_err()
        {
            if let Ok(summary) = self.summary().await {
                lock(&self.copies.history).record(&summary);
            }
            self.copies.expire();
            self.shells.end_abandoned();
        }
    }

    pub(super) async fn summary(&self) -> Result<Arc<Summary>, Problem> {
        let fetch = async {
            match self.master.survey(Survey::Summary).await? {
                Surveyed::Summary(summary) => Ok(*summary),
                _ => Err(mismatch()),
            }
        };
        self.copies.summary.get(fetch).await
    }

    pub(super) async fn agents(&self) -> Result<Arc<Vec<AgentRow>>, Problem> {
        let fetch = async {
            let mut all: Vec<AgentRow> = Vec::new();
            loop {
                let next = Survey::Agents(all.last().map(|last| last.id.clone()));
                match self.master.survey(next).await? {
                    Surveyed::Agents(slice) if slice.is_empty() => return Ok(all),
                    Surveyed::Agents(slice) => all.extend(slice),
                    _ => return Err(mismatch()),
                }
            }
        };
        self.copies.agents.get(fetch).await
    }

    async fn tasks(&self, next: fn(Option<&TaskRow>) -> Survey) -> Result<Vec<TaskRow>, Problem> {
        let mut all = Vec::new();
        loop {
            match self.master.survey(next(all.last())).await? {
                Surveyed::Tasks(slice) if slice.is_empty() => return Ok(all),
                Surveyed::Tasks(slice) => all.extend(slice),
                _ => return Err(mismatch()),
            }
        }
    }

    pub(super) async fn live(&self) -> Result<Arc<Vec<TaskRow>>, Problem> {
        let fetch =
            self.tasks(|last| Survey::Tasks(last.map(|t| (t.run.framework.clone(), t.id.clone()))));
        self.copies.live.get(fetch).await
    }

    pub(super) async fn ended(&self) -> Result<Arc<Vec<TaskRow>>, Problem> {
        let fetch = self.tasks(|last| Survey::Ended(last.map(|t| t.run.framework.clone())));
        self.copies.ended.get(fetch).await
    }

    pub(super) async fn events(&self) -> Result<Arc<Vec<Arc<ClusterEvent>>>, Problem> {
        let fetch = async { Ok(self.master.events().await?) };
        self.copies.events.get(fetch).await
    }

    pub(super) async fn runs(&self) -> Result<Vec<Run>, Problem> {
        match self.master.survey(Survey::Runs).await? {
            Surveyed::Runs(runs) => Ok(runs),
            _ => Err(mismatch()),
        }
    }
}

/// A task, as identified in a URL.
#[derive(Debug, Deserialize)]
pub(super) struct TaskName {
    pub(super) id: String,
    /// Needed only where two frameworks have a task of that id.
    pub(super) framework: Option<String>,
}

impl Visit {
    /// Looks up a task, and checks that the visitor may see it.
    pub(super) async fn task(&self, named: &TaskName) -> Result<Box<TaskDetail>, Problem> {
        let framework = named.framework.as_deref().map(FrameworkId::parse);
        let framework = framework.transpose().map_err(Problem::invalid)?;
        let id = TaskId::parse(&named.id).map_err(Problem::invalid)?;
        let Surveyed::Task(task) = self.page.master.survey(Survey::Task(framework, id)).await?
        else {
            return Err(mismatch());
        };
        let app = app_of_task(&task.view.id);
        let scope = TaskScope {
            role: Some(&task.view.role),
            app: app.as_deref(),
            owner: task.view.owner.as_deref(),
        };
        self.visitor.caller.may_access(Right::View, scope)?;
        Ok(task)
    }
}
