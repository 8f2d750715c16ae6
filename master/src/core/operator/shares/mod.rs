//! Validates and applies the weights and quotas that operators set for roles.
//!
//! [`quotas`] checks that quotas are consistent. The allocation module enforces them.

mod quotas;

use std::collections::BTreeMap;

use allotment_allocator::{Amounts, Quota};
use allotment_proto::allot;
use allotment_types::{AgentId, Fixed, ResourceName, Resources, Role};

use super::super::MasterCore;
use super::super::io::MasterRequestError;
use super::super::output::EventSubject;
use super::super::registry::{MasterRegistry, QuotaRecord, RegistryRecord, WeightRecord};

/// The minimum weight, one thousandth. Shares are divided by the weight.
const WEIGHT_MIN: f64 = 0.001;
/// The maximum weight. A larger one would be needed only if two roles differed by a factor of more
/// than a million.
const WEIGHT_MAX: f64 = 1_000_000.0;
/// How many roles may have a weight or quota of their own; each costs memory in every master.
const ROLES_MAX: usize = 10_000;
/// The maximum number of resource names in one quota.
const NAMES_MAX: usize = 100;

/// The configured weights and quotas, by role.
#[derive(Debug, Default)]
pub(in super::super) struct RoleWeightsAndQuotas {
    pub(in super::super) weights: BTreeMap<Role, u64>,
    pub(in super::super) quotas: BTreeMap<Role, Quota>,
}

impl RoleWeightsAndQuotas {
    /// Recovers the settings from the registry. Invalid role names are skipped: they were validated
    /// when they were written.
    pub(in super::super) fn from_registry(registry: &MasterRegistry) -> Self {
        let amounts = |amounts: &BTreeMap<String, u64>| -> Amounts {
            let amount = |(name, t): (&String, &u64)| {
                (
                    ResourceName::from(name.as_str()),
                    Fixed::from_thousandths(*t),
                )
            };
            amounts.iter().map(amount).collect()
        };
        let role = |role: &String| Role::parse(role).ok();
        let weights = registry.weights.iter();
        let quotas = registry.quotas.iter();
        Self {
            weights: weights.filter_map(|(r, w)| Some((role(r)?, *w))).collect(),
            quotas: quotas
                .filter_map(|(r, record)| {
                    let quota = Quota {
                        guarantees: amounts(&record.guarantees),
                        limits: amounts(&record.limits),
                    };
                    Some((role(r)?, quota))
                })
                .collect(),
        }
    }

    pub(super) fn has_no_quota(&self) -> bool {
        self.quotas.is_empty()
    }
}

/// A role that can have a weight or quota.
fn role(name: &str) -> Result<Role, MasterRequestError> {
    let role = Role::parse(name).map_err(|e| MasterRequestError::Invalid(e.to_string()))?;
    if role == Role::star() {
        return Err(MasterRequestError::Invalid(
            "the default role `*` cannot have a quota or weight; specify another role".to_owned(),
        ));
    }
    Ok(role)
}

fn amounts(views: &[allot::ScalarView], field: &str) -> Result<Amounts, MasterRequestError> {
    let mut amounts = Amounts::new();
    if views.len() > NAMES_MAX {
        return Err(MasterRequestError::Invalid(format!(
            "the {field} lists {} resources; the limit is {NAMES_MAX}",
            views.len()
        )));
    }
    for view in views {
        let name = super::super::text::truncated(&view.name);
        if view.name.is_empty() || view.lot.is_some() {
            return Err(MasterRequestError::Invalid(format!(
                "the {field} {name:?} is not a plain resource name; use a name such as cpus or mem"
            )));
        }
        let amount = Fixed::from_f64(view.value)
            .map_err(|e| MasterRequestError::Invalid(format!("the {field} of {name}: {e}")))?;
        if amounts
            .insert(ResourceName::from(view.name.as_str()), amount)
            .is_some()
        {
            return Err(MasterRequestError::Invalid(format!(
                "the {field} of {name} is specified twice; remove the duplicate"
            )));
        }
    }
    Ok(amounts)
}

/// The role and its weight in thousandths.
fn checked_weight(request: &allot::SetWeightRequest) -> Result<(Role, u64), MasterRequestError> {
    let role = role(&request.role)?;
    let weight = request.weight;
    if !(WEIGHT_MIN..=WEIGHT_MAX).contains(&weight) {
        return Err(MasterRequestError::Invalid(format!(
            "the weight {weight} is out of range; use a number from {WEIGHT_MIN} to \
                 {WEIGHT_MAX}"
        )));
    }
    let thousandths = Fixed::from_f64(weight)
        .map_err(|e| MasterRequestError::Invalid(e.to_string()))?
        .thousandths();
    Ok((role, thousandths))
}

fn checked_quota(request: &allot::SetQuotaRequest) -> Result<(Role, Quota), MasterRequestError> {
    let role = role(&request.role)?;
    let quota = Quota {
        guarantees: amounts(&request.guarantees, "guarantee")?,
        limits: amounts(&request.limits, "limit")?,
    };
    Ok((role, quota))
}

fn by_role<T>(
    checked: impl Iterator<Item = Result<(Role, T), MasterRequestError>>,
) -> Result<BTreeMap<Role, T>, MasterRequestError> {
    let mut values = BTreeMap::new();
    for entry in checked {
        let (role, value) = entry?;
        if values.insert(role.clone(), value).is_some() {
            let message = format!("role {role} is listed twice; remove the duplicate");
            return Err(MasterRequestError::Invalid(message));
        }
    }
    Ok(values)
}

fn check_role_count<T>(
    known: &BTreeMap<Role, T>,
    changed: &BTreeMap<Role, T>,
) -> Result<(), MasterRequestError> {
    let n = known.len() + changed.keys().filter(|r| !known.contains_key(*r)).count();
    if n > ROLES_MAX {
        return Err(MasterRequestError::Exhausted(format!(
            "{n} roles would have a weight or quota, and the limit is {ROLES_MAX}; remove some first"
        )));
    }
    Ok(())
}

impl MasterCore {
    pub(in super::super) fn apply_shares(&mut self) {
        for (role, weight) in &self.shares.weights {
            self.allocator.set_weight(role, *weight);
        }
        for (role, quota) in &self.shares.quotas {
            self.allocator.set_quota(role, quota.clone());
        }
    }

    pub(in super::super) fn operator_set_weight(
        &mut self,
        request: &allot::SetWeightRequest,
    ) -> Result<allot::RoleView, MasterRequestError> {
        let (role, thousandths) = checked_weight(request)?;
        self.check_role_capacity(&role)?;
        self.apply_weight(&role, thousandths);
        Ok(self.role_view(&role))
    }

    /// Sets all weights, or none.
    pub(super) fn operator_set_weights(
        &mut self,
        requests: &[allot::SetWeightRequest],
    ) -> Result<(), MasterRequestError> {
        let weights = by_role(requests.iter().map(checked_weight))?;
        check_role_count(&self.shares.weights, &weights)?;
        for (role, thousandths) in weights {
            self.apply_weight(&role, thousandths);
        }
        Ok(())
    }

    fn apply_weight(&mut self, role: &Role, thousandths: u64) {
        if thousandths == 1000 {
            self.shares.weights.remove(role);
        } else {
            self.shares.weights.insert(role.clone(), thousandths);
        }
        self.out.persist(RegistryRecord::Weight(WeightRecord {
            role: role.to_string(),
            thousandths,
        }));
        self.allocator.set_weight(role, thousandths);
        self.out.publish(
            "role-weight",
            EventSubject::default(),
            format!(
                "role {role} has weight {}",
                Fixed::from_thousandths(thousandths).as_f64()
            ),
        );
        self.demand.on_roles_changed();
        self.rescind_for_weight(role);
        self.offers.request_round();
    }

    /// Rescinds the offers of the roles that compete with this one: its siblings and their
    /// descendants.
    ///
    /// Mesos rescinds every offer when the weight of a role in use changes, but only the order of
    /// these roles is affected.
    fn rescind_for_weight(&mut self, role: &Role) {
        let below = |root: &Role, other: &Role| other == root || root.is_ancestor_of(other);
        let in_use = self
            .frameworks
            .values()
            .any(|f| f.roles.iter().any(|other| below(role, other)));
        if !in_use {
            return;
        }
        let parent = role.parent();
        let competes = |other: &Role| parent.as_ref().is_none_or(|parent| below(parent, other));
        let numbers: Vec<u64> = self
            .offers
            .iter()
            .filter(|(_, offer)| competes(&offer.grant.role))
            .map(|(number, _)| number)
            .collect();
        for number in numbers {
            self.rescind_offer(number);
        }
    }

    pub(in super::super) fn operator_set_quota(
        &mut self,
        request: &allot::SetQuotaRequest,
    ) -> Result<allot::SetQuotaResponse, MasterRequestError> {
        let (role, quota) = checked_quota(request)?;
        self.check_role_capacity(&role)?;
        let all_quotas = self.quotas_with(&BTreeMap::from([(role.clone(), quota.clone())]))?;
        if !request.force() {
            self.check_limit(&role, &quota)?;
        }
        let warnings = self.quota_warnings(&all_quotas, &quota);
        self.shares.quotas = all_quotas;
        self.apply_quota(&role, &quota);
        Ok(allot::SetQuotaResponse {
            role: self.role_view(&role),
            warnings,
        })
    }

    /// Sets all quotas, or none. Unlike for one quota, overcommitted guarantees need `force`.
    pub(super) fn operator_set_quotas(
        &mut self,
        requests: &[allot::SetQuotaRequest],
    ) -> Result<(), MasterRequestError> {
        let changed = by_role(requests.iter().map(checked_quota))?;
        check_role_count(&self.shares.quotas, &changed)?;
        let all_quotas = self.quotas_with(&changed)?;
        if !requests.iter().all(allot::SetQuotaRequest::force) {
            for (role, quota) in &changed {
                self.check_limit(role, quota)?;
            }
            let guaranteed = changed.values().flat_map(|quota| quota.guarantees.clone());
            let guarantees = Quota {
                guarantees: guaranteed.collect(),
                limits: Amounts::new(),
            };
            if let Some(warning) = self.quota_warnings(&all_quotas, &guarantees).first() {
                let message = format!("{warning}; lower them, or set `force`");
                return Err(MasterRequestError::Precondition(message));
            }
        }
        self.shares.quotas = all_quotas;
        for (role, quota) in &changed {
            self.apply_quota(role, quota);
        }
        Ok(())
    }

    /// All quotas after a change, if they are consistent.
    fn quotas_with(
        &self,
        changed: &BTreeMap<Role, Quota>,
    ) -> Result<BTreeMap<Role, Quota>, MasterRequestError> {
        let mut all_quotas = self.shares.quotas.clone();
        all_quotas.extend(changed.clone());
        all_quotas.retain(|_, quota| *quota != Quota::default());
        quotas::check(&all_quotas)
            .map_err(|fault| MasterRequestError::Precondition(fault.to_string()))?;
        Ok(all_quotas)
    }

    fn apply_quota(&mut self, role: &Role, quota: &Quota) {
        self.demand.on_roles_changed();
        let thousandths = |amounts: &Amounts| {
            let amount = |(name, amount): (&ResourceName, &Fixed)| {
                (name.as_str().to_owned(), amount.thousandths())
            };
            amounts.iter().map(amount).collect()
        };
        self.out.persist(RegistryRecord::Quota(QuotaRecord {
            role: role.to_string(),
            guarantees: thousandths(&quota.guarantees),
            limits: thousandths(&quota.limits),
        }));
        self.allocator.set_quota(role, quota.clone());
        let message = if *quota == Quota::default() {
            format!("role {role} no longer has a quota")
        } else {
            format!(
                "quota of role {role} set (guarantee: {}; limit: {})",
                format_amounts(&quota.guarantees),
                format_amounts(&quota.limits)
            )
        };
        self.out
            .publish("role-quota", EventSubject::default(), message);
        self.rescind_beyond_limit(role, &quota.limits);
        self.rescind_for_guarantee(role, &quota.guarantees);
        self.offers.request_round();
    }

    fn check_role_capacity(&self, role: &Role) -> Result<(), MasterRequestError> {
        let is_configured =
            |role| self.shares.weights.contains_key(role) || self.shares.quotas.contains_key(role);
        let n = self.shares.weights.len().max(self.shares.quotas.len());
        if n >= ROLES_MAX && !is_configured(role) {
            return Err(MasterRequestError::Exhausted(format!(
                "the limit of {n} roles with a weight or quota is reached; remove one first"
            )));
        }
        Ok(())
    }

    /// A role's quota consumption, excluding its outstanding offers.
    fn quota_in_use(&self, role: &Role) -> Amounts {
        let mut used = self.allocator.consumed(role);
        for (_, offer) in self.offers.iter() {
            if offer.grant.role == *role || role.is_ancestor_of(&offer.grant.role) {
                for (name, amount) in unreserved(&offer.grant.resources) {
                    if let Some(sum) = used.get_mut(&name) {
                        *sum = sum.saturating_sub(amount);
                    }
                }
            }
        }
        used
    }

    fn check_limit(&self, role: &Role, quota: &Quota) -> Result<(), MasterRequestError> {
        let used = self.quota_in_use(role);
        let exceeded = quota.limits.iter().find_map(|(name, limit)| {
            let used = used.get(name)?;
            (used > limit).then_some((name, limit, used))
        });
        let Some((name, limit, used)) = exceeded else {
            return Ok(());
        };
        let unit = name.unit();
        Err(MasterRequestError::Precondition(format!(
            "role {role} would be limited to {name} {limit}{unit} but uses {used}{unit}; stop \
             some of its tasks or release reservations first, or force the limit, in which case \
             the role gets nothing more until it is below the limit"
        )))
    }

    /// Warnings about guarantees and limits that exceed the cluster's current resources.
    fn quota_warnings(&self, all_quotas: &BTreeMap<Role, Quota>, quota: &Quota) -> Vec<String> {
        let mut total = super::super::ScalarTotals::default();
        for agent in self.agents.values().filter(|a| a.is_allocatable()) {
            total.add(&agent.total);
        }
        let guaranteed = quotas::total_guarantees(all_quotas);
        let mut warnings = Vec::new();
        for name in quota.guarantees.keys() {
            let cluster_amount = Fixed::from_thousandths(total.get(name));
            let sum = guaranteed.get(name).copied().unwrap_or_default();
            if sum > cluster_amount {
                let unit = name.unit();
                warnings.push(format!(
                    "the guarantees add up to {name} {sum}{unit} but the cluster has \
                     {cluster_amount}{unit}; they cannot all be met until more agents join"
                ));
            }
        }
        for (name, limit) in &quota.limits {
            let cluster_amount = Fixed::from_thousandths(total.get(name));
            if *limit > cluster_amount {
                let unit = name.unit();
                warnings.push(format!(
                    "the limit of {name} {limit}{unit} exceeds the cluster's {cluster_amount}{unit} and \
                     currently has no effect"
                ));
            }
        }
        warnings
    }

    /// Rescinds the role's offers, oldest first, until it is within its limit.
    fn rescind_beyond_limit(&mut self, role: &Role, limits: &Amounts) {
        let below = |other: &Role| other == role || role.is_ancestor_of(other);
        let numbers: Vec<u64> = self
            .offers
            .iter()
            .filter(|(_, offer)| below(&offer.grant.role))
            .map(|(number, _)| number)
            .collect();
        for number in numbers {
            let consumed = self.allocator.consumed(role);
            let is_over = |(name, limit): (&ResourceName, &Fixed)| {
                consumed.get(name).is_some_and(|consumed| consumed > limit)
            };
            if !limits.iter().any(is_over) {
                return;
            }
            self.rescind_offer(number);
        }
    }

    /// Rescinds other roles' offers, oldest first, to cover the part of a guarantee that free
    /// resources cannot (Mesos: `Master::QuotaHandler::rescindOffers`).
    fn rescind_for_guarantee(&mut self, role: &Role, guarantees: &Amounts) {
        let consumed = self.allocator.consumed(role);
        let mut shortfall: Amounts = guarantees
            .iter()
            .map(|(name, guaranteed)| {
                let used = consumed.get(name).copied().unwrap_or_default();
                (name.clone(), guaranteed.saturating_sub(used))
            })
            .collect();
        let offerable: Vec<&AgentId> = self
            .agents
            .values()
            .filter(|agent| agent.is_offerable())
            .map(|agent| &agent.id)
            .collect();
        for id in offerable {
            reduce_shortfall(&mut shortfall, &self.allocator.free(id));
        }
        let others: Vec<u64> = self
            .offers
            .iter()
            .filter(|(_, offer)| {
                let other = &offer.grant.role;
                other != role && !role.is_ancestor_of(other)
            })
            .map(|(number, _)| number)
            .collect();
        for number in others {
            if shortfall.values().all(|amount| amount.is_zero()) {
                return;
            }
            let Some(offer) = self.offers.get(number) else {
                continue;
            };
            let helps = unreserved(&offer.grant.resources)
                .any(|(name, _)| shortfall.get(&name).is_some_and(|l| !l.is_zero()));
            if helps {
                let resources = offer.grant.resources.clone();
                reduce_shortfall(&mut shortfall, &resources);
                self.rescind_offer(number);
            }
        }
    }
}

/// The unreserved, non-revocable scalars, which count against a quota while they are held.
fn unreserved(resources: &Resources) -> impl Iterator<Item = (ResourceName, Fixed)> {
    let plain = resources.filter(|_, lot| lot.reservations().is_empty() && !lot.is_revocable());
    let amounts: Vec<(ResourceName, Fixed)> =
        plain.scalars().map(|(n, a)| (n.clone(), a)).collect();
    amounts.into_iter()
}

fn reduce_shortfall(shortfall: &mut Amounts, available: &Resources) {
    for (name, amount) in unreserved(available) {
        if let Some(missing) = shortfall.get_mut(&name) {
            *missing = missing.saturating_sub(amount);
        }
    }
}

/// Formats amounts: `cpus 4, mem 1024 MiB`, or `none`.
pub(in super::super) fn format_amounts(amounts: &Amounts) -> String {
    if amounts.is_empty() {
        return "none".to_owned();
    }
    let format_amount =
        |(name, amount): (&ResourceName, &Fixed)| format!("{name} {amount}{}", name.unit());
    amounts
        .iter()
        .map(format_amount)
        .collect::<Vec<_>>()
        .join(", ")
}
