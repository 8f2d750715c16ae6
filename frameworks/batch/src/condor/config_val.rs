//! `condor_config_val`: the HTCondor parameters that have a meaningful value in Allotment.
//!
//! There are no configuration files. A value is detected, or set by a `_CONDOR_NAME` variable.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd};

use super::args::{CondorArgs, OptionArity};
use super::{CondorPool, hostname};
use crate::dag::rescue;
use crate::dag::runner::SCRIPTS_MAX;
use crate::internal::client::{BatchClientError, CommandOutput, user};
use crate::internal::submit::branches::VERSION;

/// The options of `condor_config_val`.
pub(super) const OPTIONS: &[(&str, OptionArity)] = &[
    ("verbose", OptionArity::Nothing),
    ("dump", OptionArity::Nothing),
    ("raw", OptionArity::Nothing),
    ("expanded", OptionArity::Nothing),
    ("schedd", OptionArity::Nothing),
];

/// The only parameter that needs a request to the cluster.
const SCHEDD_HOST: &str = "SCHEDD_HOST";
/// Limits the `$(NAME)` replacements in one value, which ends cycles.
const REPLACEMENTS_MAX: usize = 100;

/// By upper-case name: the unexpanded value and its source.
type ConfigParameters = BTreeMap<String, (String, &'static str)>;

pub(super) async fn run(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    args: &CondorArgs,
) -> anyhow::Result<ExitCode> {
    let names: Vec<String> = args
        .positional
        .iter()
        .map(|n| n.to_ascii_uppercase())
        .collect();
    let is_dump = args.has_option("dump");
    if names.is_empty() && !is_dump {
        let text = "specify a parameter, such as FULL_HOSTNAME, or list them with -dump";
        return Err(BatchClientError::Usage(text.to_owned()).into());
    }
    let mut parameters = detected(ctx);
    parameters.extend(overrides());
    if !parameters.contains_key(SCHEDD_HOST)
        && (is_dump || names.iter().any(|name| name == SCHEDD_HOST))
        && let Ok(url) = ctx.queue_url().await
    {
        parameters.insert(SCHEDD_HOST.to_owned(), (host(&url), "<Detected>"));
    }
    parameters.retain(|_, (value, _)| !value.is_empty());
    let is_raw = args.has_option("raw") || is_dump && !args.has_option("expanded");
    let value = |raw: &str| {
        if is_raw {
            Ok(raw.to_owned())
        } else {
            expand(raw, &parameters)
        }
    };
    if is_dump {
        output.line(&format!("# Configuration from machine: {}\n", hostname()))?;
        for (name, (raw, _)) in &parameters {
            if args.positional.is_empty()
                || args.positional.iter().any(|pattern| matches(pattern, name))
            {
                output.line(&format!("{name} = {}", value(raw)?))?;
            }
        }
        return Ok(ExitCode::SUCCESS);
    }
    let mut code = ExitCode::SUCCESS;
    for name in names {
        match parameters.get(&name) {
            Some((raw, source)) if args.has_option("verbose") => output.line(&format!(
                "{name} = {}\n # at: {source}\n # raw: {name} = {raw}\n",
                value(raw)?
            ))?,
            Some((raw, _)) => output.line(&value(raw)?)?,
            None if args.has_option("schedd") => output.line("Not defined")?,
            None => {
                output.error_bytes(format!("Not defined: {name}\n").as_bytes());
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

fn detected(ctx: &dyn CondorPool) -> ConfigParameters {
    let (machine, arch) = (hostname(), std::env::consts::ARCH);
    let commands = commands_dir().map(|dir| dir.display().to_string());
    let commands = commands.unwrap_or_default();
    let masters: Vec<&str> = ctx.masters().iter().map(|url| address(url)).collect();
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let memory = sysinfo::System::new().map(|mut system| {
        system.refresh_memory();
        (system.total_memory() >> 20).to_string()
    });
    let [major, minor, patch] = VERSION;
    let short_name = machine.split('.').next().unwrap_or_default();
    [
        ("ARCH", arch.to_ascii_uppercase()),
        ("BIN", commands.clone()),
        ("COLLECTOR_HOST", masters.join(",")),
        ("CONDOR_HOST", host(masters.first().unwrap_or(&""))),
        ("CONDOR_VERSION", format!("{major}.{minor}.{patch}")),
        ("DAGMAN_MAX_JOBS_IDLE", "0".to_owned()),
        ("DAGMAN_MAX_JOBS_SUBMITTED", "0".to_owned()),
        ("DAGMAN_MAX_POST_SCRIPTS", SCRIPTS_MAX.to_string()),
        ("DAGMAN_MAX_PRE_SCRIPTS", SCRIPTS_MAX.to_string()),
        ("DAGMAN_MAX_RESCUE_NUM", rescue::NUMBER_MAX.to_string()),
        ("DETECTED_CORES", cpus.to_string()),
        ("DETECTED_CPUS", cpus.to_string()),
        ("DETECTED_MEMORY", memory.unwrap_or_default()),
        ("FULL_HOSTNAME", machine.clone()),
        ("HOSTNAME", short_name.to_owned()),
        ("LIBEXEC", commands),
        ("OPSYS", "LINUX".to_owned()),
        ("UNAME_ARCH", arch.to_owned()),
        ("UNAME_OPSYS", "Linux".to_owned()),
        ("USERNAME", user()),
    ]
    .map(|(name, value)| (name.to_owned(), (value, "<Detected>")))
    .into()
}

fn overrides() -> impl Iterator<Item = (String, (String, &'static str))> {
    std::env::vars_os().filter_map(|(name, value)| {
        let name = name.to_str()?.to_ascii_uppercase();
        let name = name.strip_prefix("_CONDOR_")?.to_owned();
        Some((name, (value.into_string().ok()?, "<Environment>")))
    })
}

/// The directory of the link that this process was started through.
fn commands_dir() -> Option<PathBuf> {
    let program = PathBuf::from(std::env::args_os().next()?);
    let dir = match program.parent().filter(|dir| *dir != Path::new("")) {
        Some(dir) => dir.to_owned(),
        None => std::env::split_paths(&std::env::var_os("PATH")?)
            .find(|dir| dir.join(&program).is_file())?,
    };
    dir.canonicalize().ok()
}

/// `host:port` of a URL.
pub(super) fn address(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address)
}

fn host(url: &str) -> String {
    let address = address(url);
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.to_owned()
}

/// Replaces `$(NAME)` and `$(NAME:default)`, innermost first.
fn expand(raw: &str, parameters: &ConfigParameters) -> Result<String, BatchClientError> {
    let mut text = raw.to_owned();
    for _ in 0..REPLACEMENTS_MAX {
        let Some((before, rest)) = text.rsplit_once("$(") else {
            return Ok(text);
        };
        let Some((reference, after)) = rest.split_once(')') else {
            return Ok(text);
        };
        let (name, default) = reference.split_once(':').unwrap_or((reference, ""));
        let value = parameters.get(&name.to_ascii_uppercase());
        let value = value.map_or(default, |(value, _)| value);
        text = format!("{before}{value}{after}");
    }
    Err(BatchClientError::Usage(format!(
        "cannot expand {raw:?}: it refers to itself; check your _CONDOR_ variables"
    )))
}

/// Whether a regular expression matches a name, ignoring case.
fn matches(pattern: &str, name: &str) -> bool {
    let arguments = [pattern, name, "i"].map(|text| AdExpression::of(AdValue::Text(text.into())));
    let call = AdExpression::Call("regexp".into(), arguments.into());
    let value = call.evaluate(&ClassAd::default(), None, &AdEnvironment::default());
    value.as_bool() == Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_expanded_and_cycles_are_errors() {
        let parameters: ConfigParameters = [("A", "$(b)-$(C:$(B))"), ("B", "x"), ("D", "$(D)")]
            .map(|(name, value)| (name.to_owned(), (value.to_owned(), "")))
            .into();
        assert_eq!(expand("$(A)$(C).", &parameters).unwrap(), "x-x.");
        assert!(expand("$(D)", &parameters).is_err());
        assert!(matches("^op.*s$", "OPSYS") && !matches("^sys", "OPSYS"));
    }
}
