//! Unix accounts and groups. Every lookup in the workspace goes through this module.
//!
//! The C library is asked first, so a local account costs no process. The static musl build loads no
//! NSS modules, so `getent` is asked next, which finds LDAP and SSSD accounts. All functions block.

mod getent;
mod impersonate;

use std::ffi::CString;
use std::io;
use std::ops::RangeInclusive;

use nix::unistd::{Gid, Group, Uid, User, geteuid, getgrouplist};
use ring::digest::{SHA256, digest};

use getent::Getent;
pub use impersonate::act_as;

/// Names with this prefix need no account on a host; see [`dynamic_id`].
pub const DYNAMIC_PREFIX: &str = "allot-team-";

/// The uids and gids of dynamic accounts.
pub const DYNAMIC_IDS: RangeInclusive<u32> = 0x7000_0000..=0x7FFD_FFFF;

static GETENT: Getent = Getent::new(&["getent"]);

/// A Unix account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    /// Its login name.
    pub name: String,
    /// Its user id.
    pub uid: u32,
    /// Its primary group.
    pub gid: u32,
    /// All its groups, including the primary one.
    pub groups: Vec<u32>,
    /// Its home directory.
    pub home: String,
    /// No user database has it: its ids are derived from its name.
    pub is_dynamic: bool,
}

/// The uid and gid of the dynamic account `name`, the same on every host and in every release.
/// `None` if the name lacks [`DYNAMIC_PREFIX`] or has characters other than `A-Z a-z 0-9 . _ -`.
///
/// Two names can have the same id, so code that assigns names must compare their ids.
pub fn dynamic_id(name: &str) -> Option<u32> {
    let team = name.strip_prefix(DYNAMIC_PREFIX)?;
    let is_portable = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if team.is_empty() || !team.chars().all(is_portable) {
        return None;
    }
    let hash = digest(&SHA256, name.as_bytes());
    let hash = u32::from_be_bytes(*hash.as_ref().first_chunk()?);
    Some(DYNAMIC_IDS.start() + hash % (DYNAMIC_IDS.end() - DYNAMIC_IDS.start() + 1))
}

/// The account with this name, or else the dynamic account.
///
/// # Errors
/// The user database fails or does not respond, or a real account has the dynamic account's uid.
pub fn by_name(name: &str) -> io::Result<Option<Account>> {
    find(name, &GETENT)
}

/// The name of the account with this uid.
pub fn user_name(uid: u32) -> Option<String> {
    find_name(uid, &GETENT)
}

/// The name of the group with this gid.
pub fn group_name(gid: u32) -> Option<String> {
    find_group_name(gid, &GETENT)
}

/// The name of this process's user, or its uid if it has no name.
pub fn current_user() -> String {
    let uid = geteuid().as_raw();
    user_name(uid).unwrap_or_else(|| uid.to_string())
}

fn find(name: &str, getent: &Getent) -> io::Result<Option<Account>> {
    // glibc reports some "not found" results as errors; `getent` tells them apart.
    if let Ok(Some(user)) = User::from_name(name) {
        let groups = getgrouplist(&CString::new(name)?, user.gid)?;
        return Ok(Some(Account {
            name: user.name,
            uid: user.uid.as_raw(),
            gid: user.gid.as_raw(),
            groups: groups.into_iter().map(Gid::as_raw).collect(),
            home: user.dir.to_string_lossy().into_owned(),
            is_dynamic: false,
        }));
    }
    if let Some(account) = getent.account(name)? {
        return Ok(Some(account));
    }
    let Some(id) = dynamic_id(name) else {
        return Ok(None);
    };
    if let Some(other) = find_name(id, getent) {
        return Err(io::Error::other(format!(
            "its derived uid {id} belongs to the account {other:?}; create an account {name:?} \
             with a free uid on this host"
        )));
    }
    Ok(Some(Account {
        name: name.to_owned(),
        uid: id,
        gid: id,
        groups: vec![id],
        home: "/".to_owned(),
        is_dynamic: true,
    }))
}

fn find_name(uid: u32, getent: &Getent) -> Option<String> {
    let local = User::from_uid(Uid::from_raw(uid)).ok().flatten();
    local.map_or_else(|| getent.name("passwd", uid), |user| Some(user.name))
}

fn find_group_name(gid: u32, getent: &Getent) -> Option<String> {
    let local = Group::from_gid(Gid::from_raw(gid)).ok().flatten();
    local.map_or_else(|| getent.name("group", gid), |group| Some(group.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the real `getent` in a mount namespace where the NSS module `extrausers` has accounts
    /// that this process's C library cannot see.
    static DIRECTORY: Getent = Getent::new(&[
        "unshare",
        "--mount",
        "sh",
        "-ec",
        "mount -t tmpfs none /var/lib/extrausers; cd /var/lib/extrausers
         echo 'remote:x:54321:54322::/home/remote:/bin/sh' > passwd
         echo 'allot-team-real:x:54330:54330::/:/bin/sh' >> passwd
         echo 'squatter:x:1975075985:54331::/:/bin/sh' >> passwd
         printf 'remote:x:54322:\\nphysics:x:54323:remote\\n' > group
         printf 'passwd: files extrausers\\ngroup: files extrausers\\n' > nsswitch.conf
         mount --bind nsswitch.conf /etc/nsswitch.conf
         exec getent \"$@\"",
        "sh",
    ]);

    #[test]
    #[ignore = "needs root and libnss-extrausers"]
    fn accounts_of_other_nss_modules_are_found_through_getent() {
        assert!(geteuid().is_root(), "this test needs root");
        assert!(User::from_name("remote").unwrap().is_none());
        let expected = Account {
            name: "remote".to_owned(),
            uid: 54321,
            gid: 54322,
            groups: vec![54322, 54323],
            home: "/home/remote".to_owned(),
            is_dynamic: false,
        };
        let found = find("remote", &DIRECTORY).unwrap();
        assert_eq!(found, Some(expected), "is libnss-extrausers installed?");
        assert_eq!(find_name(54321, &DIRECTORY).unwrap(), "remote");
        assert_eq!(find_group_name(54323, &DIRECTORY).unwrap(), "physics");
        let real = find("allot-team-real", &DIRECTORY).unwrap().unwrap();
        assert_eq!((real.uid, real.is_dynamic), (54330, false));
        let taken = find("allot-team-web", &DIRECTORY).unwrap_err();
        assert!(taken.to_string().contains("squatter"), "{taken}");
    }

    #[test]
    fn local_accounts_need_no_process() {
        static BROKEN: Getent = Getent::new(&["false"]);
        assert_eq!(find("root", &BROKEN).unwrap().unwrap().uid, 0);
        assert!(find("allot-team-web", &BROKEN).is_err());
    }

    #[test]
    fn numbers_and_options_are_not_names() {
        for name in ["0", "+0", " 0", "", "--help", "a\0b", "no-such-account"] {
            assert_eq!(by_name(name).unwrap(), None, "{name:?}");
        }
    }

    #[test]
    fn dynamic_ids_never_change() {
        let web = by_name("allot-team-web").unwrap().unwrap();
        assert_eq!((web.uid, web.gid), (1_975_075_985, 1_975_075_985));
        assert!(web.is_dynamic && DYNAMIC_IDS.contains(&web.uid));
        assert_ne!(dynamic_id("allot-team-db"), Some(web.uid));
        for name in ["web", "allot-team-", "allot-team-a:b", "allot-team-a/b"] {
            assert_eq!(dynamic_id(name), None, "{name}");
        }
    }
}
