//! The lines of `allot top`. What others named or wrote passes [`text`], and so tells the terminal
//! nothing.

use allotment_proto::allot::WindowSize;
use console::{Alignment, pad_str, strip_ansi_codes, truncate_str};
use serde_json::{Value, json};

use super::place::{Place, Screen};
use crate::output::{self, Tone, age, mib, readable, short};
use crate::view::percent;

const BAR: u32 = 20;
/// So many concerns stand above the tasks.
const CONCERNS: usize = 4;

/// The master's answers; null where a screen needs none.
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
    /// The first screen, for programs.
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

fn each(list: &Value, line: impl Fn(&Value) -> String) -> Vec<String> {
    list.as_array().into_iter().flatten().map(line).collect()
}

fn cell(value: &Value, width: usize) -> String {
    pad_str(&text(value), width, Alignment::Left, Some("…")).into_owned()
}

fn paint(text: &str, tone: Tone) -> String {
    output::paint(text, tone, output::colours_on_stdout())
}

fn state(of: &Value) -> String {
    let tone = match of["state"].as_str().unwrap_or_default() {
        "running" | "active" | "connected" => Tone::Good,
        "finished" | "killed" | "held" | "deactivated" | "drained" => Tone::Dim,
        "waiting" | "staging" | "starting" | "killing" | "draining" | "recovering" => Tone::Busy,
        _ => Tone::Bad,
    };
    paint(&cell(&of["state"], 13), tone)
}

fn held(of: &Value) -> String {
    format!(
        "{:>9} {:>10}",
        short(number(&of["cpus"])),
        mib(number(&of["mem"]))
    )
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
    let (name, bar) = (cell(&of["name"], 6), bar.collect::<String>());
    format!("{name}{bar} {allocated} allocated, {offered} offered, {free} free")
}

fn concern(of: &Value) -> String {
    let more = if of["more"] == 0 {
        String::new()
    } else {
        format!(" and {} more", of["more"])
    };
    let [name, headline, said] = ["name", "headline", "said"].map(|field| text(&of[field]));
    format!("{}{name}{more}: {headline} {said}", state(of))
}

fn head(place: &Place, known: &Known) -> Vec<String> {
    if let Screen::Task(..) = place.screen {
        return task(known);
    }
    let cluster = &known.cluster;
    let [tasks, agents, answering] = ["tasks", "agents", "answering"].map(|name| &cluster[name]);
    let mut lines = vec![format!(
        "tasks: {tasks}   agents: {answering} of {agents} answer"
    )];
    lines.extend(each(&cluster["resources"], resource));
    if place.screen == Screen::Tasks {
        lines.push(String::new());
        lines.push(match known.attention["total"].as_u64() {
            None => String::new(),
            Some(0) => "Nothing waits or fails".to_owned(),
            Some(1) => "1 thing waits or fails".to_owned(),
            Some(n) => format!("{n} things wait or fail"),
        });
        lines.extend(
            each(&known.attention["rows"], concern)
                .into_iter()
                .take(CONCERNS),
        );
    }
    lines
}

fn task(known: &Known) -> Vec<String> {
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
            "; uses {memory}, and {} s of a core so far",
            short(number(&usage["cpu_seconds"]))
        );
    }
    vec![
        format!("{}{id}", state(task)),
        format!("of {framework} on {host}. {}", text(&task["headline"])),
        each(&task["timeline"], step).join(", "),
        takes,
    ]
}

/// The title of what scrolls, and its lines.
pub(super) fn body(place: &Place, known: &Known) -> (String, Vec<String>) {
    let (rows, n) = (&known.list["rows"], number(&known.list["matched"]));
    match &place.screen {
        Screen::Tasks => (
            format!("STATE        CPU-ALLOC  MEM-ALLOC     FOR  AGENT         TASK ({n})"),
            each(rows, |task| {
                let (since, host) = (age(number(&task["since"])), cell(&task["host"], 13));
                format!(
                    "{}{} {since:>7}  {host} {}",
                    state(task),
                    held(task),
                    text(&task["id"])
                )
            }),
        ),
        Screen::Agents => (
            format!("STATE          CPU-ALLOC             MEM-ALLOC  TASKS  AGENT ({n})"),
            each(rows, |agent| {
                let of = |name: &str, say: fn(f64) -> String| {
                    [0, 1].map(|at| say(number(&agent[name][at]))).join("/")
                };
                let (cpus, mem, tasks) =
                    (of("cpus", short), of("mem", mib), number(&agent["tasks"]));
                format!(
                    "{}{cpus:>11} {mem:>21} {tasks:>6}  {}",
                    state(agent),
                    text(&agent["host"])
                )
            }),
        ),
        Screen::Frameworks => (
            "STATE        CPU-ALLOC  MEM-ALLOC    SHARE     FAIR  FRAMEWORK".to_owned(),
            each(&known.cluster["frameworks"], |one| {
                let [share, fair] = ["share", "fair"]
                    .map(|name| one[name].as_f64().map(percent).unwrap_or_default());
                format!(
                    "{}{} {share:>8} {fair:>8}  {}",
                    state(one),
                    held(one),
                    text(&one["name"])
                )
            }),
        ),
        Screen::Why => {
            let all = known.attention["rows"].as_array().into_iter().flatten();
            let lines =
                all.flat_map(|one| [concern(one), format!("{:13}{}", "", text(&one["next"]))]);
            (
                "STATE        WHAT, WHY, AND THE NEXT STEP".to_owned(),
                lines.collect(),
            )
        }
        Screen::Task(_, file) => {
            let written = known.tail.get("text").unwrap_or(&known.tail).as_str();
            let plain = strip_ansi_codes(written.unwrap_or_default()).replace('\t', "    ");
            (file.to_uppercase(), plain.lines().map(readable).collect())
        }
    }
}

/// Uncut, for a pipe.
pub(super) fn whole(place: &Place, known: &Known) -> Vec<String> {
    let (title, rows) = body(place, known);
    [head(place, known), vec![String::new(), title], rows].concat()
}

/// As many lines as the window has, none wider than it.
pub(super) fn fitted(
    place: &Place,
    known: &Known,
    trouble: &str,
    window: WindowSize,
) -> Vec<String> {
    let (height, width) = (window.rows.max(8) as usize, window.columns.max(20) as usize);
    let (title, rows) = body(place, known);
    let mut lines = head(place, known);
    lines.truncate(height - 6);
    lines.extend([String::new(), paint(&format!("  {title}"), Tone::Dim)]);
    let room = height - lines.len() - 2;
    let row = place.row.min(rows.len().saturating_sub(1));
    let (first, pointed, keys) = match place.screen {
        Screen::Task(..) => (
            rows.len().saturating_sub(row + room),
            None,
            "l stdout  e stderr  ↑↓ scroll  s shell  Esc back  q quit",
        ),
        _ => (
            row / room * room,
            Some(row),
            "Enter log  s shell  / find  t tasks  x ended  a agents  f shares  w why  q quit",
        ),
    };
    let shown = rows.iter().enumerate().skip(first).take(room);
    lines.extend(
        shown.map(|(at, line)| format!("{} {line}", if pointed == Some(at) { '>' } else { ' ' })),
    );
    lines.resize(height - 2, String::new());
    let searches = place.searching || !place.search.is_empty();
    let search = if searches {
        format!("/{} ", place.search)
    } else {
        String::new()
    };
    lines.extend([
        search + &paint(&readable(trouble), Tone::Bad),
        paint(keys, Tone::Dim),
    ]);
    lines
        .iter()
        .map(|line| truncate_str(line, width - 1, "…").into_owned())
        .collect()
}
