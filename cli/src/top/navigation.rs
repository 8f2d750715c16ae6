//! The navigation state of `allot top`, and its transitions on each key.

use super::keys::TopKey;
use super::screens::{TopData, body, text};

/// The number of rows that the master sends per page.
const PAGE: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TopTaskRef {
    pub(super) framework: String,
    pub(super) id: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum TopScreen {
    #[default]
    Tasks,
    Agents,
    Frameworks,
    Why,
    /// A task, and the name of the file being followed.
    Task(TopTaskRef, &'static str),
}

#[derive(Debug, Clone, Default)]
pub(super) struct TopNavigation {
    pub(super) screen: TopScreen,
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
pub(super) enum TopAction {
    Draw,
    Fetch,
    Shell(TopTaskRef),
    Quit,
}

impl TopNavigation {
    pub(super) fn on_key(&mut self, key: TopKey, data: &TopData) -> TopAction {
        let in_task = matches!(self.screen, TopScreen::Task(..));
        let last = body(self, data).rows.len().saturating_sub(1);
        self.row = self.row.min(last);
        match (key, self.task(data)) {
            (TopKey::Interrupt, _) => return TopAction::Quit,
            (TopKey::Letter(letter), _) if self.searching => self.search.push(letter),
            (TopKey::Backspace, _) if self.searching => drop(self.search.pop()),
            (TopKey::Enter, _) if self.searching => {
                self.searching = false;
                return TopAction::Draw;
            }
            (TopKey::Up | TopKey::Letter('k'), _) if in_task => return self.forward(last, data),
            (TopKey::Down | TopKey::Letter('j'), _) if in_task => return self.back(),
            (TopKey::Up | TopKey::Letter('k'), _) => return self.back(),
            (TopKey::Down | TopKey::Letter('j'), _) => return self.forward(last, data),
            (TopKey::Letter('q'), _) => return TopAction::Quit,
            (TopKey::Letter('s'), Some(task)) => return TopAction::Shell(task),
            (TopKey::Enter | TopKey::Letter('l'), Some(task)) => {
                self.screen = TopScreen::Task(task, "stdout")
            }
            (TopKey::Letter('e'), Some(task)) => self.screen = TopScreen::Task(task, "stderr"),
            (TopKey::Enter, _) if self.screen == TopScreen::Agents => {
                self.search = text(&data.list["rows"][self.row]["host"]);
                self.screen = TopScreen::Tasks;
            }
            (TopKey::Escape, _) if in_task => self.screen = TopScreen::Tasks,
            (TopKey::Escape | TopKey::Letter('t'), _) => *self = Self::default(),
            (TopKey::Letter('a'), _) => *self = Self::at(TopScreen::Agents),
            (TopKey::Letter('f'), _) => *self = Self::at(TopScreen::Frameworks),
            (TopKey::Letter('w'), _) => *self = Self::at(TopScreen::Why),
            (TopKey::Letter('x'), _) => (self.screen, self.ended) = (TopScreen::Tasks, !self.ended),
            (TopKey::Letter('/'), _) => {
                self.searching = matches!(self.screen, TopScreen::Tasks | TopScreen::Agents)
            }
            _ => return TopAction::Draw,
        }
        (self.skip, self.row) = (0, 0);
        TopAction::Fetch
    }

    fn at(screen: TopScreen) -> Self {
        Self {
            screen,
            ..Self::default()
        }
    }

    /// The task that is shown or selected.
    fn task(&self, data: &TopData) -> Option<TopTaskRef> {
        let row = &data.list["rows"][self.row];
        match &self.screen {
            TopScreen::Task(task, _) => Some(task.clone()),
            TopScreen::Tasks => Some(TopTaskRef {
                framework: row["framework"].as_str()?.to_owned(),
                id: row["id"].as_str()?.to_owned(),
            }),
            TopScreen::Agents | TopScreen::Frameworks | TopScreen::Why => None,
        }
    }

    fn forward(&mut self, last: usize, data: &TopData) -> TopAction {
        let has_more = data.list["matched"].as_u64() > Some((self.skip + PAGE) as u64);
        if self.row == last && has_more {
            (self.skip, self.row) = (self.skip + PAGE, 0);
            return TopAction::Fetch;
        }
        self.row = last.min(self.row + 1);
        TopAction::Draw
    }

    fn back(&mut self) -> TopAction {
        if self.row == 0 && self.skip > 0 {
            (self.skip, self.row) = (self.skip - PAGE, PAGE - 1);
            return TopAction::Fetch;
        }
        self.row = self.row.saturating_sub(1);
        TopAction::Draw
    }
}
