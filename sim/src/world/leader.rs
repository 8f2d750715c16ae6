//! A leading master. Its core handles inputs, and the resulting messages are sent once they are
//! durable and no other master can lead.

use allotment_master::internal::core as master;
use allotment_master::internal::replica::ReplicaInput;
use allotment_master::internal::replica::leadership::{Leadership, RegistryProposal};
use allotment_types::Effects;

use super::masters::SimMasterProcess;
use super::{InvariantResult, SimWorld};
use crate::checks::ledger::LedgerInput;
use crate::error::broken;
use crate::faults::SimCrashPoint;
use crate::faults::injected_bug::InjectedBug;

impl SimWorld {
    pub(super) fn step_core(
        &mut self,
        master: usize,
        input: master::MasterInput,
    ) -> InvariantResult {
        if self.bug_injector.ignores(&input) {
            return Ok(());
        }
        if let Some(fabricated) = self.bug_injector.fabricated_acknowledgement(&input) {
            return self.master_effect(master, fabricated);
        }
        let now = self.now();
        let Some(node) = self.masters.get_mut(master) else {
            return Ok(());
        };
        let local = node.clock.local(now);
        let Some(process) = &mut node.process else {
            return Ok(());
        };
        let Some(leadership) = &mut process.leadership else {
            return Ok(());
        };
        let time = leadership.time_at(local);
        let ledger_input = self.checked.then(|| LedgerInput::of(&input));
        let Effects { mut persist, then } = leadership.core.step(time, input);
        process.stepped = true;
        if let Some(ledger_input) = ledger_input {
            process
                .unrecorded_inputs
                .push_back((ledger_input, !then.is_empty()));
        }
        persist.retain(|record| self.bug_injector.writes(record));
        let early = self.bug_injector.is_active(InjectedBug::ToldBeforeWritten);
        let (early_effects, then) = if early {
            (then, Vec::new())
        } else {
            (Vec::new(), then)
        };
        let term = leadership.term;
        let proposals = leadership.hold(Effects { persist, then });
        for effect in early_effects {
            self.master_effect(master, effect)?;
        }
        for RegistryProposal {
            epoch,
            sequence,
            records,
            ..
        } in proposals
        {
            self.registry_checks.on_proposed(term, &records);
            let input = ReplicaInput::Propose {
                epoch,
                sequence,
                records,
            };
            self.step_replica(master, input)?;
        }
        Ok(())
    }

    /// Performs the committed effects while no other master can lead.
    pub(super) fn act(&mut self, master: usize) -> InvariantResult {
        while self.may_act(master) {
            let Some(process) = self.process(master) else {
                break;
            };
            let Some(effects) = process.leadership.as_mut().and_then(Leadership::next_ready) else {
                break;
            };
            self.feed_ledger(master, false);
            self.check_single_leader(master)?;
            self.perform_core(master, effects)?;
        }
        let settled =
            |p: &SimMasterProcess| p.leadership.as_ref().is_some_and(Leadership::is_settled);
        if self.process(master).is_some_and(|p| settled(p)) {
            self.feed_ledger(master, true);
        }
        Ok(())
    }

    /// Passes the ledger the inputs that precede the effects being sent now, or all inputs.
    fn feed_ledger(&mut self, master: usize, all: bool) {
        let Some(process) = self.process(master) else {
            return;
        };
        while let Some((ledger_input, has_effects)) = process.unrecorded_inputs.pop_front() {
            if let Some(ledger_input) = ledger_input {
                process.ledger.on_input(ledger_input);
            }
            if has_effects && !all {
                break;
            }
        }
    }

    /// Checks that no other master has a valid lease, and that no later term has had a leader.
    fn check_single_leader(&self, master: usize) -> InvariantResult {
        let process = self.masters.get(master).and_then(|it| it.process.as_ref());
        if let Some(leadership) = process.and_then(|it| it.leadership.as_ref())
            && self.registry_checks.is_superseded(leadership.term)
        {
            return Err(broken!(
                "two masters never act at once: master {master} acts in term {} after a later \
                 term had a leader",
                leadership.term
            ));
        }
        let other = (0..self.masters.len()).find(|m| *m != master && self.may_act(*m));
        match other {
            Some(other) => Err(broken!(
                "two masters never act at once: master {master} acts while master {other} is \
                 also allowed to"
            )),
            None => Ok(()),
        }
    }

    fn perform_core(
        &mut self,
        master: usize,
        effects: Vec<master::MasterEffect>,
    ) -> InvariantResult {
        let crash = self.masters.get(master).and_then(|node| node.crash);
        let enough = match crash {
            Some((SimCrashPoint::AfterEffects(n), down)) if effects.len() > usize::from(n) => {
                Some((usize::from(n), down))
            }
            _ => None,
        };
        for (i, effect) in effects.into_iter().enumerate() {
            if let Some((n, down)) = enough
                && i == n
            {
                self.crash_master(master, Some(down));
                return Ok(());
            }
            self.master_effect(master, effect)?;
        }
        Ok(())
    }
}
