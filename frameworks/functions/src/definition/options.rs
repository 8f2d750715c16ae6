//! The settings of workers that Lambda lacks.

use allotment_framework_sdk::tasks::{AgentFilter, InvalidPattern};
use allotment_framework_sdk::wants::Constraint;
use allotment_projects::cache::ENVIRONMENT_VARIABLE;
use serde::{Deserialize, Serialize};

use super::{Definition, JOB_RUNTIME, OPTIONS_TAG, PYTHON_RUNTIME};

/// Each constraint is evaluated for each agent.
const CONSTRAINTS_MAX: usize = 32;

/// Where and how the workers of a map or an executor run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct WorkerOptions {
    /// The GPUs of one worker, or a fraction of one.
    pub gpus: f64,
    /// The image in which a map's commands or an executor's calls run.
    pub image: Option<String>,
    pub constraints: Vec<Constraint>,
    /// The host user of an executor's workers, in place of the team's account.
    pub host_user: Option<String>,
    /// How long a worker stays without work, if that is shorter than the framework's setting.
    pub idle_millis: Option<u32>,
    /// An executor's calls have no time limit.
    pub is_untimed: bool,
}

/// Why the options of a function's workers are rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WorkerOptionsError {
    #[error("the tag {OPTIONS_TAG} is malformed: {0}; remove it, or upgrade `allot functions`")]
    Malformed(#[from] serde_json::Error),
    #[error("a worker cannot have {0} GPUs; use a whole number up to 1024, or a fraction of one")]
    InvalidGpus(f64),
    #[error("there are {0} constraints; use at most {CONSTRAINTS_MAX}")]
    TooManyConstraints(usize),
    #[error(transparent)]
    InvalidPattern(#[from] InvalidPattern),
    #[error("the runtime {runtime:?} does not support the option {option}; omit it")]
    Unsupported {
        runtime: String,
        option: &'static str,
    },
}

impl WorkerOptions {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Checks that each option is valid, and applies to the definition's runtime.
    pub(super) fn check(&self, definition: &Definition) -> Result<(), WorkerOptionsError> {
        let (gpus, n_constraints) = (self.gpus, self.constraints.len());
        if !(0.0..=1024.0).contains(&gpus) || gpus > 1.0 && gpus.fract() != 0.0 {
            return Err(WorkerOptionsError::InvalidGpus(gpus));
        }
        if n_constraints > CONSTRAINTS_MAX {
            return Err(WorkerOptionsError::TooManyConstraints(n_constraints));
        }
        AgentFilter::new(&self.constraints)?;
        let runtime = definition.runtime.clone();
        let for_executors = [
            ("image", self.image.is_some() && runtime != JOB_RUNTIME),
            ("host_user", self.host_user.is_some()),
            ("is_untimed", self.is_untimed),
        ];
        match for_executors.into_iter().find(|(_, is_set)| *is_set) {
            Some((option, _)) if !definition.is_executor() => {
                Err(WorkerOptionsError::Unsupported { runtime, option })
            }
            _ => Ok(()),
        }
    }
}

impl Definition {
    /// Whether it needs a framework that knows worker options. The frameworks that do not would
    /// also ignore a Python environment.
    pub fn needs_worker_options(&self) -> bool {
        !self.worker_options.is_default() || self.needs_user_cache()
    }

    /// Whether it belongs to a Python executor. Only its owner can then call or change it.
    pub fn is_executor(&self) -> bool {
        self.runtime == PYTHON_RUNTIME
    }

    /// Whether it belongs to its user and not to the team, as those of maps and executors do.
    pub(crate) fn is_private(&self) -> bool {
        self.temporary || self.is_executor()
    }

    pub(crate) fn has_python_environment(&self) -> bool {
        self.environment.contains_key(ENVIRONMENT_VARIABLE)
    }

    pub(crate) fn needs_user_cache(&self) -> bool {
        self.is_executor() || self.has_python_environment()
    }
}
