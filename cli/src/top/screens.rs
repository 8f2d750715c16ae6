//! The content of the `allot top` screens. Untrusted names and output go through [`text`], so they
//! cannot inject terminal control sequences.

use console::{measure_text_width, pad_str, strip_ansi_codes};
use ratatui::layout::Alignment;
use serde_json::{Value, json};

use super::place::{Place, Screen};
use crate::output::{self, Tone, age, mib, readable, short};
use crate::view::percent;

const BAR: u32 = 20;
/// The maximum number of items needing attention that are shown above the tasks.
const CONCERNS: usize = 4;
const STATE_WIDTH: usize = 12;

/// Text without control characters, and its colour.
pub(super) type Piece = (String, Tone);

/// The table that scrolls.
#[derive(Debug)]
pub(super) struct Body {
    pub(super) columns: Vec<Column>,
    pub(super) rows: Vec<Vec<Piece>>,
}

#[derive(Debug)]
pub(super) struct Column {
    title: String,
    /// The width, or `None` for the rest of the line.
    pub(super) width: Option<usize>,
    pub(super) alignment: Alignment,
}

impl Column {
    fn left(title: &str, width: usize) -> Self {
        Self {
            width: Some(width),
            ..Self::rest(title)
        }
    }

    fn right(title: &str, width: usize) -> Self {
        Self {
            alignment: Alignment::Right,
            ..Self::left(title, width)
        }
    }

    fn rest(title: &str) -> Self {
        Self {
            title: title.to_owned(),
            width: None,
            alignment: Alignment::Left,
        }
    }
}

impl Body {
    /// Widens numeric columns, which must not be truncated.
    fn new(mut columns: Vec<Column>, rows: Vec<Vec<Piece>>) -> Self {
        for row in &rows {
            for (column, (text, _)) in columns.iter_mut().zip(row) {
                if column.alignment == Alignment::Right {
                    column.width = column.width.max(Some(measure_text_width(text)));
                }
            }
        }
        Self { columns, rows }
    }

    pub(super) fn titles(&self, tone: Tone) -> Vec<Piece> {
        self.columns
            .iter()
            .map(|column| (column.title.clone(), tone))
            .collect()
    }
}

/// The master's responses. Those that the current screen does not need are null.
#[derive(Debug, Default)]
pub(super) struct Known {
    pub(super) cluster: Value,
    pub(super) attention: Value,
    pub(super) list: Value,
    pub(super) task: Value,
    pub(super) usage: Value,
    pub(super) tail: Value,
}

impl Known {
    /// The first screen as JSON.
    pub(super) fn glance(&self) -> Value {
        json!({ "cluster": self.cluster, "attention": self.attention, "tasks": self.list })
    }
}

pub(super) fn text(value: &Value) -> String {
    readable(value.as_str().unwrap_or_default())
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or_default()
}

fn each<T>(list: &Value, line: impl Fn(&Value) -> T) -> Vec<T> {
    list.as_array().into_iter().flatten().map(line).collect()
}

fn pad(text: &str, width: usize, alignment: Alignment) -> String {
    let alignment = match alignment {
        Alignment::Right => console::Alignment::Right,
        _ => console::Alignment::Left,
    };
    let ellipsis = (measure_text_width(text) > width).then_some("…");
    pad_str(text, width, alignment, ellipsis).into_owned()
}

fn plain(text: String) -> Piece {
    (text, Tone::Plain)
}

/// A state, and the plain cells after it.
fn row<const N: usize>(of: &Value, cells: [String; N]) -> Vec<Piece> {
    [state(of)].into_iter().chain(cells.map(plain)).collect()
}

/// A state and a text as one line.
fn with_state(of: &Value, text: &str) -> Vec<Piece> {
    let (state, tone) = state(of);
    vec![
        (pad(&state, STATE_WIDTH, Alignment::Left), tone),
        plain(format!(" {text}")),
    ]
}

fn state(of: &Value) -> Piece {
    let tone = match of["state"].as_str().unwrap_or_default() {
        "running" | "active" | "connected" => Tone::Good,
        "finished" | "killed" | "held" | "deactivated" | "drained" => Tone::Dim,
        "waiting" | "staging" | "starting" | "killing" | "draining" | "recovering" => Tone::Busy,
        _ => Tone::Bad,
    };
    (text(&of["state"]), tone)
}

fn held(of: &Value) -> [String; 2] {
    [short(number(&of["cpus"])), mib(number(&of["mem"]))]
}

fn resource(of: &Value) -> String {
    // Older masters send the allocated amount only under the key `used`.
    let [total, allocated, offered] = ["total", "used", "offered"].map(|name| number(&of[name]));
    let bar = (0..BAR).map(|at| match (f64::from(at) + 0.5) / f64::from(BAR) * total {
        here if here < allocated => '█',
        here if here < allocated + offered => '▒',
        _ => '·',
    });
    let say = if of["name"] == "mem" || of["name"] == "disk" {
        mib
    } else {
        short
    };
    let [allocated, offered, free] = [allocated, offered, total - allocated - offered].map(say);
    let (name, bar) = (
        pad(&text(&of["name"]), 6, Alignment::Left),
        bar.collect::<String>(),
    );
    format!("{name}{bar} {allocated} allocated, {offered} offered, {free} free")
}

fn concern(of: &Value) -> String {
    let more = if of["more"] == 0 {
        String::new()
    } else {
        format!(" and {} more", of["more"])
    };
    let [name, headline, said] = ["name", "headline", "said"].map(|field| text(&of[field]));
    format!("{name}{more}: {headline} {said}")
}

/// The lines above the table.
pub(super) fn head(place: &Place, known: &Known) -> Vec<Vec<Piece>> {
    if let Screen::Task(..) = place.screen {
        return task(known);
    }
    let cluster = &known.cluster;
    let [tasks, agents, answering] = ["tasks", "agents", "answering"].map(|name| &cluster[name]);
    let mut lines = vec![format!(
        "tasks: {tasks}   agents: {answering} of {agents} responding"
    )];
    lines.extend(each(&cluster["resources"], resource));
    let mut concerns = Vec::new();
    if place.screen == Screen::Tasks {
        lines.push(String::new());
        lines.push(match known.attention["total"].as_u64() {
            None => String::new(),
            Some(0) => "Nothing needs attention".to_owned(),
            Some(1) => "1 item needs attention".to_owned(),
            Some(n) => format!("{n} items need attention"),
        });
        concerns = each(&known.attention["rows"], |one| {
            with_state(one, &concern(one))
        });
        concerns.truncate(CONCERNS);
    }
    lines
        .into_iter()
        .map(|line| vec![plain(line)])
        .chain(concerns)
        .collect()
}

fn task(known: &Known) -> Vec<Vec<Piece>> {
    let (task, usage) = (&known.task, &known.usage);
    if task.is_null() {
        return Vec::new();
    }
    let view = &task["view"];
    let [id, framework, host] = ["id", "framework_name", "hostname"].map(|name| text(&view[name]));
    let step = |step: &Value| format!("{} {} ago", text(&step[1]), age(number(&step[0])));
    let asked = each(&view["resources"]["scalars"], |a| {
        format!("{} {}", text(&a["name"]), short(number(&a["value"])))
    });
    let mut takes = format!("allocated {}", asked.join(", "));
    if usage.is_object() {
        let memory = mib(number(&usage["memory_bytes"]) / f64::from(1 << 20));
        takes += &format!(
            "; using {memory}, {} s of CPU time so far",
            short(number(&usage["cpu_seconds"]))
        );
    }
    vec![
        with_state(task, &id),
        vec![plain(format!(
            "framework {framework} on {host}. {}",
            text(&task["headline"])
        ))],
        vec![plain(each(&task["timeline"], step).join(", "))],
        vec![plain(takes)],
    ]
}

pub(super) fn body(place: &Place, known: &Known) -> Body {
    let (rows, n) = (&known.list["rows"], number(&known.list["matched"]));
    let state = Column::left("STATE", STATE_WIDTH);
    // Text that follows a number starts with a space, which widens the gap.
    let name = |name: &Value| format!(" {}", text(name));
    match &place.screen {
        Screen::Tasks => Body::new(
            vec![
                state,
                Column::right("CPU-ALLOC", 9),
                Column::right("MEM-ALLOC", 10),
                Column::right("FOR", 7),
                Column::left(" AGENT", 14),
                Column::rest(&format!("TASK ({n})")),
            ],
            each(rows, |task| {
                let ([cpus, mem], since) = (held(task), age(number(&task["since"])));
                row(
                    task,
                    [cpus, mem, since, name(&task["host"]), text(&task["id"])],
                )
            }),
        ),
        Screen::Agents => Body::new(
            vec![
                state,
                Column::right("CPU-ALLOC", 11),
                Column::right("MEM-ALLOC", 21),
                Column::right("TASKS", 6),
                Column::rest(&format!(" AGENT ({n})")),
            ],
            each(rows, |agent| {
                let of = |name: &str, say: fn(f64) -> String| {
                    [0, 1].map(|at| say(number(&agent[name][at]))).join("/")
                };
                let tasks = number(&agent["tasks"]).to_string();
                row(
                    agent,
                    [
                        of("cpus", short),
                        of("mem", mib),
                        tasks,
                        name(&agent["host"]),
                    ],
                )
            }),
        ),
        Screen::Frameworks => Body::new(
            vec![
                state,
                Column::right("CPU-ALLOC", 9),
                Column::right("MEM-ALLOC", 10),
                Column::right("SHARE", 8),
                Column::right("FAIR", 8),
                Column::rest(" FRAMEWORK"),
            ],
            each(&known.cluster["frameworks"], |one| {
                let [cpus, mem] = held(one);
                let [share, fair] = ["share", "fair"]
                    .map(|name| one[name].as_f64().map(percent).unwrap_or_default());
                row(one, [cpus, mem, share, fair, name(&one["name"])])
            }),
        ),
        Screen::Why => {
            let pairs = each(&known.attention["rows"], |one| {
                [
                    row(one, [concern(one)]),
                    row(&Value::Null, [text(&one["next"])]),
                ]
            });
            let columns = vec![state, Column::rest("ITEM, REASON AND NEXT STEP")];
            Body::new(columns, pairs.into_flattened())
        }
        Screen::Task(_, file) => {
            let written = known.tail.get("text").unwrap_or(&known.tail).as_str();
            let written = strip_ansi_codes(written.unwrap_or_default()).replace('\t', "    ");
            let rows = written.lines().map(|line| vec![plain(readable(line))]);
            Body::new(vec![Column::rest(&file.to_uppercase())], rows.collect())
        }
    }
}

/// Renders the screen without truncation, for a pipe.
pub(super) fn whole(place: &Place, known: &Known, colours: bool) -> Vec<String> {
    let paint = |text: &str, tone: &Tone| output::paint(text, *tone, colours);
    let line = |pieces: &Vec<Piece>| {
        pieces
            .iter()
            .map(|(text, tone)| paint(text, tone))
            .collect()
    };
    let mut lines: Vec<String> = head(place, known).iter().map(line).collect();
    lines.push(String::new());
    let body = body(place, known);
    for row in [&body.titles(Tone::Plain)].into_iter().chain(&body.rows) {
        let cells = row.iter().zip(&body.columns);
        let cells = cells.map(|((text, tone), column)| match column.width {
            Some(width) => paint(&pad(text, width, column.alignment), tone),
            None => paint(text, tone),
        });
        lines.push(cells.collect::<Vec<_>>().join(" "));
    }
    lines
}
