//! `allot function add`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use allotment_functions::internal::definition::{Code, Definition, FunctionView, parse_reference};
use allotment_functions::trigger::{Cors, Http, Trigger};
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use crate::context::CliContext;
use crate::conventions::WaitArgs;
use crate::exit::usage;
use crate::output::{self, OutputFormat};
use crate::parts::functions::client::api::FunctionsApi;
use crate::parts::functions::client::settings::{FunctionSettingsArgs, seconds};

#[derive(Debug, clap::Args)]
pub(super) struct FunctionDeployArgs {
    /// Name of the function, its code, or both. The name defaults to that of the file or directory
    #[arg(value_name = "[NAME] [PATH]", num_args = 1..=2, required = true)]
    target: Vec<PathBuf>,
    /// Run this container image, whose entrypoint is a Lambda runtime; --handler replaces its CMD
    #[arg(long, conflicts_with = "runtime")]
    image: Option<String>,
    #[command(flatten)]
    settings: FunctionSettingsArgs,
    /// Repeat a failed asynchronous event this often [default: 2]
    #[arg(long, value_name = "COUNT")]
    retries: Option<u32>,
    /// Wait this long before the first retry, and twice as long before each further one [default: 60s]
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    retry_delay: Option<u32>,
    /// Reset the settings, variables and triggers that you omit to their defaults
    #[arg(long)]
    replace: bool,
    /// Check the code and show the settings that would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    // Workers start with the first call, so the change is complete as soon as it is accepted.
    #[command(flatten)]
    _wait: WaitArgs<true>,
    #[command(flatten)]
    triggers: TriggerArgs,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Triggers")]
struct TriggerArgs {
    /// Give the function a URL, for callers with permission in its role
    #[arg(long)]
    http: bool,
    /// Let anyone call that URL, without authentication
    #[arg(long, requires = "http")]
    public: bool,
    /// Also serve it at this host name of the ingress
    #[arg(long, requires = "http", value_name = "NAME")]
    host: Option<String>,
    /// Let pages of this origin call it from a browser, such as `https://app.example` or `*`
    /// (repeatable)
    #[arg(long, requires = "http", value_name = "ORIGIN")]
    cors: Vec<String>,
    /// Call it on a schedule in UTC, such as `rate(5 minutes)` or `cron(0 12 * * ? *)` (repeatable)
    #[arg(long, value_name = "EXPRESSION")]
    schedule: Vec<String>,
    /// Call it for each new or changed file in DIR or `DIR/*SUFFIX`, on the framework's host (repeatable)
    #[arg(long, value_name = "DIR", value_parser = directory)]
    directory: Vec<Trigger>,
    /// Call it for each upload to BUCKET, BUCKET/PREFIX or `BUCKET/PREFIX*SUFFIX`, on the server that
    /// its variable `AWS_ENDPOINT_URL_S3` names (repeatable)
    #[arg(long, value_name = "BUCKET", value_parser = bucket)]
    s3: Vec<Trigger>,
}

/// The text before and after the only `*`.
fn around_star(text: &str) -> Result<(&str, String), String> {
    let (before, suffix) = text.split_once('*').unwrap_or((text, ""));
    match suffix.contains(['*', '/', '?', '[', '{']) {
        true => Err("only a plain suffix can follow the `*`, as in `*.jpg`".to_owned()),
        false => Ok((before, suffix.to_owned())),
    }
}

fn directory(text: &str) -> Result<Trigger, String> {
    let (path, suffix) = around_star(text)?;
    if path != text && !path.ends_with('/') {
        return Err("use DIR or DIR/*SUFFIX".to_owned());
    }
    let path = std::path::absolute(path).map_err(|error| error.to_string())?;
    let path = path.components().collect::<PathBuf>().display().to_string();
    Ok(Trigger::Directory { path, suffix })
}

fn bucket(text: &str) -> Result<Trigger, String> {
    let (location, suffix) = around_star(text.trim_start_matches("s3://"))?;
    let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
    Ok(Trigger::S3 {
        bucket: bucket.to_owned(),
        prefix: prefix.to_owned(),
        suffix,
        removed: false,
    })
}

impl TriggerArgs {
    fn into_list(self) -> Vec<Trigger> {
        let http = self.http.then(|| {
            Trigger::Http(Http {
                public: self.public,
                host: self.host,
                cors: (!self.cors.is_empty()).then(|| Cors::for_origins(self.cors).into()),
                ..Http::default()
            })
        });
        let schedules = self
            .schedule
            .into_iter()
            .map(|expression| Trigger::Schedule {
                expression,
                input: None,
            });
        http.into_iter()
            .chain(schedules)
            .chain(self.directory)
            .chain(self.s3)
            .collect()
    }
}

impl FunctionDeployArgs {
    /// The function's name, and the path of its code unless the code is unchanged or an image.
    fn target(&self) -> anyhow::Result<(String, Option<&Path>)> {
        let first = &self.target[0];
        let text = first.display().to_string();
        let (name, path) = match (self.target.get(1), &self.image) {
            (Some(_), Some(_)) => return Err(usage("give either a path or --image")),
            (None, None) if first.exists() || parse_reference(&text).is_err() => {
                let full = std::path::absolute(first)?;
                (
                    full.file_stem().unwrap_or_default().display().to_string(),
                    Some(first),
                )
            }
            (path, _) => (text, path),
        };
        let name = parse_reference(&name)
            .map_err(|reason| usage(format!("{reason}, as in `allot function add NAME PATH`")))?;
        Ok((name, path.map(PathBuf::as_path)))
    }
}

/// Prints the names of the settings that would change. Values are omitted, because variables may
/// hold passwords.
fn preview(
    ctx: &CliContext,
    name: &str,
    before: Option<&Definition>,
    after: &Definition,
) -> anyhow::Result<()> {
    after.validate().map_err(usage)?;
    let (old, new) = (json!(before), json!(after));
    let names = [&old, &new]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(|fields| fields.keys());
    let changed = BTreeSet::from_iter(
        names
            .filter(|name| old[name] != new[name])
            .map(String::as_str),
    );
    let message = match before {
        None => format!(
            "function {name} would be added: {}",
            super::view::code(after)
        ),
        Some(_) if changed.is_empty() => "nothing would change".to_owned(),
        Some(_) => format!(
            "function {name} would be changed: {}",
            Vec::from_iter(changed.clone()).join(", ")
        ),
    };
    output::done(
        ctx.output,
        json!({ "name": name, "is_new": before.is_none(), "changed": changed }),
        &message,
    )
}

pub(super) async fn run(
    ctx: &CliContext,
    api: &FunctionsApi,
    args: FunctionDeployArgs,
) -> anyhow::Result<()> {
    let (name, path) = args.target()?;
    let role = args.settings.role.as_ref().map(ToString::to_string);
    let query = form_urlencoded::Serializer::new(String::new())
        .append_pair("changeable_in", role.as_deref().unwrap_or_default())
        .finish();
    let reply = api
        .request(Method::GET, &format!("{name}?{query}"), None)
        .await?;
    let is_new = reply.status == StatusCode::NOT_FOUND;
    let mut definition = match reply.status {
        StatusCode::NOT_FOUND if path.is_some() || args.image.is_some() => Definition {
            role: name.split_once('@').map(|(_, role)| role.to_owned()),
            ..Definition::default()
        },
        StatusCode::NOT_FOUND => {
            return Err(usage(format!(
                "{name} is neither a file nor a function; give the path of its code, or --image"
            )));
        }
        _ => reply.ok()?.json::<FunctionView>()?.definition,
    };
    let before = (!is_new).then(|| definition.clone());
    if args.replace {
        let Definition {
            role,
            code,
            runtime,
            handler,
            ..
        } = definition;
        definition = Definition {
            role,
            code,
            runtime,
            handler,
            ..Definition::default()
        };
    }
    match (args.image.clone(), &mut definition.code) {
        (Some(image), Code::Image { name, .. }) if !args.replace => *name = image,
        (Some(name), code) => {
            *code = Code::Image {
                name,
                entrypoint: Vec::new(),
                command: Vec::new(),
                workdir: None,
            };
            (definition.runtime, definition.handler) = Default::default();
        }
        (None, _) => {}
    }
    args.settings.apply(&mut definition)?;
    let archive = path
        .map(|path| args.settings.pack(path, &mut definition))
        .transpose()?;
    if let Code::Image { command, .. } = &mut definition.code
        && !definition.handler.is_empty()
    {
        *command = vec![std::mem::take(&mut definition.handler)];
    }
    definition.retries = args.retries.unwrap_or(definition.retries);
    definition.retry_delay_secs = args.retry_delay.unwrap_or(definition.retry_delay_secs);
    let triggers = args.triggers.into_list();
    if !triggers.is_empty() {
        definition.triggers.clone_from(&triggers);
    }
    if args.dry_run {
        return preview(ctx, &name, before.as_ref(), &definition);
    }
    let view = api.define(&name, &definition, archive, is_new).await?;
    for trigger in triggers
        .iter()
        .filter(|it| matches!(it, Trigger::S3 { .. } | Trigger::Directory { .. }))
    {
        output::note(&format!(
            "output that matches {trigger} would call the function again; write it elsewhere"
        ));
    }
    view.problem
        .iter()
        .chain(&view.url_problem)
        .for_each(|problem| output::note(problem));
    if ctx.output != OutputFormat::Table {
        return output::one(ctx.output, &view, &[]);
    }
    let code = super::view::code(&view.definition);
    output::line(&output::sanitize(&format!(
        "function {name} deployed: {code}"
    )))?;
    view.urls.values().try_for_each(|url| output::line(url))
}
