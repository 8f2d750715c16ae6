//! `embed=taskStats`: the number and age of an app's tasks, grouped by version.

use allotment_framework_sdk::api::TaskState;
use serde::Serialize;
use serde_json::{Value, json};

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::instance::{AppInstance, InstanceTask};

/// Task counts by state and health.
#[derive(Debug, Default, Serialize)]
pub(in crate::core) struct AppTaskCounts {
    pub(in crate::core) staged: u32,
    pub(in crate::core) running: u32,
    pub(in crate::core) healthy: u32,
    pub(in crate::core) unhealthy: u32,
}

impl AppTaskCounts {
    pub(in crate::core) fn of<'a>(tasks: impl Iterator<Item = &'a InstanceTask>) -> Self {
        let mut counts = Self::default();
        for task in tasks {
            match task.api_state() {
                TaskState::TaskStaging | TaskState::TaskStarting => counts.staged += 1,
                TaskState::TaskRunning => {
                    counts.running += 1;
                    counts.healthy += u32::from(!task.health.is_empty() && task.all_alive());
                    counts.unhealthy += u32::from(task.failed_check().is_some());
                }
                _ => {}
            }
        }
        counts
    }
}

impl ServicesCore {
    pub(in crate::core) fn task_stats(&self, app: &AppDefinition) -> Value {
        let info = app.version_info;
        let stats_for = |includes: &dyn Fn(&AppInstance) -> bool| {
            let tasks = || {
                self.instances_of(&app.id)
                    .filter(|i| includes(i))
                    .filter_map(|i| i.task.as_ref())
            };
            tasks().next()?;
            let mut stats = json!({ "counts": AppTaskCounts::of(tasks()) });
            let mut ages: Vec<f64> = tasks()
                .filter_map(|task| Some(self.now.since(task.started_at?).as_secs_f64()))
                .collect();
            ages.sort_by(f64::total_cmp);
            if let Some(median) = ages.get(ages.len() / 2) {
                let average = ages.iter().sum::<f64>() / ages.len() as f64;
                stats["lifeTime"] = json!({ "averageSeconds": average, "medianSeconds": median });
            }
            Some(json!({ "stats": stats }))
        };
        let categories = [
            (
                "startedAfterLastScaling",
                stats_for(&|i| i.app.version >= info.last_scaling_at),
            ),
            (
                "withLatestConfig",
                stats_for(&|i| i.config() == info.last_config_change_at),
            ),
            (
                "withOutdatedConfig",
                stats_for(&|i| i.config() != info.last_config_change_at),
            ),
            ("totalSummary", stats_for(&|_| true)),
        ];
        categories
            .into_iter()
            .filter_map(|(key, stats)| Some((key, stats?)))
            .collect()
    }
}
