//! `OS::Zun::Container` as an app with one instance on the cluster network.

use std::collections::BTreeMap;

use allotment_functions::archive;
use serde_json::{Value, json};

use super::resources::Instance;
use super::text::python_text;
use crate::StackResourceKind;
use crate::placeholder;
use crate::template::context::TemplateContext;
use crate::template::fields::TemplateFields;
use crate::template::native;
use crate::template::tree::TemplateNode;

/// Zun's defaults.
const CPUS: f64 = 1.0;
const MEMORY_MIB: u32 = 512;

/// The attribute `addresses`. Every network has the name that resolves to the container's address.
pub(super) fn addresses(
    cx: &TemplateContext,
    app: &str,
    network: Option<&TemplateNode>,
    line: usize,
) -> TemplateNode {
    let host = native::attribute(cx, StackResourceKind::App, app, "host").unwrap_or_default();
    let fields = [
        (
            "addr".into(),
            TemplateNode::text(line, format!("tasks.{host}")),
        ),
        ("version".into(), TemplateNode::plain(line, 4)),
    ];
    let list = TemplateNode::list(line, [TemplateNode::map(line, fields.into())]);
    let network = network.and_then(TemplateNode::as_str).unwrap_or("cluster");
    TemplateNode::map(line, [(network.into(), list)].into())
}

/// The labels for Docker's restart policy.
fn restart_labels(cx: &TemplateContext, f: &mut TemplateFields<'_>) -> Vec<(&'static str, String)> {
    let (line, policy) = (
        f.line_of("restart_policy"),
        f.text("restart_policy").unwrap_or_default(),
    );
    let (name, attempts) = policy.split_once(':').unwrap_or((&policy, "0"));
    let condition = match name {
        // YAML 1.1 reads `no` as a boolean.
        "" | "no" | "false" => "never",
        "on-failure" => "on-failure",
        "always" | "unless-stopped" => "always",
        _ if placeholder::is_missing(&policy) => return Vec::new(),
        _ => {
            cx.refuse(line, format!("restart_policy is \"{policy:.100}\"; use no, on-failure[:COUNT], always or unless-stopped"));
            return Vec::new();
        }
    };
    let attempts = (attempts != "0").then(|| ("ALLOT_RESTART_ATTEMPTS", attempts.to_owned()));
    [("ALLOT_RESTART", condition.to_owned())]
        .into_iter()
        .chain(attempts)
        .collect()
}

/// A new volume becomes a persistent one on the container's agent.
fn volumes(cx: &TemplateContext, mounts: &TemplateNode) -> Vec<Value> {
    let read = |mount: &TemplateNode| {
        let mut f = TemplateFields::of(cx, "mounts", mount);
        if !f.contains("volume_id") {
            f.require("volume_size");
        }
        f.reject(
            &["volume_id"],
            "there are no Cinder volumes; give a volume_size, for a persistent volume on the agent",
        );
        let (path, gib) = (f.required("mount_path"), f.integer("volume_size"));
        let (path, gib) = path.zip(gib)?;
        let name = format!("volume-{:.8}", archive::hash(path.as_bytes()));
        Some([
            json!({"containerPath": name, "mode": "RW", "persistent": {"size": u64::from(gib) * 1024}}),
            json!({"containerPath": path, "hostPath": name, "mode": "RW"}),
        ])
    };
    mounts.items().iter().filter_map(read).flatten().collect()
}

pub(super) fn create(cx: &TemplateContext, id: &str, mut f: TemplateFields<'_>) -> Instance {
    let (line, app) = (f.line, native::name(cx, StackResourceKind::App, id, None));
    let name = f
        .text("name")
        .unwrap_or_else(|| cx.settings.stack.derive(id, 255));
    let mut texts = |key| {
        BTreeMap::from_iter(
            f.nested(key)
                .rest()
                .iter()
                .map(|(key, it)| (key.to_string(), python_text(cx, it))),
        )
    };
    let (env, mut labels) = (texts("environment"), texts("labels"));
    for (label, value) in restart_labels(cx, &mut f) {
        labels.entry(label.to_owned()).or_insert(value);
    }
    let at = f.line_of("command");
    // Zun runs no shell. A value that is inserted later stays within its word.
    let args = f.text("command").map(|text| {
        shlex::split(&text.replace('#', "\0")).unwrap_or_else(|| {
            cx.refuse(at, "command has an open quote; close it");
            Vec::new()
        })
    });
    let args = args
        .filter(|it| !it.is_empty())
        .map(|it| Vec::from_iter(it.iter().map(|word| word.replace('\0', "#"))));
    let parameters =
        ["workdir", "hostname"].map(|key| Some(json!({"key": key, "value": f.text(key)?})));
    let pulls =
        f.one_of("image_pull_policy", &["ifnotpresent", "always", "never"]) == Some("always");
    f.one_of("image_driver", &["docker"]);
    f.ignore(
        &["interactive", "tty"],
        "use `allot task exec` for a terminal",
    );
    f.ignore(&["hints"], "for placement constraints, use an Allot::App");
    f.ignore(
        &["security_groups"],
        "the container has no port outside the cluster network",
    );
    for network in f.node("networks").items() {
        let mut f = TemplateFields::of(cx, "networks", network);
        f.ignore(&["network"], "the container is on the cluster network");
        f.reject(
            &["fixed_ip", "port"],
            "a container's address changes, so use its attribute `addresses`",
        );
    }
    let spec = json!({
        "args": args,
        "cpus": f.number("cpu").unwrap_or(CPUS),
        "mem": f.integer("memory").unwrap_or(MEMORY_MIB),
        "env": env,
        "labels": labels,
        "networks": [{"mode": "container/bridge"}],
        "container": {
            "type": "DOCKER",
            "portMappings": [],
            "volumes": volumes(cx, &f.node("mounts")),
            "docker": {
                "image": f.required("image").unwrap_or_else(|| "missing".to_owned()),
                "forcePullImage": pulls,
                "parameters": Vec::from_iter(parameters.into_iter().flatten()),
            },
        },
    });
    native::app(cx, line, app.clone(), spec);
    Instance::Container(app, name)
}
