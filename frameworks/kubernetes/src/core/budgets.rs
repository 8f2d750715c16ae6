//! PodDisruptionBudgets as limits on the master's preemption.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::core::{Selector, SelectorExt as _};

use super::objects::store;
use super::pod::{PodRunState, PodState};
use super::{KubernetesCore, KubernetesSyncWork};
use crate::spec::{NamespacedName, in_namespace};

/// Launches and ends are collected for this long. A new budget protects its pods meanwhile.
const DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Budgets {
    /// The selector of each PodDisruptionBudget, and how many of its pods must stay ready.
    rules: BTreeMap<NamespacedName, (Selector, Option<u32>)>,
    /// By namespace, the budgets that were sent to the master.
    stated: BTreeMap<String, BTreeSet<String>>,
}

impl KubernetesCore {
    pub(super) fn on_budget(
        &mut self,
        key: NamespacedName,
        budget: Option<Box<PodDisruptionBudget>>,
    ) {
        let rule = budget.and_then(|budget| {
            let status = budget.status.filter(|it| it.expected_pods > 0);
            let selector = Selector::try_from(budget.spec?.selector?).ok()?;
            Some((selector, status.map(|it| it.desired_healthy.unsigned_abs())))
        });
        self.mark(KubernetesSyncWork::Budgets(key.0.clone()));
        store(&mut self.budgets.rules, key, rule);
    }

    pub(super) fn on_budget_use(&mut self, namespace: String) {
        self.schedule(self.now + DELAY, KubernetesSyncWork::Budgets(namespace));
    }

    pub(super) fn sync_budgets(&mut self, namespace: &str) {
        let pods = in_namespace(&self.uids, namespace).filter_map(|(_, uid)| self.pods.get(uid));
        let pods: Vec<&PodState> = pods
            .filter(|it| matches!(it.run, PodRunState::Launched(_)) && !it.is_deleted())
            .collect();
        let mut minimums: BTreeMap<&str, u32> = pods.iter().map(|it| (it.budget(), 0)).collect();
        let no_labels = BTreeMap::new();
        for (_, (selector, desired)) in in_namespace(&self.budgets.rules, namespace) {
            let labels = |it: &&&PodState| {
                selector.matches(it.pod.metadata.labels.as_ref().unwrap_or(&no_labels))
            };
            let covered: Vec<&&PodState> = pods.iter().filter(labels).collect();
            let Some(first) = covered.first().map(|it| it.budget()) else {
                continue;
            };
            let count = |is_it: &dyn Fn(&PodState) -> bool| {
                u32::try_from(covered.iter().filter(|it| is_it(it)).count()).unwrap_or(u32::MAX)
            };
            // The master counts running pods of one controller. The first gets the whole allowance.
            let others = count(&|it| it.budget() != first && it.is_ready());
            let unready = count(&|it| it.budget() == first && !it.is_ready());
            let budget_minimum = desired.map_or(u32::MAX, |it| {
                it.saturating_sub(others).saturating_add(unready)
            });
            for pod in &covered {
                let minimum = minimums.entry(pod.budget()).or_default();
                *minimum = (*minimum).max(if pod.budget() == first {
                    budget_minimum
                } else {
                    u32::MAX
                });
            }
        }
        let names: BTreeSet<String> = minimums.keys().map(|it| (*it).to_owned()).collect();
        let stated = Some(names.clone()).filter(|it| !it.is_empty());
        let before = store(&mut self.budgets.stated, namespace.to_owned(), stated);
        for gone in before.unwrap_or_default().difference(&names) {
            self.scheduler.set_budget(gone, None);
        }
        for (name, minimum) in minimums {
            self.scheduler.set_budget(name, Some(minimum));
        }
    }
}
