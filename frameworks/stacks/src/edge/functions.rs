//! A stack's functions, which other roles' functions may share their names with.

use std::collections::BTreeMap;

use allotment_framework_sdk::runtime::Report;
use allotment_functions::archive;
use allotment_functions::internal::definition::{FunctionView, short_name};
use anyhow::ensure;
use hyper::Method;
use serde_json::Value;

use super::resources::{ObservedResources, RecordsByName};
use super::session::StackSession;
use crate::engine::{Observed, StackResourceHealth};
use crate::template::code;
use crate::{OWNER_LABEL, StackResourceKind};

impl StackSession<'_> {
    async fn all_functions(&mut self) -> anyhow::Result<Vec<FunctionView>> {
        self.get(StackResourceKind::Function, "/v1/functions").await
    }

    fn owns(&self, view: &FunctionView) -> bool {
        view.definition.tags.get(OWNER_LABEL) == Some(&self.name.to_string())
    }

    /// For each name, the stack's own function, or else the one in the role that it would have.
    pub(super) async fn functions(
        &mut self,
        wanted: &RecordsByName<'_>,
    ) -> anyhow::Result<ObservedResources> {
        let mut chosen = BTreeMap::new();
        for view in self.all_functions().await? {
            let Some(record) = wanted.get(view.name.as_str()) else {
                continue;
            };
            let is_in_role = match record.resource.spec["role"].as_str() {
                Some(role) => view.definition.role.as_deref() == Some(role),
                None => !view.unique_name.contains('@'),
            };
            if self.owns(&view) || is_in_role && !chosen.contains_key(&view.name) {
                chosen.insert(view.name.clone(), view);
            }
        }
        let mut problems = Vec::new();
        if chosen.values().any(|it| it.problem.is_some()) {
            problems = self
                .get::<Report>(StackResourceKind::Function, "/v1/why")
                .await?
                .items;
            problems.retain(|item| {
                item.details
                    .as_ref()
                    .is_some_and(|it| it.get("missing_interpreter").is_some())
            });
        }
        let observe = |(name, view): (String, FunctionView)| {
            self.function_references
                .insert(name.clone(), view.reference());
            let mut function =
                Observed::defined_function(crate::resource::function_spec(&view.definition));
            let id = if view.unique_name.is_empty() {
                &name
            } else {
                &view.unique_name
            };
            if let Some(item) = problems.iter().find(|it| it.id == *id) {
                function.health =
                    StackResourceHealth::Failed(format!("{}. {}", item.headline, item.next));
            }
            (name, function)
        };
        Ok(chosen.into_iter().map(observe).collect())
    }

    pub(super) fn function_path(&self, name: &str) -> String {
        let reference = self.function_references.get(name);
        format!("/v1/functions/{}", reference.map_or(name, String::as_str))
    }

    /// The URL of one of the stack's APIs, without a slash at its end.
    pub(super) async fn api_url(&mut self, api: &str) -> anyhow::Result<Option<String>> {
        let all = self.all_functions().await?;
        let mut urls = all
            .iter()
            .filter(|it| self.owns(it))
            .flat_map(|it| &it.urls);
        let found = urls.find(|(name, _)| short_name(name) == short_name(api));
        Ok(found.map(|(_, url)| url.trim_end_matches('/').to_owned()))
    }

    /// Uploads a function's code. The code of an earlier revision is still on the server.
    pub(super) async fn upload(&mut self, function: &Value) -> anyhow::Result<()> {
        let hash = function["code"]["zip"].as_str().unwrap_or_default();
        let key = (
            function["role"].as_str().map(str::to_owned),
            hash.to_owned(),
        );
        let Some(parts) = self
            .files
            .code
            .get(hash)
            .filter(|_| !self.uploaded.contains(&key))
            .cloned()
        else {
            return Ok(());
        };
        let zip = tokio::task::spawn_blocking(move || code::pack(&parts)).await??;
        ensure!(
            archive::hash(&zip) == hash,
            "its code has changed since the plan was made; apply again"
        );
        let query = key
            .0
            .as_ref()
            .map(|role| format!("?role={role}"))
            .unwrap_or_default();
        self.request(
            StackResourceKind::Function,
            Method::POST,
            &format!("/v1/function-code{query}"),
            Some(zip.into()),
        )
        .await?;
        self.uploaded.insert(key);
        Ok(())
    }
}
