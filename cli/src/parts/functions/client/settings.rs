//! The flags that describe a function's code and workers, in `allot function add` and `allot map`.

use std::path::{Path, PathBuf};

use allotment_functions::archive;
use allotment_functions::internal::definition::{Code, Definition};
use allotment_functions::internal::detect;
use allotment_functions::worker::MAP_PROJECT_START;
use allotment_projects::task::GRANT_VARIABLE;
use allotment_types::{Fixed, Role};

use crate::components::duration;
use crate::exit::usage;
use crate::queue::project::SentProject;
use crate::{amount, output};

#[derive(Debug, clap::Args)]
pub(crate) struct FunctionSettingsArgs {
    /// Call this handler, as FILE.FUNCTION [default: the only one in the code]
    #[arg(long)]
    handler: Option<String>,
    /// Use this runtime, such as python3.11, nodejs or provided.al2023 [default: by the handler's file]
    #[arg(long)]
    runtime: Option<String>,
    /// Count the workers towards this role's quota [default: your team, or `functions`]
    #[arg(long)]
    pub(crate) role: Option<Role>,
    /// Request this many CPU cores for each worker [default: 1 for a map; for a function, 1 per
    /// 1769 MiB and at least 0.25]
    #[arg(long, value_name = "CORES", value_parser = amount::cores, allow_negative_numbers = true)]
    cpus: Option<Fixed>,
    /// Limit each worker's memory, in MiB or with a unit [default: 512 for a map, 128 for a function]
    #[arg(long, value_name = "SIZE", value_parser = mib, allow_negative_numbers = true)]
    mem: Option<u32>,
    /// Fail a call or input after this long [default: 1h for a map, 3s for a function]
    #[arg(long, alias = "time", value_name = "DURATION", value_parser = seconds)]
    timeout: Option<u32>,
    /// Run at most this many workers [default: as many as the quota allows]
    #[arg(long, value_name = "COUNT")]
    pub(crate) max_workers: Option<u32>,
    /// Let a handler use the agent's /tmp, instead of a private one
    #[arg(long)]
    host_tmp: bool,
    /// Set an environment variable; K alone copies its value from your environment (repeatable)
    #[arg(long, short, value_name = "K=V")]
    env: Vec<String>,
    /// Read environment variables from a file, one K=V per line; --env overrides them (repeatable)
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
}

fn mib(text: &str) -> Result<u32, String> {
    let rounded_up = amount::size(text)?.ceil().to_string();
    rounded_up
        .parse()
        .map_err(|_| "use 32 MiB to 4 TiB".to_owned())
}

/// Parses whole seconds, as a number or a duration.
pub(crate) fn seconds(text: &str) -> Result<u32, String> {
    text.parse().or_else(|_| {
        let time = Some(duration(text)?).filter(|time| time.subsec_nanos() == 0);
        time.and_then(|time| time.as_secs().try_into().ok())
            .ok_or_else(|| "use whole seconds, such as 30s or 5m".to_owned())
    })
}

/// Gives the workers of a map or an executor their project.
pub(crate) fn add_project(definition: &mut Definition, SentProject { grant, .. }: &SentProject) {
    definition.environment.extend([
        (GRANT_VARIABLE.to_owned(), grant.encode()),
        (MAP_PROJECT_START.to_owned(), format!("./{}", grant.start)),
    ]);
}

impl FunctionSettingsArgs {
    pub(crate) const fn names_handler(&self) -> bool {
        self.handler.is_some() || self.runtime.is_some()
    }

    /// Applies the flags that were given.
    pub(crate) fn apply(&self, definition: &mut Definition) -> anyhow::Result<()> {
        if let Some(handler) = &self.handler {
            definition.handler.clone_from(handler);
        }
        if let Some(runtime) = &self.runtime {
            definition.runtime.clone_from(runtime);
        }
        if let Some(role) = &self.role {
            definition.role = Some(role.to_string());
        }
        definition.cpus = self.cpus.map(Fixed::as_f64).or(definition.cpus);
        definition.host_tmp |= self.host_tmp;
        definition.memory_mib = self.mem.unwrap_or(definition.memory_mib);
        definition.timeout_secs = self.timeout.unwrap_or(definition.timeout_secs);
        definition.workers_max = self.max_workers.or(definition.workers_max);
        definition
            .environment
            .extend(crate::values::variables(&self.env_file, &self.env)?);
        Ok(())
    }

    /// Makes `path` the code, and returns its archive. An earlier handler stays if the code has it.
    pub(crate) fn pack(&self, path: &Path, definition: &mut Definition) -> anyhow::Result<Vec<u8>> {
        let unusable =
            |reason: String| usage(format!("cannot use {} as code: {reason}", path.display()));
        let archive = archive::pack(path).map_err(|error| usage(format!("{error:#}")))?;
        let files = archive::check(&archive)
            .map_err(|error| unusable(format!("{error:#}; create the archive again")))?;
        definition.code = Code::Zip(archive::hash(&archive));
        detect::complete(
            &files,
            definition,
            self.runtime.as_deref(),
            self.handler.as_deref(),
        )
        .map_err(|error| unusable(error.to_string()))?;
        if files.contains_key("requirements.txt")
            && !files.keys().any(|name| name.contains(".dist-info/"))
        {
            output::note(
                "requirements.txt is not installed for you; unless the agents have those packages, \
                 run `pip install -r requirements.txt --target .` in the code's directory",
            );
        }
        Ok(archive)
    }
}
