//! Tests of [`ClusterDemand`] with a real allocator and without a `MasterCore`.

use allotment_proto::{allot, convert, mesos};

use super::DemandStatementError;
use super::*;
use crate::internal::core::tables::fixture::{ClusterFixture, cpus};

/// The demand component and its inputs.
struct DemandFixture {
    demand: ClusterDemand,
    cluster: ClusterFixture,
    allocator: Box<dyn Allocator>,
    offers: OfferTracker,
}

impl DemandFixture {
    fn new() -> Self {
        let cluster = ClusterFixture::new();
        Self {
            demand: ClusterDemand::new(None, None),
            allocator: cluster.allocator(),
            offers: ClusterFixture::offers(),
            cluster,
        }
    }

    /// States one waiting task of this size in `role`.
    fn state(&mut self, role: &str, size: &Resources) -> Result<(), DemandStatementError> {
        let shape = allot::TaskShape {
            resources: convert::resources_to_wire(size, None),
            ..Default::default()
        };
        let waiting = allot::WaitingTasks {
            key: "job".to_owned(),
            tasks: vec![shape],
            count: 1,
            ..Default::default()
        };
        let statement = allot::DemandStatement {
            role: role.to_owned(),
            waiting: vec![waiting],
            ..Default::default()
        };
        let mut call = allotment_proto::scheduler::Call {
            statement: Some(Box::new(statement)),
            ..Default::default()
        };
        let statement = allotment_proto::plan::RoleDemand::take(&mut call)
            .unwrap()
            .unwrap();
        let (cluster, id) = (self.cluster.tables(), &self.cluster.framework);
        let statement = self
            .demand
            .validate_statement(cluster, &*self.allocator, id, statement)?;
        self.demand
            .apply_statement(cluster, &mut *self.allocator, id, statement);
        Ok(())
    }

    /// Plans once, and returns the waiting entries.
    fn plan(&mut self) -> Vec<allot::WaitingView> {
        let view = PlanningView {
            cluster: self.cluster.tables(),
            allocator: &*self.allocator,
            shares: &RoleWeightsAndQuotas::default(),
            offers: &self.offers,
            is_recovering: false,
            has_connected_agents: true,
        };
        assert!(self.demand.begin_plan(view));
        assert!(self.demand.plan_once(view).victims.is_empty());
        self.demand.demand_view(view).waiting
    }
}

#[test]
fn a_statement_for_a_foreign_role_is_rejected() {
    let mut fixture = DemandFixture::new();
    assert!(fixture.state("other", &cpus(1)).is_err());
    assert!(fixture.plan().is_empty());
}

#[test]
fn a_task_larger_than_every_agent_is_reported_as_too_large() {
    let mut fixture = DemandFixture::new();
    fixture.state("*", &cpus(8)).unwrap();
    assert_eq!(fixture.plan()[0].state.as_deref(), Some("too-large"));
}

#[test]
fn a_waiting_task_that_nothing_can_overtake_is_queued_without_a_hold() {
    let mut fixture = DemandFixture::new();
    fixture.cluster.run(&mesos::TaskInfo {
        task_id: mesos::TaskId {
            value: "t1".to_owned(),
        },
        ..Default::default()
    });
    fixture.state("*", &cpus(4)).unwrap();
    assert_eq!(fixture.plan()[0].state.as_deref(), Some("queued"));
}

#[test]
fn a_launch_counts_against_its_entry_at_once() {
    let mut fixture = DemandFixture::new();
    fixture.state("*", &cpus(1)).unwrap();
    let ClusterFixture {
        now,
        framework,
        agent,
        ..
    } = &fixture.cluster;
    fixture.demand.count_launch(
        *now,
        &fixture.offers,
        framework,
        &Role::star(),
        agent,
        Some("job"),
    );
    assert!(fixture.plan().is_empty());
}

#[test]
fn an_agent_is_summarized_again_only_after_its_tasks_have_changed() {
    let (mut cluster, mut summary) = (ClusterFixture::new(), summary::ClusterSummary::default());
    let mut refresh = |cluster: &ClusterFixture| {
        let source = snapshot::OccupantSource {
            cluster: cluster.tables(),
            demands: &BTreeMap::new(),
            has_fractions: false,
        };
        let (_, work) = summary.refresh(source);
        let charges = summary.totals.impermanent().map(|(_, charge)| charge);
        (work, Vec::from_iter(charges))
    };
    for (id, n_tasks) in [("t1", 1), ("t2", 2)] {
        let mut info = mesos::TaskInfo::default();
        id.clone_into(&mut info.task_id.value);
        cluster.run(&info);
        let (work, charges) = refresh(&cluster);
        assert!(work > 1);
        assert_eq!(charges, [cpus(n_tasks)]);
        assert_eq!(refresh(&cluster), (1, charges));
    }
}
