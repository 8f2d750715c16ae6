//! The flags that say where the workers of a map or an executor run.

use allotment_framework_sdk::wants::Constraint;
use allotment_functions::internal::definition::WorkerOptions;
use allotment_types::Fixed;

use crate::workload;

#[derive(Debug, clap::Args)]
pub(crate) struct WorkerPlacementArgs {
    /// Give each worker this many GPUs, or a fraction of one such as 0.25 [default: none]
    #[arg(long, value_name = "N", value_parser = allotment_batch::internal::submit::values::gpus, allow_negative_numbers = true)]
    gpus: Option<Fixed>,
    /// Run the commands in this container image, without its entrypoint [default: on the agent]
    #[arg(long, value_name = "NAME", value_parser = workload::image)]
    pub(crate) image: Option<String>,
    /// Run only on agents with this attribute or `hostname`: NAME=VALUE, NAME!=VALUE, NAME or !NAME
    /// (repeatable)
    #[arg(long, value_name = "CONDITION", value_parser = workload::constraint)]
    constraint: Vec<Constraint>,
}

impl WorkerPlacementArgs {
    pub(crate) fn options(&self) -> WorkerOptions {
        let mut options = WorkerOptions::default();
        options.gpus = self.gpus.unwrap_or_default().as_f64();
        options.image.clone_from(&self.image);
        options.constraints.clone_from(&self.constraint);
        options
    }
}
