//! Responses to REST requests, independent of HTTP.

use serde::Serialize;
use serde_json::{Value, json};

/// A response to a REST request.
#[derive(Debug, Clone, PartialEq)]
pub struct ServicesResponse {
    /// The HTTP status.
    pub status: u16,
    /// The JSON body, if any.
    pub body: Option<Value>,
    /// The deployment that was started, for the header `Marathon-Deployment-Id`.
    pub deployment: Option<String>,
    /// The URL of the created object, for the header `Location`.
    pub location: Option<String>,
}

impl ServicesResponse {
    /// JSON with a status.
    pub fn json(status: u16, body: Value) -> Self {
        Self {
            status,
            body: Some(body),
            deployment: None,
            location: None,
        }
    }

    /// 200 with JSON.
    pub fn ok(body: Value) -> Self {
        Self::json(200, body)
    }

    /// 200 with an object of one field. Unlike `json!` it does not copy the value, which may be large.
    pub fn named(key: &str, value: impl Into<Value>) -> Self {
        Self::ok(Value::from_iter([(key, value)]))
    }

    /// A status without a body.
    pub fn empty(status: u16) -> Self {
        Self {
            status,
            body: None,
            deployment: None,
            location: None,
        }
    }

    /// An error in Marathon's form: `{"message": …}`.
    pub fn error(status: u16, message: impl Into<String>) -> Self {
        Self::json(status, json!({ "message": message.into() }))
    }

    /// 404 for an app.
    pub fn no_app(app: &str) -> Self {
        Self::error(404, format!("App '{app}' does not exist"))
    }

    /// Adds the ignored fields as `warnings`, if there are any. Marathon has no such field, so only
    /// clients that sent something unusual receive it.
    #[must_use]
    pub fn with_warnings(mut self, warnings: &[Warning]) -> Self {
        if let (Some(Value::Object(body)), false) = (&mut self.body, warnings.is_empty()) {
            body.insert("warnings".to_owned(), json!(warnings));
        }
        self
    }

    /// Adds warnings to a successful response, or to the result of a dry run, which a deployment
    /// returns as its error.
    #[must_use]
    pub(in crate::core) fn and_earlier_warnings(mut self, warnings: &[Warning]) -> Self {
        if (200..=202).contains(&self.status)
            && !warnings.is_empty()
            && let body @ Value::Object(_) = self.body.get_or_insert_with(|| json!({}))
        {
            let later = body["warnings"].as_array().into_iter().flatten().cloned();
            body["warnings"] = warnings.iter().map(|it| json!(it)).chain(later).collect();
        }
        self
    }

    /// The first cause in an error.
    pub(in crate::core) fn message(&self) -> &str {
        let cause = (self.body.as_ref()).and_then(|it| {
            it.pointer("/details/0/errors/0")
                .or_else(|| it.get("message"))
        });
        cause.and_then(Value::as_str).unwrap_or_default()
    }

    /// Adds the validation errors of one item in a list to `problems`, with paths below `item`. Any
    /// other response is returned as the error.
    pub(in crate::core) fn collect_problems(
        self,
        item: &str,
        problems: &mut ValidationProblems,
    ) -> Result<(), Self> {
        let body = self.body.as_ref().filter(|_| self.status == 422);
        let details = body.and_then(|body| body.get("details")?.as_array());
        let Some(details) = details else {
            return Err(self);
        };
        let is_type_error = body.is_some_and(|body| body["message"] == INVALID_JSON);
        for detail in details {
            let path = detail.get("path").and_then(Value::as_str).unwrap_or("/");
            let at = format!("{item}{}", path.trim_end_matches('/'));
            let errors = detail.get("errors").and_then(Value::as_array);
            for error in errors.into_iter().flatten().filter_map(Value::as_str) {
                if is_type_error {
                    problems.type_error(at.clone(), error);
                } else {
                    problems.rule_error(at.clone(), error);
                }
            }
        }
        Ok(())
    }

    /// 422 for one field.
    pub fn invalid(path: &str, error: impl Into<String>) -> Self {
        let mut problems = ValidationProblems::default();
        problems.rule_error(path, error);
        problems.into_response()
    }
}

/// A field that was given but is ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Warning {
    /// The field's path.
    pub path: String,
    /// How the field was treated.
    pub message: String,
}

/// All errors and warnings for a request body, by path.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ValidationProblems {
    type_errors: Vec<(String, String)>,
    rule_errors: Vec<(String, String)>,
    warnings: Vec<Warning>,
}

/// Marathon's message for a value of the wrong type.
const INVALID_JSON: &str = "Invalid JSON";

/// The maximum number of reported problems. More would not help the user.
const PROBLEMS_MAX: usize = 50;

impl ValidationProblems {
    /// Records a value of the wrong type.
    pub fn type_error(&mut self, path: impl Into<String>, error: impl Into<String>) {
        if self.type_errors.len() < PROBLEMS_MAX {
            self.type_errors.push((path.into(), error.into()));
        }
    }

    /// Records a value that breaks a rule or is not supported.
    pub fn rule_error(&mut self, path: impl Into<String>, error: impl Into<String>) {
        if self.rule_errors.len() < PROBLEMS_MAX {
            self.rule_errors.push((path.into(), error.into()));
        }
    }

    /// Records an ignored value.
    pub fn ignored(&mut self, path: impl Into<String>, message: impl Into<String>) {
        if self.warnings.len() < PROBLEMS_MAX {
            self.warnings.push(Warning {
                path: path.into(),
                message: message.into(),
            });
        }
    }

    /// The warnings about ignored values.
    pub fn into_warnings(self) -> Vec<Warning> {
        self.warnings
    }

    /// Whether there are no errors.
    pub fn is_empty(&self) -> bool {
        self.type_errors.is_empty() && self.rule_errors.is_empty()
    }

    /// 422 with all details, type errors first. Marathon reports only type errors if there are any,
    /// and rule violations otherwise, so the message is chosen the same way.
    pub fn into_response(self) -> ServicesResponse {
        let message = if self.type_errors.is_empty() {
            "Object is not valid"
        } else {
            INVALID_JSON
        };
        let mut details: Vec<(String, Vec<String>)> = Vec::new();
        for (path, error) in self.type_errors.into_iter().chain(self.rule_errors) {
            match details.iter_mut().find(|(p, _)| *p == path) {
                Some((_, errors)) => errors.push(error),
                None => details.push((path, vec![error])),
            }
        }
        let details: Vec<Value> = details
            .into_iter()
            .map(|(path, errors)| json!({ "path": path, "errors": errors }))
            .collect();
        ServicesResponse::json(422, json!({ "message": message, "details": details }))
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{ServicesResponse as Answer, ValidationProblems as Problems};
