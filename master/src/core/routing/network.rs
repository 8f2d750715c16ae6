//! Calls the network, and carries out its actions and store commits.

use allotment_routes::internal::wire::ServiceDefinition;

use crate::internal::core::network::{MasterNetworkState, NetworkAction, PROBLEM_EVENT};
use crate::internal::core::output::EventSubject;
use crate::internal::core::tables::ClusterTables;
use crate::internal::core::{ConnId, MasterCore};

impl MasterCore {
    /// Runs `update` on the network, then carries out the actions that it queued.
    pub(in crate::internal::core) fn update_network<T>(
        &mut self,
        update: impl FnOnce(&mut MasterNetworkState, ClusterTables<'_>) -> T,
    ) -> T {
        let cluster = ClusterTables::new(self.out.now, &self.agents, &self.frameworks);
        let result = update(&mut self.network, cluster);
        while let Some(action) = self.network.poll_action() {
            self.perform_network_action(action);
        }
        result
    }

    /// How many agents get only the endpoints that they use.
    pub fn n_partial_tables(&self) -> usize {
        self.network.n_partial_tables()
    }

    /// The routes of a definition that would not be published, each with the cause.
    pub(crate) fn preview_routes(&self, definition: &ServiceDefinition) -> Vec<(String, String)> {
        let cluster = ClusterTables::new(self.out.now, &self.agents, &self.frameworks);
        self.network.preview_routes(cluster, definition)
    }

    fn perform_network_action(&mut self, action: NetworkAction) {
        match action {
            NetworkAction::SendUpdate(conn, update, settings) => {
                (self.out).send_network_update(conn, &update, settings.map(|it| *it))
            }
            NetworkAction::SendProblems(conn, event) => self.out.send_framework(conn, *event),
            NetworkAction::PublishProblem {
                agent,
                task,
                message,
            } => {
                let subject = EventSubject {
                    agent: agent.as_ref(),
                    framework: task.as_ref().map(|(framework, _)| framework),
                    task: task.as_ref().map(|(_, task)| task),
                };
                self.out.publish(PROBLEM_EVENT, subject, message);
            }
            NetworkAction::SendKill(framework, task) => self.send_kill(&framework, &task),
            NetworkAction::SetTimer(at, timer) => self.timers.set(at, timer),
            NetworkAction::CancelTimer(at, timer) => self.timers.cancel(at, timer),
        }
    }

    pub(in crate::internal::core) fn recover_network(&mut self) {
        let hostname = self.config.info.hostname.clone();
        self.update_network(|network, cluster| {
            network.recover_network(cluster, hostname.as_deref())
        });
        self.apply_network_changes();
    }

    pub(in crate::internal::core) fn run_due_network_work(&mut self) {
        self.update_network(MasterNetworkState::run_due_network_work);
        self.apply_network_changes();
        self.update_network(MasterNetworkState::flush_network);
        self.update_network(MasterNetworkState::send_due_kills);
    }

    pub(in crate::internal::core) fn on_network_report_overdue(&mut self, conn: ConnId) {
        if let Some(agent) = self.agent_on(conn).cloned() {
            self.network.on_network_report_overdue(&agent);
        }
    }

    /// Updates the state derived from this step's changes, and persists it.
    pub(in crate::internal::core) fn apply_network_changes(&mut self) {
        self.update_network(MasterNetworkState::apply_network_changes);
        self.commit_network();
        self.update_network(MasterNetworkState::report_declared);
        self.update_network(MasterNetworkState::report_definitions);
    }

    fn commit_network(&mut self) {
        while let Some(commit) = self.network.take_commit() {
            if let Err(refusal) = self.on_store_commit(commit) {
                self.update_network(|network, _| network.on_commit_refused(&refusal));
            }
        }
    }
}
