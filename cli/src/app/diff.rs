//! Human-readable previews of a change: `--dry-run`.

use allotment_operator::apps::AppsRequest;
use allotment_operator::ingress;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::Method;
use serde_json::{Value, json};

use super::api::{ServicesApiClient, checked_id};
use super::is_group;
use super::pods::{is_pod, pod_path};
use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, OutputFormat};

/// The released command `allot app diff`: previews a definition whether or not its app exists.
pub(super) async fn diff(
    ctx: &CliContext,
    api: &ServicesApiClient,
    body: Value,
) -> anyhow::Result<()> {
    let id = body["id"].as_str();
    let id = id.ok_or_else(|| CliError::Usage("the definition in the file has no id".to_owned()));
    let target = if body.is_array() {
        AppsRequest::put_all().target().to_owned()
    } else if is_group(&body) {
        "/v2/groups".to_owned()
    } else if is_pod(&body) {
        pod_path(id?, "", false)?
    } else {
        AppsRequest::put(checked_id(id?)?).target().to_owned()
    };
    preview(ctx, api, (Method::PUT, target), Some(body)).await
}

/// Sends a request as a dry run and prints what would change.
pub(super) async fn preview(
    ctx: &CliContext,
    api: &ServicesApiClient,
    (method, target): (Method, String),
    body: Option<Value>,
) -> anyhow::Result<()> {
    let separator = if target.contains('?') { '&' } else { '?' };
    let target = format!("{target}{separator}dryRun=true&embed=changes");
    let mut answer: Value = api.request(method, &target, body).await?.json()?;
    let mut warnings = answer["warnings"].as_array().cloned().unwrap_or_default();
    for change in answer
        .get_mut("changes")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        let encoded = change
            .as_object_mut()
            .and_then(|it| it.remove("serviceDefinition"));
        if let Some(encoded) = encoded.as_ref().and_then(Value::as_str) {
            let problems = ingress::preview(ctx, &BASE64_STANDARD.decode(encoded)?).await?;
            warnings.extend(
                problems
                    .iter()
                    .map(|it| json!({ "path": change["app"], "message": it })),
            );
        }
    }
    if !warnings.is_empty() {
        answer["warnings"] = warnings.into();
    }
    print_changes(ctx, &answer)
}

fn print_changes(ctx: &CliContext, answer: &Value) -> anyhow::Result<()> {
    if ctx.output != OutputFormat::Table {
        return output::one(ctx.output, answer, &[]);
    }
    super::note_warnings(answer);
    let changes = answer.get("changes").and_then(Value::as_array);
    let lines: Vec<String> = changes.into_iter().flatten().flat_map(lines).collect();
    if lines.is_empty() {
        return output::line("nothing would change");
    }
    output::line(&output::lines(&lines.join("\n")))
}

fn lines(change: &Value) -> Vec<String> {
    let text = |value: &Value, key: &str| {
        let text = value.get(key).and_then(Value::as_str);
        text.unwrap_or_default().to_owned()
    };
    let list = |key: &str| {
        change
            .get(key)
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
    };
    let mut lines = vec![format!(
        "{} would be {}",
        text(change, "app"),
        text(change, "is")
    )];
    for field in list("fields") {
        differences(
            &text(field, "field"),
            &field["from"],
            &field["to"],
            &mut lines,
        );
    }
    let ends = |instance: &&Value| instance.get("ends") == Some(&Value::Bool(true));
    for instance in list("instances").filter(ends) {
        lines.push(format!(
            "  {} on {} would be stopped",
            text(instance, "id"),
            text(instance, "host")
        ));
    }
    let stay = list("instances").filter(|instance| !ends(instance)).count();
    let starts = change.get("starts").and_then(Value::as_u64).unwrap_or(0);
    for (n, action) in [(stay as u64, "stay unchanged"), (starts, "start")] {
        if n > 0 {
            lines.push(format!("  instances that {action}: {n}"));
        }
    }
    lines
}

/// For longer values, only the parts that differ are shown.
const VALUE_LEN_MAX: usize = 60;

fn differences(path: &str, from: &Value, to: &Value, lines: &mut Vec<String>) {
    let is_long = from.to_string().len() > VALUE_LEN_MAX;
    match (from, to) {
        _ if from == to => {}
        (Value::Object(a), Value::Object(b)) if is_long => {
            for key in a.keys().chain(b.keys().filter(|key| !a.contains_key(*key))) {
                differences(&format!("{path}.{key}"), &from[key], &to[key], lines);
            }
        }
        (Value::Array(a), Value::Array(b)) if is_long => {
            for i in 0..a.len().max(b.len()) {
                differences(&format!("{path}[{i}]"), &from[i], &to[i], lines);
            }
        }
        _ => lines.push(format!("  {path}: {from} -> {to}")),
    }
}
