//! The CPU rates and memory of nodes and containers, from pairs of their agents' measurements.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_framework_sdk::proto::allot::MeasureRequest;
use allotment_framework_sdk::proto::allot::measurement::Usage;
use allotment_framework_sdk::{AgentId, FrameworkId, Sandboxes, TaskId};
use tokio::time::Instant;

/// A result is reused for this long.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// The distance between the two measurements of a rate.
const WINDOW_MIN: Duration = Duration::from_secs(1);
const WINDOW_MAX: Duration = Duration::from_secs(90);
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

/// A task, or the host itself.
pub(super) type UsageSubject = Option<TaskId>;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct UsageSample {
    received: Instant,
    /// By the agent's clock.
    pub(super) time: f64,
    cpu_seconds: f64,
    pub(super) memory_bytes: u64,
    /// The seconds since the previous sample, or 0 without one.
    pub(super) window: f64,
    pub(super) cores: f64,
}

impl UsageSample {
    /// A container's counter starts again when it restarts.
    fn after(before: Option<Self>, time: f64, usage: &Usage) -> Self {
        let before = before.filter(|it| it.cpu_seconds <= usage.cpu_seconds && it.time <= time);
        let window = before.map_or(0.0, |it| time - it.time);
        match before {
            // Another request has just measured it.
            Some(before) if window < WINDOW_MIN.as_secs_f64() / 2.0 => before,
            _ => Self {
                received: Instant::now(),
                time,
                cpu_seconds: usage.cpu_seconds,
                memory_bytes: usage.memory_bytes,
                window,
                cores: before.map_or(0.0, |it| (usage.cpu_seconds - it.cpu_seconds) / window),
            },
        }
    }

    fn is_usable(&self) -> bool {
        self.window > 0.0 && self.received.elapsed() < FRESH_FOR
    }
}

type SamplesByAgent = BTreeMap<AgentId, BTreeMap<UsageSubject, UsageSample>>;

/// The latest samples. Agents are measured on demand.
#[derive(Clone, Default)]
pub(in crate::edge) struct UsageSamples(Arc<Mutex<SamplesByAgent>>);

impl UsageSamples {
    fn lock(&self) -> MutexGuard<'_, SamplesByAgent> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn drop_old(&self) {
        self.lock().retain(|_, samples| {
            samples.retain(|_, it| it.received.elapsed() < WINDOW_MAX);
            !samples.is_empty()
        });
    }

    fn usable(
        &self,
        agent: &AgentId,
        subjects: &[UsageSubject],
    ) -> BTreeMap<UsageSubject, UsageSample> {
        let all = self.lock();
        let found = subjects
            .iter()
            .filter_map(|it| Some((it.clone(), *all.get(agent)?.get(it)?)));
        found.filter(|(_, sample)| sample.is_usable()).collect()
    }

    /// The samples that are available for these subjects. The first request takes a second.
    pub(super) async fn get(
        &self,
        sandboxes: &Sandboxes,
        (framework, agent): (&FrameworkId, &AgentId),
        subjects: &[UsageSubject],
    ) -> BTreeMap<UsageSubject, UsageSample> {
        for pause in [Duration::ZERO, WINDOW_MIN] {
            if self.usable(agent, subjects).len() == subjects.len() {
                break;
            }
            tokio::time::sleep(pause).await;
            let measured = tokio::time::timeout(
                AGENT_TIMEOUT,
                self.measure(sandboxes, (framework, agent), subjects),
            );
            if let Err(error) = measured.await.unwrap_or_else(|error| Err(error.into())) {
                tracing::debug!(%agent, %error, "cannot measure a node");
                break;
            }
        }
        self.usable(agent, subjects)
    }

    async fn measure(
        &self,
        sandboxes: &Sandboxes,
        (framework, agent): (&FrameworkId, &AgentId),
        subjects: &[UsageSubject],
    ) -> anyhow::Result<()> {
        let mut request = MeasureRequest::default();
        request.framework_id = Some(framework.to_string());
        request.task_ids = subjects.iter().flatten().map(TaskId::to_string).collect();
        let measured = sandboxes
            .tasks(agent)
            .await?
            .measure(request)
            .await?
            .into_inner();
        let mut all = self.lock();
        let samples = all.entry(agent.clone()).or_default();
        for subject in subjects {
            let usage = subject.as_ref().map_or(Some(&measured.host), |task| {
                measured.tasks.get(task.as_str())
            });
            if let Some(usage) = usage {
                let sample =
                    UsageSample::after(samples.get(subject).copied(), measured.time, usage);
                samples.insert(subject.clone(), sample);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_needs_two_measurements_of_one_run() {
        let after = |before, time, cpu_seconds| {
            let mut usage = Usage::default();
            usage.cpu_seconds = cpu_seconds;
            UsageSample::after(before, time, &usage)
        };
        let first = after(None, 10.0, 7.0);
        assert!(!first.is_usable());
        assert_eq!(after(Some(first), 10.1, 7.1), first);
        let second = after(Some(first), 14.0, 9.0);
        assert!(second.is_usable());
        assert_eq!((second.cores, second.window), (0.5, 4.0));
        assert!(!after(Some(second), 20.0, 1.0).is_usable());
    }
}
