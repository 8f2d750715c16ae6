//! Which apps have a deadline or wait for offers, so that a step visits only those.

use std::borrow::Borrow;
use std::collections::btree_map::{Entry, IterMut, ValuesMut};
use std::collections::{BTreeMap, BTreeSet};

use allotment_types::Timestamp;

use super::id::AppId;
use super::{AppState, MasterConnectionState, ServicesCore};

/// A map that notes each app whose value it lends for a change.
#[derive(Debug)]
pub(super) struct TrackedApps<V> {
    values: BTreeMap<AppId, V>,
    touched: BTreeSet<AppId>,
}

impl<V> std::ops::Deref for TrackedApps<V> {
    type Target = BTreeMap<AppId, V>;

    fn deref(&self) -> &Self::Target {
        &self.values
    }
}

impl<V> TrackedApps<V> {
    pub(super) const fn new() -> Self {
        Self {
            values: BTreeMap::new(),
            touched: BTreeSet::new(),
        }
    }

    pub(super) fn get_mut<K: Ord + ?Sized>(&mut self, app: &K) -> Option<&mut V>
    where
        AppId: Borrow<K>,
    {
        if !self.touched.contains(app) {
            self.touched
                .insert(self.values.get_key_value(app)?.0.clone());
        }
        self.values.get_mut(app)
    }

    pub(super) fn entry(&mut self, app: AppId) -> Entry<'_, AppId, V> {
        self.touched.insert(app.clone());
        self.values.entry(app)
    }

    pub(super) fn insert(&mut self, app: AppId, value: V) {
        self.entry(app).insert_entry(value);
    }

    pub(super) fn remove(&mut self, app: &AppId) -> Option<V> {
        self.touched.insert(app.clone());
        self.values.remove(app)
    }

    pub(super) fn iter_mut(&mut self) -> IterMut<'_, AppId, V> {
        self.touch_all();
        self.values.iter_mut()
    }

    pub(super) fn values_mut(&mut self) -> ValuesMut<'_, AppId, V> {
        self.touch_all();
        self.values.values_mut()
    }

    fn touch_all(&mut self) {
        self.touched
            .append(&mut self.values.keys().cloned().collect());
    }
}

/// It is right for every app that has not been touched since [`ServicesCore::update_agenda`].
#[derive(Debug, Default)]
pub(super) struct Agenda {
    deadlines: BTreeMap<AppId, Timestamp>,
    by_time: BTreeSet<(Timestamp, AppId)>,
    waiting: BTreeSet<AppId>,
    /// Kills have no deadline without a master.
    is_connected: bool,
}

impl ServicesCore {
    pub(super) fn update_agenda(&mut self) {
        let is_connected = self.connection == MasterConnectionState::Connected;
        if std::mem::replace(&mut self.agenda.is_connected, is_connected) != is_connected {
            self.instances.touch_all();
        }
        self.apps.touched.append(&mut self.instances.touched);
        for app in std::mem::take(&mut self.apps.touched) {
            let (deadline, agenda) = (self.deadline_of(&app), &mut self.agenda);
            if let Some((app, at)) = agenda.deadlines.remove_entry(&app) {
                agenda.by_time.remove(&(at, app));
            }
            agenda
                .deadlines
                .extend(deadline.map(|at| (app.clone(), at)));
            agenda.by_time.extend(deadline.map(|at| (at, app.clone())));
            match self.apps.get(&app).and_then(|it| it.offer_stats.since) {
                Some(_) => agenda.waiting.insert(app),
                None => agenda.waiting.remove(&app),
            };
        }
    }

    /// The first deadline of any app. Only a core that was just loaded has touched ones.
    pub(super) fn first_app_deadline(&self) -> Option<Timestamp> {
        let touched = self.apps.touched.union(&self.instances.touched);
        let known = self.agenda.by_time.first().map(|(at, _)| *at);
        touched
            .filter_map(|app| self.deadline_of(app))
            .chain(known)
            .min()
    }

    pub(super) fn due_apps(&mut self, now: Timestamp) -> BTreeSet<AppId> {
        self.update_agenda();
        let due = self.agenda.by_time.iter().take_while(|(at, _)| *at <= now);
        due.map(|(_, app)| app.clone()).collect()
    }

    /// The apps that wait for offers, in the order of their ids.
    pub(super) fn apps_wanting_offers(&self) -> impl Iterator<Item = &AppState> {
        let candidates = self.agenda.waiting.union(&self.apps.touched);
        let states = candidates.filter_map(|app| self.apps.get(app));
        states.filter(|state| state.offer_stats.since.is_some() && state.resolving_tag.is_none())
    }
}
