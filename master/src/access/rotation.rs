//! Which principals still hold certificates of an old CA, and whom its retirement locks out.
//!
//! Each issued certificate has a record beside the table, in the same namespace of the store. The
//! key names the principal and the machine, so a renewal replaces its predecessor's record.

use allotment_proto::allot::{AuthorityRecord, HolderView};
use allotment_security::PrincipalKind;
use allotment_security::identity::split_generation;

use super::AccessChangeError;
use super::{ADMIN, AccessControl, fingerprint};

/// The prefix of the keys of certificate records.
pub const PREFIX: &str = "certificate/";
/// How many machines are told apart for one principal. Clients choose these names, so without a
/// limit one of them could fill the namespace.
const MACHINES_MAX: usize = 32;
/// How many holders an error names.
const NAMED_MAX: usize = 20;
/// How many locked-out components the table remembers; it is one value of the store.
const LOCKED_OUT_MAX: usize = 1000;

/// The record of a principal's latest certificate on one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedCertificate {
    /// The principal's kind.
    pub kind: PrincipalKind,
    /// The principal's name.
    pub name: String,
    /// Empty for agents, whose names are unique, and for clients that do not send it.
    pub machine: String,
    /// The id of the CA.
    pub authority: String,
}

impl IssuedCertificate {
    /// A record for a certificate that a client on `machine` requested.
    pub fn new(kind: PrincipalKind, name: &str, machine: Option<&str>, authority: &str) -> Self {
        let machine = machine
            .filter(|_| kind != PrincipalKind::Agent)
            .unwrap_or_default();
        let plain = |c: &char| c.is_ascii_alphanumeric() || ".-_".contains(*c);
        Self {
            kind,
            name: name.to_owned(),
            machine: machine.chars().filter(plain).take(64).collect(),
            authority: authority.to_owned(),
        }
    }

    /// Its key in the store. The value is the id of the CA.
    pub fn key(&self) -> String {
        format!("{PREFIX}{}/{}/{}", self.kind, self.name, self.machine)
    }

    /// The same record without a machine. Its key is the prefix of all the principal's records.
    #[must_use]
    pub fn without_machine(&self) -> Self {
        Self {
            machine: String::new(),
            ..self.clone()
        }
    }

    /// Drops the machine if the principal's `existing` records leave no room for another.
    #[must_use]
    pub fn bounded(self, existing: &[Self]) -> Self {
        let is_known = existing.iter().any(|other| other.machine == self.machine);
        if is_known || existing.len() < MACHINES_MAX {
            self
        } else {
            self.without_machine()
        }
    }

    /// Reads an entry of the store.
    pub fn parse(key: &str, value: &[u8]) -> Option<Self> {
        let mut parts = key.strip_prefix(PREFIX)?.split('/');
        Some(Self {
            kind: parts.next()?.parse().ok()?,
            name: parts.next()?.to_owned(),
            machine: parts.next()?.to_owned(),
            authority: String::from_utf8(value.to_vec()).ok()?,
        })
    }
}

/// The leader's information about certificates, apart from the table.
#[derive(Debug, Default)]
pub struct CertificateCensus {
    /// All records.
    pub issued: Vec<IssuedCertificate>,
    /// The certificate name and the host name of each agent in the registry.
    pub agents: Vec<(String, String)>,
    /// The addresses of the masters that have not confirmed the current CA.
    pub stale_masters: Vec<String>,
}

fn holder(kind: PrincipalKind, name: &str, machine: &str, authority: Option<&str>) -> HolderView {
    HolderView {
        kind: kind.to_string(),
        name: name.to_owned(),
        machine: Some(machine.to_owned()).filter(|machine| !machine.is_empty()),
        authority: authority.map(ToOwned::to_owned),
        locked_out: false,
    }
}

impl AccessControl {
    /// The fingerprints of the trusted CAs. The first one signs.
    pub fn fingerprints(&self) -> Vec<String> {
        self.authorities().iter().map(fingerprint).collect()
    }

    /// The agents and frameworks that a forced retirement locked out.
    pub fn locked_out(&self) -> &[HolderView] {
        &self.table.locked_out
    }

    /// The principals that have, or may have, a certificate of a CA that is trusted but no longer
    /// signs.
    pub fn holders(&self, census: &CertificateCensus) -> Vec<HolderView> {
        let old = self.authorities().get(1..).unwrap_or_default();
        if old.is_empty() {
            return Vec::new();
        }
        let is_old = |id: &str| old.iter().any(|authority| authority.id == id);
        let mut records = std::collections::BTreeMap::<_, Vec<&IssuedCertificate>>::new();
        for issued in &census.issued {
            let (principal, generation) = split_generation(&issued.name);
            if generation == self.generation(principal) {
                records
                    .entry((issued.kind, principal))
                    .or_default()
                    .push(issued);
            }
        }
        let masters = census.stale_masters.iter();
        let mut holders: Vec<_> = masters
            .map(|at| holder(PrincipalKind::Master, at, "", None))
            .collect();
        let removed = self.removed();
        let is_locked_out = |name: &str| self.locked_out().iter().any(|h| h.name == name);
        for (name, host) in &census.agents {
            let record = records
                .get(&(PrincipalKind::Agent, &**name))
                .and_then(|all| all.first());
            let authority = record.map(|issued| &*issued.authority);
            if authority.is_none_or(is_old) && !removed.contains(&**name) && !is_locked_out(name) {
                holders.push(holder(PrincipalKind::Agent, name, host, authority));
            }
        }
        let has_gaps = !old.iter().all(AuthorityRecord::tracked);
        for principal in self.principals() {
            let (Ok(kind), name) = (principal.kind.parse(), &*principal.name) else {
                continue;
            };
            match records.get(&(kind, name)) {
                Some(all) => {
                    let old = all.iter().filter(|issued| is_old(&issued.authority));
                    holders.extend(old.map(|i| holder(kind, name, &i.machine, Some(&i.authority))));
                }
                // Each master renews the administrator's file itself.
                None if has_gaps && name != ADMIN => holders.push(holder(kind, name, "", None)),
                None => {}
            }
        }
        holders
    }

    /// Checks that the CA `id` may be retired, and records the components that this locks out.
    ///
    /// # Errors
    /// Its certificates are in use and `force` is not set.
    pub fn prepare_retirement(
        &mut self,
        id: &str,
        force: bool,
        census: &CertificateCensus,
    ) -> Result<(), AccessChangeError> {
        if !self.authorities().iter().skip(1).any(|old| old.id == id) {
            // The retirement itself explains this.
            return Ok(());
        }
        let mut holders = self.holders(census);
        holders.retain(|holder| {
            holder
                .authority
                .as_deref()
                .is_none_or(|authority| authority == id)
        });
        if !holders.is_empty() && !force {
            return Err(still_in_use(id, &holders));
        }
        holders.retain(|h| {
            h.kind == PrincipalKind::Agent.as_str() || h.kind == PrincipalKind::Program.as_str()
        });
        for mut holder in holders {
            holder.locked_out = true;
            self.table.locked_out.push(holder);
        }
        self.table.locked_out.truncate(LOCKED_OUT_MAX);
        Ok(())
    }

    /// Records that a component has a certificate again. Returns whether it was locked out.
    pub fn readmit(&mut self, issued: &IssuedCertificate) -> bool {
        let before = self.table.locked_out.len();
        self.table.locked_out.retain(|holder| {
            let is_same_machine = issued.kind == PrincipalKind::Agent
                || holder
                    .machine
                    .as_ref()
                    .is_none_or(|machine| *machine == issued.machine);
            !(holder.name == split_generation(&issued.name).0 && is_same_machine)
        });
        self.table.locked_out.len() < before
    }

    /// Stops reporting `name` as locked out.
    pub(super) fn forget_holder(&mut self, name: &str) -> Result<String, AccessChangeError> {
        let before = self.table.locked_out.len();
        self.table.locked_out.retain(|holder| holder.name != name);
        if self.table.locked_out.len() == before {
            let truncated: String = name.chars().take(100).collect();
            return Err(AccessChangeError::NotLockedOut { name: truncated });
        }
        Ok(format!("{name} is no longer reported as locked out"))
    }
}

fn still_in_use(id: &str, holders: &[HolderView]) -> AccessChangeError {
    let named = holders
        .iter()
        .take(NAMED_MAX)
        .map(|holder| match &holder.machine {
            Some(machine) => format!("{} {} on {machine}", holder.kind, holder.name),
            None => format!("{} {}", holder.kind, holder.name),
        });
    let mut named = named.collect::<Vec<_>>().join(", ");
    if holders.len() > NAMED_MAX {
        named += &format!(
            " and {} more (`allot ca holders`)",
            holders.len() - NAMED_MAX
        );
    }
    AccessChangeError::CaInUse {
        id: id.to_owned(),
        holders: named,
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{CertificateCensus as Census, IssuedCertificate as Issued};

#[cfg(test)]
mod tests {
    use allotment_proto::allot::PrincipalRecord;

    use super::*;

    fn rotated(tracked: bool) -> AccessControl {
        let authority = |id: &str, tracked| AuthorityRecord {
            id: id.to_owned(),
            tracked: Some(tracked),
            ..AuthorityRecord::default()
        };
        let mut access = AccessControl::with_first_ca(authority("old", tracked), false);
        access.table.authorities.insert(0, authority("new", true));
        for (kind, name) in [("program", "services"), ("user", "user1")] {
            access.table.principals.push(PrincipalRecord {
                name: name.to_owned(),
                kind: kind.to_owned(),
                ..PrincipalRecord::default()
            });
        }
        access
    }

    fn names(holders: &[HolderView]) -> Vec<&str> {
        holders.iter().map(|holder| &*holder.name).collect()
    }

    #[test]
    fn a_standby_that_has_not_renewed_blocks_the_retirement_and_is_then_locked_out() {
        let mut access = rotated(true);
        let services = |machine, ca| {
            IssuedCertificate::new(PrincipalKind::Program, "services", Some(machine), ca)
        };
        let census = CertificateCensus {
            issued: vec![services("two", "new"), services("three", "old")],
            ..CertificateCensus::default()
        };
        let refused = access
            .prepare_retirement("old", false, &census)
            .unwrap_err()
            .to_string();
        assert!(
            refused.contains(": program services on three;"),
            "{refused}"
        );
        access.prepare_retirement("old", true, &census).unwrap();
        assert!(!access.readmit(&services("two", "new")));
        assert_eq!(names(access.locked_out()), ["services"]);
        assert!(access.readmit(&services("three", "new")));
    }

    #[test]
    fn without_records_every_known_principal_and_agent_is_a_holder() {
        let census = CertificateCensus {
            agents: vec![("one-a1".to_owned(), "one".to_owned())],
            ..CertificateCensus::default()
        };
        let holders = rotated(false).holders(&census);
        assert_eq!(names(&holders), ["one-a1", "services", "user1"]);
        assert_eq!(names(&rotated(true).holders(&census)), ["one-a1"]);
    }

    #[test]
    fn one_principal_cannot_add_records_without_limit() {
        let on = |n: usize| {
            IssuedCertificate::new(PrincipalKind::User, "user1", Some(&format!("m{n}")), "ca")
        };
        let existing: Vec<_> = (0..MACHINES_MAX).map(on).collect();
        assert_eq!(on(3).bounded(&existing), on(3));
        assert_eq!(on(99).bounded(&existing).key(), "certificate/user/user1/");
    }

    #[test]
    fn a_record_survives_the_store_whatever_the_machine_is_called() {
        let issued = IssuedCertificate::new(PrincipalKind::User, "user1", Some("a/b\n"), "ca");
        assert_eq!(IssuedCertificate::parse(&issued.key(), b"ca"), Some(issued));
    }
}
