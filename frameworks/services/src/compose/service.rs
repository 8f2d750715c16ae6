//! One service of a Compose file as an app.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde_json::{Value, json};

use super::error::ComposeError;
use super::fields::ComposeMapping;
use super::mounts::{BindMount, VolumeMount};
use super::{
    Project, command, defaults, dotenv, health, label, mounts, names, network, options, resources,
};
use crate::core::data::{self, LocalSource};
use crate::core::options::{
    ALIASES, DATA, DATA_ADOPT, EXPOSE, ON_SECRET_CHANGE, PUBLISH, SCHEDULE, STEP,
};
use crate::core::storage::ImageLookup;

/// The note for keys that combine several definitions.
pub(super) const RESOLVE_FIRST: &str =
    "is not supported and is ignored; use `docker compose config | allot app import -`";

/// An app under construction.
#[derive(Debug, Default)]
pub(super) struct ComposeService {
    /// Its name in the file.
    pub(super) name: String,
    pub(super) app: Value,
    /// Options of `docker run`.
    pub(super) parameters: Vec<Value>,
    pub(super) volumes: Vec<Value>,
    /// These become volumes once it is known which other services use them.
    pub(super) volume_mounts: Vec<VolumeMount>,
    /// These are among `volumes`, unless no agent allows them.
    pub(super) binds: Vec<BindMount>,
    /// Its named volumes, and whether it writes to each.
    pub(super) named_volumes: BTreeMap<String, bool>,
    /// The items of the label [`DATA_ADOPT`].
    pub(super) adoptions: Vec<String>,
    /// The values of its secrets, by path.
    pub(super) secrets: BTreeMap<String, Vec<u8>>,
    /// The agent that a constraint ties it to.
    pub(super) host: Option<String>,
    /// Its names besides its app's.
    pub(super) aliases: BTreeSet<String>,
    /// `SERVICE` or `SERVICE:ALIAS`.
    pub(super) links: Vec<String>,
    /// The ports that every agent forwards to it.
    pub(super) published: Vec<String>,
    /// The TCP ports on which it listens for other containers.
    pub(super) exposed: Vec<String>,
    /// The apps that must have completed before it starts.
    pub(super) awaited_steps: Vec<String>,
    /// Whether it is a step only because another service waits for it.
    pub(super) runs_at_each_import: bool,
    /// Whether the file says when it restarts.
    pub(super) has_restart_key: bool,
}

impl ComposeService {
    pub(super) fn parameter(&mut self, key: &str, value: &str) {
        self.parameters.push(json!({ "key": key, "value": value }));
    }

    pub(super) fn image(&self) -> &str {
        self.app["container"]["docker"]["image"]
            .as_str()
            .unwrap_or_default()
    }

    /// The host paths that may have data and the named volumes, and whether it writes to each.
    fn sources(&self) -> impl Iterator<Item = (LocalSource, bool)> {
        let paths = self.volumes.iter().filter_map(|it| {
            let path = Some(PathBuf::from(it["hostPath"].as_str()?))
                .filter(|it| data::may_hold_data(it))?;
            Some((LocalSource::HostPath(path), it["mode"] == "RW"))
        });
        let named = self.named_volumes.iter();
        paths.chain(
            named.map(|(name, is_written)| (LocalSource::NamedVolume(name.clone()), *is_written)),
        )
    }

    pub(super) fn written_sources(&self) -> impl Iterator<Item = LocalSource> {
        self.sources().filter(|it| it.1).map(|it| it.0)
    }

    /// Without those whose names have templates, and none if its data is disposable.
    pub(super) fn mounted_sources(&self) -> impl Iterator<Item = LocalSource> {
        let is_kept = self.label(DATA) != Some("disposable");
        self.sources()
            .map(|it| it.0)
            .filter(move |it| is_kept && !it.path_or_name().contains("{{"))
    }

    /// Mounts a value of the cluster's secret store as a file.
    pub(super) fn mount_secret(&mut self, name: String, source: &str, target: &str) {
        self.volumes
            .push(json!({ "containerPath": target, "secret": name }));
        self.app["secrets"][name] = json!({ "source": source });
    }

    pub(super) fn into_app(mut self) -> Value {
        // `docker compose up` and `docker stack deploy` also replace such containers.
        if !self.secrets.is_empty() && self.label(STEP).or_else(|| self.label(SCHEDULE)).is_none() {
            self.default_label(ON_SECRET_CHANGE, "restart");
        }
        if self.writes_data() && !self.is_global() && !self.asks_for_overlap() {
            self.default_label(DATA, data::EXCLUSIVE);
        }
        let aliases = Vec::from_iter(self.aliases);
        for (label, mut items) in [
            (ALIASES, aliases),
            (PUBLISH, self.published),
            (EXPOSE, self.exposed),
            (DATA_ADOPT, self.adoptions),
        ] {
            if !items.is_empty() {
                items.extend(self.app["labels"][label].as_str().map(str::to_owned));
                self.app["labels"][label] = items.join(",").into();
            }
        }
        self.app["container"]["docker"]["parameters"] = self.parameters.into();
        self.app["container"]["volumes"] = self.volumes.into();
        self.app
    }
}

pub(super) fn read(
    name: &str,
    mut mapping: ComposeMapping<'_>,
    project: &Project<'_>,
) -> Result<ComposeService, ComposeError> {
    let labels = mapping.pairs("labels")?.into_iter();
    let labels: BTreeMap<_, _> = labels
        .map(|(key, value)| (key, value.unwrap_or_default()))
        .collect();
    let links = mapping.texts("links")?;
    let mut awaited_steps = Vec::new();
    let app = json!({
        "id": label(name),
        "container": { "type": "DOCKER", "docker": image(&mut mapping)? },
        "dependencies": dependencies(&mut mapping, &links, project, &mut awaited_steps)?,
        "env": dotenv::service(&mut mapping, project)?,
        "labels": labels,
    });
    let mut service = ComposeService {
        name: name.to_owned(),
        app,
        links,
        awaited_steps,
        ..ComposeService::default()
    };
    names::read(&mut mapping, &mut service)?;
    options::read(&mut mapping, &mut service)?;
    command::read(&mut mapping, &mut service)?;
    network::read(&mut mapping, project, &mut service)?;
    mounts::read(&mut mapping, project, &mut service)?;
    resources::read(&mut mapping, &mut service)?;
    let of_image = match project.present.images.get(service.image()) {
        Some(ImageLookup::Found { check, .. }) => check,
        Some(ImageLookup::Failed(cause) | ImageLookup::Missing(cause)) => {
            mapping.note(
                "image",
                &format!("cannot be read, so its VOLUME and HEALTHCHECK are unknown: {cause}"),
            );
            &Value::Null
        }
        None => &Value::Null,
    };
    if let Some(check) = health::read(mapping.inner("healthcheck")?, of_image)? {
        service.app["healthChecks"] = json!([check]);
    }
    let grace = mapping.seconds("stop_grace_period")?;
    service.app["taskKillGracePeriodSeconds"] = json!(grace.unwrap_or(defaults::GRACE_SECONDS));
    if mapping.is_set("tty")? {
        service.app["tty"] = json!(true);
    }
    // Every container has an init process.
    mapping.accept_values("init", &["true"]);
    mapping.accept_values("stdin_open", &["false"]);
    Ok(service)
}

fn image(mapping: &mut ComposeMapping<'_>) -> Result<Value, ComposeError> {
    let (is_built, extends) = (
        mapping.take("build").is_some(),
        mapping.take("extends").is_some(),
    );
    let Some(image) = mapping.text("image")? else {
        return Err(match extends {
            true => ComposeError::ExtendsWithoutImage {
                key: mapping.at(""),
            },
            false => ComposeError::NoImage {
                key: mapping.at(""),
            },
        });
    };
    if extends {
        mapping.note("extends", RESOLVE_FIRST);
    }
    if is_built {
        mapping.note("build", &format!("is ignored; push {image} to a registry"));
    }
    let policy = mapping.text("pull_policy")?;
    let policy = policy.as_deref().unwrap_or("missing");
    if !matches!(policy, "always" | "missing" | "if_not_present") {
        mapping.note(
            "pull_policy",
            &format!("{policy} is ignored; a missing image is pulled"),
        );
    }
    Ok(json!({
        "image": image,
        "forcePullImage": policy == "always",
        "privileged": mapping.is_set("privileged")?,
    }))
}

fn dependencies(
    mapping: &mut ComposeMapping<'_>,
    links: &[String],
    project: &Project<'_>,
    awaited_steps: &mut Vec<String>,
) -> Result<BTreeSet<String>, ComposeError> {
    let mut names = Vec::new();
    for (name, mut dependency) in mapping.named("depends_on")? {
        if dependency.flag("required")? == Some(false) && !project.services.contains(&name) {
            dependency.discard();
            continue;
        }
        dependency.accept_values("restart", &["false"]);
        dependency.accept_values("condition", &["service_started", "service_healthy"]);
        match dependency.text("condition")? {
            Some(it) if it == "service_completed_successfully" => awaited_steps.push(label(&name)),
            Some(other) => {
                let expected =
                    "one of service_started, service_healthy, service_completed_successfully";
                return Err(dependency.invalid("condition", &other.into(), expected));
            }
            None => {}
        }
        names.push(name);
    }
    for link in links {
        names.extend(link.split(':').next().map(str::to_owned));
    }
    match names.iter().find(|name| !project.services.contains(*name)) {
        Some(name) => Err(ComposeError::UnknownDependency {
            key: mapping.at(""),
            name: name.clone(),
        }),
        None => Ok(names.iter().map(|name| label(name)).collect()),
    }
}
