//! The modules by name, each with its own configuration.
//!
//! A program that links a module of its own calls [`register`] or [`register_policy`], and the name
//! then works wherever `drf` does.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use allotment_types::{FaultDomain, Fixed, ResourceName};
use serde::Deserialize;
use serde_json::Value;

use crate::{
    Allocator, AllocatorSettings, Amounts, BestFit, CommonSettings, Drf, Placement, RandomSorter,
    SharePolicy,
};

/// Creates an empty module. Called each time a master starts leading.
pub type ModuleConstructor = Arc<dyn Fn() -> Box<dyn Allocator> + Send + Sync>;

/// The former name of [`ModuleConstructor`].
pub use self::ModuleConstructor as Make;

/// Validates a configuration and returns a constructor for modules that use it.
pub type Factory = fn(&Value) -> Result<ModuleConstructor, ModuleError>;

/// The name of the default module.
pub const DEFAULT: &str = "drf";

/// The modules that this program has linked in addition to the built-in ones.
static REGISTERED: RwLock<BTreeMap<String, Factory>> = RwLock::new(BTreeMap::new());

/// Adds a module to every later [`Modules::default`] of this process, and so to its masters,
/// scenarios and replays. Call it at the start of `main`.
pub fn register(name: &str, factory: Factory) {
    let mut registered = REGISTERED.write().unwrap_or_else(PoisonError::into_inner);
    registered.insert(name.to_owned(), factory);
}

/// Registers the default module with another share policy. It takes the settings of `drf`.
pub fn register_policy<Policy: SharePolicy + Default + 'static>(name: &str) {
    register(name, |config| {
        let settings = settings(config)?;
        Ok(Arc::new(move || {
            Box::new(Drf::with_share_policy(settings.clone(), Policy::default()))
        }))
    });
}

/// The reason why a module could not be created.
#[derive(Debug, thiserror::Error)]
pub enum ModuleError {
    /// No module has this name.
    #[error("unknown allocation module {name:?}; the available modules are {known}")]
    Unknown {
        /// The requested name.
        name: String,
        /// The available names.
        known: String,
    },
    /// The configuration cannot be parsed.
    #[error("invalid allocation module configuration")]
    Unreadable(#[source] serde_json::Error),
    /// The configuration contradicts itself.
    #[error("{0}")]
    Invalid(String),
}

/// Modules by name.
#[derive(Clone)]
pub struct Modules(BTreeMap<String, Factory>);

impl fmt::Debug for Modules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Default for Modules {
    /// The built-in modules `drf`, `random` and `best-fit`, and the [registered](register) ones.
    fn default() -> Self {
        let mut modules = Self(BTreeMap::new());
        modules.add(DEFAULT, |config| {
            let settings = settings(config)?;
            Ok(Arc::new(move || Box::new(Drf::new(settings.clone()))))
        });
        modules.add("random", |config| {
            let settings = settings(config)?;
            Ok(Arc::new(move || {
                Box::new(RandomSorter::new(settings.clone()))
            }))
        });
        modules.add("best-fit", |config| {
            let settings = settings(config)?;
            Ok(Arc::new(move || Box::new(BestFit::new(settings.clone()))))
        });
        let registered = REGISTERED.read().unwrap_or_else(PoisonError::into_inner);
        modules.0.extend(registered.clone());
        modules
    }
}

impl Modules {
    /// Adds a module, replacing any other with that name.
    pub fn add(&mut self, name: &str, factory: Factory) {
        self.0.insert(name.to_owned(), factory);
    }

    /// The names, sorted.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns a constructor for the named module with this configuration. `null` selects the
    /// default configuration.
    ///
    /// # Errors
    /// [`ModuleError`], with the requested and the available names.
    pub fn make(&self, name: &str, config: &Value) -> Result<ModuleConstructor, ModuleError> {
        let Some(factory) = self.0.get(name) else {
            let known: Vec<&str> = self.names().collect();
            return Err(ModuleError::Unknown {
                name: name.chars().take(80).collect(),
                known: known.join(", "),
            });
        };
        factory(config)
    }
}

/// The JSON configuration of the built-in modules. Omitted fields keep their defaults.
///
/// The keys are released names. The `config` module explains their terms: a *hole* is an
/// accumulation, a *look* is an evaluation, and *aside* means deprioritised.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ModuleConfig {
    /// The smallest bundles worth an offer, such as `[{"cpus": 0.01}, {"mem": 32}]`.
    min_allocatable: Option<Vec<BTreeMap<String, f64>>>,
    /// Names that do not count in shares, such as `["gpus"]`.
    share_excluded: Option<Vec<String>>,
    /// Whether agents with GPUs are withheld from frameworks without the capability.
    filter_gpus: Option<bool>,
    /// The master's fault domain, as `region/zone`.
    domain: Option<String>,
    /// `rotate`, `spread`, `pack` or `random`.
    placement: Option<String>,
    /// The seed for all random choices.
    seed: Option<u64>,
    /// The number of consecutive unused offers after which a framework is deprioritised.
    decline_patience: Option<u32>,
    /// How long a framework stays deprioritised, in seconds.
    aside_secs: Option<u64>,
    /// How many accumulations a role may have at once.
    holes_per_role: Option<u32>,
    /// The percentage of the cluster that may be withheld for accumulations.
    kept_percent: Option<u32>,
    /// How long an accumulation lasts if nothing is freed on its agent, in seconds.
    hole_timeout_secs: Option<u64>,
    /// The number of evaluations (one client on one agent) after which a call returns. The next
    /// call continues the round.
    round_looks: Option<u64>,
}

/// Parses and validates the configuration of a built-in module.
///
/// # Errors
/// [`ModuleError`] if the configuration is malformed or invalid.
pub fn settings(config: &Value) -> Result<AllocatorSettings, ModuleError> {
    let config = match config {
        Value::Null => ModuleConfig::default(),
        config => ModuleConfig::deserialize(config).map_err(ModuleError::Unreadable)?,
    };
    let defaults = AllocatorSettings::default();
    let settings = AllocatorSettings {
        common: CommonSettings {
            min_allocatable: match &config.min_allocatable {
                Some(bundles) => bundles.iter().map(amounts).collect::<Result<_, _>>()?,
                None => defaults.common.min_allocatable,
            },
            share_excluded: names(config.share_excluded.unwrap_or_default()),
            filter_gpus: config.filter_gpus.unwrap_or(defaults.common.filter_gpus),
            domain: config.domain.as_deref().map(domain).transpose()?,
        },
        placement: match &config.placement {
            Some(name) => placement(name)?,
            None => defaults.placement,
        },
        seed: config.seed.unwrap_or(defaults.seed),
        decline_patience: config.decline_patience.unwrap_or(defaults.decline_patience),
        aside_for: secs(config.aside_secs, defaults.aside_for),
        holes_per_role: config.holes_per_role.unwrap_or(defaults.holes_per_role),
        kept_percent: config.kept_percent.unwrap_or(defaults.kept_percent),
        hole_timeout: secs(config.hole_timeout_secs, defaults.hole_timeout),
        round_looks: config.round_looks.unwrap_or(defaults.round_looks),
    };
    validate(&settings)?;
    Ok(settings)
}

fn secs(configured: Option<u64>, default: Duration) -> Duration {
    configured.map_or(default, Duration::from_secs)
}

fn names(configured: Vec<String>) -> BTreeSet<ResourceName> {
    configured
        .iter()
        .map(|name| ResourceName::from(name.as_str()))
        .collect()
}

fn amounts(configured: &BTreeMap<String, f64>) -> Result<Amounts, ModuleError> {
    let amount = |(name, amount): (&String, &f64)| {
        let amount = Fixed::from_f64(*amount).map_err(|e| {
            ModuleError::Invalid(format!("min_allocatable of {name} is {amount}: {e}"))
        })?;
        Ok((ResourceName::from(name.as_str()), amount))
    };
    configured.iter().map(amount).collect()
}

fn domain(text: &str) -> Result<FaultDomain, ModuleError> {
    let parsed: Result<FaultDomain, _> = text.parse();
    parsed.map_err(|e| ModuleError::Invalid(format!("domain: {e}")))
}

fn placement(name: &str) -> Result<Placement, ModuleError> {
    match name {
        "rotate" => Ok(Placement::Rotate),
        "spread" => Ok(Placement::Spread),
        "pack" => Ok(Placement::Pack),
        "random" => Ok(Placement::Random),
        other => Err(ModuleError::Invalid(format!(
            "placement is {:?}; it must be rotate, spread, pack or random",
            other.chars().take(80).collect::<String>()
        ))),
    }
}

fn validate(settings: &AllocatorSettings) -> Result<(), ModuleError> {
    let reject = |reason: String| Err(ModuleError::Invalid(reason));
    if settings.decline_patience == 0 {
        return reject(
            "decline_patience is 0, which would permanently deprioritize every framework; it \
             must be 1 or more"
                .to_owned(),
        );
    }
    if settings.round_looks == 0 {
        return reject(
            "round_looks is 0, so no allocation round could finish; it must be 1 or more"
                .to_owned(),
        );
    }
    let accumulates = settings.holes_per_role > 0 && settings.kept_percent > 0;
    if accumulates && settings.hole_timeout.is_zero() {
        return reject(
            "hole_timeout_secs is 0, so no resources could be held for large tasks; increase it, \
             or set kept_percent to 0"
                .to_owned(),
        );
    }
    if settings.kept_percent > 100 {
        return reject(format!(
            "kept_percent is {}, more than the whole cluster; it must be 0 to 100",
            settings.kept_percent
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn refused(config: &Value) -> String {
        let error = Modules::default()
            .make("drf", config)
            .err()
            .expect("refused");
        match error {
            ModuleError::Unreadable(source) => source.to_string(),
            other => other.to_string(),
        }
    }

    #[test]
    fn built_in_modules_are_created_by_name() {
        let modules = Modules::default();
        assert_eq!(
            modules.names().collect::<Vec<_>>(),
            ["best-fit", "drf", "random"]
        );
        for name in modules.names() {
            modules
                .make(name, &Value::Null)
                .expect("the defaults are valid")();
        }
        let unknown = modules.make("fair", &Value::Null).err().expect("unknown");
        assert_eq!(
            unknown.to_string(),
            "unknown allocation module \"fair\"; the available modules are best-fit, drf, random"
        );
    }

    #[test]
    fn omitted_fields_keep_their_defaults() {
        let settings = settings(&json!({
            "placement": "pack",
            "min_allocatable": [{"cpus": 1, "mem": 64}],
            "aside_secs": 5,
            "domain": "eu/a",
        }))
        .expect("valid");
        let expected = AllocatorSettings {
            placement: Placement::Pack,
            aside_for: Duration::from_secs(5),
            common: CommonSettings {
                min_allocatable: vec![Amounts::from([
                    (ResourceName::CPUS, Fixed::units(1)),
                    (ResourceName::MEM, Fixed::units(64)),
                ])],
                domain: Some("eu/a".parse().expect("a region and a zone")),
                ..CommonSettings::default()
            },
            ..AllocatorSettings::default()
        };
        assert_eq!(settings, expected);
    }

    #[test]
    fn invalid_settings_are_rejected_with_their_values() {
        assert!(refused(&json!({"placment": "pack"})).contains("unknown field `placment`"));
        assert!(refused(&json!({"domain": "eu"})).contains("region/zone"));
        assert!(refused(&json!({"placement": "best"})).contains("\"best\"; it must be rotate"));
        assert!(refused(&json!({"min_allocatable": [{"cpus": -1}]})).contains("cpus is -1"));
        assert!(refused(&json!({"decline_patience": 0})).contains("it must be 1 or more"));
        assert!(refused(&json!({"round_looks": 0})).contains("it must be 1 or more"));
        assert!(refused(&json!({"hole_timeout_secs": 0})).contains("set kept_percent to 0"));
        settings(&json!({"hole_timeout_secs": 0, "holes_per_role": 0})).expect("nothing is kept");
        assert!(refused(&json!({"kept_percent": 101})).contains("it must be 0 to 100"));
    }
}
