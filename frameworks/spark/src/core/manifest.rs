//! Parses and validates pods and config maps as Spark sends them. Unsupported features are rejected
//! by name.

use std::collections::BTreeMap;

use allotment_framework_sdk::types::resources::SizeSyntax;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::pod::{APP, KIND, Labels, SparkPodShape};

/// The label that names the Unix user to run as.
pub const USER_LABEL: &str = "allot-user";
/// Files reach their sandbox in environment variables, which Linux limits to 128 KiB each.
const FILE_LEN_MAX: usize = 120 * 1024;
/// Task ids are a pod's name and a few characters more.
const NAME_LEN_MAX: usize = 200;
const LABELS_LEN_MAX: usize = 16 * 1024;
/// For RPC, the block manager and the web UI. A pod's fixed ports would collide on one machine.
const DRIVER_PORTS: u8 = 3;

/// A requested pod.
#[derive(Debug, Clone)]
pub struct NewPod {
    pub(super) name: String,
    pub(super) app: String,
    pub(super) is_driver: bool,
    pub(super) labels: Labels,
    pub(super) container: String,
    pub(super) image: String,
    pub(super) shape: SparkPodShape,
    pub(super) program: PodProgram,
}

/// The program that a pod runs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct PodProgram {
    /// The command. If empty, Spark itself runs with `args`.
    pub(super) command: Vec<String>,
    pub(super) args: Vec<String>,
    pub(super) env: BTreeMap<String, String>,
    /// Variables that get the agent's address.
    pub(super) host_variables: Vec<String>,
    /// Config maps by the path at which the pod expects their files.
    pub(super) mounts: BTreeMap<String, String>,
    pub(super) grace_secs: u64,
    pub(super) user: Option<String>,
    /// The team's Unix account, instead of the framework's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) host_user: Option<String>,
}

/// A submitted config map.
#[derive(Debug, Clone)]
pub struct NewMap {
    pub(super) name: String,
    pub(super) labels: Labels,
    /// The owning pod, used if no label names the application.
    pub(super) pod: Option<String>,
    pub(super) files: BTreeMap<String, String>,
}

/// A name that is empty, too long, or has a forbidden character.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind} is `{name:.80}`; use 1 to {NAME_LEN_MAX} letters, digits, `-`, `_` or `.`")]
pub struct SparkNameError {
    kind: &'static str,
    name: String,
}

/// Why a pod, a config map or a patch is rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SparkManifestError {
    /// A name is invalid.
    #[error(transparent)]
    Name(#[from] SparkNameError),
    /// A field has the wrong type.
    #[error("invalid {name}: {:.200}", error.to_string())]
    InvalidField {
        /// The field's name.
        name: &'static str,
        /// The cause.
        error: serde_json::Error,
    },
    /// The labels are too large.
    #[error("the labels total {len} bytes; the limit is {LABELS_LEN_MAX}")]
    LabelsTooLarge {
        /// Their size in bytes.
        len: usize,
    },
    /// The pod is neither a driver nor an executor.
    #[error("only Spark pods are supported: the label {KIND} must be driver or executor")]
    NotSparkPod,
    /// The pod has no container, or more than one.
    #[error("a pod must have exactly one container; remove sidecars from the pod template")]
    ContainerCount,
    /// The pod uses an unsupported Kubernetes feature.
    #[error("{feature} are not supported; {advice}")]
    UnsupportedFeature {
        /// The feature.
        feature: &'static str,
        /// The alternative.
        advice: &'static str,
    },
    /// A variable's source is not supported.
    #[error(
        "variable {name} comes from a Kubernetes secret or field, which is not supported; use \
         spark.executorEnv.{name}"
    )]
    UnsupportedVariable {
        /// The variable's name.
        name: String,
    },
    /// A volume's type is not supported.
    #[error(
        "volume {name:.80} is a {kind:.80}, which is not supported; unset \
         spark.kubernetes.*.volumes and spark.kubernetes.*.secrets: executors see the files of \
         their machine"
    )]
    UnsupportedVolume {
        /// The volume's name.
        name: String,
        /// Its type.
        kind: String,
    },
    /// The pod mounts too many config maps.
    #[error("the pod mounts {n_maps} config maps; the limit is 4")]
    TooManyConfigMaps {
        /// Their number.
        n_maps: usize,
    },
    /// The pod requests an unsupported resource.
    #[error(
        "the resource {name:.80} is not supported, only cpu and memory; unset \
         spark.*.resource.*"
    )]
    UnsupportedResource {
        /// The resource's name.
        name: String,
    },
    /// A resource's amount is invalid.
    #[error(
        "the pod requests {name} `{value:.80}`; use a positive amount that a machine can \
         provide, such as 2, 500m or 1408Mi"
    )]
    InvalidQuantity {
        /// The resource's name.
        name: &'static str,
        /// The requested amount.
        value: String,
    },
    /// A config map's file is binary or too large.
    #[error(
        "{file} ({len} bytes) is not text or exceeds {FILE_LEN_MAX} bytes; remove it from \
         SPARK_CONF_DIR and send it with --files"
    )]
    InvalidFile {
        /// The file's name.
        file: String,
        /// Its size in bytes.
        len: usize,
    },
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Reads an optional field.
fn field<T: for<'a> Deserialize<'a> + Default>(
    of: &Value,
    name: &'static str,
) -> Result<T, SparkManifestError> {
    let read = Option::<T>::deserialize(&of[name]);
    read.map(Option::unwrap_or_default)
        .map_err(|error| SparkManifestError::InvalidField { name, error })
}

/// Validates a name. Names become keys, task IDs, file names and parts of URLs.
pub(super) fn name(kind: &'static str, text: &str) -> Result<String, SparkNameError> {
    let is_plain = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if is_plain && text.len() <= NAME_LEN_MAX && text.contains(|c| c != '.') {
        return Ok(text.to_owned());
    }
    Err(SparkNameError {
        kind,
        name: text.to_owned(),
    })
}

pub(super) fn check_labels(labels: &Labels) -> Result<(), SparkManifestError> {
    match labels
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum()
    {
        0..=LABELS_LEN_MAX => Ok(()),
        len => Err(SparkManifestError::LabelsTooLarge { len }),
    }
}

impl NewPod {
    /// Parses a pod.
    ///
    /// # Errors
    /// Fails with a message that names the field, and the Spark setting behind it.
    pub fn read(pod: &Value) -> Result<Self, SparkManifestError> {
        let (metadata, spec) = (&pod["metadata"], &pod["spec"]);
        let pod_name = name("metadata.name", text(&metadata["name"]))?;
        let labels: Labels = field(metadata, "labels")?;
        check_labels(&labels)?;
        let label = |key: &str| labels.get(key).map_or("", String::as_str);
        if !["driver", "executor"].contains(&label(KIND)) {
            return Err(SparkManifestError::NotSparkPod);
        }
        let is_driver = label(KIND) == "driver";
        let [container] = items(&spec["containers"]) else {
            return Err(SparkManifestError::ContainerCount);
        };
        let is_relayed = super::reachability::selects_relayed(&spec["nodeSelector"]);
        let selector = if is_relayed {
            &Value::Null
        } else {
            &spec["nodeSelector"]
        };
        for (found, feature, advice) in [
            (
                &spec["initContainers"],
                "init containers",
                "remove them from the pod template",
            ),
            (
                selector,
                "node selectors other than allot.relay=true",
                "reserve the agents for the application's role",
            ),
            (
                &spec["affinity"],
                "affinities",
                "reserve the agents for the application's role",
            ),
            (
                &container["envFrom"],
                "envFrom variables",
                "use spark.executorEnv.NAME",
            ),
        ] {
            if !items(found).is_empty() || found.as_object().is_some_and(|found| !found.is_empty())
            {
                return Err(SparkManifestError::UnsupportedFeature { feature, advice });
            }
        }
        let mut program = PodProgram {
            command: field(container, "command")?,
            args: field(container, "args")?,
            mounts: mounts(spec, container)?,
            grace_secs: spec["terminationGracePeriodSeconds"].as_u64().unwrap_or(0),
            user: labels
                .get(USER_LABEL)
                .map(|user| name(USER_LABEL, user))
                .transpose()?,
            ..PodProgram::default()
        };
        for variable in items(&container["env"]) {
            program.read_variable(variable, &pod_name)?;
        }
        Ok(Self {
            name: pod_name,
            app: name("the label spark-app-selector", label(APP))?,
            is_driver,
            container: text(&container["name"]).to_owned(),
            image: text(&container["image"]).to_owned(),
            shape: shape(
                &container["resources"],
                if is_driver { DRIVER_PORTS } else { 0 },
                is_relayed,
            )?,
            program,
            labels,
        })
    }

    /// The pod's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The Unix user that the pod requests.
    pub fn user(&self) -> Option<&str> {
        self.program.user.as_deref()
    }

    /// Runs the pod under this account on its agent's host.
    pub fn run_as(&mut self, account: String) {
        self.program.host_user = Some(account);
    }

    /// Gives a driver the credentials with which it requests executors on a secured cluster.
    pub fn set_driver_credentials(&mut self, token: String, authorities: String) {
        if self.is_driver {
            self.program
                .env
                .insert("ALLOT_SPARK_TOKEN".to_owned(), token);
            self.program
                .env
                .insert("ALLOT_SPARK_AUTHORITIES".to_owned(), authorities);
        }
    }
}

impl PodProgram {
    fn read_variable(&mut self, variable: &Value, pod: &str) -> Result<(), SparkManifestError> {
        let name = name("an environment variable name", text(&variable["name"]))?;
        let from = &variable["valueFrom"];
        match text(&from["fieldRef"]["fieldPath"]) {
            _ if from.is_null() => drop(self.env.insert(name, field(variable, "value")?)),
            "metadata.name" => drop(self.env.insert(name, pod.to_owned())),
            "status.podIP" | "status.hostIP" | "spec.nodeName" => self.host_variables.push(name),
            _ => {
                return Err(SparkManifestError::UnsupportedVariable { name });
            }
        }
        Ok(())
    }
}

fn mounts(spec: &Value, container: &Value) -> Result<BTreeMap<String, String>, SparkManifestError> {
    let mut maps = BTreeMap::new();
    for volume in items(&spec["volumes"]) {
        let called = text(&volume["name"]);
        let mut kinds = volume
            .as_object()
            .into_iter()
            .flat_map(|fields| fields.keys());
        match kinds.find(|kind| *kind != "name").map(String::as_str) {
            None | Some("emptyDir") => {}
            Some("configMap") => drop(maps.insert(called, text(&volume["configMap"]["name"]))),
            Some(kind) => {
                return Err(SparkManifestError::UnsupportedVolume {
                    name: called.to_owned(),
                    kind: kind.to_owned(),
                });
            }
        }
    }
    // Mount each map only once, so that a task is no larger than the request.
    let mounted = items(&container["volumeMounts"])
        .iter()
        .filter_map(|mount| {
            let map = maps.remove(text(&mount["name"]))?;
            Some((text(&mount["mountPath"]).to_owned(), map.to_owned()))
        });
    let mounts: BTreeMap<_, _> = mounted.collect();
    match mounts.len() {
        0..=4 => Ok(mounts),
        n => Err(SparkManifestError::TooManyConfigMaps { n_maps: n }),
    }
}

fn shape(
    resources: &Value,
    n_ports: u8,
    is_relayed: bool,
) -> Result<SparkPodShape, SparkManifestError> {
    let both = [&resources["requests"], &resources["limits"]];
    let mut names = both
        .iter()
        .filter_map(|amounts| amounts.as_object())
        .flat_map(|amounts| amounts.keys());
    if let Some(other) = names.find(|name| !["cpu", "memory"].contains(&name.as_str())) {
        return Err(SparkManifestError::UnsupportedResource {
            name: other.clone(),
        });
    }
    let amount = |name: &'static str, unit: f64| {
        let quantity_text = both
            .iter()
            .find_map(|amounts| amounts.get(name))
            .unwrap_or(&Value::Null);
        let quantity_text = quantity_text
            .as_str()
            .map_or_else(|| quantity_text.to_string(), str::to_owned);
        quantity(&quantity_text, unit).ok_or(SparkManifestError::InvalidQuantity {
            name,
            value: quantity_text,
        })
    };
    Ok(SparkPodShape {
        milli_cpus: amount("cpu", 1e-3)?,
        mem_mib: amount("memory", 1_048_576.0)?,
        n_ports,
        is_relayed,
    })
}

/// Parses a Kubernetes quantity into whole `unit`s, rounded up.
#[expect(clippy::cast_possible_truncation, reason = "the range is checked")]
pub(super) fn quantity(text: &str, unit: f64) -> Option<u64> {
    let amount = SizeSyntax::Kubernetes.parse(text, 1.0)?;
    // Subtract an epsilon, or 0.7 cores would become 701 thousandths.
    let units = (amount / unit - 1e-6).ceil();
    (1.0..1e9).contains(&units).then_some(units as u64)
}

impl NewMap {
    /// Parses a config map.
    ///
    /// # Errors
    /// Fails with a message that names the field or the file.
    pub fn read(map: &Value) -> Result<Self, SparkManifestError> {
        let metadata = &map["metadata"];
        let files: BTreeMap<String, String> = field(map, "data")?;
        for (file, content) in &files {
            name("the name of a file in SPARK_CONF_DIR", file)?;
            if content.len() > FILE_LEN_MAX || content.contains('\0') {
                return Err(SparkManifestError::InvalidFile {
                    file: file.clone(),
                    len: content.len(),
                });
            }
        }
        Ok(Self {
            name: name("metadata.name", text(&metadata["name"]))?,
            labels: field(metadata, "labels")?,
            pod: metadata["ownerReferences"][0]["name"]
                .as_str()
                .map(str::to_owned),
            files,
        })
    }
}

/// The labels that a JSON patch or a merge patch sets, or removes with `None`. Nothing else in a
/// pod changes, and annotations are ignored.
pub(super) fn relabelling(
    patch: &Value,
) -> Result<BTreeMap<String, Option<String>>, SparkManifestError> {
    let Some(operations) = patch.as_array() else {
        return field(&patch["metadata"], "labels");
    };
    let labels = operations.iter().filter_map(|operation| {
        let label = text(&operation["path"]).strip_prefix("/metadata/labels/")?;
        let label = label.replace("~1", "/").replace("~0", "~");
        match text(&operation["op"]) {
            "add" | "replace" => Some((label, Some(text(&operation["value"]).to_owned()))),
            "remove" => Some((label, None)),
            _ => None,
        }
    });
    Ok(labels.collect())
}
