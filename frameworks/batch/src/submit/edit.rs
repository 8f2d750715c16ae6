//! Changes to submitted jobs: `NAME=VALUE` with the names of submit files, and ClassAd attributes.

use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd};
use allotment_proto::internal::allot::{JobSpec, JobVariable, JobVariables, StringList};

use super::commands::{self, SubmitCommand, SubmitCommandSupport};
use super::error::JobEditError;
use super::job::RUNTIME_ATTRIBUTES;
use super::job::policies::limits;
use super::lines::shorten;
use super::quote;
use super::values::{cpus, disk_kib, expression, integer, list, memory_mib};

/// Attributes that the queue sets, or that are fixed at submission.
const IMMUTABLE_ATTRIBUTES: [&str; 20] = [
    "AccountingGroup",
    "AcctGroup",
    "AcctGroupUser",
    "ClusterId",
    "ContainerImage",
    "DockerImage",
    "GlobalJobId",
    "JobStatus",
    "JobUniverse",
    "MaxHosts",
    "MinHosts",
    "MyType",
    "NumJobStarts",
    "OutputDestination",
    "Owner",
    "ProcId",
    "QDate",
    "ShouldTransferFiles",
    "User",
    "WhenToTransferOutput",
];

/// Converts the attributes that correspond to fields of the job description into those fields.
///
/// # Errors
/// An attribute cannot be changed or has an invalid value.
pub fn resolve_attributes(mut changes: JobSpec) -> Result<JobSpec, JobEditError> {
    let mut custom = Vec::new();
    for attribute in changes.attributes.take().unwrap_or_default().items {
        let JobVariable { name, value } = &attribute;
        let is_name = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if !is_name {
            return Err(JobEditError::InvalidName {
                name: shorten(name),
            });
        }
        if IMMUTABLE_ATTRIBUTES
            .iter()
            .any(|fixed| fixed.eq_ignore_ascii_case(name))
        {
            return Err(JobEditError::FixedAttribute { name: name.clone() });
        }
        let invalid = |error| JobEditError::Setting {
            name: name.clone(),
            error: Box::new(error),
        };
        let is_part = set_text(&mut changes, name, value).map_err(invalid)?
            || set_other(&mut changes, name, value).map_err(invalid)?;
        if !is_part {
            custom.push(attribute);
        }
    }
    changes.attributes = (!custom.is_empty()).then_some(JobVariables { items: custom });
    Ok(changes)
}

fn constant(value: &str) -> Result<AdValue, JobEditError> {
    let parsed = value
        .parse::<AdExpression>()
        .map_err(|error| JobEditError::NotExpression {
            value: shorten(value),
            error,
        })?;
    Ok(parsed.evaluate(&ClassAd::default(), None, &AdEnvironment::default()))
}

/// Applies an attribute that holds the job's program or files. False if `name` is none of them.
pub(super) fn set_text(spec: &mut JobSpec, name: &str, value: &str) -> Result<bool, JobEditError> {
    let text = || match constant(value)? {
        AdValue::Text(text) => Ok(text.to_string()),
        _ => Err(JobEditError::TextNotQuoted {
            value: shorten(value),
        }),
    };
    let path = || {
        text().map(|path| {
            Some(if path == "/dev/null" {
                String::new()
            } else {
                path
            })
        })
    };
    // The new syntax of submit files, without its outer quotes.
    let quoted = || text().map(|text| format!("\"{}\"", text.replace('"', "\"\"")));
    let strings = |items| Some(StringList { items });
    let names = || text().map(|text| strings(list(&text).map(str::to_owned).collect()));
    let variables = |pairs: Vec<(String, String)>| {
        let items = pairs.into_iter();
        let items = items.map(|(name, value)| JobVariable { name, value });
        Some(JobVariables {
            items: items.collect(),
        })
    };
    match name.to_ascii_lowercase().as_str() {
        "args" => spec.arguments = strings(text()?.split_whitespace().map(str::to_owned).collect()),
        "arguments" => spec.arguments = strings(quote::arguments(&quoted()?)?),
        "env" => spec.environment = variables(quote::environment(&text()?)?),
        "environment" => spec.environment = variables(quote::environment(&quoted()?)?),
        "cmd" => spec.executable = Some(text()?),
        "iwd" => spec.initial_dir = Some(text()?),
        "in" => spec.input = path()?,
        "out" => spec.output = path()?,
        "err" => spec.error = path()?,
        "userlog" => spec.log = path()?,
        "transferinput" => spec.transfer_input = names()?,
        "transferoutput" => spec.transfer_output = names()?,
        _ => return Ok(false),
    }
    Ok(true)
}

/// Applies a request, limit or policy. False if the attribute is to be stored as it is.
fn set_other(spec: &mut JobSpec, name: &str, value: &str) -> Result<bool, JobEditError> {
    let lower = name.to_ascii_lowercase();
    if let "requestcpus" | "requestmemory" | "requestdisk" | "jobprio" | "requirements" = &*lower {
        let parsed = changes([format!("{name}={value}").as_str()]);
        let parsed = parsed.map_err(|error| match error {
            // The caller adds the name.
            JobEditError::Setting { error, .. } => *error,
            other => other,
        })?;
        *spec = super::spec::overlay(spec, &parsed);
        return Ok(true);
    }
    let constant = constant(value)?;
    let number = |low, high| integer(&constant.to_string(), low, high);
    let count = |low| number(low, i32::MAX.into()).map(|n| u32::try_from(n).ok());
    let text = || match &constant {
        AdValue::Text(text) => Ok(&**text),
        _ => Err(JobEditError::NotString {
            value: shorten(value),
        }),
    };
    match lower.as_str() {
        "rank" => spec.rank = Some(value.to_owned()),
        "requestgpus" => spec.gpus = count(0)?,
        "jobmaxretries" => spec.max_retries = count(0)?,
        "jobsuccessexitcode" => spec.success_exit_code = i32::try_from(number(0, 255)?).ok(),
        "jobmaterializelimit" => spec.max_running = count(1)?,
        "jobmaterializemaxidle" => spec.max_idle = count(1)?,
        "concurrencylimits" => spec.limits = Some(limits(text()?)?.unwrap_or_default()),
        "transferoutputremaps" => {
            let remap = |pair: &str| {
                let (name, to) = pair.split_once('=').unwrap_or((pair, ""));
                JobVariable {
                    name: name.trim().to_owned(),
                    value: to.trim().to_owned(),
                }
            };
            let pairs = text()?.split(';').filter(|pair| !pair.trim().is_empty());
            let items = pairs.map(remap).collect();
            spec.output_remaps = Some(JobVariables { items });
        }
        _ if RUNTIME_ATTRIBUTES
            .iter()
            .any(|candidate| candidate.eq_ignore_ascii_case(name)) =>
        {
            spec.runtime_seconds = count(0)?.map(u64::from);
            return Ok(false);
        }
        _ => {
            let mut policies = commands::policy_attributes();
            let Some(policy) = policies.find(|candidate| candidate.eq_ignore_ascii_case(name))
            else {
                return Ok(false);
            };
            spec.policies
                .get_or_insert_default()
                .items
                .push(JobVariable {
                    name: policy.to_owned(),
                    value: value.to_owned(),
                });
        }
    }
    Ok(true)
}

/// Parses settings into a description that holds only these changes.
///
/// # Errors
/// A setting is invalid or cannot be changed. The message lists those that can.
pub fn changes<'a>(settings: impl IntoIterator<Item = &'a str>) -> Result<JobSpec, JobEditError> {
    let mut spec = JobSpec::default();
    for setting in settings {
        let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
        let (name, value) = (name.trim(), value.trim());
        let invalid = |error| JobEditError::Setting {
            name: name.to_owned(),
            error: Box::new(JobEditError::Value(error)),
        };
        match commands::classify(name) {
            SubmitCommandSupport::Known(SubmitCommand::RequestCpus) => {
                spec.cpus_milli = Some(cpus(value).map_err(invalid)?);
            }
            SubmitCommandSupport::Known(SubmitCommand::RequestMemory) => {
                spec.memory_mib = Some(memory_mib(value).map_err(invalid)?);
            }
            SubmitCommandSupport::Known(SubmitCommand::RequestDisk) => {
                spec.disk_kib = Some(disk_kib(value).map_err(invalid)?);
            }
            SubmitCommandSupport::Known(SubmitCommand::Priority) => {
                let number = integer(value, i32::MIN.into(), i32::MAX.into()).map_err(invalid)?;
                spec.priority = i32::try_from(number).ok();
            }
            SubmitCommandSupport::Known(SubmitCommand::Requirements) => {
                let wanted = expression(value, &[]).map_err(invalid)?;
                spec.requirements = wanted;
            }
            _ => {
                return Err(JobEditError::FixedSetting {
                    name: shorten(name),
                });
            }
        }
    }
    Ok(spec)
}

/// [`resolve_attributes`] as release 0.1.0 has it.
#[doc(hidden)]
pub fn interpreted(changes: JobSpec) -> Result<JobSpec, String> {
    resolve_attributes(changes).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_named_as_in_submit_files_and_as_attributes() {
        let spec = changes(["RequestMemory=2G", "request_cpus = 0.5", "prio=-1"]).unwrap();
        assert_eq!((spec.memory_mib, spec.cpus_milli), (Some(2048), Some(500)));
        assert_eq!(spec.priority, Some(-1));
        for (setting, part) in [
            ("executable=/bin/true", "submit it again"),
            (
                "request_memory=much",
                "request_memory: \"much\" is not a valid size",
            ),
            ("request_memory=", "not a valid size"),
        ] {
            let error = changes([setting]).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
    }
}
