//! Allotment's own resource types, which all dialects offer. The readers also use them to
//! create what their foreign types stand for.

use allotment_framework_sdk::Role;

use allotment_functions::internal::definition::{self, Definition, DefinitionFormat};
use allotment_functions::trigger::{Trigger, s3_endpoint};
use allotment_pools::core::{self as pools, PoolSpec};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::code::{self, CodePart};
use super::context::TemplateContext;
use super::fields::TemplateFields;
use super::tree::{Content, TemplateNode};
use crate::name::slug;
use crate::placeholder::{self, Placeholder};
use crate::resource::parse_app;
use crate::{OWNER_LABEL, StackJob, StackQuota, StackResourceKind, StackTeam};

const SUBMIT_LEN_MAX: usize = 256 * 1024;

/// The kind that ends a type's name, as in `Allot::App` and `allot.nodes.App`.
pub(super) fn kind(name: &str) -> Option<StackResourceKind> {
    let all = [
        StackResourceKind::Team,
        StackResourceKind::Quota,
        StackResourceKind::Pool,
        StackResourceKind::Bucket,
        StackResourceKind::App,
        StackResourceKind::Function,
        StackResourceKind::Job,
    ];
    all.into_iter().find(|kind| format!("{kind:?}") == name)
}

/// The property that sets a resource's name in the cluster.
pub(super) const fn name_key(kind: StackResourceKind) -> &'static str {
    match kind {
        StackResourceKind::App => "id",
        StackResourceKind::Quota => "role",
        _ => "name",
    }
}

/// A resource's name in the cluster: the given one, or one made of the stack's name and its id.
pub(super) fn name(
    cx: &TemplateContext,
    kind: StackResourceKind,
    id: &str,
    explicit_name: Option<&TemplateNode>,
) -> String {
    let stack = &cx.settings.stack;
    let line = explicit_name.map_or(0, |node| node.line);
    let explicit_name = explicit_name
        .filter(|node| !node.is_null())
        .and_then(|node| {
            let text = node
                .as_str()
                .filter(|text| placeholder::within(text).next().is_none());
            if text.is_none() && !node.as_str().is_some_and(placeholder::is_missing) {
                cx.refuse(
                    line,
                    "a name must be a text that is neither secret nor known only after apply",
                );
            }
            text
        });
    match (kind, explicit_name) {
        (StackResourceKind::App, Some(path)) if path.starts_with('/') => {
            path.trim_end_matches('/').to_owned()
        }
        (StackResourceKind::App, Some(path)) => format!("/{stack}/{}", path.trim_end_matches('/')),
        (StackResourceKind::App, None) => format!("/{stack}/{}", slug(id)),
        (StackResourceKind::Job | StackResourceKind::Schedule, explicit_name) => {
            format!("{stack}/{}", explicit_name.unwrap_or(id))
        }
        (_, Some(name)) => name.to_owned(),
        (StackResourceKind::Team | StackResourceKind::Quota, None) => slug(id),
        (StackResourceKind::Pool, None) => stack.derive(&slug(id), 32),
        (StackResourceKind::Bucket, None) => stack.derive(&slug(id), 63),
        (StackResourceKind::Function, None) => stack.derive(id, 64),
    }
}

/// The URL of an HTTP API on the port of the functions framework, which is known before the API exists.
pub(super) fn url(api: &str) -> String {
    format!("{}/http/{api}", Placeholder::Fact(placeholder::FUNCTIONS))
}

/// The URL of a function's own API. Another team may have a function of the same name.
pub(super) fn function_url(cx: &TemplateContext, name: &str) -> String {
    let stack = &cx.settings.stack;
    let team = stack
        .team()
        .filter(|_| !name.starts_with(&stack.flat()) && !placeholder::is_missing(name));
    format!(
        "{}/",
        url(&team.map_or_else(
            || name.to_owned(),
            |it| definition::qualified_name(name, it)
        ))
    )
}

/// An output with each API's own URL in place of its [`url`].
pub(super) fn with_own_origins(text: &str) -> String {
    let prefix = url("");
    let mut pieces = text.split(&prefix);
    let mut result = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let rest =
            piece.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "-_@".contains(c));
        let key = format!("{}{}", placeholder::API, &piece[..piece.len() - rest.len()]);
        result.extend([&Placeholder::Fact(&key).to_string(), rest]);
    }
    result
}

/// The attributes that [`attribute`] knows.
pub(super) const fn attribute_names(kind: StackResourceKind) -> &'static [&'static str] {
    match kind {
        StackResourceKind::App => &["name", "host", "address"],
        StackResourceKind::Pool => &["name", "address"],
        StackResourceKind::Function => &["name", "arn", "url"],
        StackResourceKind::Bucket => &["name", "arn"],
        _ => &["name"],
    }
}

/// An attribute of a resource with this name. Their spelling is free, as the dialects differ.
pub(super) fn attribute(
    cx: &TemplateContext,
    kind: StackResourceKind,
    name: &str,
    attribute: &str,
) -> Option<String> {
    Some(match (kind, attribute.to_ascii_lowercase().as_str()) {
        (_, "name") => name.to_owned(),
        (StackResourceKind::App, "host") => {
            let labels = name.rsplit('/').filter(|it| !it.is_empty());
            let labels: Vec<_> = labels.map(|it| it.replace('.', "_")).collect();
            format!("{}.services.allot", labels.join("."))
        }
        (StackResourceKind::App, "address") => Placeholder::Fact(placeholder::AGENT).to_string(),
        (StackResourceKind::Pool, "address") => {
            Placeholder::Fact(&format!("{}{name}", placeholder::POOL)).to_string()
        }
        (StackResourceKind::Function, "arn") => definition::arn(name),
        (StackResourceKind::Function, "url") => function_url(cx, name),
        (StackResourceKind::Bucket, "arn") => format!("arn:aws:s3:::{name}"),
        _ => return None,
    })
}

/// Creates the resource that is being read, from its evaluated properties.
pub(super) fn read(cx: &TemplateContext, kind: StackResourceKind, properties: &TemplateNode) {
    let mut f = TemplateFields::of(cx, "", properties);
    let (line, explicit_name) = (f.line, f.take(name_key(kind)));
    let name = name(cx, kind, &cx.subject(), explicit_name.as_ref());
    match kind {
        StackResourceKind::Team => team(cx, name, f),
        StackResourceKind::Quota => {
            if !quota(cx, name, &mut f) {
                cx.no_effect(line, "the quota sets no limit, guarantee or weight");
            }
        }
        StackResourceKind::Pool => {
            let options = f.pairs("options");
            let spec = typed(cx, &mut f).map(|spec| PoolSpec { options, ..spec });
            spec.into_iter()
                .for_each(|spec| pool(cx, line, name.clone(), &spec));
        }
        StackResourceKind::Bucket => bucket(cx, line, name),
        StackResourceKind::App => {
            let (labels, env) = (f.pairs("labels"), f.node("env").with_children(as_text));
            let args = f.take("args").map(|args| args.with_children(as_text));
            let mem = f.size("mem");
            let mut spec = with_booleans(&TemplateNode::map(line, f.rest())).json();
            (spec["labels"], spec["env"], spec["mem"]) = (json!(labels), env.json(), json!(mem));
            spec["args"] = args.unwrap_or_default().json();
            app(cx, line, name, spec);
        }
        StackResourceKind::Function => {
            let (environment, tags) = (f.pairs("environment"), f.pairs("tags"));
            f.require("code");
            let source = f.node("code");
            let code = match source.as_str() {
                _ if source.get("image").is_some() => source.json(),
                place => {
                    let path = cx.local(source.line, place.unwrap_or("?"));
                    json!({"zip": cx.hash(source.line, path.map(|path| vec![CodePart::Path(path)]))})
                }
            };
            let code = serde_json::from_value(code)
                .map_err(|error| cx.refuse(source.line, format!("code: {error}")));
            if let (Some(rest), Ok(code)) = (typed(cx, &mut f), code) {
                function(
                    cx,
                    line,
                    name,
                    Definition {
                        code,
                        environment,
                        tags,
                        ..rest
                    },
                );
            }
        }
        StackResourceKind::Job | StackResourceKind::Schedule => {
            let (spec, at) = (job(cx, &mut f), f.line_of("schedule"));
            match f.text("schedule") {
                Some(text) => super::schedule::create(
                    cx,
                    at,
                    name,
                    &super::schedule::read(&mut f, &text, spec),
                ),
                None => cx.create(kind, name, json!(spec)),
            }
        }
    }
}

/// With `yes`, `no` and quoted words as booleans, in those of Marathon's fields that take one.
fn with_booleans(node: &TemplateNode) -> TemplateNode {
    const KEYS: [&str; 9] = [
        "requirePorts",
        "forcePullImage",
        "privileged",
        "extract",
        "executable",
        "cache",
        "ignoreHttp1xx",
        "preserveLastResponse",
        "tty",
    ];
    let Some(map) = node.as_map() else {
        return node.with_children(with_booleans);
    };
    let entries = map.iter().map(|(key, value)| match value.as_flag() {
        Some(flag) if KEYS.contains(&&**key) => {
            (key.clone(), TemplateNode::plain(value.line, flag))
        }
        _ if matches!(&**key, "labels" | "options") => (key.clone(), value.with_children(as_text)),
        _ => (key.clone(), with_booleans(value)),
    });
    TemplateNode::map(node.line, entries.collect())
}

pub(super) fn as_text(node: &TemplateNode) -> TemplateNode {
    match &node.content {
        Content::Plain(text) => TemplateNode::text(node.line, text),
        _ => node.clone(),
    }
}

fn lacks_input(spec: &Value) -> bool {
    placeholder::all(spec)
        .iter()
        .any(|found| matches!(found, Placeholder::Input(_)))
}

/// The remaining properties as a framework's own type, with an error for each that does not fit.
fn typed<T: DeserializeOwned>(cx: &TemplateContext, f: &mut TemplateFields<'_>) -> Option<T> {
    let (mut all, mut is_valid) = (serde_json::Map::new(), true);
    for (key, node) in f.rest() {
        // A parameter of CloudFormation is text even where a number or a boolean is meant.
        let readings = [
            Some(node.json()),
            node.as_flag().map(Value::Bool),
            node.as_str()
                .map(|text| TemplateNode::plain(0, text).json()),
            node.as_str().map(Value::from),
        ];
        let fits = |value: &Value| T::deserialize(&json!({ &*key: value })).is_ok();
        let value = readings
            .into_iter()
            .flatten()
            .find(fits)
            .unwrap_or_else(|| node.json());
        match T::deserialize(&json!({ &*key: value })) {
            Ok(_) => drop(all.insert(key.to_string(), value)),
            Err(_) if lacks_input(&value) => {}
            Err(error) => {
                cx.refuse(node.line, format!("{key}: {error}"));
                is_valid = false;
            }
        }
    }
    serde_json::from_value(all.into()).ok().filter(|_| is_valid)
}

fn team(cx: &TemplateContext, name: String, mut f: TemplateFields<'_>) {
    let members = f
        .contains("members")
        .then(|| f.texts("members").into_iter().collect());
    let is_plain = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '-');
    if !name.starts_with(|c: char| c.is_ascii_lowercase())
        || !name.chars().all(is_plain)
        || name.len() > 21
    {
        cx.refuse(f.line, format!("invalid team name \"{name:.100}\"; start with a letter, and use at most 21 lowercase letters, digits and hyphens"));
    }
    quota(cx, name.clone(), &mut f);
    match cx.settings.is_secured {
        true => cx.create(StackResourceKind::Team, name, json!(StackTeam { members })),
        false => cx.no_effect(
            f.line,
            "the team and its members: this cluster is not secured, so it has no users",
        ),
    }
}

/// Whether the properties set a quota or a weight.
fn quota(cx: &TemplateContext, role: String, f: &mut TemplateFields<'_>) -> bool {
    let is_set = ["limit", "guarantee", "weight"]
        .iter()
        .any(|key| f.contains(key));
    let thousandths = |amount: f64| (amount * 1000.0).round() / 1000.0;
    let [limit, guarantee] = ["limit", "guarantee"].map(|key| {
        let node = f.node(key);
        let mut amounts = TemplateFields::of(cx, key, &node);
        let read = node.entries().filter_map(|(name, _)| {
            let amount = match name {
                "mem" | "disk" => amounts.size(name)?.into(),
                _ => amounts.number(name)?,
            };
            Some((name.to_owned(), thousandths(amount)))
        });
        read.collect()
    });
    let weight = f.number("weight").map_or(1.0, thousandths);
    let mut quota = StackQuota {
        limit,
        guarantee,
        weight,
    };
    quota.guarantee.retain(|_, amount| *amount > 0.0);
    if let Err(error) = Role::parse(&role) {
        cx.refuse(f.line, error.to_string());
    }
    if weight == 0.0 {
        cx.refuse(f.line_of("weight"), "the weight is 0; use at least 0.001");
    }
    for (name, amount) in &quota.guarantee {
        if let Some(limit) = quota.limit.get(name).filter(|limit| *limit < amount) {
            cx.refuse(
                f.line_of("guarantee"),
                format!(
                    "the guarantee of {name} is {amount}, and its limit is {limit}; raise the limit"
                ),
            );
        }
    }
    if quota != StackQuota::default() {
        cx.create(StackResourceKind::Quota, role, json!(quota));
        return true;
    }
    is_set && cx.has_missing_inputs.get()
}

pub(super) fn pool(cx: &TemplateContext, line: usize, name: String, spec: &PoolSpec) {
    let valid = spec.validate().or_else(|error| {
        if cx.has_missing_inputs.get() {
            Ok(())
        } else {
            Err(error)
        }
    });
    if let Err(error) = pools::check_name("pool", &name).and(valid) {
        cx.refuse(line, error.to_string());
    }
    cx.create(StackResourceKind::Pool, name, json!(spec));
}

pub(super) fn bucket(cx: &TemplateContext, line: usize, name: String) {
    let is_plain = |c| matches!(c, 'a'..='z' | '0'..='9' | '.' | '-');
    if !(3..=63).contains(&name.len()) || !name.chars().all(is_plain) {
        cx.refuse(line, format!("invalid bucket name \"{name:.100}\"; use 3 to 63 lowercase letters, digits, dots and hyphens"));
    }
    if cx.settings.s3.is_none() {
        cx.block(line, "a bucket needs an S3 server; pass --s3 URL");
    }
    cx.create(
        StackResourceKind::Bucket,
        name,
        json!({"server": cx.settings.s3.as_ref().map(|s3| &s3.url)}),
    );
}

/// Takes Marathon's JSON, in which null means absent.
pub(super) fn app(cx: &TemplateContext, line: usize, id: String, mut spec: Value) {
    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    spec["id"] = json!(id);
    spec["labels"][OWNER_LABEL] = json!(cx.settings.stack.to_string());
    // A secret variable refers to the secret store, so that the app's versions do not hold it.
    let mut secrets = Vec::new();
    for value in spec
        .get_mut("env")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flat_map(|env| env.values_mut())
    {
        let text = value.as_str().unwrap_or_default();
        let found: Vec<_> = placeholder::within(text).collect();
        let id = match found[..] {
            [only @ Placeholder::Secret(id)] if only.to_string() == text => id.to_owned(),
            [_, ..] if found.iter().all(|it| matches!(it, Placeholder::Secret(_))) => {
                cx.secret_id(line, "derived", &cx.reveal(line, text))
            }
            _ => continue,
        };
        *value = json!({ "secret": id });
        secrets.push(id);
    }
    for id in secrets {
        if spec["secrets"].is_null() || spec["secrets"].is_object() {
            spec["secrets"][&id] =
                json!({"source": format!("{}/{id}", cx.settings.stack.secrets_path())});
        }
    }
    match parse_app(&spec) {
        Ok((_, warnings)) => {
            for warning in warnings {
                cx.no_effect(
                    line,
                    format!(
                        "{}: {}",
                        warning.path.trim_start_matches('/'),
                        warning.message
                    ),
                );
            }
        }
        Err(_) if lacks_input(&spec) => {}
        Err(problems) => problems.iter().for_each(|problem| cx.refuse(line, problem)),
    }
    cx.create(StackResourceKind::App, id, spec);
}

pub(super) fn function(cx: &TemplateContext, line: usize, name: String, mut function: Definition) {
    let stack = &cx.settings.stack;
    function
        .tags
        .insert(OWNER_LABEL.to_owned(), stack.to_string());
    function.role = function.role.or_else(|| stack.team().map(str::to_owned));
    connect_to_s3(cx, line, &mut function);
    if let Err(error) = DefinitionFormat::accept(&mut function) {
        cx.refuse(line, error.to_string());
    }
    let spec = crate::resource::function_spec(&function);
    let valid = function.validate().or_else(|error| {
        if lacks_input(&spec) {
            Ok(())
        } else {
            Err(error)
        }
    });
    if let Err(error) = definition::check_name(&name).and(valid) {
        cx.refuse(line, error.to_string());
    }
    cx.create(StackResourceKind::Function, name, spec);
}

/// Gives a function the S3 server of `--s3`, unless it has a server or a key of its own.
fn connect_to_s3(cx: &TemplateContext, line: usize, function: &mut Definition) {
    let watches = function
        .triggers
        .iter()
        .any(|it| matches!(it, Trigger::S3 { .. }));
    let environment = &mut function.environment;
    if s3_endpoint(environment).is_some()
        || environment.contains_key("AWS_ACCESS_KEY_ID") && !watches
    {
        return;
    }
    let mut set = |name: &str, value: &str| environment.insert(name.to_owned(), value.to_owned());
    match &cx.settings.s3 {
        Some(s3) => {
            let secret = cx.seal("s3-secret-key", &TemplateNode::text(line, &s3.secret));
            set("AWS_ENDPOINT_URL_S3", &s3.url);
            set("AWS_ACCESS_KEY_ID", &s3.key_id);
            set("AWS_SECRET_ACCESS_KEY", secret.as_str().unwrap_or_default());
            cx.note(
                line,
                "the function's environment gets your S3 server and access key",
            );
        }
        None if watches => {
            cx.block(
                line,
                "the function watches a bucket, which needs an S3 server; pass --s3 URL",
            );
            set("AWS_ENDPOINT_URL_S3", "(none)");
        }
        None => {}
    }
}

/// A command line for the shell.
pub(super) fn shell(command: String) -> Vec<String> {
    vec!["/bin/sh".to_owned(), "-c".to_owned(), command]
}

fn job(cx: &TemplateContext, f: &mut TemplateFields<'_>) -> StackJob {
    let line = f.line_of("submit_file");
    if let Some(file) = f.text("submit_file") {
        let text = cx
            .local(line, &file)
            .map(|path| code::read_text(&path, SUBMIT_LEN_MAX));
        let text =
            text.and_then(|text| text.map_err(|error| cx.block(line, error.to_string())).ok());
        return StackJob {
            submit: Some(text.unwrap_or_default()),
            ..StackJob::default()
        };
    }
    if let Some(text) = f.text("submit") {
        return StackJob {
            submit: Some(text),
            ..StackJob::default()
        };
    }
    if !f.contains("image") {
        f.require("command");
    }
    let command = f.node("command");
    let mut words = TemplateFields::of(
        cx,
        "",
        &TemplateNode::map(line, [("command".into(), command.clone())].into()),
    );
    let job = StackJob {
        submit: None,
        command: match command.as_str() {
            Some(_) => words.text("command").map(shell).unwrap_or_default(),
            None => words.texts("command"),
        },
        image: f.text("image"),
        force_pull: f.flag("force_pull").unwrap_or(false),
        cpus: f.number("cpus"),
        mem: f.size("mem"),
        gpus: f.gpus("gpus"),
        env: f.pairs("env"),
        uris: f.texts("uris"),
        retries: f.integer("retries"),
        count: f.integer("count"),
    };
    check_job(cx, f.line, &job);
    job
}

pub(super) fn check_job(cx: &TemplateContext, line: usize, job: &StackJob) {
    if job.count == Some(0)
        || job.mem == Some(0)
        || job.cpus.is_some_and(|n| !(0.001..=1e6).contains(&n))
    {
        cx.refuse(
            line,
            "a job needs a count, memory and cores above 0, and at most a million cores",
        );
    }
    let is_url = |uri: &&String| uri.contains("://") || placeholder::within(uri).next().is_some();
    if let Some(uri) = job.uris.iter().find(|uri| !is_url(uri)) {
        cx.refuse(
            line,
            format!("\"{uri:.100}\" in uris is not a URL; use one such as https://host/file"),
        );
    }
}
