//! The job ad and machine ad files in a job's sandbox.
//!
//! They use HTCondor's attribute names and its old text format, one `Attribute = expression` per
//! line, for programs that read `$_CONDOR_JOB_AD` and `$_CONDOR_MACHINE_AD`.

use allotment_classads::{AdExpression, AdValue};
use allotment_framework_sdk::Offer;
use allotment_proto::internal::allot::JobSpec;
use allotment_types::Timestamp;

use super::autoclusters::{attributes, platform};
use super::job::{JobCluster, JobKey, JobSize};
use super::spool::JobFileAccess;

/// The suffix, after a service's name, of the attribute that holds the service's host port.
pub(super) const HOST_PORT: &str = "_HostPort";

/// The data that a launch needs in addition to the job's description.
pub(super) struct LaunchContext<'a> {
    pub(super) key: JobKey,
    pub(super) cluster: &'a JobCluster,
    pub(super) size: JobSize,
    pub(super) starts: u32,
    pub(super) now: Timestamp,
    /// The host ports of the job's services, in the order of the services.
    pub(super) ports: &'a [u16],
    /// The numeric user that the job runs as in an image.
    pub(super) user: Option<&'a str>,
    pub(super) access: &'a JobFileAccess,
    /// For a parallel job: this node's index, and the hosts of all nodes.
    pub(super) node: u32,
    pub(super) hosts: &'a [&'a str],
}

#[derive(Default)]
struct AdText(String);

impl AdText {
    fn raw(&mut self, name: &str, expression: &str) {
        for part in [
            name,
            " = ",
            &expression.replace(['\n', '\r', '\0'], " "),
            "\n",
        ] {
            self.0.push_str(part);
        }
    }

    fn text(&mut self, name: &str, value: &str) {
        let escaped = value.replace('\\', "\\\\").replace('"', "\\\"");
        self.raw(name, &format!("\"{escaped}\""));
    }

    fn number(&mut self, name: &str, value: u64) {
        self.raw(name, &value.to_string());
    }
}

/// The job's ad.
pub(super) fn job_ad_text(spec: &JobSpec, context: &LaunchContext<'_>) -> String {
    /// The ad is passed in an environment variable, which the kernel limits to 128 KiB.
    const ARGUMENTS_MAX: usize = 32 * 1024;
    let LaunchContext { key, cluster, .. } = context;
    let mut ad = AdText::default();
    ad.text("MyType", "Job");
    ad.number("ClusterId", key.cluster.into());
    ad.number("ProcId", key.proc.into());
    ad.text("Owner", &cluster.owner);
    if !cluster.batch_name.is_empty() {
        ad.text("JobBatchName", &cluster.batch_name);
    }
    let arguments = spec.arguments.iter().flat_map(|list| &list.items);
    let quoted: Vec<String> = arguments.map(|argument| quote(argument)).collect();
    let arguments = quoted.join(" ");
    if arguments.len() <= ARGUMENTS_MAX {
        ad.text("Arguments", &arguments);
    }
    for (name, value) in [
        ("Cmd", &spec.executable),
        ("Iwd", &spec.initial_dir),
        ("In", &spec.input),
        ("Out", &spec.output),
        ("Err", &spec.error),
        ("UserLog", &spec.log),
    ] {
        if let Some(value) = value.as_deref().filter(|value| !value.is_empty()) {
            ad.text(name, value);
        }
    }
    ad.number("JobUniverse", spec.universe.unwrap_or(5).into());
    if !context.hosts.is_empty() {
        ad.number("Node", context.node.into());
        ad.number("CurrentHosts", context.hosts.len() as u64);
        ad.text("AllRemoteHosts", &slots(context.hosts.iter().copied()));
    }
    ad.number("JobStatus", 2);
    ad.raw("JobPrio", &spec.priority.unwrap_or(0).to_string());
    ad.number("NumJobStarts", context.starts.saturating_sub(1).into());
    ad.number("QDate", cluster.submitted.as_millis() / 1000);
    ad.number("JobCurrentStartDate", context.now.as_millis() / 1000);
    add_size(
        &mut ad,
        context.size,
        ["RequestCpus", "RequestMemory", "RequestDisk"],
    );
    if let Some(container) = &spec.container {
        ad.text("DockerImage", &container.image);
        for (service, host_port) in container.services.iter().zip(context.ports) {
            let name = &service.name;
            ad.number(
                &format!("{name}_ContainerPort"),
                service.container_port.into(),
            );
            ad.number(&format!("{name}{HOST_PORT}"), (*host_port).into());
        }
    }
    let attributes = spec.attributes.iter().flat_map(|list| &list.items);
    let attributes = attributes.map(|one| (one.name.as_str(), one.value.as_str()));
    // Written after `+Requirements`, because the value may have been edited since and the last line
    // wins.
    let preferences = [("Requirements", &spec.requirements), ("Rank", &spec.rank)].into_iter();
    let preferences =
        preferences.filter_map(|(name, expression_text)| Some((name, expression_text.as_deref()?)));
    for (name, expression) in attributes.chain(preferences) {
        if name.len() + expression.len() < context.remaining_bytes(&ad) {
            ad.raw(name, expression);
        }
    }
    ad.0
}

impl LaunchContext<'_> {
    /// How many more bytes the ad may take.
    fn remaining_bytes(&self, ad: &AdText) -> usize {
        const AD_MAX: usize = 120 * 1024;
        AD_MAX.saturating_sub(ad.0.len())
    }
}

/// The ad of the slot, the part of a machine that is allocated to the job.
pub(super) fn machine_ad_text(offer: &Offer, size: JobSize) -> String {
    let mut ad = AdText::default();
    ad.text("MyType", "Machine");
    ad.text("Name", &format!("slot1@{}", offer.hostname));
    ad.text("Machine", &offer.hostname);
    ad.number("SlotID", 1);
    ad.text("State", "Claimed");
    ad.text("Activity", "Busy");
    add_size(&mut ad, size, ["Cpus", "Memory", "Disk"]);
    let mut reported = allotment_classads::ClassAd::default();
    platform::describe(&mut reported, &offer.hostname, attributes(offer));
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    for (name, value) in reported
        .iter()
        .filter(|(name, _)| name.chars().all(is_name_char))
    {
        match value {
            AdExpression::Literal(AdValue::Text(text)) => ad.text(name, text),
            AdExpression::Literal(AdValue::Real(number)) => ad.raw(name, &number.to_string()),
            other => ad.raw(name, &other.to_string()),
        }
    }
    ad.0
}

/// Adds the job's size: CPUs in cores, memory in MiB and disk in KiB.
fn add_size(ad: &mut AdText, size: JobSize, [cpus, memory, disk]: [&str; 3]) {
    if size.cpus_milli.is_multiple_of(1000) {
        ad.number(cpus, size.cpus_milli / 1000);
    } else {
        let (whole, part) = (size.cpus_milli / 1000, size.cpus_milli % 1000);
        ad.raw(cpus, &format!("{whole}.{part:03}"));
    }
    ad.number(memory, size.memory_mib);
    if size.disk_mib > 0 {
        ad.number(disk, size.disk_mib * 1024);
    }
}

/// Quotes an argument in HTCondor's new syntax.
pub(super) fn quote(argument: &str) -> String {
    let bare = |c: char| !c.is_whitespace() && c != '\'';
    if !argument.is_empty() && argument.chars().all(bare) {
        return argument.to_owned();
    }
    format!("'{}'", argument.replace('\'', "''"))
}

/// Hosts as `AllRemoteHosts` lists them.
pub(super) fn slots<'a>(hosts: impl Iterator<Item = &'a str>) -> String {
    let slots: Vec<String> = hosts.map(|host| format!("slot1@{host}")).collect();
    slots.join(",")
}
