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

use allotment_classads::{Ad, Expression, Surroundings, Value, matches, rank};
use allotment_framework_sdk::Offer;
use allotment_proto::allot::JobSpec;
use allotment_types::{AttributeValue, Fixed, Name, Resources};

use super::accounts::Accounts;
use super::job::{Cluster, Size};
use super::limits::{Share, shares};
use crate::submit::spec;
use crate::submit::values::whole;

/// The number of autoclusters that are retained even if no job uses them.
const KEPT: usize = 256;

/// The known autoclusters.
#[derive(Debug, Default)]
pub(super) struct Autoclusters {
    numbers: BTreeMap<String, u32>,
    ads: BTreeMap<u32, Ad>,
    /// The concurrency limits that each autocluster's jobs consume.
    shares: BTreeMap<u32, Arc<[Share]>>,
    /// The custom resources that each autocluster's jobs request in addition to their size.
    others: BTreeMap<u32, Resources>,
    last: u32,
    pub(super) accounts: Accounts,
    /// The uids of each account's jobs. `None` is the queue's own user.
    pub(super) uids: BTreeMap<u32, BTreeSet<Option<u32>>>,
    /// The queue's file system domain, if it has one.
    pub(super) domain: Option<String>,
    /// The number of autoclusters that remained after the last garbage collection.
    left: usize,
}

impl Autoclusters {
    /// Returns a job's size, including its account and autocluster, and its priority.
    pub(super) fn asks(
        &mut self,
        (id, cluster): (u32, &Cluster),
        proc: u32,
        edits: Option<&JobSpec>,
        default_memory_mib: u64,
    ) -> (Size, i32) {
        let (mut size, priority) = cluster.asks(proc, edits, default_memory_mib);
        size.account = self
            .accounts
            .number(cluster.account(proc), cluster.submitted);
        let uid = cluster.template.user.as_ref().map(|user| user.uid);
        self.uids.entry(size.account).or_default().insert(uid);
        if cluster.is_choosy(proc)
            || edits.is_some_and(|edits| {
                edits.requirements.is_some()
                    || edits.rank.is_some()
                    || edits.resources.is_some()
                    || edits.limits.is_some()
            })
        {
            let submitted = cluster.spec(proc);
            let whole = edits.map(|edits| spec::overlay(&submitted, edits));
            let whole = whole.unwrap_or(submitted);
            let shares = shares(&whole, id);
            let ad = of_job(&whole, cluster, size, self.domain.as_deref());
            size.autocluster = self.number(ad, shares, others(&whole));
        }
        (size, priority)
    }

    fn number(&mut self, ad: Ad, shares: Vec<Share>, others: Resources) -> u32 {
        let mut text = format!("{ad}{others}");
        text.extend(shares.iter().map(Share::text));
        if let Some(number) = self.numbers.get(&text) {
            return *number;
        }
        self.last += 1;
        self.numbers.insert(text, self.last);
        self.ads.insert(self.last, ad);
        if !others.is_empty() {
            self.others.insert(self.last, others);
        }
        if !shares.is_empty() {
            self.shares.insert(self.last, shares.into());
        }
        self.last
    }

    /// Removes the autoclusters that are not in `used`, once their number has doubled since the
    /// last collection.
    pub(super) fn forget(&mut self, used: impl Iterator<Item = u32>) {
        if self.ads.len() <= KEPT.max(2 * self.left) {
            return;
        }
        let used: BTreeSet<u32> = used.collect();
        self.numbers.retain(|_, number| used.contains(number));
        self.ads.retain(|number, _| used.contains(number));
        self.shares.retain(|number, _| used.contains(number));
        self.others.retain(|number, _| used.contains(number));
        self.left = self.ads.len();
    }

    /// The concurrency limits that the jobs of an autocluster consume.
    pub(super) fn shares(&self, number: u32) -> Arc<[Share]> {
        self.shares.get(&number).cloned().unwrap_or_default()
    }

    /// The custom resources that jobs of this size request, which the size itself cannot express.
    pub(super) fn others(&self, size: Size) -> Option<&Resources> {
        self.others.get(&size.autocluster)
    }

    /// All resources that jobs of this size request, excluding ports.
    pub(super) fn resources(&self, size: Size) -> Resources {
        self.others(size)
            .into_iter()
            .fold(size.resources(), |all, others| all.plus(others))
    }

    /// The ad with the requirements of an autocluster.
    pub(super) fn get(&self, number: u32) -> Option<&Ad> {
        self.ads.get(&number)
    }
}

fn others(spec: &JobSpec) -> Resources {
    let asked = spec.resources.iter().flat_map(|list| &list.items);
    asked.fold(Resources::default(), |all, one| {
        let amount = Fixed::from_thousandths(whole(&one.value, 1000.0).unwrap_or(0));
        all.with_scalar(one.name.as_str().into(), amount)
    })
}

/// Builds an ad with `Requirements`, `Rank` and the attributes that they reference.
fn of_job(spec: &JobSpec, cluster: &Cluster, size: Size, domain: Option<&str>) -> Ad {
    let mut all = Ad::default();
    let number = |n: u64| Expression::Literal(Value::Int(i64::try_from(n).unwrap_or(i64::MAX)));
    let text = |text: &str| Expression::Literal(Value::Text(text.into()));
    all.insert("Owner", text(&cluster.owner));
    // Without a declared domain, only the queue's own machine shares its files.
    let near = || {
        "TARGET.SharesFiles ? TARGET.FileSystemDomain : \"\""
            .parse()
            .ok()
    };
    if let Some(domain) = domain.map(text).or_else(near) {
        all.insert(super::sharing::FILE_SYSTEM_DOMAIN, domain);
    }
    all.insert("JobUniverse", number(spec.universe.unwrap_or(5).into()));
    all.insert("RequestGPUs", number(size.gpus));
    all.insert("RequestCpus", number(size.cpus_milli.div_ceil(1000)));
    all.insert("RequestMemory", number(size.memory_mib));
    all.insert("RequestDisk", number(size.disk_mib.saturating_mul(1024)));
    for attribute in spec.attributes.iter().flat_map(|list| &list.items) {
        if let Ok(expression) = attribute.value.parse() {
            all.insert(&attribute.name, expression);
        }
    }
    let mut ad = Ad::default();
    let mut named = Vec::new();
    for (name, said) in [("Requirements", &spec.requirements), ("Rank", &spec.rank)] {
        if let Some(Ok(expression)) = said.as_deref().map(str::parse::<Expression>) {
            named.extend(expression.names().into_iter().map(ToOwned::to_owned));
            ad.insert(name, expression);
        }
    }
    while let Some(name) = named.pop() {
        if let Some(expression) = all.get(&name)
            && ad.get(&name).is_none()
        {
            named.extend(expression.names().into_iter().map(ToOwned::to_owned));
            ad.insert(&name, expression.clone());
        }
    }
    ad
}

/// Builds a machine's ad with HTCondor's attribute names, including whether it shares the queue's
/// files. Attributes set by the operator override the derived ones.
pub fn machine(
    (hostname, is_near): (&str, bool),
    (has, total): (&Resources, &Resources),
    attributes: impl IntoIterator<Item = (String, Value)>,
) -> Ad {
    let mut ad = Ad::default();
    let mut put = |name: &str, value: Value| ad.insert(name, Expression::Literal(value));
    let number = |n: u64| Value::Int(i64::try_from(n).unwrap_or(i64::MAX));
    put("MyType", Value::Text("Machine".into()));
    let [major, minor, patch] = crate::submit::branches::VERSION;
    let version = format!("$CondorVersion: {major}.{minor}.{patch} BuildID: Allotment $");
    put("CondorVersion", Value::Text(version.into()));
    put("Machine", Value::Text(hostname.into()));
    put("Name", Value::Text(format!("slot1@{hostname}").into()));
    for name in [
        "HasFileTransfer",
        "HasJobTransferPlugins",
        "HasSelfCheckpointTransfers",
    ] {
        put(name, Value::Bool(true));
    }
    for (name, amount) in has.scalars() {
        if !["cpus", "mem", "disk", "gpus"].contains(&name.as_str()) {
            put(name.as_str(), number(amount.whole()));
        }
    }
    put("SharesFiles", Value::Bool(is_near));
    put("Cpus", number(has.cpus().whole()));
    put("Memory", number(has.mem().whole()));
    let sandboxes = has.filter(|_, lot| lot.disk().is_none());
    put(
        "Disk",
        number(sandboxes.disk().whole().saturating_mul(1024)),
    );
    put("TotalCpus", number(total.cpus().whole()));
    put("TotalMemory", number(total.mem().whole()));
    put("TotalGPUs", number(total.scalar(&Name::GPUS).whole()));
    put("GPUs", number(has.scalar(&Name::GPUS).whole()));
    platform::describe(&mut ad, hostname, attributes);
    ad
}

/// The scalar and text attributes of an offer.
pub(super) fn attributes(offer: &Offer) -> impl Iterator<Item = (String, Value)> {
    offer.attributes.iter().filter_map(|attribute| {
        let value = match &attribute.value {
            AttributeValue::Text(text) => word(text),
            AttributeValue::Scalar(number) => scalar(&number.to_string()),
            AttributeValue::Ranges(_) | AttributeValue::Set(_) => return None,
        };
        Some((attribute.name.to_string(), value))
    })
}

/// An offer with its lazily built machine ad and cached match results.
#[derive(Debug)]
pub(super) struct Looked<'a> {
    offer: &'a Offer,
    total: Resources,
    is_near: bool,
    /// An earmarked offer is cut to size, so requirements are matched with the whole agent.
    is_earmarked: bool,
    surroundings: Surroundings,
    ad: OnceCell<Ad>,
    met: RefCell<BTreeMap<u32, bool>>,
}

impl<'a> Looked<'a> {
    pub(super) fn new(
        surroundings: Surroundings,
        offer: &'a Offer,
        total: Resources,
        is_near: bool,
        is_earmarked: bool,
    ) -> Self {
        Self {
            is_earmarked,
            offer,
            total,
            is_near,
            surroundings,
            ad: OnceCell::new(),
            met: RefCell::default(),
        }
    }

    pub(super) const fn offer(&self) -> &'a Offer {
        self.offer
    }

    pub(super) fn ad(&self) -> &Ad {
        self.ad.get_or_init(|| {
            let name = (&*self.offer.hostname, self.is_near);
            let has = if self.is_earmarked {
                &self.total
            } else {
                &self.offer.resources
            };
            machine(name, (has, &self.total), attributes(self.offer))
        })
    }

    /// Whether the machine meets an autocluster's requirements.
    pub(super) fn meets(&self, all: &Autoclusters, number: u32) -> bool {
        let Some(job) = all.get(number) else {
            return true;
        };
        let look = || matches(job, self.ad(), &self.surroundings);
        *self.met.borrow_mut().entry(number).or_insert_with(look)
    }

    /// The value of an autocluster's `Rank` for this machine.
    pub(super) fn liked(&self, all: &Autoclusters, number: u32) -> f64 {
        let job = all.get(number).filter(|job| job.get("Rank").is_some());
        job.map_or(0.0, |job| rank(job, self.ad(), &self.surroundings))
    }
}

/// Parses an attribute value as an integer or a real, and otherwise as text.
pub fn scalar(text: &str) -> Value {
    let whole = text.parse().map(Value::Int);
    whole.unwrap_or_else(|_| text.parse().map_or_else(|_| word(text), Value::Real))
}

/// Agent attributes have no boolean type, so `True` and `False`, as spelled in HTCondor's
/// configuration, are converted to booleans.
fn word(text: &str) -> Value {
    match text {
        "True" | "TRUE" => Value::Bool(true),
        "False" | "FALSE" => Value::Bool(false),
        text => Value::Text(text.into()),
    }
}
