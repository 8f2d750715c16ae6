//! Slots: the numbers from 1 that instances have for `{{.Task.Slot}}`.
//!
//! A replacement takes the slot of the instance that it replaces, and scaling down removes the
//! highest. A slot stays with its persistent volumes, and with its local data.

use std::collections::BTreeSet;

use allotment_types::{AgentId, Timestamp};

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::constraint::ConstraintFields;
use crate::core::id::{AppId, InstanceId};
use crate::core::instance::{AppInstance, InstanceGoal};

impl ServicesCore {
    pub(in crate::core) fn slot_of(&self, id: &InstanceId) -> Option<u32> {
        self.holdings.get(id)?.slot
    }

    /// The slots that a waiting instance may take, those that no task has first.
    pub(in crate::core) fn free_slots(&self, app: &AppDefinition) -> Vec<u32> {
        let (restart_config, has_local_data) =
            (self.restart_config(app), !app.local_data().is_empty());
        let may_share = app.may_overlap() || !(has_local_data || app.is_resident());
        let moved = self.apps.get(&app.id).and_then(|it| it.balance.outgoing());
        // With local data, the host decides which slot a waiting instance gets.
        let keeps_slot = app.is_resident() || !has_local_data;
        let (mut taken, mut leaving) = (
            BTreeSet::from_iter(self.finished_slots(app)),
            BTreeSet::new(),
        );
        for instance in self
            .instances_of(&app.id)
            .filter(|it| keeps_slot || it.task.is_some())
        {
            let stays = self.is_staying(instance, restart_config) && moved != Some(&instance.id);
            let is_replaced = (may_share && !stays) || instance.is_inactive();
            let slots = if is_replaced {
                &mut leaving
            } else {
                &mut taken
            };
            slots.extend(self.slot_of(&instance.id));
        }
        let mut free = Vec::from_iter((1..=app.instances).filter(|it| !taken.contains(it)));
        free.sort_by_key(|it| leaving.contains(it));
        free
    }

    /// Chooses the slot of an instance that starts on this agent.
    pub(in crate::core) fn take_slot(
        &mut self,
        app: &AppDefinition,
        id: &InstanceId,
        agent: (&AgentId, &ConstraintFields),
    ) -> Option<u32> {
        let own = self.holdings.get_mut(id).and_then(|it| it.slot.take());
        if !app.has_slots() {
            return None;
        }
        let free = self.free_slots(app).into_iter();
        let rank = |slot: &u32| {
            let is_own = Some(*slot) == own;
            let has_data = self.slot_has_data_on(app, *slot, agent);
            (
                app.is_resident() && !is_own,
                has_data != Some(true),
                has_data.is_some(),
                !is_own,
            )
        };
        // More instances than the app wants run only for a moment.
        let slot = free.min_by_key(rank).unwrap_or_else(|| {
            let slots = self
                .instances_of(&app.id)
                .filter_map(|it| self.slot_of(&it.id));
            slots.max().unwrap_or(0).max(app.instances) + 1
        });
        self.holdings.entry(id.clone()).or_default().slot = Some(slot);
        Some(slot)
    }

    /// Stops the instances whose slots exceed the app's size.
    pub(in crate::core) fn stop_surplus_slots(&mut self, now: Timestamp, app: &AppId) {
        let Some(spec) = self.current_definition(app).filter(|it| it.has_slots()) else {
            return;
        };
        // A resident instance that returns with a higher slot gets a free one when it starts.
        let is_surplus = |it: &&AppInstance| {
            it.goal == InstanceGoal::Run
                && it.task.is_some()
                && self.slot_of(&it.id) > Some(spec.instances)
        };
        for id in Vec::from_iter(
            self.instances_of(app)
                .filter(is_surplus)
                .map(|it| it.id.clone()),
        ) {
            self.stop_instance(now, app, &id);
        }
    }
}
