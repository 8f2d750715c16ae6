//! A client for the parts of the services framework's REST API that `allot app` needs.

use allotment_operator::apps::AppsRequest;
use allotment_operator::message::existing_group;
use allotment_types::shell;
use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde_json::Value;

use super::view::AppDetails;
use crate::exit::CliError;
use crate::http::{self, RestResponse};
use crate::rpc::PeerComponent;

/// A client of the services framework's REST API.
pub(super) struct ServicesApiClient {
    pub(super) url: String,
}

impl ServicesApiClient {
    pub(super) async fn find_in(ctx: &allotment_operator::ClusterClient) -> anyhow::Result<Self> {
        let url = ctx.services_url().await?;
        Ok(Self { url })
    }

    pub(super) async fn request(
        &self,
        method: Method,
        target: &str,
        body: Option<Value>,
    ) -> anyhow::Result<RestResponse> {
        let url = format!("{}{target}", self.url);
        let body = body.map(|body| Bytes::from(body.to_string()));
        let reply = http::request(PeerComponent::Services, method, &url, body).await?;
        match terminal_error_text(&reply) {
            Some(text) => Err(CliError::Usage(text).into()),
            None => reply.ok(),
        }
    }
    pub(super) async fn send(
        &self,
        request: AppsRequest,
        body: Option<Value>,
    ) -> anyhow::Result<RestResponse> {
        let (method, target) = request.into_parts();
        self.request(method, &target, body).await
    }

    pub(super) async fn get<T: serde::de::DeserializeOwned>(
        &self,
        target: &str,
    ) -> anyhow::Result<T> {
        self.request(Method::GET, target, None).await?.json()
    }

    pub(super) async fn apps(&self) -> anyhow::Result<Vec<AppDetails>> {
        #[derive(Deserialize)]
        struct AppListResponse {
            apps: Vec<AppDetails>,
        }
        let mut all = self
            .get::<AppListResponse>(AppsRequest::list().target())
            .await?
            .apps;
        all.extend(self.pods(None).await?);
        all.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(all)
    }

    pub(super) async fn app(&self, app: &str) -> anyhow::Result<AppDetails> {
        #[derive(Deserialize)]
        struct SingleAppResponse {
            app: AppDetails,
        }
        if let Some(pod) = self.pods(Some(app)).await?.pop() {
            return Ok(pod);
        }
        let request = AppsRequest::get(checked_id(app)?);
        Ok(self.get::<SingleAppResponse>(request.target()).await?.app)
    }

    /// `/v2/apps/ID/why`; null if the server has none.
    pub(super) async fn explanation(&self, app: &str) -> anyhow::Result<Value> {
        Ok(self
            .find(AppsRequest::why(checked_id(app)?).target())
            .await?
            .unwrap_or_default())
    }
}

/// Rewrites Marathon's errors for a terminal: a lock gets the command that overrides it, and
/// multiple problems are printed one per line.
fn terminal_error_text(reply: &RestResponse) -> Option<String> {
    let body: Value = serde_json::from_slice(&reply.body).ok()?;
    if reply.status == StatusCode::CONFLICT {
        let message = body.get("message").and_then(Value::as_str);
        if let Some(exists) = message.and_then(existing_group) {
            let to_do =
                "change it with `allot app update GROUP FILE`, where FILE lists every app to keep";
            return Some(format!("{exists} {to_do}"));
        }
        let ids = body.get("deployments")?.as_array()?.iter();
        let stopped = ids.clone().find_map(|it| it["allotStopped"].as_str());
        let ids: Vec<&str> = ids.filter_map(|d| d.get("id")?.as_str()).collect();
        if let Some(cause) = stopped {
            return Some(format!(
                "it is locked by deployment {}, which has stopped. {cause} With --force, the app gets its new definition anyway",
                ids.join(", ")
            ));
        }
        return Some(format!(
            "it is locked by deployment {}; wait for that to finish, or override it:\n  {} \
             --force",
            ids.join(", "),
            shell_command_line(std::env::args())
        ));
    }
    let details = body
        .get("details")?
        .as_array()
        .filter(|all| all.len() > 1)?;
    let mut text = body.get("message")?.as_str()?.to_owned();
    for detail in details {
        let path = detail.get("path").and_then(Value::as_str).unwrap_or("/");
        let errors = detail.get("errors").and_then(Value::as_array);
        for error in errors.into_iter().flatten().filter_map(Value::as_str) {
            text.push_str(&format!("\n  {path}: {error}"));
        }
    }
    Some(text)
}

/// Formats a command line so that it can be pasted into a shell.
fn shell_command_line(mut args: impl Iterator<Item = String>) -> String {
    let program = args.next().unwrap_or_default();
    let program = program.rsplit('/').next().unwrap_or_default().to_owned();
    let quoted = args.map(|arg| shell::quote_if_needed(&arg));
    let words: Vec<String> = std::iter::once(program).chain(quoted).collect();
    words.join(" ")
}

/// The path of an app with its leading slash.
pub(super) fn path(app: &str) -> String {
    format!("/{}", app.trim_matches('/'))
}

/// The id without its outer slashes, if it is safe in a URL.
pub(super) fn checked_id(app: &str) -> anyhow::Result<&str> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/-._".contains(c);
    let trimmed = app.trim_matches('/');
    if trimmed.is_empty() || !trimmed.chars().all(plain) {
        return Err(CliError::Usage(format!(
            "{app:?} is not a valid app id; use a lower-case path such as /web or /shop/web"
        ))
        .into());
    }
    Ok(trimmed)
}

/// The query that overrides a deployment in progress, if `force` is set.
pub(super) const fn force_query(force: bool) -> &'static str {
    if force { "?force=true" } else { "" }
}

/// The request path for a group.
pub(super) fn group_path(group: &str, force: bool) -> anyhow::Result<String> {
    Ok(format!(
        "/v2/groups/{}{}",
        checked_id(group)?,
        force_query(force)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(status: u16, body: &str) -> RestResponse {
        RestResponse {
            status: StatusCode::from_u16(status).unwrap(),
            deployment: None,
            body: Bytes::copy_from_slice(body.as_bytes()),
        }
    }

    #[test]
    fn a_lock_names_the_command_that_overrides_it() {
        let text = terminal_error_text(&reply(
            409,
            r#"{"message":"App is locked… '/v2/deployments/<DEPLOYMENT_ID>'","deployments":[{"id":"d-1"}]}"#,
        ));
        let text = text.unwrap();
        assert!(text.contains("d-1") && text.ends_with(" --force"), "{text}");
        assert!(!text.contains("DEPLOYMENT_ID"));
        let exists = r#"{"message":"An app with id [/x] already exists."}"#;
        assert_eq!(terminal_error_text(&reply(409, exists)), None);
        let args = ["/usr/bin/allot", "app", "add", "my app's.json"].map(str::to_owned);
        assert_eq!(
            shell_command_line(args.into_iter()),
            r"allot app add 'my app'\''s.json'"
        );
    }

    #[test]
    fn several_problems_are_printed_one_per_line() {
        let body = r#"{"message":"Object is not valid","details":[
            {"path":"/cpus","errors":["too few"]},{"path":"/mem","errors":["too little","odd"]}]}"#;
        assert_eq!(
            terminal_error_text(&reply(422, body)).unwrap(),
            "Object is not valid\n  /cpus: too few\n  /mem: too little\n  /mem: odd"
        );
    }

    #[test]
    fn an_app_may_be_named_with_or_without_slashes() {
        for id in ["web", "/web", "/web/"] {
            assert_eq!(
                AppsRequest::restart(checked_id(id).unwrap())
                    .force(true)
                    .target(),
                "/v2/apps/web/restart?force=true"
            );
        }
        for id in ["", "/", "a b", "a?b", "a#b", "a%2fb", "ä"] {
            assert!(checked_id(id).is_err(), "{id:?}");
        }
    }
}
