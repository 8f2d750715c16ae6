//! An image's process configuration, and how it combines with a task's command.

use std::collections::BTreeMap;

use oci_spec::image::ImageConfiguration;

/// Docker's default `PATH`.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The process that an image describes.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct ImageProcess {
    /// The program with its first arguments.
    pub entrypoint: Vec<String>,
    /// The default arguments, or the default command if there is no entrypoint.
    pub cmd: Vec<String>,
    /// Environment variables.
    pub env: BTreeMap<String, String>,
    /// The working directory. Empty means `/`.
    pub working_dir: String,
    /// `user`, `uid`, `user:group`; empty: root.
    pub user: String,
    /// The signal for a graceful stop. Empty means SIGTERM.
    pub stop_signal: String,
    /// Exposed ports, such as `80/tcp`.
    pub ports: Vec<String>,
    /// Directories for which each task gets a fresh volume.
    pub volumes: Vec<String>,
}

/// The command that a task specifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestedCommand<'a> {
    /// A line for a shell.
    Shell(&'a str),
    /// A program with its arguments, the program's name not repeated.
    Program(&'a str, &'a [String]),
    /// Arguments for the image's own program.
    Arguments(&'a [String]),
    /// The words after the image's name in `docker run`: arguments for the entrypoint, or without
    /// one, the program and its arguments.
    Words(&'a [String]),
}

/// Why a task's command or user cannot be resolved in its image.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ImageProcessError {
    /// Neither the image nor the task names a program.
    #[error(
        "the image names no program to run (neither ENTRYPOINT nor CMD); give the task a \
         command"
    )]
    NoProgram,
    /// The image does not define the user.
    #[error("the image has no user {user:?} in its /etc/passwd")]
    UnknownUser {
        /// The requested user.
        user: String,
    },
    /// The image does not define the group.
    #[error("the image has no group {group:?} in its /etc/group")]
    UnknownGroup {
        /// The requested group.
        group: String,
    },
}

impl ImageProcess {
    /// Reads the process from the image's configuration.
    pub fn of(config: &ImageConfiguration) -> Self {
        let Some(config) = config.config() else {
            return Self::default();
        };
        let list = |list: &Option<Vec<String>>| list.clone().unwrap_or_default();
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let env = list(config.env()).into_iter().map(|variable| {
            let (name, value) = variable.split_once('=').unwrap_or((&variable, ""));
            (name.to_owned(), value.to_owned())
        });
        Self {
            entrypoint: list(config.entrypoint()),
            cmd: list(config.cmd()),
            env: env.collect(),
            working_dir: text(config.working_dir()),
            user: text(config.user()),
            stop_signal: text(config.stop_signal()),
            ports: list(config.exposed_ports()),
            volumes: list(config.volumes()),
        }
    }

    /// The program and its arguments, by the rules of Mesos' `docker/runtime`, and
    /// [`RequestedCommand::Words`] by Docker's.
    ///
    /// # Errors
    /// Neither the image nor the task names a program.
    pub fn command(
        &self,
        requested: RequestedCommand<'_>,
    ) -> Result<Vec<String>, ImageProcessError> {
        let to_owned = |text: &str| text.to_owned();
        let command = match requested {
            RequestedCommand::Shell(line) => {
                vec![to_owned("/bin/sh"), to_owned("-c"), to_owned(line)]
            }
            RequestedCommand::Program(program, arguments) => {
                [&[to_owned(program)], arguments].concat()
            }
            RequestedCommand::Arguments([]) | RequestedCommand::Words([]) => {
                [&self.entrypoint[..], &self.cmd].concat()
            }
            RequestedCommand::Arguments(arguments) if self.entrypoint.is_empty() => {
                let program = self.cmd.get(..1).unwrap_or_default();
                [program, arguments].concat()
            }
            RequestedCommand::Arguments(arguments) | RequestedCommand::Words(arguments) => {
                [&self.entrypoint[..], arguments].concat()
            }
        };
        if command.first().is_none_or(String::is_empty) {
            return Err(ImageProcessError::NoProgram);
        }
        Ok(command)
    }

    /// A task's environment: the image's variables, overridden by those that the agent and the task
    /// set.
    pub fn environment(
        &self,
        home: &str,
        set: &BTreeMap<String, String>,
    ) -> BTreeMap<String, String> {
        let mut env = BTreeMap::from([
            ("PATH".to_owned(), PATH.to_owned()),
            ("HOME".to_owned(), home.to_owned()),
        ]);
        env.extend(self.env.clone());
        env.extend(set.clone());
        env
    }
}

/// A user as defined in the image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageUser {
    /// The user id.
    pub uid: u32,
    /// The primary group id.
    pub gid: u32,
    /// The supplementary groups. Empty if a group was specified.
    pub groups: Vec<u32>,
    /// The home directory.
    pub home: String,
}

/// Finds `user[:group]` in the image's own `/etc/passwd` and `/etc/group`.
///
/// # Errors
/// A name that the image does not know.
pub fn identity(user: &str, passwd: &str, group: &str) -> Result<ImageUser, ImageProcessError> {
    let (user, wanted_group) = user.split_once(':').unwrap_or((user, ""));
    let user = if user.is_empty() { "0" } else { user };
    let number: Option<u32> = user.parse().ok();
    let rows = |text: &'_ str| -> Vec<Vec<String>> {
        let rows = text
            .lines()
            .map(|line| line.split(':').map(str::to_owned).collect());
        rows.collect()
    };
    let passwd = rows(passwd);
    let is_user = |row: &&Vec<String>| {
        let uid = row.get(2).and_then(|uid| uid.parse::<u32>().ok());
        row.first().is_some_and(|name| name == user) || (number.is_some() && uid == number)
    };
    let known = passwd.iter().find(is_user);
    let field = |at: usize| known.and_then(|row| row.get(at)).map(String::as_str);
    let uid = field(2).and_then(|uid| uid.parse().ok()).or(number);
    let uid = uid.ok_or_else(|| ImageProcessError::UnknownUser {
        user: user.to_owned(),
    })?;
    let groups = rows(group);
    let home = field(5).filter(|home| !home.is_empty()).unwrap_or("/");
    let gid_of = |row: &Vec<String>| row.get(2).and_then(|gid| gid.parse::<u32>().ok());
    if !wanted_group.is_empty() {
        let gid = group_id(wanted_group, group)?;
        return Ok(ImageUser {
            uid,
            gid,
            groups: Vec::new(),
            home: home.to_owned(),
        });
    }
    let name = field(0).unwrap_or(user);
    let is_member = |row: &&Vec<String>| {
        let members = row.get(3).map(String::as_str).unwrap_or_default();
        members.split(',').any(|member| member == name)
    };
    Ok(ImageUser {
        uid,
        gid: field(3).and_then(|gid| gid.parse().ok()).unwrap_or(0),
        groups: groups.iter().filter(is_member).filter_map(gid_of).collect(),
        home: home.to_owned(),
    })
}

/// Finds a group's name or number in the image's own `/etc/group`.
///
/// # Errors
/// A name that the image does not know.
pub fn group_id(wanted: &str, group: &str) -> Result<u32, ImageProcessError> {
    let named = group.lines().find_map(|line| {
        let mut fields = line.split(':');
        (fields.next()? == wanted).then(|| fields.nth(1)?.parse().ok())?
    });
    named
        .or_else(|| wanted.parse().ok())
        .ok_or_else(|| ImageProcessError::UnknownGroup {
            group: wanted.to_owned(),
        })
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{ImageProcess as Process, ImageUser as Identity, RequestedCommand as Asked};

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn image_and_task_make_the_command_together() {
        let both = ImageProcess {
            entrypoint: words("/entry -x"),
            cmd: words("serve all"),
            ..ImageProcess::default()
        };
        let cmd_alone = ImageProcess {
            cmd: words("serve all"),
            ..ImageProcess::default()
        };
        let arguments = words("a b");
        for (process, asked, expected) in [
            (
                &both,
                RequestedCommand::Shell("echo $A"),
                vec!["/bin/sh", "-c", "echo $A"],
            ),
            (
                &both,
                RequestedCommand::Program("ls", &arguments),
                vec!["ls", "a", "b"],
            ),
            (
                &both,
                RequestedCommand::Arguments(&arguments),
                vec!["/entry", "-x", "a", "b"],
            ),
            (
                &both,
                RequestedCommand::Arguments(&[]),
                vec!["/entry", "-x", "serve", "all"],
            ),
            (
                &cmd_alone,
                RequestedCommand::Arguments(&arguments),
                vec!["serve", "a", "b"],
            ),
            (
                &cmd_alone,
                RequestedCommand::Arguments(&[]),
                vec!["serve", "all"],
            ),
            (
                &both,
                RequestedCommand::Words(&arguments),
                vec!["/entry", "-x", "a", "b"],
            ),
            (
                &cmd_alone,
                RequestedCommand::Words(&arguments),
                vec!["a", "b"],
            ),
            (
                &cmd_alone,
                RequestedCommand::Words(&[]),
                vec!["serve", "all"],
            ),
        ] {
            assert_eq!(process.command(asked).unwrap(), expected, "{asked:?}");
        }
        let error = ImageProcess::default()
            .command(RequestedCommand::Arguments(&[]))
            .unwrap_err()
            .to_string();
        assert!(error.contains("ENTRYPOINT"), "{error}");
    }

    #[test]
    fn users_are_those_of_the_image() {
        let passwd = "root:x:0:0::/root:/bin/sh\nweb:x:33:34::/var/www:/bin/sh\n";
        let group = "root:x:0:\nweb:x:34:\nlogs:x:50:app,web\n";
        let of = |user: &str| identity(user, passwd, group);
        let is = |user: &str, uid, gid, groups: &[u32], home: &str| {
            let expected = ImageUser {
                uid,
                gid,
                groups: groups.to_vec(),
                home: home.to_owned(),
            };
            assert_eq!(of(user), Ok(expected), "{user}");
        };
        is("", 0, 0, &[], "/root");
        is("web", 33, 34, &[50], "/var/www");
        is("33", 33, 34, &[50], "/var/www");
        is("web:logs", 33, 50, &[], "/var/www");
        is("1000:7", 1000, 7, &[], "/");
        is("1000", 1000, 0, &[], "/");
        assert!(of("nobody").unwrap_err().to_string().contains("nobody"));
        assert!(of("web:nobody").unwrap_err().to_string().contains("group"));
    }
}
