//! The core as a [`Framework`] of the SDK's runtime.

use allotment_framework_sdk::runtime::{
    self, Explanation, Framework, InputOf, Query, RECENT, Start, StepOf,
};
use allotment_framework_sdk::security::{Object, Right};
use allotment_framework_sdk::store::fence::{COMMIT_LEN_MAX, len_of};
use allotment_framework_sdk::{FrameworkId, Timestamp};
use serde_json::json;

use super::view::{AppView, select};
use super::{
    SparkClusterSurvey, SparkCore, SparkEffect, SparkInput, SparkRecord, SparkRequest,
    SparkResponse,
};

impl Framework for SparkCore {
    type Settings = ();
    type Stored = Vec<(String, Vec<u8>)>;
    type Request = SparkRequest;
    type Response = SparkResponse;
    type Notice = SparkClusterSurvey;
    type Record = SparkRecord;
    type Effect = SparkEffect;

    fn load((): (), start: Start, stored: Self::Stored) -> anyhow::Result<Self> {
        Ok(Self::load(start.role, start.seed, start.now, stored)?)
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.framework()
    }

    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        let input = match input {
            runtime::Input::Event(event) => SparkInput::Event(event),
            runtime::Input::Plan(plan) => SparkInput::Plan(plan),
            runtime::Input::Request(id, request) => SparkInput::Request(id, request),
            runtime::Input::Closed(id) => SparkInput::Unwatched(id),
            runtime::Input::Notice(survey) => SparkInput::Survey(survey),
            runtime::Input::Removed(_) => SparkInput::Removed,
            runtime::Input::Tick => SparkInput::Tick,
            _ => return StepOf::<Self>::none(),
        };
        Self::step(self, now, input)
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        Self::next_deadline(self)
    }

    fn explain(&mut self, now: Timestamp, query: &Query) -> Vec<Explanation> {
        self.now = self.now.max(now);
        let mut apps = self.list();
        apps.retain(|app| query.caller.can(Right::View, Object::Role(&app.role)));
        let Some(subject) = &query.subject else {
            let is_recent = |ended: f64| now.as_secs_f64() - ended < RECENT.as_secs_f64();
            apps.retain(|app| !app.headline.is_empty() && app.ended.is_none_or(is_recent));
            return apps.iter().map(summary).collect();
        };
        let selected = select(apps, subject)
            .into_iter()
            .filter_map(|app| self.show(&app.id));
        let explained = selected.map(|app| Explanation {
            state: app.state.clone(),
            lines: app.lines.clone(),
            details: Some(json!(app)),
            ..summary(&app)
        });
        explained.collect()
    }

    /// A step that is too large for one commit is split in key order. Applications then precede
    /// their pods and config maps, and `load` deletes those whose application is gone.
    fn group(steps: Vec<Vec<SparkRecord>>) -> Vec<Vec<SparkRecord>> {
        let split = |step: Vec<SparkRecord>| match len_of(&step) {
            ..=COMMIT_LEN_MAX => vec![step],
            _ => step.into_iter().map(|record| vec![record]).collect(),
        };
        steps.into_iter().flat_map(split).collect()
    }
}

fn summary(app: &AppView) -> Explanation {
    let state = if app.ended.is_some() {
        "failed"
    } else {
        "waiting"
    };
    Explanation {
        kind: "spark".to_owned(),
        id: app.id.clone(),
        name: app.name.clone(),
        state: state.to_owned(),
        title: format!("Spark application {} is {}", app.id, app.state),
        extent: format!("has {}", super::why::executors(app.running)),
        headline: app.headline.clone(),
        next: format!("Run `allot why spark/{}` for details.", app.id),
        since: app.ended,
        ..Explanation::default()
    }
}
