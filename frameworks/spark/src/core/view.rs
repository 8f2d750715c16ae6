//! The responses of `/v1/applications`. Times are seconds since the Unix epoch.

use allotment_framework_sdk::{Fixed, Timestamp};
use serde::{Deserialize, Serialize};

use super::SparkCore;
use super::app::{SparkApp, SparkAppOutcome};
use super::pod::{SparkPod, SparkPodState};

/// An application.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AppView {
    /// Spark's application ID.
    pub id: String,
    /// The name, which is empty until the first pod is requested.
    pub name: String,
    pub role: String,
    /// The creator, on a secured cluster.
    pub owner: Option<String>,
    /// `client` or `cluster`.
    pub mode: String,
    /// `waiting`, `running` or `idle`; then `finished`, `failed`, `removed` or `lost`.
    pub state: String,
    /// Executors that have a task.
    pub running: usize,
    /// Executors that wait for resources.
    pub waiting: usize,
    /// The cores that its executors hold.
    pub cpus: f64,
    pub created: f64,
    pub ended: Option<f64>,
    /// The driver's exit code, if it ran in the cluster and has exited.
    pub exit_code: Option<i32>,
    /// The URL of Spark's web UI, while its driver runs in the cluster.
    pub ui: Option<String>,
    /// Why the application waits or failed. Empty otherwise.
    pub headline: String,
    /// The explanation of its state, in sentences. Omitted in listings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lines: Vec<String>,
    /// The most recently deleted pods, then the existing ones. Omitted in listings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pods: Vec<PodView>,
}

/// An executor or driver.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PodView {
    /// The executor's number, or `driver`.
    pub id: String,
    /// `waiting`, `starting`, `running` or `leaving`; then `finished`, `failed` or `gone`.
    pub state: String,
    /// When Spark requested the pod.
    pub created: f64,
    /// When the pod entered its state.
    pub since: f64,
    pub task: Option<String>,
    pub host: Option<String>,
    /// Why the pod is stopping or has ended.
    pub message: String,
}

/// Selects from `apps`, which are in creation order, by ID, name or ID prefix. A name that was used
/// several times selects the running applications, or else the last run.
pub fn select(mut apps: Vec<AppView>, query: &str) -> Vec<AppView> {
    // Spark sends names as labels: `Word count.py` as `word-count-py`.
    let words = query
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty());
    let name = words.collect::<Vec<_>>().join("-").to_lowercase();
    let matchers: [&dyn Fn(&AppView) -> bool; 4] = [
        &|app| app.id == query,
        &|app| app.name == name && app.ended.is_none(),
        &|app| app.name == name,
        &|app| app.id.starts_with(query) || app.id.trim_start_matches("spark-").starts_with(query),
    ];
    let matcher = matchers
        .into_iter()
        .find(|matcher| !name.is_empty() && apps.iter().any(matcher));
    apps.retain(|app| matcher.is_some_and(|matcher| matcher(app)));
    if apps
        .last()
        .is_some_and(|last| last.name == name && last.ended.is_some())
    {
        apps.drain(..apps.len() - 1);
    }
    apps
}

impl PodView {
    fn of(pod: &SparkPod) -> Self {
        let (state, since, message) = match &pod.state {
            SparkPodState::Incomplete | SparkPodState::Waiting => ("waiting", pod.created, ""),
            SparkPodState::Launched(run) => match &run.leaving {
                Some(leaving) => ("leaving", run.since, leaving.why.as_str()),
                None if run.started => ("running", run.since, ""),
                None => ("starting", run.since, ""),
            },
            SparkPodState::Ended(_, exit) if exit.code == 0 => ("finished", exit.at, ""),
            SparkPodState::Ended(_, exit) => ("failed", exit.at, exit.message.as_str()),
        };
        let number = pod.labels.get("spark-exec-id").unwrap_or(&pod.name);
        Self {
            id: format!("{:.200}", if pod.is_driver { "driver" } else { number }),
            state: state.to_owned(),
            created: pod.created.as_secs_f64(),
            since: since.as_secs_f64(),
            task: pod.run().map(|run| run.task.to_string()),
            host: pod.run().map(|run| run.host.clone()),
            message: message.to_owned(),
        }
    }

    pub(super) fn gone(pod: &SparkPod, now: Timestamp, reason: &str) -> Self {
        match pod.state {
            SparkPodState::Ended(..) => Self::of(pod),
            _ => Self {
                state: "gone".to_owned(),
                since: now.as_secs_f64(),
                message: reason.to_owned(),
                ..Self::of(pod)
            },
        }
    }
}

impl SparkCore {
    /// All applications, the oldest first.
    pub fn list(&self) -> Vec<AppView> {
        let mut apps: Vec<_> = self
            .apps
            .iter()
            .map(|(id, app)| self.view(id, app))
            .collect();
        apps.sort_by(|a, b| a.created.total_cmp(&b.created));
        apps
    }

    /// One application with its pods and reasons.
    pub fn show(&self, id: &str) -> Option<AppView> {
        let app = self.apps.get(id)?;
        let mut pods: Vec<_> = self.pods_of(id).collect();
        pods.sort_by_key(|pod| pod.number);
        Some(AppView {
            lines: self.explain_app(id, app),
            pods: app
                .gone
                .iter()
                .cloned()
                .chain(pods.into_iter().map(PodView::of))
                .collect(),
            ..self.view(id, app)
        })
    }

    pub(super) fn driver_of(&self, app: &SparkApp) -> Option<&SparkPodState> {
        let key = app
            .driver
            .as_ref()
            .filter(|key| app.live.pods.contains(*key))?;
        Some(&self.pods.get(key)?.state)
    }

    fn view(&self, id: &str, app: &SparkApp) -> AppView {
        let driver = self.driver_of(app);
        let n_waiting: usize = app.live.waiting.values().map(|pods| pods.len()).sum();
        let state = match app.end.as_ref().map(|end| end.outcome) {
            Some(SparkAppOutcome::Finished) => "finished",
            Some(SparkAppOutcome::Failed) => "failed",
            Some(SparkAppOutcome::Removed) => "removed",
            Some(SparkAppOutcome::Lost) => "lost",
            None if app.live.n_executors > 0 => "running",
            None if n_waiting > 0 || matches!(driver, Some(SparkPodState::Incomplete)) => "waiting",
            None if driver.is_some() => "running",
            None => "idle",
        };
        AppView {
            id: id.to_owned(),
            name: app.name.clone(),
            role: app.role.to_string(),
            owner: app.owner.clone(),
            mode: if app.driver.is_some() {
                "cluster"
            } else {
                "client"
            }
            .to_owned(),
            state: state.to_owned(),
            running: app.live.n_executors,
            waiting: n_waiting - usize::from(matches!(driver, Some(SparkPodState::Waiting))),
            cpus: Fixed::from_thousandths(app.live.milli_cpus).as_f64(),
            created: app.created.as_secs_f64(),
            ended: app.end.as_ref().map(|end| end.at.as_secs_f64()),
            exit_code: match driver {
                Some(SparkPodState::Ended(_, exit)) => Some(exit.code),
                _ => app.end.as_ref().and_then(|end| end.exit_code),
            },
            ui: match driver {
                Some(SparkPodState::Launched(run)) => run
                    .ports
                    .last()
                    .map(|port| format!("http://{}:{port}", run.host)),
                _ => None,
            },
            headline: self.headline(app).unwrap_or_default(),
            lines: Vec::new(),
            pods: Vec::new(),
        }
    }
}
