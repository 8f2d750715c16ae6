//! A stack's schedules in the batch queue.

use allotment_batch::schedule_api::{self, ScheduleDefinition, ScheduleView};
use hyper::Method;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::resources::{ObservedResources, RecordsByName};
use super::session::StackSession;
use crate::engine::Observed;
use crate::{StackResourceKind, StackSchedule};

impl StackSession<'_> {
    /// The queue shows a schedule's times. Its job is assumed to be the recorded one.
    pub(super) async fn schedules(
        &mut self,
        wanted: &RecordsByName<'_>,
    ) -> anyhow::Result<ObservedResources> {
        let mut list: Value = self
            .get(StackResourceKind::Schedule, "/v1/schedules")
            .await?;
        let all: Vec<ScheduleView> = serde_json::from_value(list["schedules"].take())?;
        let observe = |view: ScheduleView| {
            let mut spec = wanted.get(view.name.as_str())?.resource.spec.clone();
            (spec["schedule"], spec["time_zone"]) = (json!(view.expression), json!(view.time_zone));
            Some((view.name, Observed::ready(spec)))
        };
        Ok(all.into_iter().filter_map(observe).collect())
    }

    pub(super) async fn put_schedule(&mut self, name: &str, spec: &Value) -> anyhow::Result<()> {
        let schedule = StackSchedule::deserialize(spec)?;
        let mut job = schedule.job.into_command();
        job.accounting_group = self.account_of(&allotment_operator::host::user());
        let definition = ScheduleDefinition {
            expression: schedule.schedule,
            time_zone: schedule.time_zone,
            overlap: schedule.overlap,
            missed: schedule.missed,
            job,
            origin: None,
        };
        let (target, body) = (
            schedule_api::target(name)?,
            json!(definition.with_origin()).to_string(),
        );
        self.request(
            StackResourceKind::Schedule,
            Method::PUT,
            &target,
            Some(body.into()),
        )
        .await
        .map(drop)
    }
}
