//! Lists the versions of an app, and rolls back to one.

use allotment_operator::apps::AppsRequest;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::AppChangeFlags;
use super::api::{ServicesApiClient, checked_id, path};
use super::pods::pod_path;
use super::view::rollback_text;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, TableCell, TableRow};

/// One version of an app.
#[derive(Debug, Serialize)]
struct VersionRow {
    version: String,
    present: bool,
}

impl TableRow for VersionRow {
    const COLUMNS: &'static [&'static str] = &["VERSION", "CURRENT"];

    fn cells(&self) -> Vec<TableCell> {
        let mark = if self.present { "yes" } else { "" };
        vec![self.version.as_str().into(), mark.into()]
    }
}

async fn list_versions(api: &ServicesApiClient, app: &str) -> anyhow::Result<Vec<String>> {
    #[derive(Deserialize)]
    struct Versions {
        versions: Vec<String>,
    }
    if api.pod(app).await?.is_some() {
        return api.get(&pod_path(app, "::versions", false)?).await;
    }
    let request = AppsRequest::versions(checked_id(app)?);
    Ok(api.get::<Versions>(request.target()).await?.versions)
}

pub(super) async fn versions(
    ctx: &CliContext,
    api: &ServicesApiClient,
    app: &str,
) -> anyhow::Result<()> {
    let present = api.app(app).await?.version;
    let rows: Vec<VersionRow> = list_versions(api, app)
        .await?
        .into_iter()
        .map(|version| VersionRow {
            present: version == present,
            version,
        })
        .collect();
    output::rows(ctx.output, &rows)
}

pub(super) async fn rollback(
    ctx: &CliContext,
    api: &ServicesApiClient,
    app: &str,
    version: Option<String>,
    mut change: AppChangeFlags,
) -> anyhow::Result<()> {
    // An update on trial waits for just this, so its lock needs no --force.
    let explanation = api.explanation(&path(app)).await.unwrap_or_default();
    let before_canaries = explanation["canary"]["previousVersion"]
        .as_str()
        .map(str::to_owned);
    change.force |= before_canaries.is_some();
    let version = match version.or(before_canaries) {
        Some(version) => version,
        None => {
            let all = list_versions(api, app).await?;
            let previous = all.into_iter().nth(1).ok_or_else(|| {
                CliError::Usage(format!("app {} has no earlier version", path(app)))
            })?;
            let rollback = &explanation["lastRollback"];
            // Versions are times in one format, so they compare as text.
            if rollback["failedVersion"]
                .as_str()
                .is_some_and(|failed| *previous <= *failed)
            {
                return Err(CliError::Usage(format!(
                    "app {0} was already rolled back {1}\n\
                     to go back further, name a version from `allot app versions {0}`",
                    path(app),
                    rollback_text(rollback)
                ))
                .into());
            }
            previous
        }
    };
    if api.pod(app).await?.is_some() {
        if !list_versions(api, app).await?.contains(&version) {
            let message =
                format!("{app} has no version {version:?}; see `allot app versions {app}`");
            return Err(CliError::Usage(message).into());
        }
        let definition = api
            .get(&pod_path(app, &format!("::versions/{version}"), false)?)
            .await?;
        let request = (hyper::Method::PUT, pod_path(app, "", change.force)?);
        let summary = format!("pod {} rolled back to {version}", path(app));
        return change
            .apply(ctx, api, request, Some(definition), &summary)
            .await;
    }
    let target = format!(
        "{}/{version}",
        AppsRequest::versions(checked_id(app)?).target()
    );
    // The request below reports a version that does not exist.
    if let Ok(Some(earlier)) = api.find(&target).await
        && let Some(n_earlier) = earlier["instances"].as_u64()
        && let n_now = api.app(app).await?.instances
        && n_earlier != u64::from(n_now)
    {
        output::note(&format!(
            "that version has {n_earlier} instance(s) instead of {n_now}; `allot app versions {0}` lists the others, and `allot app scale {0} {n_now}` scales it back",
            path(app)
        ));
    }
    let request = AppsRequest::put(checked_id(app)?).force_if(change.force);
    let body = json!({ "version": version });
    let summary = format!("app {} rolled back to {version}", path(app));
    change
        .apply(ctx, api, request.into_parts(), Some(body), &summary)
        .await
}
