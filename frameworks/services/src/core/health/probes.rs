//! Health and readiness probes, and the handling of their results.
//!
//! A task's checks are numbered: health checks first, then readiness checks. A readiness check is
//! probed until it succeeds once.

use std::net::IpAddr;
use std::time::Duration;

use allotment_framework_sdk::api::{TaskState, Update};
use allotment_types::{TaskId, Timestamp};
use serde_json::json;

use crate::core::app::{AppDefinition, CheckProtocol};
use crate::core::check::MarathonCheckResult;
use crate::core::health::{HealthProbeOutcome, HealthVerdict, listening};
use crate::core::id::{AppId, InstanceId};
use crate::core::instance::InstanceTask;
use crate::core::ports::{self, InstanceProbeTarget};
use crate::core::{InstanceProbe, ServicesCore};

fn is_due(at: Option<Timestamp>, now: Timestamp) -> bool {
    at.is_some_and(|at| at <= now)
}

/// The probes of a running task that are due.
pub(in crate::core) fn due_probes(
    spec: &AppDefinition,
    task: &mut InstanceTask,
    now: Timestamp,
) -> Vec<InstanceProbe> {
    let mut probes = Vec::from_iter(listening::due_probe(spec, task, now));
    let mut targets = Vec::new();
    for (i, state) in task.health.iter_mut().enumerate() {
        let check = spec.health_checks.get(i).filter(|_| is_due(state.due, now));
        let Some(check) = check else {
            continue;
        };
        state.due = None;
        // After a takeover, the checks that the agent runs also become due here, and must be
        // skipped.
        let target = ports::probe_target(spec, check, &task.ports);
        let target = target.filter(|_| !spec.is_agent_check(i));
        targets.push((
            i,
            target,
            check.path.clone(),
            check.timeout_seconds,
            check.protocol == CheckProtocol::Https,
        ));
    }
    for (i, state) in task.readiness.iter_mut().enumerate() {
        let check = spec
            .readiness_checks
            .get(i)
            .filter(|_| is_due(state.due, now));
        let Some(check) = check else {
            continue;
        };
        state.due = None;
        let target = ports::named_probe_target(spec, &check.port_name, &task.ports);
        let number = spec.health_checks.len() + i;
        targets.push((
            number,
            target,
            Some(check.path.clone()),
            check.timeout_seconds,
            check.protocol == "HTTPS",
        ));
    }
    for (check, target, path, timeout, tls) in targets {
        let (address, port) = match target {
            None => continue,
            Some(InstanceProbeTarget::Agent(port)) => (task.address.clone(), port),
            Some(InstanceProbeTarget::Instance(port)) => {
                let task_address = task.own_addresses.first().map(IpAddr::to_string);
                (task_address.unwrap_or_else(|| task.address.clone()), port)
            }
        };
        probes.push(InstanceProbe {
            task: task.id.clone(),
            check,
            address,
            port,
            path,
            tls,
            may_be_proxied: false,
            timeout: Duration::from_secs(timeout),
        });
    }
    probes
}

impl ServicesCore {
    /// Applies the latest result of a health check that the agent runs.
    pub(in crate::core) fn on_agent_health_result(
        &mut self,
        now: Timestamp,
        app: &AppId,
        id: &InstanceId,
        update: &Update,
    ) {
        let (Some(healthy), Some(instance)) = (update.healthy, self.instance_mut(app, id)) else {
            return;
        };
        let index = instance.health_check_index(&update.task);
        let task = instance.task.as_mut();
        let Some(check) = index.and_then(|index| task?.health.get_mut(index)) else {
            return;
        };
        // An update such as `TASK_KILLING` repeats the last result, but not its cause.
        let is_repeated = update.message.is_none() || update.state == TaskState::TaskKilling;
        let known = check
            .last_failure_cause
            .clone()
            .filter(|_| is_repeated && !check.alive);
        let cause = known.as_deref().or(update.message.as_deref());
        let cause = cause.unwrap_or("reported by the agent");
        let result = if healthy { Ok(()) } else { Err(cause) };
        if check.on_agent_result(now, result, update.uuid.is_some()) != HealthVerdict::Same {
            self.save_instance(app, id);
            self.dirty.insert(app.clone());
            self.publish_health(app, id, healthy);
        }
    }

    /// Applies the result of a task's check, as the agent reported it.
    pub(in crate::core) fn on_checked(
        &mut self,
        task_id: &TaskId,
        result: Option<MarathonCheckResult>,
    ) {
        let Some((app, id, _)) = InstanceId::parse_task_id(task_id.as_str()) else {
            return;
        };
        let task = self.instance_mut(&app, &id).and_then(|i| i.task.as_mut());
        let Some(task) = task.filter(|task| task.has_id(task_id)) else {
            return;
        };
        if task.traffic.inner_port.is_some() {
            if result == Some(MarathonCheckResult::Tcp { succeeded: true })
                && !task.traffic.has_listened
            {
                (task.traffic.has_listened, task.traffic.port_wait) = (true, None);
                self.save_instance(&app, &id);
                self.dirty.insert(app);
            }
            return;
        }
        let container_task = task
            .containers
            .iter_mut()
            .find(|container_task| container_task.id == *task_id);
        let recorded = container_task.map_or(&mut task.check_result, |container_task| {
            &mut container_task.found
        });
        if std::mem::replace(recorded, result) != result {
            self.save_instance(&app, &id);
        }
    }

    /// Applies a probe's outcome to its check, and kills a task that has failed too often.
    pub(in crate::core) fn on_probed(
        &mut self,
        now: Timestamp,
        task_id: &TaskId,
        check: usize,
        outcome: &HealthProbeOutcome,
    ) {
        let Some((app, id, _)) = InstanceId::parse_task_id(task_id.as_str()) else {
            return;
        };
        let suspects = std::sync::Arc::clone(&self.suspects);
        let Some(instance) = self.instance_mut(&app, &id) else {
            return;
        };
        let spec = std::sync::Arc::clone(&instance.app);
        let Some(task) = instance.task.as_mut().filter(|task| task.id == *task_id) else {
            return;
        };
        if task.state != TaskState::TaskRunning {
            return;
        }
        if !spec.has_checks() {
            if listening::on_outcome(&spec, task, now, outcome) {
                self.save_instance(&app, &id);
                self.dirty.insert(app);
            }
            return;
        }
        if let Some(i) = check.checked_sub(spec.health_checks.len()) {
            let known = task.readiness.get_mut(i).zip(spec.readiness_checks.get(i));
            if known.is_some_and(|(state, check)| state.on_readiness_outcome(check, now, outcome)) {
                self.save_instance(&app, &id);
                self.dirty.insert(app);
            }
            return;
        }
        let started = task.started_at.unwrap_or(task.staged_at);
        let (Some(state), Some(definition)) =
            (task.health.get_mut(check), spec.health_checks.get(check))
        else {
            return;
        };
        let failed_before = state.last_failure;
        let verdict = state.on_outcome(definition, started, now, outcome);
        let (alive, failed) = (state.alive, state.last_failure != failed_before);
        // The kill would arrive only when the agent, and with it the instance, responds again.
        let kill =
            verdict == HealthVerdict::Kill && !task.is_dying() && !suspects.contains(&task.agent);
        if failed {
            let body = json!({
                "appId": app, "taskId": task_id.as_str(), "instanceId": id.as_str(),
                "healthCheck": definition,
            });
            self.publish_event("failed_health_check_event", vec![app.clone()], body);
        }
        if verdict != HealthVerdict::Same {
            self.save_instance(&app, &id);
            self.dirty.insert(app.clone());
        }
        if verdict == HealthVerdict::Changed {
            self.publish_health(&app, &id, alive);
        }
        if kill {
            self.publish_unhealthy_kill(&app, &id);
            self.kill_task(now, &app, &id);
        }
    }
}
