//! The two formats of a definition's JSON, and which reader gets which.
//!
//! Up to release 0.3.0, the worker options are JSON in a tag, and a definition with an unknown field
//! is rejected. The tag is translated wherever a definition enters or leaves, so nothing else sees
//! it.

use serde::Deserialize;

use super::{Definition, WorkerOptions, WorkerOptionsError};

/// The tag with a function's [`WorkerOptions`] as JSON, in the API's format 1.
pub const OPTIONS_TAG: &str = "allot:workers";

/// Where a definition has its worker options. It is the API's query parameter `format`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub enum DefinitionFormat {
    /// In [`OPTIONS_TAG`]. A client that names no format may be of 0.3.0, and gets this one.
    #[default]
    #[serde(rename = "1")]
    Tag,
    /// In [`Definition::worker_options`].
    #[serde(rename = "2")]
    Field,
}

/// Why the worker options of a new or changed definition are rejected.
#[derive(Debug, thiserror::Error)]
pub enum DefinitionFormatError {
    #[error(
        "the definition has both `worker_options` and the tag {OPTIONS_TAG} ({tag:?}); remove the \
         tag"
    )]
    GivenTwice { tag: String },
    #[error(transparent)]
    Invalid(#[from] WorkerOptionsError),
}

impl DefinitionFormat {
    /// The format that is written to disk. A replica of 0.3.0 may take over, or an operator may
    /// downgrade, and that release would not start on a record with the field. Both are read.
    pub const STORED: Self = Self::Tag;

    /// The formats in which a client offers a definition, until the framework knows one. Each has a
    /// query parameter that the frameworks which do not know it reject.
    pub const OFFERED: [(Self, &str); 2] = [
        (Self::Field, "format=2"),
        (Self::Tag, "worker_options=true"),
    ];

    /// Puts a definition into this format, just before it is written.
    pub fn write(self, definition: &mut Definition) {
        if self == Self::Tag && definition.needs_worker_options() {
            let options = std::mem::take(&mut definition.worker_options);
            let text = serde_json::to_string(&options).unwrap_or_default();
            definition.tags.insert(OPTIONS_TAG.to_owned(), text);
        }
    }

    /// Translates a definition that a user has sent in either format, and checks its options.
    ///
    /// # Errors
    /// An option is invalid or does not apply to the runtime, or both formats are used.
    pub fn accept(definition: &mut Definition) -> Result<(), DefinitionFormatError> {
        match definition.tags.get(OPTIONS_TAG) {
            None => definition.worker_options.check(definition)?,
            Some(tag) if !definition.worker_options.is_default() => {
                return Err(DefinitionFormatError::GivenTwice { tag: tag.clone() });
            }
            Some(_) => {
                definition.worker_options = options_in_tag(definition)?;
                definition.tags.remove(OPTIONS_TAG);
            }
        }
        Ok(())
    }

    /// Translates a definition that a framework has already accepted, in either format.
    ///
    /// Release 0.1.0 has accepted any text in the tag. An invalid one has no effect in any release,
    /// and is dropped.
    pub(crate) fn restore(definition: &mut Definition) {
        if definition.tags.contains_key(OPTIONS_TAG) {
            definition.worker_options = options_in_tag(definition).unwrap_or_default();
            definition.tags.remove(OPTIONS_TAG);
        }
    }
}

/// The checked options in a definition's tag, or the defaults if it has none.
pub(crate) fn options_in_tag(definition: &Definition) -> Result<WorkerOptions, WorkerOptionsError> {
    let Some(text) = definition.tags.get(OPTIONS_TAG) else {
        return Ok(WorkerOptions::default());
    };
    let options: WorkerOptions = serde_json::from_str(text)?;
    options.check(definition)?;
    Ok(options)
}

/// For `#[serde(with)]` on a definition that a framework has accepted.
pub(crate) mod stored {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use super::{Definition, DefinitionFormat};

    pub(crate) fn serialize<S: Serializer>(
        definition: &Definition,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        let mut definition = definition.clone();
        DefinitionFormat::STORED.write(&mut definition);
        definition.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Definition, D::Error> {
        let mut definition = Definition::deserialize(from)?;
        DefinitionFormat::restore(&mut definition);
        Ok(definition)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::internal::core::StoredFunction;
    use crate::internal::definition::FunctionView;

    /// An executor's options, as 0.3.0 writes them.
    const TAG: &str = r#"{"gpus":0.5,"image":null,"constraints":[],"host_user":"ann","idle_millis":null,"is_untimed":true}"#;

    /// A definition with every field of 0.3.0.
    fn released(runtime: &str, tag: &str) -> Value {
        json!({
            "role": "a", "code": {"zip": "00"}, "runtime": runtime, "handler": "main",
            "memory_mib": 128, "cpus": null, "timeout_secs": 3, "environment": {},
            "host_tmp": false, "workers_max": null, "retries": 2, "retry_delay_secs": 60,
            "event_age_max_secs": 21600, "triggers": [], "description": "",
            "tags": {"allot:workers": tag, "k": "v"}, "iam_role": "", "temporary": true,
        })
    }

    fn record(definition: &Value) -> Value {
        json!({
            "name": "p", "id": 7, "revision": 1, "definition": definition, "owner": "ann",
            "host_user": "ann", "modified_millis": 1, "code_len": 2,
        })
    }

    fn accepted(definition: Value) -> Result<Definition, DefinitionFormatError> {
        let mut definition = serde_json::from_value(definition).unwrap();
        DefinitionFormat::accept(&mut definition).map(|()| definition)
    }

    fn written(mut definition: Definition, format: DefinitionFormat) -> Value {
        format.write(&mut definition);
        json!(definition)
    }

    #[test]
    fn a_client_of_either_format_gets_back_what_it_sent() {
        let old = released("allot.python", TAG);
        let definition = accepted(old.clone()).unwrap();
        assert_eq!(written(definition.clone(), DefinitionFormat::Tag), old);
        let new = written(definition.clone(), DefinitionFormat::Field);
        assert_eq!(new["tags"], json!({"k": "v"}));
        assert_eq!(new["worker_options"]["gpus"], 0.5);
        assert_eq!(accepted(new).unwrap(), definition);
    }

    #[test]
    fn a_record_is_read_in_either_format_and_written_as_by_0_3_0() {
        let old = released("allot.python", TAG);
        let definition = accepted(old.clone()).unwrap();
        for stored in [old.clone(), json!(definition)] {
            let function: StoredFunction = serde_json::from_value(record(&stored)).unwrap();
            assert_eq!(function.definition, definition);
            assert_eq!(json!(function), record(&old));
        }
    }

    #[test]
    fn the_view_of_a_0_3_0_framework_is_translated() {
        let old = released("allot.python", TAG);
        let view: FunctionView = serde_json::from_value(json!({
            "name": "p", "unique_name": "p", "definition": old, "revision": 1, "modified": 1.5,
            "code_len": 2, "workers": 0, "waiting": 0, "failed_events": 0, "problem": null,
            "urls": {},
        }))
        .unwrap();
        assert_eq!(view.definition, accepted(old).unwrap());
    }

    #[test]
    fn a_definition_without_options_is_the_same_in_both_formats() {
        let tagged = written(Definition::default(), DefinitionFormat::Tag);
        assert_eq!(
            tagged,
            written(Definition::default(), DefinitionFormat::Field)
        );
        assert_eq!(
            (tagged.get("worker_options"), &tagged["tags"]),
            (None, &json!({}))
        );
    }

    #[test]
    fn an_invalid_tag_is_rejected_when_it_is_sent_and_has_no_effect_when_it_is_stored() {
        for tag in ["any text", r#"{"gpu":1}"#, r#"{"host_user":"root"}"#] {
            let old = released("provided", tag);
            let function: StoredFunction = serde_json::from_value(record(&old)).unwrap();
            assert!(function.definition.worker_options.is_default(), "{tag}");
            assert_eq!(json!(function.definition.tags), json!({"k": "v"}));
            assert!(accepted(old).is_err(), "{tag}");
        }
    }

    #[test]
    fn the_field_is_checked_and_excludes_the_tag() {
        let lending = json!({"runtime": "provided", "worker_options": {"host_user": "root"}});
        assert!(matches!(
            accepted(lending),
            Err(DefinitionFormatError::Invalid(_))
        ));
        let mut both = released("allot.python", TAG);
        both["worker_options"] = json!({"gpus": 1});
        assert!(matches!(
            accepted(both),
            Err(DefinitionFormatError::GivenTwice { .. })
        ));
    }
}
