//! The DNS names of apps. Two ids never have the same name.

use std::collections::BTreeSet;

use allotment_proto::network::{DOMAIN, LABEL_LEN_MAX, ROUND_ROBIN_PREFIX, dns_label};

use crate::core::app::AppDefinition;
use crate::core::id::AppId;
use crate::core::options::{ALIASES, ENDPOINT_MODE};

/// Docker's options that name an alias.
pub(in crate::core) const ALIAS_PARAMETERS: [&str; 2] = ["net-alias", "network-alias"];

/// An alias in lower case. `None` if it is not a valid DNS name, or could collide with the names of
/// instances.
pub fn alias(text: &str) -> Option<String> {
    let is_label = |label: &str| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        (1..=LABEL_LEN_MAX).contains(&label.len()) && label.chars().all(is_plain)
    };
    Some(text.to_ascii_lowercase())
        .filter(|name| name.split('.').all(is_label) && name.split('.').next() != Some("tasks"))
}

/// The domain of a framework's apps, such as `services.allot`.
pub(in crate::core) fn domain(framework: &str) -> String {
    format!("{}.{DOMAIN}", dns_label(framework))
}

/// The name of an app or group in `domain`: its path in reverse.
pub(in crate::core) fn name_of_path(path: &str, domain: &str) -> String {
    let segments = path.rsplit('/').filter(|segment| !segment.is_empty());
    let labels: Vec<String> = segments.map(label).chain([domain.to_owned()]).collect();
    labels.join(".")
}

/// One segment of a path as one label. Ids have no `_`, so it can stand for a dot. A segment that is
/// too long ends in its FNV-1a hash.
fn label(segment: &str) -> String {
    let label = segment.replace('.', "_");
    if label.len() <= LABEL_LEN_MAX {
        return label;
    }
    let hash = segment
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
    format!("{label:.45}__{hash:016x}")
}

/// The path of the app whose name an alias of `app` would be.
pub(in crate::core) fn path_of_alias(app: &AppId, alias: &str) -> String {
    let segments: Vec<String> = alias
        .rsplit('.')
        .map(|label| label.replace('_', "."))
        .collect();
    format!(
        "{}/{}",
        app.group().as_str().trim_end_matches('/'),
        segments.join("/")
    )
}

impl AppDefinition {
    /// The app's additional names, relative to its group.
    pub(in crate::core) fn aliases(&self) -> BTreeSet<String> {
        let docker = self.container.iter().filter_map(|c| c.docker.as_ref());
        let parameters = docker
            .flat_map(|docker| &docker.parameters)
            .filter(|parameter| ALIAS_PARAMETERS.contains(&parameter.key.as_str()));
        let declared = self
            .label_items(ALIASES)
            .chain(parameters.map(|parameter| parameter.value.as_str()));
        declared.filter_map(alias).collect()
    }

    /// Its name in `domain`, and then its aliases. An app without a network has none.
    pub(in crate::core) fn names(&self, domain: &str) -> Vec<String> {
        if self.is_isolated() {
            return Vec::new();
        }
        let app_name = name_of_path(self.id.as_str(), domain);
        let group = name_of_path(self.id.group().as_str(), domain);
        let aliases = self
            .aliases()
            .into_iter()
            .map(|alias| format!("{alias}.{group}"));
        let mode = self
            .labels
            .get(ENDPOINT_MODE)
            .filter(|mode| mode.trim() == "dnsrr");
        std::iter::once(app_name.clone())
            .chain(aliases.filter(|name| *name != app_name))
            .chain(mode.map(|_| format!("{ROUND_ROBIN_PREFIX}{app_name}")))
            .collect()
    }

    /// Whether it has no network at all.
    pub(in crate::core) fn is_isolated(&self) -> bool {
        self.networks
            .iter()
            .any(|network| network.name.as_deref() == Some("none"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_id_has_a_valid_name_of_its_own() {
        let long = |last: &str| format!("/{}{last}", "a".repeat(178));
        let ids = [
            "/shop/web",
            "/web.shop",
            "/web-shop",
            "/a.b/c",
            "/b/a/c",
            &long("a"),
            &long("b"),
        ];
        let names: BTreeSet<String> = ids
            .iter()
            .map(|id| name_of_path(id, "services.allot"))
            .collect();
        assert_eq!(names.len(), ids.len());
        assert!(
            names.iter().all(|name| alias(name).as_ref() == Some(name)),
            "{names:?}"
        );
        assert!(
            names.contains("web.shop.services.allot") && names.contains("web_shop.services.allot")
        );
    }

    #[test]
    fn an_alias_stands_for_the_path_that_has_the_same_name() {
        for (app, alias, path) in [
            ("/shop/web", "www", "/shop/www"),
            ("/x", "db.my_shop", "/my.shop/db"),
        ] {
            assert_eq!(path_of_alias(&AppId::parse(app).unwrap(), alias), path);
        }
    }
}
