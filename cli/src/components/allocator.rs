//! `--allocator` and its settings: selects and configures the allocator module.
//!
//! Every setting can be given in `--allocator-config`; those that Mesos' master has flags for have
//! the same flags here. Each may be given only once.

use std::path::Path;

use allotment_master::modules::{DEFAULT, ModuleConstructor, Modules};
use allotment_types::{FaultDomain, Resources};
use serde_json::{Map, Value};

use super::usage;
use crate::files;

/// Flags of every role with a master in it.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct AllocatorFlags {
    /// Use this allocator module: drf, random or best-fit
    #[arg(long, default_value = DEFAULT, value_name = "NAME")]
    allocator: String,
    /// Configure the allocator with a JSON file or inline JSON, such as '{"placement": "pack"}'
    /// [default: the module's defaults]
    #[arg(long, value_name = "FILE|JSON")]
    allocator_config: Option<String>,
    /// Offer only resources that contain at least one of these bundles [default: cpus:0.01|mem:32]
    #[arg(long, value_name = "RESOURCES|...")]
    min_allocatable_resources: Option<String>,
    /// Exclude these resources from fair shares, such as gpus [default: none]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    fair_sharing_excluded_resource_names: Vec<String>,
    /// Offer agents with GPUs only to frameworks with the GPU_RESOURCES capability [default: true]
    #[arg(long, value_name = "BOOL")]
    filter_gpu_resources: Option<bool>,
}

/// A module and its settings.
#[derive(Debug, Clone)]
pub(crate) struct AllocatorChoice {
    pub(super) name: String,
    pub(super) config: Value,
}

impl Default for AllocatorChoice {
    fn default() -> Self {
        Self {
            name: DEFAULT.to_owned(),
            config: Value::Null,
        }
    }
}

impl AllocatorFlags {
    /// Reads the flags and the master's fault domain, and checks that the module exists.
    pub(crate) fn choice_in(self, domain: Option<&FaultDomain>) -> anyhow::Result<AllocatorChoice> {
        let mut config = self.allocator_config.as_deref().map(read).transpose()?;
        if let Some(text) = &self.min_allocatable_resources {
            let bundles = text.split('|').map(bundle).collect::<Result<_, _>>()?;
            let flag = "--min-allocatable-resources";
            add(&mut config, flag, "min_allocatable", Value::Array(bundles))?;
        }
        if !self.fair_sharing_excluded_resource_names.is_empty() {
            let names = self.fair_sharing_excluded_resource_names.into();
            let flag = "--fair-sharing-excluded-resource-names";
            add(&mut config, flag, "share_excluded", names)?;
        }
        if let Some(filter) = self.filter_gpu_resources {
            let flag = "--filter-gpu-resources";
            add(&mut config, flag, "filter_gpus", filter.into())?;
        }
        if let Some(domain) = domain {
            let text = Value::String(domain.to_string());
            add(&mut config, "--domain", "domain", text)?;
        }
        let choice = AllocatorChoice {
            name: self.allocator,
            config: config.unwrap_or_default(),
        };
        choice.make()?;
        Ok(choice)
    }
}

/// Adds a flag's value to the settings.
fn add(config: &mut Option<Value>, flag: &str, name: &str, value: Value) -> anyhow::Result<()> {
    let Value::Object(settings) = config.get_or_insert_with(|| Value::Object(Map::new())) else {
        return Err(usage(format!(
            "--allocator-config is not a JSON object, so {flag} cannot be added to it; use \
             {{...}}"
        )));
    };
    if settings.contains_key(name) {
        return Err(usage(format!(
            "{flag} conflicts with the setting {name:?} of --allocator-config; use only one of \
             them"
        )));
    }
    settings.insert(name.to_owned(), value);
    Ok(())
}

/// Parses one minimum allocatable bundle, such as `cpus:1;mem:32`.
fn bundle(text: &str) -> anyhow::Result<Value> {
    let refuse = |reason: String| {
        usage(format!(
            "--min-allocatable-resources: {:?}: {reason}; use bundles such as cpus:0.01|mem:32",
            text.chars().take(80).collect::<String>()
        ))
    };
    let resources: Resources = text.trim().parse().map_err(|e| refuse(format!("{e}")))?;
    let plain = resources.iter().all(|(_, lot, value)| {
        lot.is_plain() && matches!(value, allotment_types::ResourceValue::Scalar(_))
    });
    if !plain || resources.is_empty() {
        return Err(refuse("only plain scalar amounts are allowed".to_owned()));
    }
    let amounts = resources
        .scalars()
        .map(|(name, amount)| (name.to_string(), Value::from(amount.as_f64())));
    Ok(Value::Object(amounts.collect()))
}

impl AllocatorChoice {
    /// Returns the factory for the chosen module.
    pub(crate) fn make(&self) -> anyhow::Result<ModuleConstructor> {
        let created = Modules::default().make(&self.name, &self.config);
        created.map_err(|error| {
            let error = anyhow::Error::from(error);
            usage(format!("{error:#}"))
        })
    }
}

fn read(argument: &str) -> anyhow::Result<Value> {
    let text = if argument.trim_start().starts_with('{') {
        argument.to_owned()
    } else {
        files::read_text("--allocator-config", Path::new(argument))
            .map_err(|error| usage(format!("{error}; pass a file, or JSON in {{}}")))?
    };
    serde_json::from_str(&text)
        .map_err(|error| usage(format!("--allocator-config is not valid JSON: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    impl AllocatorFlags {
        fn nothing() -> Self {
            Self {
                allocator: DEFAULT.to_owned(),
                allocator_config: None,
                min_allocatable_resources: None,
                fair_sharing_excluded_resource_names: Vec::new(),
                filter_gpu_resources: None,
            }
        }
    }

    #[test]
    fn mesos_master_flags_set_allocator_settings() {
        let flags = AllocatorFlags {
            min_allocatable_resources: Some("cpus:1;mem:64|cpus:4".to_owned()),
            fair_sharing_excluded_resource_names: vec!["gpus".to_owned()],
            filter_gpu_resources: Some(false),
            ..AllocatorFlags::nothing()
        };
        let domain: FaultDomain = "eu/a".parse().unwrap();
        let choice = flags.choice_in(Some(&domain)).unwrap();
        let expected = serde_json::json!({
            "min_allocatable": [{"cpus": 1.0, "mem": 64.0}, {"cpus": 4.0}],
            "share_excluded": ["gpus"],
            "filter_gpus": false,
            "domain": "eu/a",
        });
        assert_eq!(choice.config, expected);
    }

    #[test]
    fn invalid_or_duplicate_settings_are_rejected() {
        let told = |flags: AllocatorFlags| format!("{:#}", flags.choice_in(None).unwrap_err());
        for bundles in ["", "cpus", "ports:[1-2]", "cpus:1||mem:1"] {
            let told = told(AllocatorFlags {
                min_allocatable_resources: Some(bundles.to_owned()),
                ..AllocatorFlags::nothing()
            });
            assert!(told.contains("cpus:0.01|mem:32"), "{told}");
        }
        let twice = told(AllocatorFlags {
            allocator_config: Some(r#"{"filter_gpus": true}"#.to_owned()),
            filter_gpu_resources: Some(false),
            ..AllocatorFlags::nothing()
        });
        assert!(twice.contains("use only one of them"), "{twice}");
    }

    fn choose(name: &str, config: Option<&str>) -> Result<AllocatorChoice, String> {
        let flags = AllocatorFlags {
            allocator: name.to_owned(),
            allocator_config: config.map(str::to_owned),
            ..AllocatorFlags::nothing()
        };
        flags.choice_in(None).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn modules_are_chosen_by_name_and_invalid_settings_are_rejected() {
        for name in ["drf", "random", "best-fit"] {
            assert!(choose(name, None).is_ok(), "{name}");
        }
        assert!(choose("drf", Some(r#"{"placement": "pack"}"#)).is_ok());
        let told = choose("fair", None).unwrap_err();
        assert!(
            told.contains("the available modules are best-fit, drf, random"),
            "{told}"
        );
        let told = choose("drf", Some(r#"{"plaecment": "pack"}"#)).unwrap_err();
        assert!(told.contains("plaecment"), "{told}");
        let told = choose("drf", Some("/nowhere/settings.json")).unwrap_err();
        assert!(told.contains("/nowhere/settings.json"), "{told}");
        assert!(choose("drf", Some("{")).is_err());
    }
}
