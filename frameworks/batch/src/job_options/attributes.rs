//! A job's options as attributes of its ad. Each value is a literal that is valid in both JSON and
//! ClassAds.

use allotment_proto::internal::allot::{
    JobMail, JobOptions, JobSnapshot, NodeSizing, SlurmSettings,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::mail::MailRequest;
use super::nodes::NodeRequest;
use super::slurm::SlurmJob;
use crate::internal::project::JobProject;

/// The procs of the cluster, as [`super::array::ArrayIndices`].
pub const ARRAY_INDICES: &str = "ArrayIndices";
/// How many jobs of the cluster may run at once.
pub const ARRAY_THROTTLE: &str = "ArrayThrottle";
/// The cluster's [`super::dependency::Dependencies`].
pub const DEPENDENCIES: &str = "Dependencies";
/// Whether jobs are removed once their dependencies can no longer be satisfied.
pub const REMOVE_IF_UNSATISFIABLE: &str = "RemoveIfUnsatisfiable";
/// The seconds after which a run is killed and fails, or `false`.
pub const TIME_LIMIT: &str = "TimeLimit";
/// The cluster's [`SlurmJob`], as JSON in a string.
pub const SLURM_JOB: &str = "SlurmJob";
/// The cluster's [`NodeRequest`], as JSON in a string.
pub const SLURM_NODES: &str = "SlurmNodes";
/// The cluster's [`MailRequest`], as JSON in a string.
pub const SLURM_MAIL: &str = "SlurmMail";
/// The working directory inside the job's image.
pub const CONTAINER_WORKDIR: &str = "ContainerWorkdir";
const SUBMIT_HOST: &str = "SpooledFromHost";

/// The attribute of one option.
pub(crate) struct OptionAttribute {
    pub(crate) name: &'static str,
    /// Whether queues before format 9 would ignore the option, which users can also name in an edit.
    pub(crate) is_user_option: bool,
    get: fn(&JobOptions) -> Option<Value>,
    set: fn(&mut JobOptions, Value) -> Option<()>,
}

impl OptionAttribute {
    /// Whether one job can have another value than its cluster's template.
    pub(crate) fn is_per_job(&self) -> bool {
        [ARRAY_THROTTLE, CONTAINER_WORKDIR, SLURM_JOB, TIME_LIMIT].contains(&self.name)
    }

    /// Its value, if the option is set.
    pub(crate) fn literal(&self, options: &JobOptions) -> Option<String> {
        (self.get)(options).map(|value| value.to_string())
    }

    /// Sets the option from a [`Self::literal`]. Returns whether that was valid.
    pub(crate) fn parse(&self, literal: &str, options: &mut JobOptions) -> bool {
        let value = serde_json::from_str(literal).ok();
        value.and_then(|it| (self.set)(options, it)).is_some()
    }
}

macro_rules! scalar {
    ($name:expr, $field:ident, $is_user_option:literal) => {
        OptionAttribute {
            name: $name,
            is_user_option: $is_user_option,
            get: |options| options.$field.as_ref().map(|it| json!(it)),
            set: |options, value| put(&mut options.$field, serde_json::from_value(value).ok()),
        }
    };
}

pub(crate) static OPTION_ATTRIBUTES: [OptionAttribute; 11] = [
    scalar!(ARRAY_INDICES, array_indices, true),
    scalar!(ARRAY_THROTTLE, array_throttle, true),
    scalar!(DEPENDENCIES, dependencies, true),
    scalar!(REMOVE_IF_UNSATISFIABLE, remove_if_unsatisfiable, false),
    scalar!(CONTAINER_WORKDIR, container_workdir, true),
    scalar!(SUBMIT_HOST, submit_host, false),
    OptionAttribute {
        name: TIME_LIMIT,
        is_user_option: true,
        get: |options| match options.time_limit_seconds? {
            0 => Some(json!(false)),
            seconds => Some(json!(seconds)),
        },
        set: |options, value| {
            let lifted = (value == false).then_some(0);
            let seconds = lifted.or_else(|| serde_json::from_value(value).ok());
            put(&mut options.time_limit_seconds, seconds)
        },
    },
    OptionAttribute {
        name: SLURM_JOB,
        is_user_option: true,
        get: |options| Some(slurm_value(options.slurm.as_ref()?)),
        set: |options, value| {
            let job = from_json_text::<SlurmJob>(&value);
            put(&mut options.slurm, job.map(SlurmSettings::from))
        },
    },
    OptionAttribute {
        name: SLURM_NODES,
        is_user_option: true,
        get: |options| Some(json_text(json!(NodeRequest::from(options.node_sizing?)))),
        set: |options, value| {
            let request = from_json_text::<NodeRequest>(&value);
            put(&mut options.node_sizing, request.map(NodeSizing::from))
        },
    },
    OptionAttribute {
        name: SLURM_MAIL,
        is_user_option: true,
        get: |options| Some(json_text(json!(MailRequest::from(options.mail.clone()?)))),
        set: |options, value| {
            let request = from_json_text::<MailRequest>(&value);
            put(&mut options.mail, request.map(JobMail::from))
        },
    },
    OptionAttribute {
        name: "ProjectSnapshot",
        is_user_option: false,
        get: |options| {
            Some(json!(
                JobProject::parse(options.project.as_ref()?)?.to_uri()
            ))
        },
        set: |options, value| {
            let project = value.as_str().and_then(JobProject::from_uri);
            put(&mut options.project, project.map(JobSnapshot::from))
        },
    },
];

/// The fields of a job that are not among those attributes, but have [`advice`].
pub(crate) const IS_REDACTED: &str = "is_redacted";
pub(crate) const NUMBERED: &str = "numbered";
pub(super) const SPOOL: &str = "spool";
pub(crate) const REQUEST_CPUS: &str = "RequestCpus";
pub(crate) const REQUIREMENTS: &str = "Requirements";

/// Why the option with this name is rejected, and what to do.
pub(crate) fn rejection(name: &str) -> String {
    let advice = advice(name);
    match name {
        IS_REDACTED => advice.to_owned(),
        ARRAY_INDICES => format!(
            "the option {name} is malformed, does not match the number of jobs, or cannot be set \
             here; {advice}"
        ),
        _ => format!("the option {name} is malformed, or cannot be set here; {advice}"),
    }
}

/// How to set the option with this name.
fn advice(name: &str) -> &'static str {
    match name {
        ARRAY_INDICES => {
            "set `array_indices` in the template at submission, with one index for each job, such \
             as 1-3,7, or the `proc` of a listed job to run it again; a Slurm task then sees another \
             SLURM_ARRAY_TASK_COUNT, _MIN and _MAX. The jobs cannot have changes, tables, \
             `max_running` or `max_idle`; use `array_throttle` to limit them"
        }
        ARRAY_THROTTLE => {
            "it applies to a whole cluster, so set `array_throttle` in the template, or edit all \
             jobs of an array, as in `condor_qedit 12 ArrayThrottle 4`"
        }
        DEPENDENCIES => {
            "set `dependencies` in the template at submission, such as afterok:12; an entry of \
             `policies` needs quotes around it"
        }
        SLURM_MAIL => {
            "set `mail` in the template at submission, with recipients in `to`, and single types \
             such as BEGIN, END and FAIL"
        }
        SLURM_JOB => {
            "submit the job with `sbatch`. An edit must repeat all of the job's `slurm` as it is \
             listed, and can change only `input`, `output`, `error`, `appends` and `warning`"
        }
        SLURM_NODES => {
            "set `node_sizing` beside `slurm` in the template, with `nodes_min` from 1 to `nodes_max`"
        }
        CONTAINER_WORKDIR => "set `container_workdir` only for a job with a `container`",
        TIME_LIMIT => "set `time_limit_seconds`, with 0 for no limit",
        SUBMIT_HOST => "omit `submit_host`, which the queue sets",
        IS_REDACTED => {
            "this is a copy of another user's job, whose variables, spool or project are hidden \
             from you, so ask its owner to submit it"
        }
        SPOOL => "set it in the template, and upload the inputs of all its jobs under that name",
        NUMBERED => {
            "`#pRoCiD#` is not expanded in `initial_dir` or `output_destination`, so give each job \
             its own in `changes`"
        }
        super::array::INDEX_VARIABLE => {
            "all jobs of the array would get one index, so give this variable the value `#pRoCiD#` \
             and set `numbered`. In a listed job, the arguments and files have its own index too"
        }
        REQUEST_CPUS => {
            "a Slurm job needs the cores of its tasks, so submit it again with fewer tasks"
        }
        REQUIREMENTS => {
            "a Slurm job keeps the nodes that it was submitted for, so write `(OLD) && (NEW)`, \
             where OLD is what `condor_q JOB -af:r Requirements` prints"
        }
        _ if OPTION_ATTRIBUTES.iter().all(|it| it.name != name) => {
            "spell its name in `policies` exactly so"
        }
        _ => "set it in the template at submission, in `options`; job_options.proto has the fields",
    }
}

fn put<T>(field: &mut Option<T>, value: Option<T>) -> Option<()> {
    *field = Some(value?);
    Some(())
}

/// The value of [`SLURM_JOB`].
pub(crate) fn slurm_value(settings: &SlurmSettings) -> Value {
    json_text(json!(SlurmJob::from(settings.clone())))
}

/// An object as a string, without the fields that are null or false.
fn json_text(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null() && *value != false);
    }
    object.to_string().into()
}

fn from_json_text<T: DeserializeOwned>(value: &Value) -> Option<T> {
    serde_json::from_str(value.as_str()?).ok()
}
