//! Estimates and evictions in the agent's core, on virtual time.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_agent::internal::core::{
    AgentEffect, AgentInput, ContainerId, CpuSample, Oversubscription,
};
use allotment_proto::executor::event::Type as EventType;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_types::Fixed;

use crate::support::executor;
use crate::support::story::{AgentCoreFixture, secs, task};

const EVICT_AFTER: u64 = 10;

/// The CPU time of each container.
#[derive(Default)]
struct Kernel(BTreeMap<ContainerId, Duration>);

impl Kernel {
    /// The listed containers are runnable and get this many thousandths of a core. Others sleep.
    fn runs(&mut self, a: &mut AgentCoreFixture, seconds: u64, busy: &[(&ContainerId, u64)]) {
        for _ in 0..seconds {
            a.wait(secs(1));
            let samples = a.core.cpu_targets().into_iter().map(|target| {
                let used = busy.iter().find(|(id, _)| **id == target.container);
                let total = self.0.entry(target.container.clone()).or_default();
                *total += Duration::from_millis(used.map_or(0, |(_, milli)| *milli));
                CpuSample {
                    target,
                    cpu_time: *total,
                    runnable: used.is_some(),
                }
            });
            let samples = samples.collect();
            a.feed(AgentInput::CpuSampled { at: a.now, samples });
        }
    }
}

fn oversubscribing() -> (AgentCoreFixture, Kernel) {
    let mut a = AgentCoreFixture::registered();
    let evict_after = secs(EVICT_AFTER);
    a.settings.oversubscription = Some(Oversubscription { evict_after });
    a.dies_and_returns();
    a.is_back();
    (a, Kernel::default())
}

fn revocable(id: &str) -> mesos::TaskInfo {
    let mut info = task(id, "cpus:1; mem:32");
    let cpus = info.resources.iter_mut().find(|r| r.name == "cpus");
    cpus.unwrap().revocable = Some(mesos::resource::RevocableInfo {});
    info
}

impl AgentCoreFixture {
    fn runs_revocable(&mut self, id: &str) -> ContainerId {
        self.launch(vec![revocable(id)]);
        let container = self.starts(id);
        self.started(&container);
        self.acknowledged_update(id, TaskState::TaskRunning);
        container
    }

    #[track_caller]
    fn estimates(&mut self, cpus_milli: u64) {
        assert_eq!(
            self.sends(),
            AgentMessageKind::RevocableEstimate(allot::RevocableEstimate { cpus_milli })
        );
    }

    #[track_caller]
    fn evicts(&mut self, container: &ContainerId) {
        assert!(matches!(self.next(), AgentEffect::Warn(_)));
        assert_eq!(self.next(), AgentEffect::Terminate(container.clone()));
        self.nothing_else();
    }
}

#[test]
fn the_estimate_shrinks_at_once_and_grows_slowly() {
    let (mut a, mut kernel) = oversubscribing();
    let owner = a.runs("owner");
    kernel.runs(&mut a, 5, &[(&owner, 200)]);
    a.nothing_else();
    kernel.runs(&mut a, 1, &[(&owner, 200)]);
    a.estimates(800);
    kernel.runs(&mut a, 3, &[(&owner, 230)]);
    a.nothing_else();
    kernel.runs(&mut a, 1, &[(&owner, 700)]);
    a.estimates(300);
    kernel.runs(&mut a, 9, &[]);
    a.nothing_else();
    kernel.runs(&mut a, 1, &[]);
    a.estimates(1000);
}

#[test]
fn use_beyond_a_request_lowers_the_estimate_and_revocable_use_does_not() {
    let (mut a, mut kernel) = oversubscribing();
    a.runs("sleeping");
    let (bursting, guest) = (a.runs("bursting"), a.runs_revocable("guest"));
    kernel.runs(&mut a, 6, &[(&bursting, 1600), (&guest, 2000)]);
    a.estimates(400);
    a.nothing_else();
}

#[test]
fn the_estimate_is_repeated_to_the_next_master() {
    let (mut a, mut kernel) = oversubscribing();
    a.runs("owner");
    kernel.runs(&mut a, 6, &[]);
    a.estimates(1000);
    a.disconnects();
    a.wait(secs(1));
    a.connects(1);
    let resources = a.registers().agent.resources;
    assert!(resources.iter().all(|r| r.revocable.is_none()));
    a.estimates(1000);
}

#[test]
fn only_the_youngest_starved_task_is_evicted_if_the_others_recover() {
    let (mut a, mut kernel) = oversubscribing();
    let old = a.runs_revocable("old");
    kernel.runs(&mut a, 1, &[]);
    let young = a.runs_revocable("young");
    a.runs_revocable("sleeping");
    let starved = [(&old, 150), (&young, 150)];
    for _ in 0..2 {
        kernel.runs(&mut a, 1, &[(&old, 900), (&young, 900)]);
        kernel.runs(&mut a, EVICT_AFTER, &starved);
        a.nothing_else();
    }
    kernel.runs(&mut a, 1, &starved);
    a.evicts(&young);
    a.exits(&young, 0);
    let status = a.acknowledged_update("young", TaskState::TaskKilled);
    assert_eq!(status.reason(), Reason::ContainerPreempted);
    kernel.runs(&mut a, 2 * EVICT_AFTER, &[(&old, 300)]);
    a.nothing_else();
}

#[test]
fn a_starved_ordinary_task_stays_and_offers_pause_after_an_eviction() {
    let (mut a, mut kernel) = oversubscribing();
    let (owner, guest) = (a.runs("owner"), a.runs_revocable("guest"));
    kernel.runs(&mut a, EVICT_AFTER + 2, &[(&owner, 0), (&guest, 0)]);
    a.estimates(1000);
    a.estimates(0);
    a.evicts(&guest);
    a.exits(&guest, 1);
    a.acknowledged_update("guest", TaskState::TaskKilled);
    kernel.runs(&mut a, EVICT_AFTER - 1, &[(&owner, 0)]);
    a.nothing_else();
    kernel.runs(&mut a, 1, &[]);
    a.estimates(1000);
}

#[test]
fn a_revocable_task_survives_a_restart_unless_oversubscription_is_turned_off() {
    let (mut a, _) = oversubscribing();
    let guest = a.runs_revocable("guest");
    a.dies_and_returns();
    assert_eq!(a.is_back().tasks[0].state(), TaskState::TaskRunning);
    let overview = a.core.overview();
    assert_eq!(overview.free.cpus(), Fixed::units(4));
    assert_eq!(overview.revocable_cpus_used, Fixed::units(1));
    let settings = a.settings.oversubscription.take();
    a.dies_and_returns();
    a.evicts(&guest);
    // The reason for the kill is in the checkpoint.
    a.settings.oversubscription = settings;
    a.dies_and_returns();
    assert_eq!(a.next(), AgentEffect::Terminate(guest.clone()));
    a.is_back();
    a.exits(&guest, 1);
    let status = a.update("guest", TaskState::TaskKilled);
    assert_eq!(status.reason(), Reason::ContainerPreempted);
}

#[test]
fn a_rejected_agent_evicts_only_its_revocable_tasks() {
    let (mut a, _) = oversubscribing();
    a.runs("owner");
    let guest = a.runs_revocable("guest");
    a.receives(MasterMessageKind::Rejected(allot::Rejected::default()));
    assert!(matches!(a.next(), AgentEffect::Disconnect { .. }));
    a.evicts(&guest);
}

#[test]
fn an_agent_that_does_not_oversubscribe_refuses_revocable_tasks() {
    let mut a = AgentCoreFixture::registered();
    a.launch(vec![revocable("guest")]);
    let status = a.update("guest", TaskState::TaskLost);
    assert!(status.message().contains("cpus{REV}"), "{status:?}");
}

#[test]
fn a_revocable_executor_takes_only_revocable_tasks_and_is_evicted_with_them() {
    let (mut a, mut kernel) = oversubscribing();
    let mut info = executor::custom("e", "cpus:1");
    info.resources = revocable("e").resources;
    let mut guest = executor::hosted("guest", "cpus:1", &info);
    guest.resources = revocable("guest").resources;
    a.launch(vec![guest]);
    let launch = a.begins("e");
    assert!(launch.confinement.revocable);
    a.started(&launch.container);
    let token = executor::token(&launch);
    let stream = a.subscribes("e", &token);
    a.event(stream, EventType::Launch);

    a.launch(vec![executor::hosted("ordinary", "cpus:1", &info)]);
    let status = a.acknowledged_update("ordinary", TaskState::TaskError);
    assert!(
        status.message().contains("both or to neither"),
        "{status:?}"
    );

    kernel.runs(&mut a, EVICT_AFTER + 2, &[(&launch.container, 0)]);
    assert!(matches!(a.next(), AgentEffect::Warn(_)));
    a.event(stream, EventType::Shutdown);
    a.executor_sends(
        "e",
        &token,
        executor::status("guest", TaskState::TaskKilled, 1),
    );
    assert!(matches!(a.next(), AgentEffect::Resize { .. }));
    let status = a.update("guest", TaskState::TaskKilled);
    assert_eq!(status.reason(), Reason::ContainerPreempted);
}
