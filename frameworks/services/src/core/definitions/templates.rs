//! Swarm's templates, such as `{{.Task.Slot}}`, in variables, the host name and mounts.
//!
//! The import expands those that the file decides. With the label [`TEMPLATES`], the others are
//! expanded for each task. Any other action stays text.

use std::borrow::Cow;

use allotment_proto::internal::platform::{self, Platform};

use crate::core::app::AppDefinition;
use crate::core::constraint::ConstraintFields;
use crate::core::container::AppVolume;
use crate::core::instance::{AppInstance, InstanceTask};
use crate::core::names;
use crate::core::options::{ALIASES, TEMPLATES};
use crate::core::secret::AppEnvValue;

const SLOT: &str = ".Task.Slot";
const ARCHITECTURE: &str = ".Node.Platform.Architecture";
/// The actions that depend on the task, each with a value that is valid wherever the real ones are.
const SAMPLES: [(&str, &str); 5] = [
    (SLOT, "1"),
    (".Task.ID", "0000000000000000000000001"),
    (".Node.ID", "NODE"),
    (".Node.Hostname", "HOST"),
    (ARCHITECTURE, std::env::consts::ARCH),
];
const HOSTNAME_PARAMETERS: [&str; 2] = ["hostname", "h"];

/// Whether a Docker parameter may have templates.
pub(crate) fn is_expanded_parameter(key: &str) -> bool {
    HOSTNAME_PARAMETERS.contains(&key) || ["volume", "v", "mount"].contains(&key)
}

/// Replaces each action for which `value_of` has a value. As in Go, `{{- ` and ` -}}` also remove
/// the white space beside them.
pub(crate) fn expand(text: &str, mut value_of: impl FnMut(&str) -> Option<String>) -> Cow<'_, str> {
    let (mut expanded, mut rest) = (String::new(), text);
    while let Some((before, (action, after))) = (rest.split_once("{{"))
        .and_then(|(before, inside)| Some((before, inside.split_once("}}")?)))
    {
        let left = action.strip_prefix("- ");
        let right = left.unwrap_or(action).strip_suffix(" -");
        match value_of(right.or(left).unwrap_or(action).trim()) {
            Some(value) => {
                expanded.extend([left.map_or(before, |_| before.trim_end()), &value]);
                rest = right.map_or(after, |_| after.trim_start());
            }
            None => {
                expanded.extend([before, "{{", action, "}}"]);
                rest = after;
            }
        }
    }
    match rest.len() == text.len() {
        true => Cow::Borrowed(text),
        false => Cow::Owned(expanded + rest),
    }
}

/// A typical value of an action that depends on the task.
pub(crate) fn sample(action: &str) -> Option<String> {
    let found = SAMPLES.iter().find(|(name, _)| *name == action);
    found.map(|(_, value)| (*value).to_owned())
}

fn has_action(text: &str, is_wanted: impl Fn(&str) -> bool) -> bool {
    expand(text, |it| is_wanted(it).then(String::new)) != text
}

/// Whether a text depends on the task.
pub(crate) fn is_template(text: &str) -> bool {
    has_action(text, |it| sample(it).is_some())
}

impl AppDefinition {
    pub(in crate::core) fn expands_templates(&self) -> bool {
        self.label_flag(TEMPLATES) == Some(true)
    }

    /// The texts in which templates are expanded.
    pub(in crate::core) fn expandable_texts(&self) -> impl Iterator<Item = &str> {
        let env = self.env.values().filter_map(|it| match it {
            AppEnvValue::Text(text) => Some(text),
            AppEnvValue::Secret { .. } => None,
        });
        let paths = self
            .container
            .iter()
            .flat_map(|it| &it.volumes)
            .filter_map(|it| match it {
                AppVolume::Host {
                    host_path,
                    container_path,
                    ..
                } => Some([host_path, container_path]),
                _ => None,
            });
        let parameters = self
            .parameters()
            .filter(|it| is_expanded_parameter(&it.key));
        (env.chain(paths.flatten())
            .chain(parameters.map(|it| &it.value)))
        .map(String::as_str)
    }

    /// Whether its instances are numbered. As in Swarm, those of a global app have their node's id.
    pub(in crate::core) fn has_slots(&self) -> bool {
        self.expands_templates()
            && !self.is_global()
            && self
                .expandable_texts()
                .any(|it| has_action(it, |action| action == SLOT))
    }

    /// Its host name, if that has the slot. Other instances can then resolve it.
    pub(in crate::core) fn slot_hostname(&self) -> Option<&str> {
        let last = self
            .parameters()
            .filter(|it| HOSTNAME_PARAMETERS.contains(&it.key.as_str()))
            .last()?;
        (self.has_slots() && has_action(&last.value, |it| it == SLOT)).then_some(&last.value)
    }

    /// A text as it is in a typical task.
    pub(in crate::core) fn typical<'a>(&self, text: &'a str) -> Cow<'a, str> {
        expand(text, |action| {
            sample(action).filter(|_| self.expands_templates())
        })
    }
}

/// The definition with the values of this task. `None` if it has no templates.
pub(in crate::core) fn expand_for(
    instance: &AppInstance,
    (task, agent): (&InstanceTask, &ConstraintFields),
    slot: Option<u32>,
) -> Option<AppDefinition> {
    let mut app = AppDefinition::clone(Some(&instance.app).filter(|it| it.expands_templates())?);
    let value_of = |action: &str| match action {
        SLOT => Some(slot.map_or_else(|| task.agent.to_string(), |it| it.to_string())),
        // It has the length of Swarm's, because a whole task id is too long for a host name.
        ".Task.ID" => {
            let digits = instance
                .id
                .as_str()
                .chars()
                .rev()
                .filter(char::is_ascii_hexdigit);
            Some(format!(
                "{}{:05x}",
                String::from_iter(digits.take(20)),
                instance.incarnation
            ))
        }
        ".Node.ID" => Some(task.agent.to_string()),
        ".Node.Hostname" => Some(task.host.clone()),
        ARCHITECTURE => {
            let platform = Platform::parse(agent.get(platform::ATTRIBUTE));
            platform.arch.map(str::to_owned).or_else(|| sample(action))
        }
        _ => None,
    };
    if let Some(alias) = app
        .slot_hostname()
        .and_then(|it| names::alias(&expand(it, value_of)))
    {
        let aliases = app.labels.entry(ALIASES.to_owned()).or_default();
        aliases.extend([",", &alias]);
    }
    let replace = |text: &mut String| *text = expand(text, value_of).into_owned();
    for value in app.env.values_mut() {
        if let AppEnvValue::Text(text) = value {
            replace(text);
        }
    }
    if let Some(container) = &mut app.container {
        for volume in &mut container.volumes {
            if let AppVolume::Host {
                host_path,
                container_path,
                ..
            } = volume
            {
                [host_path, container_path].into_iter().for_each(replace);
            }
        }
        let parameters = container
            .docker
            .iter_mut()
            .flat_map(|it| &mut it.parameters);
        (parameters.filter(|it| is_expanded_parameter(&it.key)))
            .for_each(|it| replace(&mut it.value));
    }
    Some(app)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_actions_are_replaced_and_others_stay() {
        for (text, expected) in [
            ("zk{{.Task.Slot}}.{{ .Node.Hostname }}", "zk1.HOST"),
            ("a {{- .Task.Slot -}} b", "a1b"),
            (
                "{{.Name}} {{- .Other}} {{.Task.Slot}}",
                "{{.Name}} {{- .Other}} 1",
            ),
            ("}} {{.Task.Slot", "}} {{.Task.Slot"),
        ] {
            assert_eq!(expand(text, sample), expected);
        }
    }
}
