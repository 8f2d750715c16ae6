//! The navigation state of `allot top`, and its transitions on each key.

use super::keys::Key;
use super::screens::{Known, body, text};

/// The number of rows that the master sends per page.
const PAGE: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Task {
    pub(super) framework: String,
    pub(super) id: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Screen {
    #[default]
    Tasks,
    Agents,
    Frameworks,
    Why,
    /// A task, and the name of the file being followed.
    Task(Task, &'static str),
}

#[derive(Debug, Clone, Default)]
pub(super) struct Place {
    pub(super) screen: Screen,
    pub(super) search: String,
    /// Whether typed letters are appended to `search`.
    pub(super) searching: bool,
    /// Whether to list terminal tasks instead of live ones.
    pub(super) ended: bool,
    pub(super) skip: usize,
    /// The selected row of a list. On a task screen, the number of lines scrolled back from the
    /// end.
    pub(super) row: usize,
}

/// The action that the event loop takes after a key.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Deed {
    Draw,
    Fetch,
    Shell(Task),
    Quit,
}

impl Place {
    pub(super) fn on_key(&mut self, key: Key, known: &Known) -> Deed {
        let in_task = matches!(self.screen, Screen::Task(..));
        let last = body(self, known).rows.len().saturating_sub(1);
        self.row = self.row.min(last);
        match (key, self.task(known)) {
            (Key::Interrupt, _) => return Deed::Quit,
            (Key::Letter(letter), _) if self.searching => self.search.push(letter),
            (Key::Backspace, _) if self.searching => drop(self.search.pop()),
            (Key::Enter, _) if self.searching => {
                self.searching = false;
                return Deed::Draw;
            }
            (Key::Up | Key::Letter('k'), _) if in_task => return self.forward(last, known),
            (Key::Down | Key::Letter('j'), _) if in_task => return self.back(),
            (Key::Up | Key::Letter('k'), _) => return self.back(),
            (Key::Down | Key::Letter('j'), _) => return self.forward(last, known),
            (Key::Letter('q'), _) => return Deed::Quit,
            (Key::Letter('s'), Some(task)) => return Deed::Shell(task),
            (Key::Enter | Key::Letter('l'), Some(task)) => {
                self.screen = Screen::Task(task, "stdout")
            }
            (Key::Letter('e'), Some(task)) => self.screen = Screen::Task(task, "stderr"),
            (Key::Enter, _) if self.screen == Screen::Agents => {
                self.search = text(&known.list["rows"][self.row]["host"]);
                self.screen = Screen::Tasks;
            }
            (Key::Escape, _) if in_task => self.screen = Screen::Tasks,
            (Key::Escape | Key::Letter('t'), _) => *self = Self::default(),
            (Key::Letter('a'), _) => *self = Self::at(Screen::Agents),
            (Key::Letter('f'), _) => *self = Self::at(Screen::Frameworks),
            (Key::Letter('w'), _) => *self = Self::at(Screen::Why),
            (Key::Letter('x'), _) => (self.screen, self.ended) = (Screen::Tasks, !self.ended),
            (Key::Letter('/'), _) => {
                self.searching = matches!(self.screen, Screen::Tasks | Screen::Agents)
            }
            _ => return Deed::Draw,
        }
        (self.skip, self.row) = (0, 0);
        Deed::Fetch
    }

    fn at(screen: Screen) -> Self {
        Self {
            screen,
            ..Self::default()
        }
    }

    /// The task that is shown or selected.
    fn task(&self, known: &Known) -> Option<Task> {
        let row = &known.list["rows"][self.row];
        match &self.screen {
            Screen::Task(task, _) => Some(task.clone()),
            Screen::Tasks => Some(Task {
                framework: row["framework"].as_str()?.to_owned(),
                id: row["id"].as_str()?.to_owned(),
            }),
            Screen::Agents | Screen::Frameworks | Screen::Why => None,
        }
    }

    fn forward(&mut self, last: usize, known: &Known) -> Deed {
        let has_more = known.list["matched"].as_u64() > Some((self.skip + PAGE) as u64);
        if self.row == last && has_more {
            (self.skip, self.row) = (self.skip + PAGE, 0);
            return Deed::Fetch;
        }
        self.row = last.min(self.row + 1);
        Deed::Draw
    }

    fn back(&mut self) -> Deed {
        if self.row == 0 && self.skip > 0 {
            (self.skip, self.row) = (self.skip - PAGE, PAGE - 1);
            return Deed::Fetch;
        }
        self.row = self.row.saturating_sub(1);
        Deed::Draw
    }
}
