//! Builds the task for a pod. Machine-specific details (where Spark and Java are) are left to
//! `start.sh`, which receives all user-supplied text through variables and arguments.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::demand::PRIORITY_INTERACTIVE;
use allotment_framework_sdk::proto::usage::OWNER_LABEL;
use allotment_framework_sdk::scheduling::{RunTime, TaskBuilder};
use allotment_framework_sdk::{Command, Ranges, ResourceName, Uri};

use super::SparkCore;
use super::manifest::PodProgram;
use super::pod::{APP, SparkPod, SparkPodRun};

const SCRIPT: &str = include_str!("start.sh");
/// The exit codes of `start.sh` for a machine without a matching Spark, and without Java.
pub(super) const NO_SPARK: i32 = 121;
pub(super) const NO_JAVA: i32 = 122;

/// The minimum and maximum time from SIGTERM to SIGKILL, during which an executor migrates its
/// shuffle files.
const GRACE_SECS: (u64, u64) = (60, 3600);
const ARCHIVES: [&str; 6] = [".tgz", ".tar.gz", ".tar.xz", ".tar.zst", ".tar", ".zip"];

impl SparkCore {
    pub(super) fn task(
        &self,
        pod: &SparkPod,
        run: &SparkPodRun,
        agent_url: &str,
    ) -> Option<TaskBuilder> {
        let program = pod.program.as_deref()?;
        let mut env = self.environment(pod, program, run);
        for file in ["stdout", "stderr"] {
            // Links in Spark's web UI.
            let path = format!(
                "/frameworks/{}/executors/{}/runs/latest/{file}",
                self.framework.as_ref()?,
                run.task
            );
            env.insert(
                format!("SPARK_LOG_URL_{}", file.to_uppercase()),
                format!("{agent_url}/files/download?path={path}"),
            );
        }
        let mut argv = match program.command.as_slice() {
            [] => ["bash", "-c", SCRIPT, "spark"].map(str::to_owned).to_vec(),
            own => own.to_vec(),
        };
        argv.extend(program.args.iter().map(|arg| in_sandbox(program, arg)));
        let mut command = Command::Exec {
            program: argv.remove(0),
            arguments: argv,
        };
        let mut uris = Vec::new();
        match pod.image.as_str() {
            "" | "default" => {}
            archive if ARCHIVES.iter().any(|end| archive.ends_with(end)) => uris.push(Uri {
                value: archive.to_owned(),
                executable: false,
                extract: true,
                cache: true,
                output_file: None,
            }),
            directory if directory.starts_with('/') => {
                drop(env.insert("SPARK_HOME".to_owned(), directory.to_owned()))
            }
            image => {
                // Nothing written in a container outlives it, so disable the cache.
                env.entry("ALLOT_SPARK_CACHE".to_owned()).or_default();
                command = Command::in_image(image, command);
            }
        }
        let ports = Ranges::new(run.ports.iter().map(|port| (*port, *port)));
        let grace = program.grace_secs.clamp(GRACE_SECS.0, GRACE_SECS.1);
        let mut task = TaskBuilder::new(
            pod.shape.scalars().with_ranges(ResourceName::PORTS, ports),
            command,
        )
        .id(run.task.clone())
        .name(&pod.name)
        .envs(env)
        .uris(uris)
        .user(program.user.clone())
        .host_user(program.host_user.clone())
        .kill_grace(Duration::from_secs(grace))
        .label(APP, &pod.app)
        .demand_key(pod.shape.demand_key(&pod.app));
        if let Some(owner) = &self.apps.get(&pod.app)?.owner {
            task = task.label(OWNER_LABEL, owner);
        }
        // A driver ends only after its executors have run, so nothing may wait for it.
        if pod.is_driver {
            task = task
                .priority(PRIORITY_INTERACTIVE)
                .run_time(RunTime::Unlimited);
        }
        Some(task)
    }

    fn environment(
        &self,
        pod: &SparkPod,
        program: &PodProgram,
        run: &SparkPodRun,
    ) -> BTreeMap<String, String> {
        let program_env = program
            .env
            .iter()
            .map(|(name, value)| (name.clone(), in_sandbox(program, value)));
        let mut env: BTreeMap<_, _> = program_env.collect();
        for name in program
            .host_variables
            .iter()
            .map(String::as_str)
            .chain(["SPARK_LOCAL_HOSTNAME"])
        {
            env.insert(name.to_owned(), run.host.clone());
        }
        if let Some(version) = pod.labels.get("spark-version") {
            env.entry("ALLOT_SPARK_VERSION".to_owned())
                .or_insert_with(|| version.clone());
        }
        for (i, port) in run.ports.iter().enumerate() {
            env.insert(format!("PORT{i}"), port.to_string());
        }
        let files = program.mounts.values().enumerate().flat_map(|(i, map)| {
            let files = self.map_of(pod, map).into_iter().flat_map(|map| &map.files);
            // `spark-env.sh` describes the machine from which the application was submitted.
            files
                .filter(|(file, _)| *file != "spark-env.sh")
                .map(move |(file, content)| format!("conf-{i}/{file}={content}"))
        });
        env.extend(
            files
                .enumerate()
                .map(|(i, file)| (format!("ALLOT_SPARK_FILE_{i}"), file)),
        );
        env
    }
}

/// Maps a path below a mounted config map to its location in the sandbox. Other text is unchanged.
fn in_sandbox(program: &PodProgram, text: &str) -> String {
    let moved = program.mounts.keys().enumerate().find_map(|(i, mount)| {
        let rest = text.strip_prefix(mount)?;
        (rest.is_empty() || rest.starts_with('/')).then(|| format!("conf-{i}{rest}"))
    });
    moved.unwrap_or_else(|| text.to_owned())
}
