//! The components' certificates. A repeated setup keeps their identities, because an agent's id and
//! its tasks are bound to its certificate's name.

use std::net::Ipv4Addr;
use std::path::Path;

use allotment_client::enroll::{self, Enrolled, EnrollmentRequest};
use allotment_security::credentials::Material;
use allotment_security::verify::fingerprint;
use allotment_security::{Credentials, Invitation, PrincipalKind};

use super::{SECRET_FILE, SetupUnit, UNITS, call, set_owner_and_mode, write_secret};
use crate::credentials;
use crate::exit::CliError;

/// The fingerprints of the CAs that these credentials trust, which identify their cluster.
pub(super) fn authorities(material: &Material) -> Vec<String> {
    material.roots.iter().filter_map(fingerprint).collect()
}

/// Whether the file holds credentials of the cluster with one of these CAs.
fn belongs_to(file: &Path, cluster: &[String]) -> bool {
    Material::read(file).is_ok_and(|held| authorities(&held).iter().any(|it| cluster.contains(it)))
}

fn has_joined(unit: SetupUnit, invitation: &Invitation) -> bool {
    let cluster = std::slice::from_ref(&invitation.fingerprint);
    belongs_to(Path::new(&unit.credentials_file().0), cluster)
}

/// Whether a component of this machine already belongs to the token's cluster.
pub(super) fn is_member(invitation: &Invitation) -> bool {
    UNITS.iter().any(|unit| has_joined(*unit, invitation))
}

pub(super) fn hosts(name: &str) -> Vec<String> {
    credentials::hosts(&[Some(name)], Ipv4Addr::UNSPECIFIED.into())
}

/// Renews the component's certificate for the machine `name`, and returns the masters. `None` if it
/// has none that the cluster with these CAs still accepts.
pub(super) async fn renew(unit: SetupUnit, name: &str, cluster: &[String]) -> Option<Vec<String>> {
    let (file, _) = unit.credentials_file();
    let lacks_secret = unit == SetupUnit::Master && !Path::new(SECRET_FILE).exists();
    if lacks_secret || !belongs_to(Path::new(&file), cluster) {
        return None;
    }
    let held = Credentials::read(Path::new(&file)).ok()?;
    let leader = enroll::leader_known_to(&held).await.ok()?;
    enroll::renew(&held, leader, hosts(name)).await.ok()?;
    Some(held.material()?.masters)
}

/// Stores new credentials where the unit expects them, and keeps the earlier ones next to them.
pub(super) fn store(unit: SetupUnit, enrolled: &Enrolled) -> anyhow::Result<()> {
    let (file, owner) = unit.credentials_file();
    // A running process would keep its old identity. Setup starts it again.
    let service = format!("allot-{unit}");
    if call("systemctl", &["is-active", "--quiet", &service]).is_ok() {
        call("systemctl", &["stop", &service])?;
    }
    credentials::back_up(Path::new(&file))?;
    enrolled.material.write(Path::new(&file))?;
    set_owner_and_mode(&file, owner, 0o600)?;
    enrolled.secret.as_deref().map_or(Ok(()), write_secret)
}

/// The components that a token admits: all for a master's, and otherwise an agent.
///
/// Only the masters know a token's kind, so this redeems it and stores the certificate.
pub(super) async fn admitted_units(
    name: &str,
    invitation: &Invitation,
) -> anyhow::Result<Vec<SetupUnit>> {
    if has_joined(SetupUnit::Master, invitation) {
        return Ok(UNITS.clone());
    }
    let request = EnrollmentRequest {
        name: Some(name.to_owned()),
        hosts: hosts(name),
    };
    let enrolled = enroll::try_enroll(invitation, request).await?;
    let (redeemed, admitted) = match enrolled.material.identity().map(|it| it.kind) {
        Some(PrincipalKind::Master) => (SetupUnit::Master, UNITS.clone()),
        Some(PrincipalKind::Agent) => (SetupUnit::Agent, vec![SetupUnit::Agent]),
        _ => {
            let reason = "this token is not for a master or an agent, and one of its uses is now \
                          spent; name its framework with --roles, or create a token with `allot \
                          token add master` or `allot token add agent`";
            return Err(CliError::Usage(reason.to_owned()).into());
        }
    };
    if !has_joined(redeemed, invitation) {
        store(redeemed, &enrolled)?;
    }
    Ok(admitted)
}

/// Gives the user the administrator's credentials, unless the user has a fresh login to this cluster.
pub(super) fn log_in(admin: &Material) -> anyhow::Result<()> {
    let file = credentials::user_file(None)?;
    if !belongs_to(&file, &authorities(admin)) {
        credentials::back_up(&file)?;
    } else if Credentials::read(&file).is_ok_and(|login| !login.are_due()) {
        return Ok(());
    }
    Ok(admin.write(&file)?)
}
