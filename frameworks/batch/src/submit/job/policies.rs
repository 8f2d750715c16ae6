//! The submit commands for job policies, resource requests and concurrency limits.

use std::path::Path;

use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd};
use allotment_proto::internal::allot::{JobSpec, JobVariable, JobVariables};

use super::super::commands::{POLICIES, SubmitCommand, SubmitCommandSupport, classify};
use super::super::error::SubmitValueError;
use super::super::lines::shorten;
use super::super::paths::{self, PathField};
use super::super::values::{
    boolean, cpus, disk_kib, expression, integer, list, memory_mib, positive_amount, unquoted,
};
use super::{
    JobSpecBuilder, SubmitCommandReader, add_requirement, path_text, transfers, variables,
};
use crate::internal::core::output_transfer::is_inside_sandbox;

/// A resource request: its command, its attribute and its parser.
type ResourceRequestCommand = (
    SubmitCommand,
    &'static str,
    fn(&str) -> Result<u64, SubmitValueError>,
);

const REQUEST_COMMANDS: [ResourceRequestCommand; 3] = [
    (SubmitCommand::RequestCpus, "RequestCpus", cpus),
    (SubmitCommand::RequestMemory, "RequestMemory", memory_mib),
    (SubmitCommand::RequestDisk, "RequestDisk", disk_kib),
];

/// The attributes of earlier runs that a request expression for the next run can reference.
const RUN_ATTRIBUTES: [&str; 14] = [
    "DiskUsage",
    "NumHolds",
    "ExitCode",
    "HoldReasonCode",
    "HoldReasonSubCode",
    "ImageSize",
    "JobStatus",
    "MemoryUsage",
    "NumJobCompletions",
    "NumJobStarts",
    "ProcId",
    "RemoteWallClockTime",
    "ResidentSetSize",
    "RequestCpus",
];

impl JobSpecBuilder<'_> {
    pub(super) fn read_policies(
        &mut self,
        reader: &mut SubmitCommandReader<'_, '_>,
        spec: &mut JobSpec,
    ) {
        let mut policies = Vec::new();
        for policy in POLICIES {
            let attribute = policy.attribute.to_ascii_lowercase();
            let names = [policy.command, &*attribute];
            let source_text = reader.macros.command(&names);
            let Some(source_text) = reader.record_error(source_text).flatten() else {
                continue;
            };
            match expression(&source_text, &[policy.neutral_value, "undefined", "\"\""]) {
                Ok(source_text) => policies.extend(
                    source_text.map(|source_text| (policy.attribute.to_owned(), source_text)),
                ),
                Err(problem) => reader.refuse_as(&names, &problem),
            }
        }
        for (command, attribute) in [
            (SubmitCommand::RetryRequestMemory, "RetryRequestMemory"),
            (
                SubmitCommand::RetryRequestMemoryIncrease,
                "RetryRequestMemoryIncrease",
            ),
            (
                SubmitCommand::RetryRequestMemoryMax,
                "RetryRequestMemoryMax",
            ),
        ] {
            let mib = reader.value(command, memory_mib);
            policies.extend(mib.map(|mib| (attribute.to_owned(), mib.to_string())));
        }
        // `retry_until = EXPRESSION` ends the retries as `on_exit_remove` does.
        if let Some(until) = reader.text(SubmitCommand::RetryUntil)
            && integer(&until, 0, 255).is_err()
        {
            match expression(&until, &[]) {
                Ok(until) => {
                    add_alternative(&mut policies, "OnExitRemove", until.unwrap_or_default())
                }
                Err(problem) => reader.refuse(SubmitCommand::RetryUntil, &problem),
            }
        }
        spec.policies = variables(policies);
        spec.max_running = reader
            .number(SubmitCommand::MaxMaterialize, 1, i32::MAX)
            .and_then(|max| u32::try_from(max).ok());
        spec.max_idle = reader
            .number(SubmitCommand::MaxIdle, 1, i32::MAX)
            .map(i32::cast_unsigned);
        spec.limits = reader
            .value(SubmitCommand::ConcurrencyLimits, limits)
            .flatten();
        self.read_remaps(reader, spec);
        self.read_proxy(reader, spec);
        let nice = reader
            .value(SubmitCommand::NiceUser, boolean)
            .filter(|flag| *flag);
        let group = reader
            .text(SubmitCommand::AccountingGroup)
            .or_else(|| nice.map(|_| "nice-user".to_owned()));
        let user = reader.text(SubmitCommand::AccountingGroupUser);
        let explicit_group = reader.macros.command(&["my.accountinggroup"]);
        spec.accounting_group = match (reader.record_error(explicit_group).flatten(), group) {
            (None, Some(group)) => Some(format!(
                "{}.{}",
                unquoted(&group),
                user.as_deref().map_or(self.owner, unquoted)
            )),
            (explicit_group, _) => explicit_group
                .or(user)
                .map(|name| unquoted(&name).to_owned()),
        };
    }

    /// Reads the resource requests: numbers, or expressions that are evaluated for each run.
    pub(super) fn read_requests(reader: &mut SubmitCommandReader<'_, '_>, spec: &mut JobSpec) {
        let mut custom_attributes = ClassAd::default();
        for attribute in spec.attributes.iter().flat_map(|list| &list.items) {
            if let Ok(expression) = attribute.value.parse() {
                custom_attributes.insert(&attribute.name, expression);
            }
        }
        let evaluate = |source_text: &str, custom_attributes: &ClassAd| {
            let value = source_text.parse::<AdExpression>().ok()?.evaluate(
                custom_attributes,
                None,
                &AdEnvironment::default(),
            );
            value.as_f64().map(|number| number.to_string())
        };
        // Memory is often computed from the number of cores.
        let cores = reader
            .text(SubmitCommand::RequestCpus)
            .and_then(|source_text| source_text.parse().ok());
        custom_attributes.insert(
            "RequestCpus",
            cores.unwrap_or(AdExpression::Literal(AdValue::Int(1))),
        );
        let mut requests = Vec::new();
        let mut amounts = REQUEST_COMMANDS.map(|(command, attribute, read)| {
            let source_text = reader.text(command)?;
            let problem = match read(&source_text) {
                Ok(amount) => return Some(amount),
                Err(problem) => problem,
            };
            let expression = source_text.parse::<AdExpression>().ok();
            let is_known = |name: &&str| {
                let of_runs = RUN_ATTRIBUTES
                    .iter()
                    .any(|known| known.eq_ignore_ascii_case(name));
                of_runs || custom_attributes.get(name).is_some()
            };
            let uses_known_attribute = |e: &AdExpression| e.names().iter().any(is_known);
            let Some(expression) = expression.filter(uses_known_attribute) else {
                let amount = evaluate(&source_text, &custom_attributes)
                    .and_then(|number| read(&number).ok());
                if amount.is_none() {
                    reader.refuse(command, &problem);
                }
                return amount;
            };
            let value = expression.evaluate(&custom_attributes, None, &AdEnvironment::default());
            requests.push((attribute.to_owned(), source_text));
            value.as_f64().and_then(|n| read(&n.to_string()).ok())
        });
        spec.cpus_milli = amounts[0].take();
        spec.memory_mib = amounts[1].take();
        spec.disk_kib = amounts[2].take().filter(|kib| *kib > 0);
        spec.requests = variables(requests);
        let mut custom_resources = Vec::new();
        for name in reader
            .macros
            .names_with_prefix("request_")
            .filter(|name| classify(name) == SubmitCommandSupport::Custom)
        {
            let source_text = reader.macros.command(&[name]);
            let Some(source_text) = reader.record_error(source_text).flatten() else {
                continue;
            };
            match (
                name.trim_start_matches("request_"),
                evaluate(&source_text, &custom_attributes),
            ) {
                ("cpu" | "gpu" | "mem", _) => reader.refuse_as(
                    &[name],
                    "write request_cpus, request_gpus or request_memory",
                ),
                (_, Some(amount)) if amount == "0" => {}
                (resource, Some(amount)) if positive_amount(&amount, 1000.0).is_some() => {
                    custom_resources.push((resource.to_owned(), amount))
                }
                _ => reader.refuse_as(
                    &[name],
                    &format!(
                        "{:?} is not a valid amount; use a number",
                        shorten(&source_text)
                    ),
                ),
            }
        }
        spec.resources = variables(custom_resources);
        let gpus = reader.value(SubmitCommand::RequestGpus, |value| {
            crate::internal::submit::values::gpus(
                evaluate(value, &custom_attributes)
                    .as_deref()
                    .unwrap_or(value),
            )
        });
        crate::internal::submit::spec::set_gpus(spec, gpus.unwrap_or_default());
    }

    /// Adds the GPU requirements, which are matched against agent attributes. An agent without
    /// these attributes is not excluded.
    pub(super) fn read_gpus(reader: &mut SubmitCommandReader<'_, '_>, spec: &mut JobSpec) {
        for (name, comparison) in [
            ("require_gpus", ""),
            ("gpus_minimum_capability", "Capability >= "),
            ("gpus_maximum_capability", "Capability <= "),
            ("gpus_minimum_memory", "GlobalMemoryMb >= "),
        ] {
            let source_text = reader.macros.command(&[name]);
            let Some(source_text) = reader
                .record_error(source_text)
                .flatten()
                .filter(|_| !crate::internal::submit::spec::gpus(spec).is_zero())
            else {
                continue;
            };
            let source_text = if name.ends_with("memory") {
                memory_mib(&source_text).map(|mib| mib.to_string())
            } else {
                Ok(source_text)
            };
            match source_text.and_then(|source_text| {
                expression(&format!("({comparison}{source_text}) =!= false"), &[])
            }) {
                Ok(condition) => add_requirement(spec, &condition.unwrap_or_default()),
                Err(problem) => reader.refuse_as(&[name], &problem),
            }
        }
    }

    /// `transfer_output_remaps = "result.txt = out/7.txt; log = logs/7"`.
    fn read_remaps(&mut self, reader: &mut SubmitCommandReader<'_, '_>, spec: &mut JobSpec) {
        let Some(source_text) = reader.text(SubmitCommand::TransferOutputRemaps) else {
            return;
        };
        let directory = spec.initial_dir.clone().unwrap_or_default();
        let mut items = Vec::new();
        for pair in unquoted(&source_text).split(';').map(str::trim) {
            let (name, destination) = pair.split_once('=').unwrap_or((pair, ""));
            let (name, destination) = (name.trim(), destination.trim());
            let problem = match (name, destination) {
                ("", "") => continue,
                _ if !is_inside_sandbox(name) || destination.is_empty() => Some(format!(
                    "{:?} is not of the form `name = destination`; specify a file in the sandbox \
                     and its destination",
                    shorten(pair)
                )),
                _ => {
                    let field = PathField::OutputRemap(items.len());
                    paths::record_form(&mut spec.fixed_paths, field, destination);
                    let destination = transfers::resolve_location(&directory, destination);
                    let file = path_text(&Path::new(&directory).join(name));
                    let is_standard = matches!(name, "_condor_stdout" | "_condor_stderr")
                        || [spec.output(), spec.error()].contains(&file.as_str());
                    if is_standard && !destination.starts_with('/') {
                        let problem = format!(
                            "{name} is the job's `output` or `error`, which cannot go to a URL; \
                             remap it to a path"
                        );
                        reader.refuse(SubmitCommand::TransferOutputRemaps, &problem);
                    }
                    items.push(JobVariable {
                        name: name.to_owned(),
                        value: destination,
                    });
                    None
                }
            };
            if let Some(problem) = problem {
                reader.refuse(SubmitCommand::TransferOutputRemaps, &problem);
            }
        }
        spec.output_remaps = (!items.is_empty()).then_some(JobVariables { items });
    }

    /// Transfers an X.509 proxy like any input, and sets the job's `X509_USER_PROXY` to its path.
    fn read_proxy(&mut self, reader: &mut SubmitCommandReader<'_, '_>, spec: &mut JobSpec) {
        let named = reader.text(SubmitCommand::X509UserProxy);
        let wanted = reader.value(SubmitCommand::UseX509UserProxy, boolean) == Some(true);
        let default = || {
            let source_text = self.environment.variable("X509_USER_PROXY");
            source_text.unwrap_or_else(|| format!("/tmp/x509up_u{}", nix::unistd::getuid()))
        };
        let Some(proxy) = named.or_else(|| wanted.then(default)) else {
            return;
        };
        let directory = spec.initial_dir.clone().unwrap_or_default();
        let path = path_text(&Path::new(&directory).join(unquoted(&proxy)));
        if let Err(problem) = self.files.check_file(&path) {
            let problem = format!("{problem}; create a proxy, for example with voms-proxy-init");
            return reader.refuse(SubmitCommand::X509UserProxy, &problem);
        }
        let name = path.rsplit('/').next().unwrap_or_default();
        let container = spec.container.as_ref();
        let sandbox = container.and_then(|container| container.target_dir.as_deref());
        let value = format!("{}/{name}", sandbox.unwrap_or("${MESOS_SANDBOX}"));
        let environment = spec.environment.get_or_insert_default();
        environment.items.retain(|v| v.name != "X509_USER_PROXY");
        environment.items.push(JobVariable {
            name: "X509_USER_PROXY".to_owned(),
            value,
        });
        let inputs = spec.transfer_input.get_or_insert_default();
        if !inputs.items.contains(&path) {
            let field = PathField::TransferInput(inputs.items.len());
            paths::record_form(&mut spec.fixed_paths, field, unquoted(&proxy));
            inputs.items.push(path);
        }
    }
}

/// Adds `condition` to a policy with `||`.
fn add_alternative(policies: &mut Vec<(String, String)>, attribute: &str, condition: String) {
    match policies.iter_mut().find(|(known, _)| known == attribute) {
        Some((_, source_text)) => *source_text = format!("({source_text}) || ({condition})"),
        None => policies.push((attribute.to_owned(), condition)),
    }
}

/// Parses concurrency limits such as `sw_licence, db:2`: names, and the amount of each that a job
/// consumes.
pub(in crate::internal::submit) fn limits(
    value: &str,
) -> Result<Option<JobVariables>, SubmitValueError> {
    let mut items: Vec<JobVariable> = Vec::new();
    for item in list(unquoted(value)) {
        let (name, amount) = item.split_once(':').unwrap_or((item, "1"));
        let (name, amount) = (name.trim().to_ascii_lowercase(), amount.trim());
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        let is_name = !name.is_empty() && name.chars().all(is_name_char);
        if !is_name || positive_amount(amount, 1000.0).is_none() {
            return Err(SubmitValueError::InvalidConcurrencyLimit {
                value: shorten(item),
            });
        }
        items.push(JobVariable {
            name,
            value: amount.to_owned(),
        });
    }
    Ok((!items.is_empty()).then_some(JobVariables { items }))
}
