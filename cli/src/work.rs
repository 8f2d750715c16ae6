//! A unit of work of any framework, as `allot ps` lists it.

use allotment_security::{Caller, Object, Right};
use clap::ValueEnum;
use serde::Serialize;

use crate::output::{CellTone, TableCell, TableRow};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum WorkKind {
    App,
    Job,
    Schedule,
    Function,
    Map,
    Python,
    Spark,
    Pod,
    Run,
    Framework,
    Task,
}

impl WorkKind {
    pub(crate) fn name(self) -> String {
        self.to_possible_value()
            .map(|it| it.get_name().to_owned())
            .unwrap_or_default()
    }
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct WorkItem {
    pub(crate) kind: WorkKind,
    /// Unique within its kind.
    pub(crate) name: String,
    /// The name that its user gave it, if that is another.
    pub(crate) alias: Option<String>,
    pub(crate) state: String,
    pub(crate) running: u64,
    pub(crate) waiting: u64,
    pub(crate) owner: Option<String>,
    pub(crate) role: Option<String>,
    pub(crate) description: String,
    /// Why it waits or fails.
    pub(crate) why: Option<String>,
    #[serde(skip)]
    pub(crate) has_ended: bool,
}

impl WorkItem {
    pub(crate) fn new(kind: WorkKind, name: &str, state: &str) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            alias: None,
            state: state.to_owned(),
            running: 0,
            waiting: 0,
            owner: None,
            role: None,
            description: String::new(),
            why: None,
            has_ended: false,
        }
    }

    /// Whether `user` owns it. Work without an owner belongs to all who may change it.
    pub(crate) fn belongs_to(&self, user: &str, caller: &Caller) -> bool {
        match (&self.owner, self.kind) {
            (Some(owner), _) => owner == user,
            (None, WorkKind::App) => caller.can(Right::Run, Object::App(&self.name)),
            (None, _) => caller.can(
                Right::Run,
                self.role.as_deref().map_or(Object::Cluster, Object::Role),
            ),
        }
    }

    /// Whether a user may mean it by `name`. Apps lack their first slash, and pods their namespace.
    pub(crate) fn is_called(&self, name: &str) -> bool {
        let short = match self.kind {
            WorkKind::App | WorkKind::Pod => self.name.split_once('/').map(|(_, rest)| rest),
            _ => None,
        };
        self.name == name || self.alias.as_deref() == Some(name) || short == Some(name)
    }
}

impl TableRow for WorkItem {
    const COLUMNS: &'static [&'static str] = &[
        "KIND", "NAME", "STATE", ">RUNNING", ">WAITING", "OWNER", "DETAIL",
    ];

    fn cells(&self) -> Vec<TableCell> {
        let tone = match self.state.as_str() {
            "running" | "active" => CellTone::Good,
            "waiting" | "starting" | "deploying" => CellTone::Busy,
            "held" | "failed" | "failing" | "unhealthy" | "unreachable" | "suspect" | "lost" => {
                CellTone::Bad
            }
            _ => CellTone::Dim,
        };
        let detail = self.why.as_ref().unwrap_or(&self.description);
        vec![
            self.kind.name().into(),
            self.name.as_str().into(),
            TableCell::new(&self.state, tone),
            self.running.to_string().into(),
            self.waiting.to_string().into(),
            self.owner
                .as_deref()
                .or(self.role.as_deref())
                .unwrap_or("-")
                .into(),
            self.alias
                .as_ref()
                .map_or_else(|| detail.clone(), |alias| format!("{alias}: {detail}"))
                .into(),
        ]
    }
}
