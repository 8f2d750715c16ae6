//! The core as a [`Framework`] of the SDK's runtime.

use std::collections::BTreeMap;

use allotment_framework_sdk::Event;
use allotment_framework_sdk::runtime::{
    self, Explanation, Framework, InputOf, KeyValue, Query, Start, StepOf,
};
use allotment_framework_sdk::security::{Object, Right};
use allotment_types::{FrameworkId, Timestamp};
use serde_json::Value;

use super::id::AppId;
use super::response::ServicesResponse;
use super::{
    ServicesCore, ServicesEffect, ServicesInput, ServicesRecord, ServicesRequest, ServicesSettings,
};

impl From<ServicesRecord> for KeyValue {
    fn from(record: ServicesRecord) -> Self {
        (record.key, record.value)
    }
}

fn to_core_input(input: InputOf<ServicesCore>) -> Option<ServicesInput> {
    Some(match input {
        runtime::Input::Event(event) => ServicesInput::Event(event),
        runtime::Input::Plan(plan) => ServicesInput::Plan(plan),
        runtime::Input::Request(id, request) => ServicesInput::Request { id, request },
        runtime::Input::Notice(input) => input,
        runtime::Input::Removed(_) => ServicesInput::Removed,
        runtime::Input::Tick => ServicesInput::Tick,
        runtime::Input::Suspects(agents) => ServicesInput::Suspects(agents),
        _ => return None,
    })
}

/// Whether an input's consequences can be computed together with those of adjacent inputs.
const fn is_batched(input: &ServicesInput) -> bool {
    matches!(
        input,
        ServicesInput::Event(Event::Update(_))
            | ServicesInput::Addresses { .. }
            | ServicesInput::Checked { .. }
            | ServicesInput::Probed { .. }
            | ServicesInput::Tag { .. }
    )
}

impl Framework for ServicesCore {
    type Settings = ServicesSettings;
    type Stored = Vec<(String, Vec<u8>)>;
    type Request = ServicesRequest;
    type Response = ServicesResponse;
    type Notice = ServicesInput;
    type Record = ServicesRecord;
    type Effect = ServicesEffect;

    fn load(
        settings: ServicesSettings,
        start: Start,
        stored: Self::Stored,
    ) -> anyhow::Result<Self> {
        let role = start.role;
        Ok(Self::load(
            ServicesSettings { role, ..settings },
            start.seed,
            stored,
        )?)
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.framework()
    }

    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        Self::step_all(self, now, to_core_input(input))
    }

    fn step_all(&mut self, now: Timestamp, inputs: Vec<InputOf<Self>>) -> Vec<StepOf<Self>> {
        let mut inputs = inputs.into_iter().filter_map(to_core_input).peekable();
        let mut steps = Vec::new();
        while let Some(first) = inputs.next() {
            let continues = is_batched(&first);
            let rest = std::iter::from_fn(|| inputs.next_if(|next| continues && is_batched(next)));
            steps.push(Self::step_all(
                self,
                now,
                std::iter::once(first).chain(rest),
            ));
        }
        steps
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        Self::next_deadline(self)
    }

    fn explain(&mut self, now: Timestamp, query: &Query) -> Vec<Explanation> {
        let is_visible = |id: &str| query.caller.can(Right::View, Object::App(id));
        let Some(subject) = &query.subject else {
            let body = self.attention(now).body.unwrap_or_default();
            let apps = body["attention"].as_array().into_iter().flatten();
            return apps
                .map(summary)
                .filter(|app| is_visible(&app.id))
                .collect();
        };
        let id = AppId::parse(subject)
            .ok()
            .filter(|id| is_visible(id.as_str()));
        let explanation = id.and_then(|id| Self::explain(self, now, &id).ok()?.body);
        explanation.into_iter().map(full_explanation).collect()
    }

    /// One step can be larger than a commit, so each group is a single key. Definitions are written
    /// before the records that refer to them, and deleted after those. The pieces of one value stay
    /// together.
    fn group(steps: Vec<Vec<ServicesRecord>>) -> Vec<Vec<ServicesRecord>> {
        let mut last: BTreeMap<String, Option<Vec<u8>>> = BTreeMap::new();
        last.extend(steps.into_iter().flatten().map(KeyValue::from));
        let mut records: Vec<_> = last
            .into_iter()
            .map(|(key, value)| ServicesRecord { key, value })
            .collect();
        records.sort_by_key(
            |record| match (record.key.starts_with("version/"), &record.value) {
                (true, Some(_)) => 0,
                (false, _) => 1,
                (true, None) => 2,
            },
        );
        let mut groups: Vec<Vec<ServicesRecord>> = Vec::new();
        for record in records {
            match groups.last_mut().filter(|_| record.key.contains('#')) {
                Some(group) => group.push(record),
                None => groups.push(vec![record]),
            }
        }
        groups
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Converts an entry of `/v2/why`.
fn summary(app: &Value) -> Explanation {
    let failed_task = app["lastFailedTaskId"]
        .as_str()
        .filter(|_| app["state"] == "failing");
    Explanation {
        kind: "app".to_owned(),
        id: text(&app["id"]),
        name: text(&app["id"]),
        state: text(&app["state"]),
        extent: format!("{} of {} running", app["running"], app["instances"]),
        headline: text(&app["headline"]),
        next: text(&app["next"]),
        since: app["since"].as_f64(),
        failed_task: failed_task.map(str::to_owned),
        ..Explanation::default()
    }
}

/// Converts the response of `/v2/apps/ID/why`.
fn full_explanation(body: Value) -> Explanation {
    let id = text(&body["app"]);
    Explanation {
        kind: "app".to_owned(),
        title: format!("app {id}"),
        name: id.clone(),
        id,
        state: text(&body["verdict"]),
        extent: format!("{} of {} ready", body["ready"], body["instances"]),
        headline: text(&body["headline"]),
        next: text(&body["next"]),
        lines: body["lines"]
            .as_array()
            .into_iter()
            .flatten()
            .map(text)
            .collect(),
        details: Some(body),
        ..Explanation::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definitions_are_written_first_and_deleted_last_and_pieces_stay_together() {
        let record = |key: &str, is_put: bool| ServicesRecord {
            key: key.to_owned(),
            value: is_put.then(Vec::new),
        };
        let steps = vec![
            vec![record("version/a@1", true), record("deployment/1#1", true)],
            vec![record("version/a@1", false), record("app/a", true)],
            vec![record("deployment/1", true), record("version/a@2", true)],
        ];
        let expected = [
            vec![record("version/a@2", true)],
            vec![record("app/a", true)],
            vec![record("deployment/1", true), record("deployment/1#1", true)],
            vec![record("version/a@1", false)],
        ];
        assert_eq!(ServicesCore::group(steps), expected);
    }
}
