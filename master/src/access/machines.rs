//! The credentials of pools' agents.
//!
//! Their certificates are valid only while the table lists the machine. A list of revoked names
//! would grow with every agent that ever ran.

use allotment_proto::allot::MakeToken;
use allotment_proto::pools::{CERTIFICATE_PREFIX, MACHINES_MAX};
use allotment_security::PrincipalKind;
use allotment_types::Timestamp;

use super::AccessChangeError;
use super::AccessControl;
use super::change::AccessChangeInputs;

impl AccessControl {
    /// Lists a machine and creates its single-use token, which replaces an earlier one.
    ///
    /// # Errors
    /// The name or the duration is invalid, or the table is full.
    pub fn admit_machine(
        &mut self,
        machine: &str,
        seconds: u64,
        by: &str,
        now: Timestamp,
        inputs: AccessChangeInputs,
    ) -> Result<(), AccessChangeError> {
        let name = format!("{CERTIFICATE_PREFIX}{machine}");
        self.table.machines.retain(|listed| listed != machine);
        if self.table.machines.len() >= MACHINES_MAX as usize {
            return Err(AccessChangeError::TooManyMachines {
                limit: MACHINES_MAX as usize,
            });
        }
        self.table.tokens.retain(|token| {
            let token_name = token.name.as_deref().unwrap_or_default();
            let is_spent = token.uses_left == Some(0) && token_name.starts_with(CERTIFICATE_PREFIX);
            token_name != name && !is_spent && token.ends_at > now.as_millis() / 1000
        });
        let token = MakeToken {
            kind: PrincipalKind::Agent.to_string(),
            name: Some(name),
            rights: Vec::new(),
            seconds: Some(seconds),
            uses: Some(1),
        };
        self.make_token(token, by, now, inputs)?;
        self.table.machines.push(machine.to_owned());
        Ok(())
    }

    /// Revokes the tokens and certificates of machines. Returns whether any was listed.
    pub fn release_machines(&mut self, machines: &[String]) -> bool {
        let released: std::collections::BTreeSet<&str> =
            machines.iter().map(String::as_str).collect();
        let before = self.table.machines.len();
        self.table
            .machines
            .retain(|listed| !released.contains(listed.as_str()));
        self.table.tokens.retain(|token| {
            let name = token.name.as_deref().unwrap_or_default();
            let machine = name.strip_prefix(CERTIFICATE_PREFIX);
            machine.is_none_or(|machine| !released.contains(machine))
        });
        self.table.machines.len() < before
    }

    /// Whether an agent's certificate is that of a machine that is no longer listed.
    pub(super) fn is_released(&self, certificate: &str) -> bool {
        let machine = certificate.strip_prefix(CERTIFICATE_PREFIX);
        machine.is_some_and(|machine| !self.table.machines.iter().any(|listed| listed == machine))
    }
}
