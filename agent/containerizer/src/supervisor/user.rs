//! The user of a container, on the host and in its image.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use allotment_files::internal::{Draft, FileMode};
use allotment_security::accounts::{self, Account};
use nix::unistd::geteuid;

use super::super::protocol::id_map::IdMap;
use super::error::HostUserError;
use crate::fetcher::FetchUser;

/// In the work directory: `passwd` and `group` for each dynamic account.
pub(super) const ACCOUNTS: &str = "accounts";

/// The user that a task runs as.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ContainerUser {
    pub(crate) name: String,
    pub(crate) home: String,
    /// Set if the task must switch to this user. With `id_map`, these are ids inside the container.
    pub(crate) switch_to: Option<FetchUser>,
    /// The uid and gid that the task sees, on an agent that cannot switch users.
    pub(crate) apparent_ids: Option<(u32, u32)>,
    /// It is a user of an image.
    pub(super) has_image: bool,
    /// Set in an image whose host user is not root.
    pub(super) id_map: Option<IdMap>,
    /// Whether it is a dynamic account, which is in no user database of the host.
    pub(super) is_dynamic: bool,
}

/// The dynamic account of a user whom this host does not know.
pub(super) fn dynamic_name(user: &str) -> String {
    format!("{}_{user}", accounts::DYNAMIC_PREFIX)
}

impl ContainerUser {
    /// The user of a program in an image. Without root, this is the agent's own user, which appears
    /// with the given ids.
    pub(super) fn in_image(
        home: String,
        (uid, gid, groups): FetchUser,
        id_map: Option<IdMap>,
    ) -> Self {
        let is_root = geteuid().is_root();
        Self {
            home,
            apparent_ids: (!is_root).then_some((uid, gid)),
            switch_to: is_root.then_some((uid, gid, groups)),
            has_image: true,
            id_map,
            ..Self::default()
        }
    }

    /// Looks up the user that a task runs as. Without `switch_user` or root, that is always the
    /// agent's own user. Blocks.
    ///
    /// # Errors
    /// The user does not exist on this machine, or the lookup fails.
    pub(crate) fn find(name: Option<&str>, switch_user: bool) -> Result<Self, HostUserError> {
        let agent_uid = geteuid();
        // Without a passwd file, the agent's user is named by its uid.
        let is_other =
            |name: &&str| *name != Self::agent_user().name && *name != agent_uid.to_string();
        let Some(name) = name
            .filter(|_| switch_user && agent_uid.is_root())
            .filter(is_other)
        else {
            return Ok(Self::agent_user().clone());
        };
        look_up(name)?
            .map(Self::from_account)
            .ok_or_else(|| HostUserError::UnknownUser {
                name: name.to_owned(),
            })
    }

    /// Looks up the host user of a task with an image. Blocks.
    ///
    /// The name may be in one of Docker's forms: `name[:group]` is that account, and `uid[:gid]`
    /// needs none. A name that only the image knows, such as `postgres`, gets its own dynamic
    /// account.
    ///
    /// # Errors
    /// The user does not exist on this machine, or the lookup fails.
    pub(super) fn find_for_image(
        name: Option<&str>,
        switch_user: bool,
    ) -> Result<Self, HostUserError> {
        let Some(name) = name.filter(|_| switch_user && geteuid().is_root()) else {
            return Self::find(None, switch_user);
        };
        let (user, group) = name.split_once(':').unwrap_or((name, ""));
        let account = match user.parse::<u32>() {
            Ok(uid) => {
                let account_gid = || Some(look_up(&accounts::user_name(uid)?).ok()??.gid);
                let gid = group.parse().ok().or_else(account_gid).unwrap_or(uid);
                Some(Account {
                    name: user.to_owned(),
                    uid,
                    gid,
                    groups: vec![gid],
                    home: "/".to_owned(),
                    is_dynamic: false,
                })
            }
            Err(_) => match look_up(user)? {
                None => look_up(&dynamic_name(user))?,
                found => found,
            },
        };
        account
            .map(Self::from_account)
            .ok_or_else(|| HostUserError::UnknownHostUser {
                name: user.to_owned(),
            })
    }

    /// The agent's own user.
    fn agent_user() -> &'static Self {
        static AGENT_USER: OnceLock<ContainerUser> = OnceLock::new();
        AGENT_USER.get_or_init(|| {
            let name = accounts::current_user();
            let account = accounts::by_name(&name).ok().flatten();
            Self {
                name,
                home: account.map_or_else(|| "/".to_owned(), |account| account.home),
                ..Self::default()
            }
        })
    }

    fn from_account(account: Account) -> Self {
        let is_own = account.uid == geteuid().as_raw();
        Self {
            name: account.name,
            home: account.home,
            switch_to: (!is_own).then_some((account.uid, account.gid, account.groups)),
            is_dynamic: account.is_dynamic,
            ..Self::default()
        }
    }

    /// The host ids with which files are accessed for it; `None`: the agent's own.
    pub(super) fn host_credentials(&self) -> Option<FetchUser> {
        self.id_map
            .as_ref()
            .map(IdMap::host_user)
            .or_else(|| self.switch_to.clone())
    }

    pub(super) fn host_uid(&self) -> u32 {
        let uid = self.host_credentials().map(|(uid, ..)| uid);
        uid.unwrap_or_else(|| geteuid().as_raw())
    }

    /// The directory with the `passwd` and `group` of a dynamic account.
    pub(super) fn account_files(&self, work_dir: &Path) -> Option<PathBuf> {
        self.is_dynamic
            .then(|| work_dir.join(ACCOUNTS).join(&self.name))
    }

    /// Brings its [`account_files`](Self::account_files) up to date with the host's. Blocks.
    ///
    /// # Errors
    /// The host's files cannot be read, or the copies cannot be written.
    pub(super) fn write_account_files(&self, work_dir: &Path) -> Result<(), HostUserError> {
        let (Some(directory), Some((id, ..))) = (self.account_files(work_dir), &self.switch_to)
        else {
            return Ok(());
        };
        let name = &self.name;
        let entries = [
            ("passwd", format!("{name}:x:{id}:{id}::/:/bin/sh\n")),
            ("group", format!("{name}:x:{id}:\n")),
        ];
        let write = |(file, entry): (&str, String)| -> io::Result<()> {
            let mut text = fs::read(Path::new("/etc").join(file))?;
            if !text.ends_with(b"\n") {
                text.push(b'\n');
            }
            text.extend(entry.as_bytes());
            let path = directory.join(file);
            if fs::read(&path).is_ok_and(|existing| existing == text) {
                return Ok(());
            }
            // Running tasks have the file mounted, so it is replaced and not rewritten.
            fs::create_dir_all(&directory)?;
            let mut draft = Draft::create(&path, FileMode::Private)?;
            io::Write::write_all(&mut draft, &text)?;
            super::permissions::set_mode(draft.path(), 0o644)?;
            draft.commit_unsynced().map(drop)
        };
        entries
            .into_iter()
            .try_for_each(write)
            .map_err(|error| HostUserError::WriteAccountFiles { directory, error })
    }
}

/// The uid under which the named volumes of this host user are stored. Blocks.
pub fn host_uid(name: &str, switch_user: bool) -> Option<u32> {
    Some(
        ContainerUser::find_for_image(Some(name), switch_user)
            .ok()?
            .host_uid(),
    )
}

fn look_up(name: &str) -> Result<Option<Account>, HostUserError> {
    accounts::by_name(name).map_err(|error| HostUserError::Lookup {
        name: name.to_owned(),
        error,
    })
}
