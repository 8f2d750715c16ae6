//! INDIGO's Marathon apps and Chronos jobs, with the Docker runtime that has their resources.

use allotment_functions::archive;
use serde_json::{Value, json};

use super::{NO_ANSIBLE, ToscaNodeClass, ToscaNodeTemplate, ToscaReader};
use crate::placeholder::{self, Placeholder};
use crate::template::fields::TemplateFields;
use crate::template::schedule;
use crate::template::tree::TemplateNode;
use crate::template::{Severity, native};
use crate::{StackJob, StackResourceKind};

/// Ports without a `target` are published in this range, below those that agents offer.
const PORTS_START: u32 = 10_000;
const PORTS_LEN: u32 = 10_000;
const TARGET_TRIES_MAX: u32 = 32;

impl ToscaReader<'_> {
    /// `publish_ports` with a `target` in each entry.
    pub(super) fn with_targets(&self, runtime: &str, ports: &TemplateNode) -> TemplateNode {
        let ports = ports
            .items()
            .iter()
            .zip(0..)
            .map(|(port, index)| match port.as_map() {
                Some(map) if port.get("target").is_none() => {
                    let mut map = map.clone();
                    map.insert("target".into(), self.target(runtime, index, port.line));
                    TemplateNode::map(port.line, map)
                }
                _ => port.clone(),
            });
        TemplateNode::list(0, ports)
    }

    /// A port that depends on the names alone, so that every plan has the same.
    fn target(&self, runtime: &str, index: u32, line: usize) -> TemplateNode {
        let owner = format!("{}/{runtime}/{index}", self.cx.settings.stack);
        let mut targets = self.targets.borrow_mut();
        let mut candidates = (0..TARGET_TRIES_MAX).map(|n| {
            let hash = archive::hash(format!("{owner}/{n}").as_bytes());
            PORTS_START + u32::from_str_radix(&hash[..7], 16).unwrap_or(0) % PORTS_LEN
        });
        match candidates
            .find(|port| *targets.entry(*port).or_insert_with(|| owner.clone()) == owner)
        {
            Some(port) => TemplateNode::plain(line, port),
            None => self.cx.invalid(line, "no free port was found; set target"),
        }
    }

    pub(super) fn runtime(&self, id: &str, node: &ToscaNodeTemplate) {
        let users: Vec<_> = self
            .guests(id)
            .filter(|(_, guest)| {
                matches!(
                    guest.class,
                    ToscaNodeClass::Marathon | ToscaNodeClass::Chronos
                )
            })
            .collect();
        let n_apps = users
            .iter()
            .filter(|(_, guest)| guest.class == ToscaNodeClass::Marathon)
            .count();
        if n_apps > 1
            && self
                .lookup(id, Some("host"), "publish_ports")
                .is_some_and(|ports| !ports.items().is_empty())
        {
            self.cx.refuse(
                node.line,
                "several apps cannot publish the same ports; give each its own runtime",
            );
        }
        let names: Vec<&str> = users.iter().map(|(name, _)| *name).collect();
        match names.is_empty() {
            true => self
                .cx
                .no_effect(node.line, "no app or job is hosted on this runtime"),
            false => self.cx.report(
                Severity::Provided,
                node.line,
                format!(
                    "the agents run containers; these settings apply to {}",
                    names.join(", ")
                ),
            ),
        }
        self.properties(id)
            .ignore_rest("the agents' runtime is used");
    }

    fn image(&self, id: &str, node: &ToscaNodeTemplate) -> String {
        let (cx, artifacts) = (self.cx, self.evaluate(id, &node.artifacts));
        let mut image = None;
        for (name, artifact) in artifacts.entries() {
            let is_image = artifact
                .get_str("type")
                .is_none_or(|kind| kind.contains("Docker"));
            if !is_image || image.is_some() {
                cx.refuse(
                    artifact.line,
                    format!("the artifact {name:.100} is not supported: {NO_ANSIBLE}"),
                );
            } else if let Some(file) = artifact.as_str() {
                image = Some(file.to_owned());
            } else {
                let mut f = TemplateFields::of(cx, &format!("artifacts.{name}"), artifact);
                let _ = (f.node("type"), f.node("description"));
                f.ignore(
                    &["repository"],
                    "the image comes from the registry in its name",
                );
                image = f.text("file");
            }
        }
        image.filter(|name| !name.is_empty()).unwrap_or_else(|| {
            cx.block(
                artifacts.line,
                "no image is given; set artifacts.image.file, or its input",
            );
            Placeholder::Input("image").to_string()
        })
    }

    pub(super) fn container(&self, id: &str, node: &ToscaNodeTemplate) {
        let (cx, line) = (self.cx, node.line);
        let runtime = node
            .required("host")
            .filter(|host| self.nodes[*host].class == ToscaNodeClass::Runtime);
        if runtime.is_none() && node.required("host").is_some() {
            cx.refuse(
                line,
                "its host must be a tosca.nodes.indigo.Container.Runtime.Docker",
            );
        }
        drop(self.capabilities(id));
        let mut capabilities = runtime.map_or_else(
            || TemplateFields::of(cx, "", &TemplateNode::default()),
            |id| self.capabilities(id),
        );
        let (mut f, mut host) = (self.properties(id), capabilities.nested("host"));
        let mut env = f.pairs("environment_variables");
        for (name, value) in f.pairs("secrets") {
            let sealed = cx.seal(&name, &TemplateNode::text(line, cx.reveal(line, &value)));
            env.insert(name, sealed.as_str().unwrap_or_default().to_owned());
        }
        for (name, _) in env
            .iter()
            .filter(|(_, value)| value.ends_with("_TO_BE_SET_BY_THE_ORCHESTRATOR"))
        {
            cx.block(
                f.line_of("environment_variables"),
                format!("{name} expects a value from Onedata; write the value out"),
            );
        }
        // INDIGO's types had this spelling for years.
        let is_privileged =
            f.flag("priviliged").unwrap_or(false) | f.flag("privileged").unwrap_or(false);
        let command = f.text("command").filter(|command| !command.is_empty());
        let job = StackJob {
            image: Some(self.image(id, node)),
            force_pull: f.flag("force_pull_image").unwrap_or(true),
            cpus: host.number("num_cpus"),
            mem: host.size("mem_size"),
            gpus: host.gpus("num_gpus").filter(|n| n.as_u64() != Some(0)),
            uris: f
                .texts("uris")
                .into_iter()
                .filter(|uri| !uri.is_empty())
                .collect(),
            env,
            ..StackJob::default()
        };
        host.ignore(
            &[
                "publish_all",
                "expose_ports",
                "cpu_frequency",
                "gpu_vendor",
                "gpu_model",
            ],
            "only the amounts and publish_ports count",
        );
        f.ignore(&["description"], "it only documents the template");
        let instances = instances(&mut capabilities.nested("scalable"));
        if node.class == ToscaNodeClass::Chronos {
            if is_privileged {
                cx.no_effect(line, "privileged: jobs run without privileges");
            }
            return self.chronos(
                id,
                StackJob {
                    command: command.map(native::shell).unwrap_or_default(),
                    count: instances,
                    ..job
                },
                f,
                host,
            );
        }
        if f.flag("enable_https") == Some(true) {
            cx.no_effect(f.line_of("enable_https"), "enable_https: published ports add no TLS, so use http:// unless the app itself speaks TLS");
        }
        let mut spec = json!({
            "cmd": command, "instances": instances, "env": job.env, "labels": f.pairs("labels"),
            "cpus": job.cpus, "mem": job.mem, "gpus": job.gpus, "disk": host.size("disk_size"),
            "fetch": job.uris.iter().map(|uri| json!({"uri": uri})).collect::<Value>(),
            "constraints": f.node("constraints").with_children(|it| it.with_children(native::as_text)).json(),
            "container": {
                "type": "DOCKER", "volumes": [],
                "docker": {"image": job.image, "forcePullImage": job.force_pull, "privileged": is_privileged, "parameters": []},
            },
        });
        self.ports(
            &self.with_targets(runtime.unwrap_or_default(), &host.node("publish_ports")),
            &mut spec,
        );
        let at = host.line_of("volumes");
        host.texts("volumes")
            .iter()
            .for_each(|volume| self.volume(at, volume, &mut spec["container"]));
        native::app(
            cx,
            line,
            native::name(cx, StackResourceKind::App, id, None),
            spec,
        );
    }

    fn chronos(
        &self,
        id: &str,
        job: StackJob,
        mut f: TemplateFields<'_>,
        mut host: TemplateFields<'_>,
    ) {
        let (cx, line) = (self.cx, f.line);
        if !job.uris.is_empty() {
            cx.note(
                f.line_of("uris"),
                "uris are downloaded into the job's directory, but archives are not unpacked",
            );
        }
        let at = f.line_of("schedule");
        let times = f.text("schedule");
        let is_once = |text: &String| matches!(text.split('/').next(), Some("R0" | "R1"));
        if times.as_ref().is_some_and(is_once) {
            cx.no_effect(at, "schedule: the job runs once, during the apply");
        }
        f.reject(
            &["constraints"],
            "use an allot.nodes.Job with a submit file and its requirements",
        );
        f.ignore(&["epsilon", "labels"], "the queue has no such setting");
        host.reject(
            &["volumes", "publish_ports"],
            "jobs have no volumes or ports; remove it",
        );
        host.ignore(&["disk_size"], "the sandbox has no fixed size");
        let job = StackJob {
            retries: f.integer("retries"),
            ..job
        };
        native::check_job(cx, line, &job);
        let name = native::name(cx, StackResourceKind::Job, id, None);
        match times.filter(|text| !is_once(text)) {
            Some(text) => schedule::create(cx, at, name, &schedule::read(&mut f, &text, job)),
            None => cx.create(StackResourceKind::Job, name, json!(job)),
        }
    }

    /// INDIGO's `source` is the container's port, and `target` the one that clients connect to.
    fn ports(&self, ports: &TemplateNode, spec: &mut Value) {
        let (mut mappings, mut published) = (Vec::new(), Vec::new());
        // INDIGO runs apps with GPUs on the host's network, so their templates listen on `$PORT0`.
        let is_on_host = !spec["gpus"].is_null();
        for port in ports.items() {
            let mut f = TemplateFields::of(self.cx, "publish_ports", port);
            let protocol = f.one_of("protocol", &["tcp", "udp"]).unwrap_or("tcp");
            if port.as_map().is_some() {
                f.require("source");
            }
            if let (Some(source), Some(target)) = (f.integer("source"), f.integer("target")) {
                let (key, source) = if is_on_host {
                    ("port", target)
                } else {
                    ("containerPort", source)
                };
                mappings.push(json!({key: source, "protocol": protocol}));
                published.push(format!("{target}:{source}/{protocol}"));
            }
        }
        if is_on_host {
            spec["portDefinitions"] = mappings.into();
        } else {
            spec["networks"] = json!([{"mode": "container/bridge"}]);
            spec["container"]["portMappings"] = mappings.into();
        }
        if !published.is_empty() {
            spec["labels"]["ALLOT_PUBLISH"] = published.join(",").into();
        }
    }

    /// `PATH:MODE` or `SOURCE:PATH[:MODE[:PROVIDER:DRIVER]]`.
    fn volume(&self, line: usize, text: &str, container: &mut Value) {
        let mut push = |pointer: &str, value| {
            container
                .pointer_mut(pointer)
                .and_then(Value::as_array_mut)
                .map(|list| list.push(value))
        };
        let parts: Vec<&str> = text.split(':').collect();
        let mode = parts.get(2).unwrap_or(&"rw").to_ascii_uppercase();
        match parts[..] {
            _ if placeholder::is_missing(text) => None,
            [path, mode @ ("rw" | "ro" | "RW" | "RO")] => {
                let in_sandbox = format!("volume-{:.8}", archive::hash(path.as_bytes()));
                push(
                    "/volumes",
                    json!({"containerPath": path, "hostPath": in_sandbox, "mode": mode.to_ascii_uppercase()}),
                )
            }
            [_, _, _, provider, _] if provider != "dvdi" => {
                self.cx.block(
                    line,
                    format!("the volume provider {provider:.100} is not available; use dvdi"),
                );
                None
            }
            [name, path, _, provider, driver] => {
                let external =
                    json!({"name": name, "provider": provider, "options": {"dvdi/driver": driver}});
                push(
                    "/volumes",
                    json!({"containerPath": path, "mode": mode, "external": external}),
                )
            }
            [source, path] | [source, path, _] if source.starts_with('/') => push(
                "/volumes",
                json!({"containerPath": path, "hostPath": source, "mode": mode}),
            ),
            [_, _] | [_, _, _] => push(
                "/docker/parameters",
                json!({"key": "volume", "value": text}),
            ),
            _ => {
                self.cx.refuse(line, format!("invalid volume \"{text:.200}\"; use SOURCE:PATH[:MODE] or NAME:PATH:MODE:dvdi:DRIVER"));
                None
            }
        };
    }
}

fn instances(scalable: &mut TemplateFields<'_>) -> Option<u32> {
    let [count, default, least, most] = [
        "count",
        "default_instances",
        "min_instances",
        "max_instances",
    ]
    .map(|key| scalable.integer(key));
    let wanted = count.or(default).or(least)?;
    Some(wanted.max(least.unwrap_or(0)).min(most.unwrap_or(u32::MAX)))
}
