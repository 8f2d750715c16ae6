//! Requests to the services framework's `/v2/apps`, for any HTTP transport.

use std::fmt::Display;

use http::Method;

/// The method and target of one request. An app id may have a leading slash, and is not escaped.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct AppsRequest {
    method: Method,
    target: String,
}

/// Optional fields of the apps in a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum AppListField {
    /// The number of tasks in each state.
    Counts,
    /// The deployments in progress.
    Deployments,
    /// The most recent task failure.
    LastTaskFailure,
    /// The tasks.
    Tasks,
}

impl AppsRequest {
    fn collection(method: Method) -> Self {
        let target = "/v2/apps".to_owned();
        Self { method, target }
    }

    fn app(method: Method, id: &str, suffix: &str) -> Self {
        let mut request = Self::collection(method);
        let id = id.strip_prefix('/').unwrap_or(id);
        request.target.extend(["/", id, suffix]);
        request
    }

    fn query(mut self, name: &str, value: impl Display) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        self.target += &format!("{separator}{name}={value}");
        self
    }

    /// Lists the apps.
    pub fn list() -> Self {
        Self::collection(Method::GET)
    }

    /// Creates the app in the body.
    pub fn create() -> Self {
        Self::collection(Method::POST)
    }

    /// Creates or updates every app in the body.
    pub fn put_all() -> Self {
        Self::collection(Method::PUT)
    }

    /// Reads an app.
    pub fn get(id: &str) -> Self {
        Self::app(Method::GET, id, "")
    }

    /// Creates or updates an app.
    pub fn put(id: &str) -> Self {
        Self::app(Method::PUT, id, "")
    }

    /// Updates some fields of an existing app.
    pub fn patch(id: &str) -> Self {
        Self::app(Method::PATCH, id, "")
    }

    /// Deletes an app.
    pub fn delete(id: &str) -> Self {
        Self::app(Method::DELETE, id, "")
    }

    /// Replaces an app's tasks.
    pub fn restart(id: &str) -> Self {
        Self::app(Method::POST, id, "/restart")
    }

    /// Lists an app's tasks.
    pub fn tasks(id: &str) -> Self {
        Self::app(Method::GET, id, "/tasks")
    }

    /// Lists an app's versions.
    pub fn versions(id: &str) -> Self {
        Self::app(Method::GET, id, "/versions")
    }

    /// Explains an app's state.
    pub fn why(id: &str) -> Self {
        Self::app(Method::GET, id, "/why")
    }

    /// Sets whether the change overrides a deployment in progress.
    pub fn force(self, is_forced: bool) -> Self {
        self.query("force", is_forced)
    }

    /// Like [`Self::force`], but omits the parameter when it has its default value.
    pub fn force_if(self, is_forced: bool) -> Self {
        if is_forced { self.force(true) } else { self }
    }

    /// Validates the change without applying it.
    pub fn dry_run(self) -> Self {
        self.query("dryRun", true)
    }

    /// Resets the fields that the body omits.
    pub fn replace(self) -> Self {
        self.query("partialUpdate", false)
    }

    /// Lists only the apps whose id contains `part`.
    pub fn id_contains(self, part: &str) -> Self {
        self.query("id", part)
    }

    /// Adds a field to each listed app.
    pub fn embed(self, field: AppListField) -> Self {
        let name = match field {
            AppListField::Counts => "apps.counts",
            AppListField::Deployments => "apps.deployments",
            AppListField::LastTaskFailure => "apps.lastTaskFailure",
            AppListField::Tasks => "apps.tasks",
        };
        self.query("embed", name)
    }

    /// The HTTP method.
    pub const fn method(&self) -> &Method {
        &self.method
    }

    /// The path and query.
    pub fn target(&self) -> &str {
        &self.target
    }

    /// The method and the target.
    pub fn into_parts(self) -> (Method, String) {
        (self.method, self.target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_follow_the_path_in_the_order_given() {
        for id in ["shop/web", "/shop/web"] {
            let request = AppsRequest::put(id).force(true).replace();
            let target = "/v2/apps/shop/web?force=true&partialUpdate=false";
            assert_eq!(request.into_parts(), (Method::PUT, target.to_owned()));
        }
        assert_eq!(AppsRequest::create().force_if(false).target(), "/v2/apps");
    }
}
