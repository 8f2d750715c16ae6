//! Caches of the master's lists, assembled from slices on demand, and the history, which is
//! recorded even without requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_master::internal::core::rows::{
    AgentOccupancy, ClusterSummary, TaskDetail, TaskRunRecord, UiAgentRow, UiQuery, UiQueryReply,
    UiTaskRow,
};
use allotment_proto::allot::ClusterEvent;
use allotment_security::teams::{TaskScope, app_of_task};
use allotment_security::{Caller, Right};
use allotment_types::{FrameworkId, TaskId};
use serde::Deserialize;
use serde_json::Value;

use super::cached::AdaptiveCache;
use super::problem::WebUiError;
use super::{WebUiRequest, WebUiState};
use crate::model::history::{self, AllocationHistory};

#[derive(Debug, Default)]
pub(super) struct WebUiCaches {
    summary: AdaptiveCache<ClusterSummary>,
    agents: AdaptiveCache<Vec<UiAgentRow>>,
    occupancy: AdaptiveCache<Vec<AgentOccupancy>>,
    live: AdaptiveCache<Vec<UiTaskRow>>,
    ended: AdaptiveCache<Vec<UiTaskRow>>,
    events: AdaptiveCache<Vec<Arc<ClusterEvent>>>,
    /// The per-caller caches, keyed by name and permissions.
    per_caller: Mutex<BTreeMap<String, Arc<CallerCaches>>>,
    pub(super) history: Mutex<AllocationHistory>,
}

/// The frameworks' cached responses for one caller.
#[derive(Debug, Default)]
pub(super) struct CallerCaches {
    pub(super) attention: AdaptiveCache<Value>,
    pub(super) apps: AdaptiveCache<Vec<Value>>,
    pub(super) pods: AdaptiveCache<Value>,
    pub(super) volumes: AdaptiveCache<Value>,
    pub(super) replicas: AdaptiveCache<Vec<Value>>,
}

impl CallerCaches {
    /// Frees the expired values. Returns whether none is left.
    fn expire(&self) -> bool {
        self.attention.expire()
            & self.apps.expire()
            & self.pods.expire()
            & self.volumes.expire()
            & self.replicas.expire()
    }
}

pub(super) fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

fn mismatch() -> WebUiError {
    WebUiError::bug("unexpected response from the master")
}

impl WebUiCaches {
    pub(super) fn for_caller(&self, caller: &Caller) -> Arc<CallerCaches> {
        Arc::clone(
            lock(&self.per_caller)
                .entry(format!("{caller:?}"))
                .or_default(),
        )
    }

    /// Invalidates the caches after a change, so that the caller sees it immediately.
    pub(super) fn invalidate(&self, caller: &Caller) {
        lock(&self.per_caller).remove(&format!("{caller:?}"));
        self.summary.invalidate();
        self.agents.invalidate();
    }

    fn expire(&self) {
        self.agents.expire();
        self.live.expire();
        self.ended.expire();
        self.events.expire();
        self.occupancy.expire();
        lock(&self.per_caller).retain(|_, caller_caches| !caller_caches.expire());
    }
}

impl WebUiState {
    /// Records history samples for as long as the master runs.
    pub(super) async fn record_history(self: Arc<Self>) {
        let mut ended = std::pin::pin!(self.master.ended());
        while tokio::time::timeout(history::INTERVAL, &mut ended)
            .await
            .is_err()
        {
            if let Ok(summary) = self.summary().await {
                lock(&self.caches.history).record(&summary);
            }
            self.caches.expire();
            self.shells.end_abandoned();
        }
    }

    pub(super) async fn summary(&self) -> Result<Arc<ClusterSummary>, WebUiError> {
        let fetch = async {
            match self.master.survey(UiQuery::Summary).await? {
                UiQueryReply::Summary(summary) => Ok(*summary),
                _ => Err(mismatch()),
            }
        };
        self.caches.summary.get(fetch).await
    }

    pub(super) async fn agents(&self) -> Result<Arc<Vec<UiAgentRow>>, WebUiError> {
        let fetch = async {
            let mut all: Vec<UiAgentRow> = Vec::new();
            loop {
                let next = UiQuery::Agents(all.last().map(|last| last.id.clone()));
                match self.master.survey(next).await? {
                    UiQueryReply::Agents(slice) if slice.is_empty() => return Ok(all),
                    UiQueryReply::Agents(slice) => all.extend(slice),
                    _ => return Err(mismatch()),
                }
            }
        };
        self.caches.agents.get(fetch).await
    }

    pub(super) async fn occupancy(&self) -> Result<Arc<Vec<AgentOccupancy>>, WebUiError> {
        let fetch = async {
            let mut all: Vec<AgentOccupancy> = Vec::new();
            loop {
                let next = UiQuery::Occupancy(all.last().map(|last| last.agent.id.clone()));
                match self.master.survey(next).await? {
                    UiQueryReply::Occupancy(slice) if slice.is_empty() => return Ok(all),
                    UiQueryReply::Occupancy(slice) => all.extend(slice),
                    _ => return Err(mismatch()),
                }
            }
        };
        self.caches.occupancy.get(fetch).await
    }

    async fn tasks(
        &self,
        next: fn(Option<&UiTaskRow>) -> UiQuery,
    ) -> Result<Vec<UiTaskRow>, WebUiError> {
        let mut all = Vec::new();
        loop {
            match self.master.survey(next(all.last())).await? {
                UiQueryReply::Tasks(slice) if slice.is_empty() => return Ok(all),
                UiQueryReply::Tasks(slice) => all.extend(slice),
                _ => return Err(mismatch()),
            }
        }
    }

    pub(super) async fn live(&self) -> Result<Arc<Vec<UiTaskRow>>, WebUiError> {
        let fetch = self
            .tasks(|last| UiQuery::Tasks(last.map(|t| (t.run.framework.clone(), t.id.clone()))));
        self.caches.live.get(fetch).await
    }

    pub(super) async fn ended(&self) -> Result<Arc<Vec<UiTaskRow>>, WebUiError> {
        let fetch = self.tasks(|last| UiQuery::Ended(last.map(|t| t.run.framework.clone())));
        self.caches.ended.get(fetch).await
    }

    pub(super) async fn events(&self) -> Result<Arc<Vec<Arc<ClusterEvent>>>, WebUiError> {
        let fetch = async { Ok(self.master.events().await?) };
        self.caches.events.get(fetch).await
    }

    pub(super) async fn runs(&self) -> Result<Vec<TaskRunRecord>, WebUiError> {
        match self.master.survey(UiQuery::Runs).await? {
            UiQueryReply::Runs(runs) => Ok(runs),
            _ => Err(mismatch()),
        }
    }
}

/// A task, as identified in a URL.
#[derive(Debug, Deserialize)]
pub(super) struct WebTaskQuery {
    pub(super) id: String,
    /// Needed only where two frameworks have a task of that id.
    pub(super) framework: Option<String>,
}

impl WebUiRequest {
    /// Looks up a task, and checks that the visitor may see it.
    pub(super) async fn task(&self, named: &WebTaskQuery) -> Result<Box<TaskDetail>, WebUiError> {
        let framework = named.framework.as_deref().map(FrameworkId::parse);
        let framework = framework.transpose().map_err(WebUiError::invalid)?;
        let id = TaskId::parse(&named.id).map_err(WebUiError::invalid)?;
        let UiQueryReply::Task(task) = self
            .page
            .master
            .survey(UiQuery::Task(framework, id))
            .await?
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
