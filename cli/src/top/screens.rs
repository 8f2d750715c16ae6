//! The content of the `allot top` screens. Untrusted names and output go through [`text`], so they
//! cannot inject terminal control sequences.

use console::{measure_text_width, pad_str, strip_ansi_codes};
use ratatui::layout::Alignment;
use serde_json::{Value, json};

use super::navigation::{TopNavigation, TopScreen};
use crate::output::{self, CellTone, age, format_decimal, mib, sanitize};
use crate::view::percent;

const BAR: u32 = 20;
/// The maximum number of items needing attention that are shown above the tasks.
const CONCERNS: usize = 4;
const STATE_WIDTH: usize = 12;

/// Text without control characters, and its colour.
pub(super) type StyledText = (String, CellTone);

/// The table that scrolls.
#[derive(Debug)]
pub(super) struct TopTable {
    pub(super) columns: Vec<TopColumn>,
    pub(super) rows: Vec<Vec<StyledText>>,
}

#[derive(Debug)]
pub(super) struct TopColumn {
    title: String,
    /// The width, or `None` for the rest of the line.
    pub(super) width: Option<usize>,
    pub(super) alignment: Alignment,
}

impl TopColumn {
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

impl TopTable {
    /// Widens numeric columns, which must not be truncated.
    fn new(mut columns: Vec<TopColumn>, rows: Vec<Vec<StyledText>>) -> Self {
        for row in &rows {
            for (column, (text, _)) in columns.iter_mut().zip(row) {
                if column.alignment == Alignment::Right {
                    column.width = column.width.max(Some(measure_text_width(text)));
                }
            }
        }
        Self { columns, rows }
    }

    pub(super) fn titles(&self, tone: CellTone) -> Vec<StyledText> {
        self.columns
            .iter()
            .map(|column| (column.title.clone(), tone))
            .collect()
    }
}

/// The master's responses. Those that the current screen does not need are null.
#[derive(Debug, Default)]
pub(super) struct TopData {
    pub(super) cluster: Value,
    pub(super) attention: Value,
    pub(super) list: Value,
    pub(super) task: Value,
    pub(super) usage: Value,
    pub(super) tail: Value,
}

impl TopData {
    /// The first screen as JSON.
    pub(super) fn overview(&self) -> Value {
        json!({ "cluster": self.cluster, "attention": self.attention, "tasks": self.list })
    }
}

pub(super) fn text(value: &Value) -> String {
    sanitize(value.as_str().unwrap_or_default())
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

fn plain(text: String) -> StyledText {
    (text, CellTone::Plain)
}

/// A state, and the plain cells after it.
fn row<const N: usize>(of: &Value, cells: [String; N]) -> Vec<StyledText> {
    [state(of)].into_iter().chain(cells.map(plain)).collect()
}

/// A state and a text as one line.
fn with_state(of: &Value, text: &str) -> Vec<StyledText> {
    let (state, tone) = state(of);
    vec![
        (pad(&state, STATE_WIDTH, Alignment::Left), tone),
        plain(format!(" {text}")),
    ]
}

fn state(of: &Value) -> StyledText {
    let tone = match of["state"].as_str().unwrap_or_default() {
        "running" | "active" | "connected" => CellTone::Good,
        "finished" | "killed" | "held" | "deactivated" | "drained" => CellTone::Dim,
        "waiting" | "staging" | "starting" | "killing" | "draining" | "recovering" => {
            CellTone::Busy
        }
        _ => CellTone::Bad,
    };
    (text(&of["state"]), tone)
}

fn allocation_cells(of: &Value) -> [String; 2] {
    [format_decimal(number(&of["cpus"])), mib(number(&of["mem"]))]
}

fn resource(of: &Value) -> String {
    // Older masters send the allocated amount only under the key `used`.
    let [total, allocated, offered] = ["total", "used", "offered"].map(|name| number(&of[name]));
    let bar = (0..BAR).map(|at| match (f64::from(at) + 0.5) / f64::from(BAR) * total {
        here if here < allocated => '█',
        here if here < allocated + offered => '▒',
        _ => '·',
    });
    let format_amount = if of["name"] == "mem" || of["name"] == "disk" {
        mib
    } else {
        format_decimal
    };
    let [allocated, offered, free] =
        [allocated, offered, total - allocated - offered].map(format_amount);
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
    let [name, headline, message] = ["name", "headline", "said"].map(|field| text(&of[field]));
    format!("{name}{more}: {headline} {message}")
}

/// The lines above the table.
pub(super) fn head(navigation: &TopNavigation, data: &TopData) -> Vec<Vec<StyledText>> {
    if let TopScreen::Task(..) = navigation.screen {
        return task(data);
    }
    let cluster = &data.cluster;
    let [tasks, agents, answering] = ["tasks", "agents", "answering"].map(|name| &cluster[name]);
    let mut lines = vec![format!(
        "tasks: {tasks}   agents: {answering} of {agents} responding"
    )];
    lines.extend(each(&cluster["resources"], resource));
    let mut concerns = Vec::new();
    if navigation.screen == TopScreen::Tasks {
        lines.push(String::new());
        lines.push(match data.attention["total"].as_u64() {
            None => String::new(),
            Some(0) => "Nothing needs attention".to_owned(),
            Some(1) => "1 item needs attention".to_owned(),
            Some(n) => format!("{n} items need attention"),
        });
        concerns = each(&data.attention["rows"], |one| {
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

fn task(data: &TopData) -> Vec<Vec<StyledText>> {
    let (task, usage) = (&data.task, &data.usage);
    if task.is_null() {
        return Vec::new();
    }
    let view = &task["view"];
    let [id, framework, host] = ["id", "framework_name", "hostname"].map(|name| text(&view[name]));
    let step = |step: &Value| format!("{} {} ago", text(&step[1]), age(number(&step[0])));
    let allocated = each(&view["resources"]["scalars"], |a| {
        format!(
            "{} {}",
            text(&a["name"]),
            format_decimal(number(&a["value"]))
        )
    });
    let mut takes = format!("allocated {}", allocated.join(", "));
    if usage.is_object() {
        let memory = mib(number(&usage["memory_bytes"]) / f64::from(1 << 20));
        takes += &format!(
            "; using {memory}, {} s of CPU time so far",
            format_decimal(number(&usage["cpu_seconds"]))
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

pub(super) fn body(navigation: &TopNavigation, data: &TopData) -> TopTable {
    let (rows, n) = (&data.list["rows"], number(&data.list["matched"]));
    let state = TopColumn::left("STATE", STATE_WIDTH);
    // Text that follows a number starts with a space, which widens the gap.
    let name = |name: &Value| format!(" {}", text(name));
    match &navigation.screen {
        TopScreen::Tasks => TopTable::new(
            vec![
                state,
                TopColumn::right("CPU-ALLOC", 9),
                TopColumn::right("MEM-ALLOC", 10),
                TopColumn::right("FOR", 7),
                TopColumn::left(" AGENT", 14),
                TopColumn::rest(&format!("TASK ({n})")),
            ],
            each(rows, |task| {
                let ([cpus, mem], since) = (allocation_cells(task), age(number(&task["since"])));
                row(
                    task,
                    [cpus, mem, since, name(&task["host"]), text(&task["id"])],
                )
            }),
        ),
        TopScreen::Agents => TopTable::new(
            vec![
                state,
                TopColumn::right("CPU-ALLOC", 11),
                TopColumn::right("MEM-ALLOC", 21),
                TopColumn::right("TASKS", 6),
                TopColumn::rest(&format!(" AGENT ({n})")),
            ],
            each(rows, |agent| {
                let of = |name: &str, format_amount: fn(f64) -> String| {
                    [0, 1]
                        .map(|at| format_amount(number(&agent[name][at])))
                        .join("/")
                };
                let tasks = number(&agent["tasks"]).to_string();
                row(
                    agent,
                    [
                        of("cpus", format_decimal),
                        of("mem", mib),
                        tasks,
                        name(&agent["host"]),
                    ],
                )
            }),
        ),
        TopScreen::Frameworks => TopTable::new(
            vec![
                state,
                TopColumn::right("CPU-ALLOC", 9),
                TopColumn::right("MEM-ALLOC", 10),
                TopColumn::right("SHARE", 8),
                TopColumn::right("FAIR", 8),
                TopColumn::rest(" FRAMEWORK"),
            ],
            each(&data.cluster["frameworks"], |one| {
                let [cpus, mem] = allocation_cells(one);
                let [share, fair] = ["share", "fair"]
                    .map(|name| one[name].as_f64().map(percent).unwrap_or_default());
                row(one, [cpus, mem, share, fair, name(&one["name"])])
            }),
        ),
        TopScreen::Why => {
            let pairs = each(&data.attention["rows"], |one| {
                [
                    row(one, [concern(one)]),
                    row(&Value::Null, [text(&one["next"])]),
                ]
            });
            let columns = vec![state, TopColumn::rest("ITEM, REASON AND NEXT STEP")];
            TopTable::new(columns, pairs.into_flattened())
        }
        TopScreen::Task(_, file) => {
            let written = data.tail.get("text").unwrap_or(&data.tail).as_str();
            let written = strip_ansi_codes(written.unwrap_or_default()).replace('\t', "    ");
            let rows = written.lines().map(|line| vec![plain(sanitize(line))]);
            TopTable::new(vec![TopColumn::rest(&file.to_uppercase())], rows.collect())
        }
    }
}

/// Renders the screen without truncation, for a pipe.
pub(super) fn render_for_pipe(
    navigation: &TopNavigation,
    data: &TopData,
    colours: bool,
) -> Vec<String> {
    let paint = |text: &str, tone: &CellTone| output::paint(text, *tone, colours);
    let line = |pieces: &Vec<StyledText>| {
        pieces
            .iter()
            .map(|(text, tone)| paint(text, tone))
            .collect()
    };
    let mut lines: Vec<String> = head(navigation, data).iter().map(line).collect();
    lines.push(String::new());
    let body = body(navigation, data);
    for row in [&body.titles(CellTone::Plain)]
        .into_iter()
        .chain(&body.rows)
    {
        let cells = row.iter().zip(&body.columns);
        let cells = cells.map(|((text, tone), column)| match column.width {
            Some(width) => paint(&pad(text, width, column.alignment), tone),
            None => paint(text, tone),
        });
        lines.push(cells.collect::<Vec<_>>().join(" "));
    }
    lines
}
