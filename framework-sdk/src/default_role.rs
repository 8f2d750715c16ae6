//! A default role that only new installations of a framework get, so that an upgrade moves no
//! tasks, volumes or permissions to another role.

use std::sync::{Arc, OnceLock};

use allotment_types::Role;

/// The key, or file name, under which the choice is stored.
pub const KEY: &str = "default-role";

/// A framework's own role, known once its state has been read. Clones share it.
#[derive(Debug, Clone)]
pub struct DefaultRole {
    configured: Role,
    if_new: Option<Role>,
    chosen: Arc<OnceLock<Role>>,
}

impl DefaultRole {
    /// A framework that starts without state takes `if_new`, if given, and keeps it. Any other
    /// takes `configured`.
    pub fn new(configured: Role, if_new: Option<Role>) -> Self {
        Self {
            configured,
            if_new,
            chosen: Arc::default(),
        }
    }

    /// The role.
    pub fn get(&self) -> &Role {
        self.chosen.get().unwrap_or(&self.configured)
    }

    /// Chooses the role from the stored value of [`KEY`]. Returns the value to store there before
    /// subscribing, if any.
    pub fn choose(&self, stored: Option<&[u8]>, is_new: bool) -> Option<Vec<u8>> {
        let if_new = self.if_new.as_ref()?;
        let stored_role =
            stored.and_then(|text| Role::parse(str::from_utf8(text).ok()?.trim()).ok());
        let to_store = stored_role.is_none().then(|| if_new.as_str().into());
        let role = stored_role.or_else(|| is_new.then(|| if_new.clone()))?;
        self.chosen.get_or_init(|| role);
        to_store
    }

    /// Like `choose`, for state in the masters' store. Removes [`KEY`] from `entries`.
    pub fn choose_from(&self, entries: &mut Vec<(String, Vec<u8>)>) -> Option<Vec<u8>> {
        let stored = entries
            .extract_if(.., |(key, _)| key == KEY)
            .last()
            .map(|(_, value)| value);
        self.choose(stored.as_deref(), entries.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_installation_without_an_explicit_role_gets_the_default() {
        let web = Role::parse("web").ok();
        for (if_new, stored, is_new, expected, stores) in [
            (&web, None, true, "web", true),
            (&web, Some("web"), false, "web", false),
            (&web, None, false, "*", false),
            (&None, Some("web"), false, "*", false),
        ] {
            let role = DefaultRole::new(Role::star(), if_new.clone());
            assert_eq!(
                role.choose(stored.map(str::as_bytes), is_new).is_some(),
                stores
            );
            assert_eq!(role.get().as_str(), expected);
        }
    }
}
