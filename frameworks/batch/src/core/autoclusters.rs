//! Machine requirements and preferences of jobs: `requirements` and `rank`.
//!
//! Jobs with the same requirements form what HTCondor calls an autocluster. Each autocluster has a
//! number, which groups its idle jobs, and a machine is matched once for all of them. The jobs
//! share an ad that holds only the attributes that the expressions reference, so they may differ in
//! everything else.

pub(super) mod platform;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd, matches, rank};
use allotment_framework_sdk::Offer;
use allotment_proto::features;
use allotment_proto::internal::allot::JobSpec;
use allotment_types::{AttributeValue, Fixed, ResourceName, Resources};

use super::accounts::FairShareAccounts;
use super::charges::JobCharge;
use super::job::{JobCluster, JobSize};
use super::limits::{LimitShare, shares};
use crate::internal::job_options;
use crate::internal::job_options::nodes::SIZED_AT_START;
use crate::internal::submit::spec;
use crate::internal::submit::values::positive_amount;

/// The number of autoclusters that are retained even if no job uses them.
const RETAINED_MIN: usize = 256;

/// Marks the ad of jobs that only agents with [`features::JOB_NODE`] can run.
const NEEDS_SUPERVISOR: &str = "NeedsSupervisor";
/// Marks the ad of jobs that have a project.
const NEEDS_PROJECTS: &str = "NeedsProjects";

/// The known autoclusters.
#[derive(Debug, Default)]
pub(super) struct Autoclusters {
    numbers: BTreeMap<String, u32>,
    ads: BTreeMap<u32, ClassAd>,
    /// The concurrency limits that each autocluster's jobs consume.
    shares: BTreeMap<u32, Arc<[LimitShare]>>,
    /// The custom resources that each autocluster's jobs request in addition to their size.
    custom_requests: BTreeMap<u32, Resources>,
    /// The charges that a job's size does not imply: its nodes differ, or its account is used by
    /// several owners.
    charges: BTreeMap<u32, JobCharge>,
    /// The owner of each account's first job.
    first_owners: BTreeMap<u32, u32>,
    last: u32,
    pub(super) accounts: FairShareAccounts,
    /// The uids of each account's jobs. `None` is the queue's own user.
    pub(super) uids: BTreeMap<u32, BTreeSet<Option<u32>>>,
    /// The queue's file system domain, if it has one.
    pub(super) domain: Option<String>,
    /// The number of autoclusters that remained after the last garbage collection.
    n_after_collection: usize,
}

impl Autoclusters {
    /// Returns a job's size, including its account and autocluster, and its priority.
    pub(super) fn size_and_priority(
        &mut self,
        (id, cluster, is_remote): (u32, &JobCluster, bool),
        proc: u32,
        edits: Option<&JobSpec>,
        default_memory_mib: u64,
    ) -> (JobSize, i32) {
        let (mut size, priority) = cluster.size_and_priority(proc, edits, default_memory_mib);
        size.account = self
            .accounts
            .number(cluster.account(proc), cluster.submitted);
        let owner = self.accounts.owners.number(&cluster.owner);
        let first_owner = *self.first_owners.entry(size.account).or_insert(owner);
        let changes = (size.nodes > 0).then(|| cluster.changes(proc)).flatten();
        let specs = [edits, changes, Some(&cluster.template)];
        let charge = Some(JobCharge::of_job(size, owner, specs.into_iter().flatten()))
            .filter(|charge| *charge != JobCharge::of_size(size, first_owner));
        let uid = cluster.template.user.as_ref().map(|user| user.uid);
        self.uids.entry(size.account).or_default().insert(uid);
        if cluster.needs_autocluster(proc)
            || charge.is_some()
            || edits.is_some_and(|edits| {
                edits.resources.is_some() || super::job::has_constraints(edits)
            })
        {
            let submitted = cluster.spec(proc);
            let merged = edits.map(|edits| spec::overlay(&submitted, edits));
            let merged = merged.unwrap_or(submitted);
            let shares = shares(&merged, id);
            let mut ad = requirements_ad(&merged, cluster, size, self.domain.as_deref());
            if let Some(machine) = cluster.machine.as_ref().filter(|_| is_remote) {
                super::sharing::bind_to_host(&mut ad, &machine.host);
            }
            size.autocluster = self.number(ad, shares, custom_resources(&merged), charge);
        }
        (size, priority)
    }

    fn number(
        &mut self,
        ad: ClassAd,
        shares: Vec<LimitShare>,
        custom: Resources,
        charge: Option<JobCharge>,
    ) -> u32 {
        let mut text = format!("{ad}{custom}");
        text.extend(shares.iter().map(LimitShare::text));
        text.extend(charge.map(|charge| format!("{charge:?}")));
        if let Some(number) = self.numbers.get(&text) {
            return *number;
        }
        self.last += 1;
        self.numbers.insert(text, self.last);
        self.ads.insert(self.last, ad);
        self.charges
            .extend(charge.map(|charge| (self.last, charge)));
        if !custom.is_empty() {
            self.custom_requests.insert(self.last, custom);
        }
        if !shares.is_empty() {
            self.shares.insert(self.last, shares.into());
        }
        self.last
    }

    /// Removes the autoclusters that are not in `used`, once their number has doubled since the
    /// last collection.
    pub(super) fn collect_garbage(&mut self, used: impl Iterator<Item = u32>) {
        if self.ads.len() <= RETAINED_MIN.max(2 * self.n_after_collection) {
            return;
        }
        let used: BTreeSet<u32> = used.collect();
        self.numbers.retain(|_, number| used.contains(number));
        self.ads.retain(|number, _| used.contains(number));
        self.shares.retain(|number, _| used.contains(number));
        self.charges.retain(|number, _| used.contains(number));
        self.custom_requests
            .retain(|number, _| used.contains(number));
        self.n_after_collection = self.ads.len();
    }

    /// What a running job of this size is charged.
    pub(super) fn charge(&self, size: JobSize) -> JobCharge {
        (self.charges.get(&size.autocluster).copied()).unwrap_or_else(|| {
            let owner = self.first_owners.get(&size.account);
            JobCharge::of_size(size, owner.copied().unwrap_or(u32::MAX))
        })
    }

    /// Whether the jobs of any autocluster consume a concurrency limit.
    pub(super) fn has_limits(&self) -> bool {
        !self.shares.is_empty()
    }

    /// The concurrency limits that the jobs of an autocluster consume.
    pub(super) fn shares(&self, number: u32) -> Arc<[LimitShare]> {
        self.shares.get(&number).cloned().unwrap_or_default()
    }

    /// The custom resources that jobs of this size request, which the size itself cannot express.
    pub(super) fn custom_resources(&self, size: JobSize) -> Option<&Resources> {
        self.custom_requests.get(&size.autocluster)
    }

    /// All resources that jobs of this size request, excluding ports.
    pub(super) fn resources(&self, size: JobSize) -> Resources {
        self.custom_resources(size)
            .into_iter()
            .fold(size.resources(), |all, others| all.plus(others))
    }

    /// The ad with the requirements of an autocluster.
    pub(super) fn get(&self, number: u32) -> Option<&ClassAd> {
        self.ads.get(&number)
    }
}

fn custom_resources(spec: &JobSpec) -> Resources {
    spec::custom_resources(spec).fold(Resources::default(), |all, one| {
        let amount = Fixed::from_thousandths(positive_amount(&one.value, 1000.0).unwrap_or(0));
        all.with_scalar(one.name.as_str().into(), amount)
    })
}

/// An amount of GPUs, as an integer if it is whole.
pub(super) fn gpus(amount: Fixed) -> AdValue {
    scalar(&amount.to_string())
}

/// Builds an ad with `Requirements`, `Rank` and the attributes that they reference.
fn requirements_ad(
    spec: &JobSpec,
    cluster: &JobCluster,
    size: JobSize,
    domain: Option<&str>,
) -> ClassAd {
    let mut job_attributes = ClassAd::default();
    let number = |n: u64| AdExpression::Literal(AdValue::Int(i64::try_from(n).unwrap_or(i64::MAX)));
    let text = |text: &str| AdExpression::Literal(AdValue::Text(text.into()));
    job_attributes.insert("Owner", text(&cluster.owner));
    // Without a declared domain, only the queue's own machine shares its files.
    let local_domain = || {
        "TARGET.SharesFiles ? TARGET.FileSystemDomain : \"\""
            .parse()
            .ok()
    };
    if let Some(domain) = domain.map(text).or_else(local_domain) {
        job_attributes.insert(super::sharing::FILE_SYSTEM_DOMAIN, domain);
    }
    job_attributes.insert("JobUniverse", number(spec.universe.unwrap_or(5).into()));
    job_attributes.insert(
        "RequestGPUs",
        AdExpression::Literal(gpus(Fixed::from_thousandths(size.gpus_milli))),
    );
    job_attributes.insert("RequestCpus", number(size.cpus_milli.div_ceil(1000)));
    job_attributes.insert("RequestMemory", number(size.memory_mib));
    job_attributes.insert("RequestDisk", number(size.disk_mib.saturating_mul(1024)));
    for attribute in spec.attributes.iter().flat_map(|list| &list.items) {
        if let Ok(expression) = attribute.value.parse() {
            job_attributes.insert(&attribute.name, expression);
        }
    }
    let mut ad = ClassAd::default();
    if cluster.partition.is_some() {
        ad.insert(NEEDS_SUPERVISOR, AdExpression::Literal(AdValue::Bool(true)));
    }
    if crate::internal::project::is_in(&cluster.template) {
        ad.insert(NEEDS_PROJECTS, AdExpression::Literal(AdValue::Bool(true)));
    }
    if job_options::of(spec).node_sizing.is_some() {
        ad.insert(SIZED_AT_START, AdExpression::Literal(AdValue::Bool(true)));
    }
    let mut pending_names = Vec::new();
    for (name, source_text) in [("Requirements", &spec.requirements), ("Rank", &spec.rank)] {
        if let Some(Ok(expression)) = source_text.as_deref().map(str::parse::<AdExpression>) {
            pending_names.extend(expression.names().into_iter().map(ToOwned::to_owned));
            ad.insert(name, expression);
        }
    }
    while let Some(name) = pending_names.pop() {
        if let Some(expression) = job_attributes.get(&name)
            && ad.get(&name).is_none()
        {
            pending_names.extend(expression.names().into_iter().map(ToOwned::to_owned));
            ad.insert(&name, expression.clone());
        }
    }
    ad
}

/// Builds a machine's ad with HTCondor's attribute names, including whether it shares the queue's
/// files. Attributes set by the operator override the derived ones.
pub fn machine(
    (hostname, shares_files): (&str, bool),
    (available, total): (&Resources, &Resources),
    attributes: impl IntoIterator<Item = (String, AdValue)>,
) -> ClassAd {
    let mut ad = ClassAd::default();
    let mut put = |name: &str, value: AdValue| ad.insert(name, AdExpression::Literal(value));
    let number = |n: u64| AdValue::Int(i64::try_from(n).unwrap_or(i64::MAX));
    put("MyType", AdValue::Text("Machine".into()));
    let [major, minor, patch] = crate::internal::submit::branches::VERSION;
    let version = format!("$CondorVersion: {major}.{minor}.{patch} BuildID: Allotment $");
    put("CondorVersion", AdValue::Text(version.into()));
    put("Machine", AdValue::Text(hostname.into()));
    put("Name", AdValue::Text(format!("slot1@{hostname}").into()));
    for name in [
        "HasFileTransfer",
        "HasJobTransferPlugins",
        "HasSelfCheckpointTransfers",
    ] {
        put(name, AdValue::Bool(true));
    }
    for (name, amount) in available.scalars() {
        if !["cpus", "mem", "disk", "gpus"].contains(&name.as_str()) {
            put(name.as_str(), number(amount.whole()));
        }
    }
    put("SharesFiles", AdValue::Bool(shares_files));
    put("Cpus", number(available.cpus().whole()));
    put("Memory", number(available.mem().whole()));
    let sandboxes = available.filter(|_, lot| lot.disk().is_none());
    put(
        "Disk",
        number(sandboxes.disk().whole().saturating_mul(1024)),
    );
    put("TotalCpus", number(total.cpus().whole()));
    put("TotalMemory", number(total.mem().whole()));
    put(
        "TotalGPUs",
        number(total.scalar(&ResourceName::GPUS).whole()),
    );
    put("GPUs", gpus(available.scalar(&ResourceName::GPUS)));
    platform::describe(&mut ad, hostname, attributes);
    ad
}

/// The scalar and text attributes of an offer.
pub(super) fn attributes(offer: &Offer) -> impl Iterator<Item = (String, AdValue)> {
    offer.attributes.iter().filter_map(|attribute| {
        let value = match &attribute.value {
            AttributeValue::Text(text) => text_value(text),
            AttributeValue::Scalar(number) => scalar(&number.to_string()),
            AttributeValue::Ranges(_) | AttributeValue::Set(_) => return None,
        };
        Some((attribute.name.to_string(), value))
    })
}

/// An offer with its lazily built machine ad and cached match results.
#[derive(Debug)]
pub(super) struct MatchCache<'a> {
    offer: &'a Offer,
    total: Resources,
    shares_files: bool,
    /// An earmarked offer is cut to size, so requirements are matched with the whole agent.
    is_earmarked: bool,
    environment: AdEnvironment,
    ad: OnceCell<ClassAd>,
    matches: RefCell<BTreeMap<u32, bool>>,
}

impl<'a> MatchCache<'a> {
    pub(super) fn new(
        environment: AdEnvironment,
        offer: &'a Offer,
        total: Resources,
        shares_files: bool,
        is_earmarked: bool,
    ) -> Self {
        Self {
            is_earmarked,
            offer,
            total,
            shares_files,
            environment,
            ad: OnceCell::new(),
            matches: RefCell::default(),
        }
    }

    pub(super) const fn offer(&self) -> &'a Offer {
        self.offer
    }

    /// The resources of the whole agent.
    pub(super) const fn total(&self) -> &Resources {
        &self.total
    }

    pub(super) fn ad(&self) -> &ClassAd {
        self.ad.get_or_init(|| {
            let name = (&*self.offer.hostname, self.shares_files);
            let available = if self.is_earmarked {
                &self.total
            } else {
                &self.offer.resources
            };
            machine(name, (available, &self.total), attributes(self.offer))
        })
    }

    /// Whether the machine meets an autocluster's requirements.
    pub(super) fn meets(&self, autoclusters: &Autoclusters, number: u32) -> bool {
        let evaluate = || self.evaluate(autoclusters, number);
        number == 0
            || *self
                .matches
                .borrow_mut()
                .entry(number)
                .or_insert_with(evaluate)
    }

    /// The same, without remembering the result.
    pub(super) fn evaluate(&self, autoclusters: &Autoclusters, number: u32) -> bool {
        autoclusters.get(number).is_none_or(|job| {
            // Such a job would have no ad without its project, and the machine's is costly to build.
            if job.get(NEEDS_PROJECTS).is_some() && job.iter().nth(1).is_none() {
                return super::projects::is_supported_by(self.offer);
            }
            (job.get(NEEDS_SUPERVISOR).is_none() || self.offer.has_feature(features::JOB_NODE))
                && (job.get(NEEDS_PROJECTS).is_none()
                    || super::projects::is_supported_by(self.offer))
                && matches(job, self.ad(), &self.environment)
        })
    }

    /// The value of an autocluster's `Rank` for this machine.
    pub(super) fn rank(&self, autoclusters: &Autoclusters, number: u32) -> f64 {
        let job = autoclusters
            .get(number)
            .filter(|job| job.get("Rank").is_some());
        job.map_or(0.0, |job| rank(job, self.ad(), &self.environment))
    }
}

/// Parses an attribute value as an integer or a real, and otherwise as text.
pub fn scalar(text: &str) -> AdValue {
    let integer = text.parse().map(AdValue::Int);
    integer.unwrap_or_else(|_| {
        text.parse()
            .map_or_else(|_| text_value(text), AdValue::Real)
    })
}

/// Agent attributes have no boolean type, so `True` and `False`, as spelled in HTCondor's
/// configuration, are converted to booleans.
fn text_value(text: &str) -> AdValue {
    match text {
        "True" | "TRUE" => AdValue::Bool(true),
        "False" | "FALSE" => AdValue::Bool(false),
        text => AdValue::Text(text.into()),
    }
}
