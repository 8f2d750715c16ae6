//! The edges of the services, batch and Spark cores in a test cluster.

use std::collections::BTreeSet;

use allotment_batch::internal::core::{QueueCore, QueueEffect, QueueInput, QueueSettings};
use allotment_services::ServicesConfig;
use allotment_services::core::health::HealthProbeOutcome;
use allotment_services::core::{ServicesCore, ServicesEffect, ServicesInput, ServicesSettings};
use allotment_spark::core::{SparkCore, SparkEffect};
use allotment_test_cluster::{TestEdge, TestEdgeContext};
use allotment_types::TaskId;

#[derive(Default)]
pub(in crate::contention) struct ServicesEdge {
    pub(in crate::contention) config: ServicesConfig,
    /// The hosts that probes cannot reach.
    pub(in crate::contention) silent: BTreeSet<String>,
}

impl TestEdge for ServicesEdge {
    type Framework = ServicesCore;

    fn start(&mut self, _: &mut TestEdgeContext<'_, ServicesCore>) -> ServicesSettings {
        (&self.config).into()
    }

    fn perform(&mut self, effect: ServicesEffect, context: &mut TestEdgeContext<'_, ServicesCore>) {
        match effect {
            ServicesEffect::Call(call) => context.call(call),
            ServicesEffect::CallWith(call, extras) => context.call_with(call, extras),
            ServicesEffect::Respond { id, answer } => context.respond(id, answer),
            ServicesEffect::Probe(probe) => {
                let responds = context.tasks().iter().any(|it| {
                    it.id == probe.task
                        && it.is_running()
                        && it.is_healthy
                        && !self.silent.contains(&it.hostname)
                });
                context.notify(ServicesInput::Probed {
                    task: probe.task,
                    check: probe.check,
                    outcome: match responds {
                        true => HealthProbeOutcome::Connected,
                        false => HealthProbeOutcome::Failed("no response".to_owned()),
                    },
                });
            }
            ServicesEffect::Publish(_) | ServicesEffect::ResolveTag { .. } => {}
        }
    }
}

#[derive(Default)]
pub(in crate::contention) struct BatchEdge {
    /// While this is set, output transfers wait here.
    pub(in crate::contention) held_transfers: Option<Vec<TaskId>>,
}

impl TestEdge for BatchEdge {
    type Framework = QueueCore;

    fn start(&mut self, _: &mut TestEdgeContext<'_, QueueCore>) -> QueueSettings {
        crate::actors::batch::settings(&mut fastrand::Rng::with_seed(0))
    }

    fn perform(&mut self, effect: QueueEffect, context: &mut TestEdgeContext<'_, QueueCore>) {
        match effect {
            QueueEffect::Call(call) => context.call(call),
            QueueEffect::CallWith(call, extras) => context.call_with(call, extras),
            QueueEffect::Reply(id, reply) => context.respond(id, reply),
            QueueEffect::Transfer(transfer) => match &mut self.held_transfers {
                Some(held) => held.push(transfer.task),
                None => context.notify(QueueInput::Transferred {
                    task: transfer.task,
                    outcome: Ok(()),
                }),
            },
            _ => {}
        }
    }
}

pub(in crate::contention) struct SparkEdge;

impl TestEdge for SparkEdge {
    type Framework = SparkCore;

    fn start(&mut self, _: &mut TestEdgeContext<'_, SparkCore>) {}

    fn perform(&mut self, effect: SparkEffect, context: &mut TestEdgeContext<'_, SparkCore>) {
        match effect {
            SparkEffect::Call(call) => context.call(call),
            SparkEffect::CallWith(call, extras) => context.call_with(call, extras),
            SparkEffect::Answer(id, response) => context.respond(id, response),
            SparkEffect::SendWatchEvents(..) | SparkEffect::Survey => {}
        }
    }
}
