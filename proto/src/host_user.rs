//! The host account of a command. The master authorizes it and the agent uses it.

use crate::mesos::{CommandInfo, FrameworkInfo};

impl CommandInfo {
    /// The account that the command uses on its agent's host: `host_user`, else `user`, else the
    /// framework's user. Empty names count as absent. `None` means the agent's own account.
    ///
    /// With an image, the result may have Docker's form `user:group`, or be numeric.
    pub fn effective_host_user<'a>(&'a self, framework: &'a FrameworkInfo) -> Option<&'a str> {
        [self.host_user(), self.user(), framework.user.as_str()]
            .into_iter()
            .find(|name| !name.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_name_that_is_set_wins() {
        for (names, expected) in [
            (["host", "web", "fw"], Some("host")),
            (["", "web", "fw"], Some("web")),
            (["", "", "fw"], Some("fw")),
            (["", "", ""], None),
        ] {
            let [host_user, user, framework] = names.map(str::to_owned);
            let command = CommandInfo {
                host_user: Some(host_user),
                user: Some(user),
                ..Default::default()
            };
            let framework = FrameworkInfo {
                user: framework,
                ..Default::default()
            };
            assert_eq!(command.effective_host_user(&framework), expected);
        }
    }
}
