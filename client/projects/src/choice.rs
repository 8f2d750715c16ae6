//! Decides which files go with a command.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::command::NamedPaths;
use crate::scripts::Mentions;
use crate::selection::{ExcessiveSize, ProjectError, Selection};

/// The mode bits of a directory in which all users write, such as `/tmp`.
const SHARED_BY_ALL: u32 = 0o1002;

/// A command and its surroundings.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ProjectRequest {
    /// The canonical path of the current directory.
    pub current: PathBuf,
    /// The directory that the user has asked for.
    pub directory: Option<PathBuf>,
    /// The user's home directories. The environment and the account may name different ones.
    pub homes: Vec<PathBuf>,
    /// What the command names in the current directory.
    pub named: NamedPaths,
    /// Whether the command may find those files without a project, for example in its image.
    pub has_own_files: bool,
}

/// Why a command does not get its whole directory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotWhole {
    #[error("{} is not sent as a project, because it is a home or shared directory; work in a subdirectory, or pass `--project .`", .0.display())]
    Home(PathBuf),
    #[error("the directory is not sent as a project: {0}; .allotignore leaves files out")]
    TooLarge(Box<ExcessiveSize>),
    #[error("{} is not sent, because it is outside this directory; pass `--project {}`", .0.display(), upwards(.0).display())]
    Outside(PathBuf),
}

/// The leading `..` of a path.
fn upwards(path: &Path) -> PathBuf {
    path.iter().take_while(|it| *it == "..").collect()
}

/// What goes with a command.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ProjectChoice {
    /// `None` if the command runs without a project.
    pub selection: Option<Selection>,
    /// The directory of the project in which the command starts.
    pub start: PathBuf,
    pub note: Option<NotWhole>,
}

impl ProjectRequest {
    /// Whether the command must fail if it cannot get its project.
    pub const fn is_required(&self) -> bool {
        self.directory.is_some() || self.named.has_program && !self.has_own_files
    }

    /// # Errors
    /// The directory cannot be read, or it [is required](Self::is_required) and too large.
    pub fn choose(&self) -> Result<ProjectChoice, ProjectError> {
        let mut choice = self.select()?;
        if let Some(selection) = &mut choice.selection {
            // A file that is too large may be on a shared file system, so it only gets a note.
            if let Ok(start) = self.current.strip_prefix(&selection.root)
                && let implied = self.named.implied.iter().map(|it| start.join(it))
                && let lacking = BTreeSet::from_iter(implied.filter(|it| {
                    !selection
                        .entries
                        .contains_key(it.as_os_str().as_encoded_bytes())
                }))
                && !lacking.is_empty()
                && let Ok(larger) = selection.clone().with_named(&lacking)
            {
                *selection = larger;
            }
            if let Ok(start) = self.current.strip_prefix(&selection.root) {
                let named = self.named.paths.iter().chain(&self.named.implied);
                selection.forget_complete_directories(&named.map(|it| start.join(it)).collect());
            }
            let mentioned = Mentions::find(selection, &self.current, &self.named);
            selection.mentioned = mentioned.absolute;
            (selection.notes, selection.texts) = (mentioned.notes, mentioned.texts);
            selection.collation = mentioned.collation;
            selection.access_program = mentioned.access_program;
            choice.note = choice
                .note
                .or_else(|| mentioned.relative.map(NotWhole::Outside));
        }
        Ok(choice)
    }

    fn select(&self) -> Result<ProjectChoice, ProjectError> {
        if let Some(directory) = &self.directory {
            return self.choose_in(directory);
        }
        let (root, named) = (&self.current, &self.named.paths);
        let mut choice = ProjectChoice {
            note: self.named.outside.clone().map(NotWhole::Outside),
            ..ProjectChoice::default()
        };
        if named.is_empty() {
            return Ok(choice);
        }
        let whole = (!self.is_home_or_shared()).then(|| Selection::all(root, named));
        choice.note = Some(match whole {
            None => NotWhole::Home(root.clone()),
            Some(Err(ProjectError::TooLarge(size))) if !self.is_required() => {
                NotWhole::TooLarge(size)
            }
            Some(whole) => {
                choice.selection = Some(whole?);
                return Ok(choice);
            }
        });
        if !self.has_own_files && named.iter().any(|it| root.join(it).is_file()) {
            choice.selection = match Selection::only(root, named) {
                Err(error) if self.is_required() => return Err(error),
                only => only.ok(),
            };
        }
        Ok(choice)
    }

    fn choose_in(&self, directory: &Path) -> Result<ProjectChoice, ProjectError> {
        // The slash makes this fail for anything but a directory.
        let root = self.current.join(directory).join("").canonicalize();
        let path = directory.to_owned();
        let root = root.map_err(|error| ProjectError::Read { path, error })?;
        let (mut named, start) = (BTreeSet::new(), self.current.strip_prefix(&root).ok());
        if let Some(start) = start {
            named.insert(start.to_owned());
            named.extend(self.named.paths.iter().map(|it| start.join(it)));
        }
        Ok(ProjectChoice {
            selection: Some(Selection::all(&root, &named)?),
            start: start.map(Path::to_owned).unwrap_or_default(),
            note: None,
        })
    }

    fn is_home_or_shared(&self) -> bool {
        let mut homes = self.homes.iter().filter_map(|it| it.canonicalize().ok());
        homes.any(|home| home.starts_with(&self.current))
            || self
                .current
                .parent()
                .is_none_or(|it| it == Path::new("/home"))
            || self.current == Path::new("/home")
            || (self.current.metadata()).is_ok_and(|it| it.mode() & SHARED_BY_ALL == SHARED_BY_ALL)
    }
}
