//! Compares all views of the cluster: after each step, and once the cluster has settled.

use super::{InvariantResult, SimWorld};
use crate::checks::ledger::ResourceLedger;
use crate::error::{BrokenInvariant, broken};

/// All accounts are compared after this many steps of a master. After other steps, only those of
/// the changed agents are.
const FULL_CHECK_EVERY: u32 = 64;

impl SimWorld {
    /// Compares the accounts of the master, the allocation module and the simulator, whenever a
    /// leader has sent everything that it decided.
    pub(super) fn check(&mut self) -> InvariantResult {
        for node in &mut self.masters {
            let Some(process) = &mut node.process else {
                continue;
            };
            let Some(leadership) = process
                .leadership
                .as_ref()
                .filter(|leadership| leadership.is_settled())
            else {
                continue;
            };
            if !std::mem::take(&mut process.stepped) {
                continue;
            }
            let wrong = |e| broken!("the master's state is consistent: {e}");
            let mut touched = process.ledger.take_touched();
            touched.append(&mut process.allocator.take_touched());
            process.unchecked += 1;
            if process.unchecked < FULL_CHECK_EVERY {
                process.ledger.compare_some(&touched, &process.allocator)?;
                leadership.core.check_some(&touched).map_err(wrong)?;
            } else {
                process.unchecked = 0;
                process.ledger.compare(&process.allocator)?;
                leadership.core.check().map_err(wrong)?;
            }
        }
        Ok(())
    }

    /// Checks that all views of the cluster agree after the settling period.
    pub(crate) fn check_settled(&self) -> InvariantResult {
        let ledger = self.check_masters()?;
        let is_present = |i: usize| self.frameworks.get(i).is_some_and(|node| !node.gone);
        self.task_checks.check_settled(is_present)?;
        for (i, node) in self.machines.iter().enumerate() {
            let Some(id) = node.actor.id().filter(|_| node.actor.is_registered()) else {
                return Err(broken!("views converge: machine {i} is not registered"));
            };
            let (runs, recorded) = (self.task_checks.on_machine(i), ledger.tasks(&id));
            if runs != recorded {
                return Err(broken!(
                    "views converge: machine {i} runs {runs:?}, but the master's state lists \
                     {recorded:?}"
                ));
            }
            let pending = node.actor.updates_pending();
            if pending > 0 {
                return Err(broken!(
                    "updates are delivered: machine {i} still has {pending} that no framework \
                     acknowledged"
                ));
            }
        }
        for (i, node) in self.frameworks.iter().enumerate() {
            if node.gone {
                self.task_checks.check_left_nothing(i)?;
                continue;
            }
            node.actor.check_settled()?;
            if !node.session.is_subscribed() {
                return Err(broken!("views converge: framework {i} is not subscribed"));
            }
        }
        Ok(())
    }

    /// Checks that all masters run with the same registry and that one leads. Returns the leader's
    /// ledger.
    fn check_masters(&self) -> Result<&ResourceLedger, BrokenInvariant> {
        for (index, node) in self.masters.iter().enumerate() {
            let Some(process) = node.process.as_ref().filter(|_| node.is_up()) else {
                return Err(broken!("views converge: master {index} is not running"));
            };
            self.registry_checks
                .check_replica(self.now(), index, process.replica.registry())?;
        }
        if let Some(goal) = self.goals.front() {
            return Err(broken!(
                "views converge: an operator still waits for {goal:?}"
            ));
        }
        let leader = self
            .acting_leader()
            .and_then(|master| self.masters.get(master));
        let process = leader.and_then(|node| node.process.as_ref());
        let process = process.ok_or_else(|| broken!("views converge: no master is the leader"))?;
        Ok(&process.ledger)
    }
}
