//! Lays out a screen in the terminal.

use console::truncate_str;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Style;
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{HighlightSpacing, Row, Table, TableState};

use super::navigation::{TopNavigation, TopScreen};
use super::screens::{StyledText, TopColumn, TopData, TopTable, body, head};
use crate::output::{self, CellTone, sanitize};

const POINTER: &str = "> ";
const LIST_KEYS: &str =
    "Enter log  s shell  / find  t tasks  x ended  a agents  f shares  w why  q quit";
const TASK_KEYS: &str = "l stdout  e stderr  ↑↓ scroll  s shell  Esc back  q quit";
/// The minimum number of lines below the summary: a blank one, the header, two rows, the status and
/// the keys.
const BELOW_HEAD_MIN: u16 = 6;

pub(super) fn draw(frame: &mut Frame<'_>, navigation: &TopNavigation, data: &TopData, error: &str) {
    let area = frame.area();
    let width = usize::from(area.width);
    let head = head(navigation, data);
    let head_height = u16::try_from(head.len()).unwrap_or(u16::MAX);
    let [top, _, middle, bottom] = area.layout(&Layout::vertical([
        Constraint::Length(head_height.min(area.height.saturating_sub(BELOW_HEAD_MIN))),
        Constraint::Length(1),
        Constraint::Fill(1),
        Constraint::Length(2),
    ]));
    let head: Text<'_> = head.iter().map(|pieces| line(pieces, width)).collect();
    frame.render_widget(head, top);
    table(frame, middle, navigation, &body(navigation, data));

    let mut status = Vec::new();
    if navigation.searching || !navigation.search.is_empty() {
        status.push((
            format!("/{} ", sanitize(&navigation.search)),
            CellTone::Plain,
        ));
    }
    status.push((sanitize(error), CellTone::Bad));
    let keys = match navigation.screen {
        TopScreen::Task(..) => TASK_KEYS,
        _ => LIST_KEYS,
    };
    let keys = line(&[(keys.to_owned(), CellTone::Dim)], width);
    frame.render_widget(Text::from(vec![line(&status, width), keys]), bottom);
}

fn table(frame: &mut Frame<'_>, area: Rect, navigation: &TopNavigation, body: &TopTable) {
    // Each column gets its width while there is room, and the last one the rest.
    let mut rest = usize::from(area.width).saturating_sub(POINTER.len());
    let fit = |column: &TopColumn| {
        let width = column.width.unwrap_or(rest).min(rest);
        rest = rest.saturating_sub(width + 1);
        width
    };
    let widths: Vec<usize> = body.columns.iter().map(fit).collect();
    let row = |pieces: &[StyledText]| {
        let cells = pieces.iter().zip(&body.columns).zip(&widths);
        Row::new(cells.map(|((piece, column), width)| {
            line(std::slice::from_ref(piece), *width).alignment(column.alignment)
        }))
    };
    let lengths = widths
        .iter()
        .map(|width| u16::try_from(*width).unwrap_or(u16::MAX));
    let table = Table::new(body.rows.iter().map(|pieces| row(pieces)), lengths)
        .header(row(&body.titles(CellTone::Dim)))
        .highlight_symbol(POINTER)
        .highlight_spacing(HighlightSpacing::Always);
    let room = usize::from(area.height.saturating_sub(1)).max(1);
    let at = navigation.row.min(body.rows.len().saturating_sub(1));
    let mut state = match navigation.screen {
        TopScreen::Task(..) => {
            TableState::new().with_offset(body.rows.len().saturating_sub(at + room))
        }
        _ => TableState::new()
            .with_offset(at / room * room)
            .with_selected(at),
    };
    frame.render_stateful_widget(table, area, &mut state);
}

/// Builds a line, truncated with an ellipsis if it is wider than `room`.
fn line(pieces: &[StyledText], mut room: usize) -> Line<'static> {
    let spans = pieces.iter().map(|(text, tone)| {
        let span = Span::styled(
            truncate_str(text, room.max(1), "…").into_owned(),
            style(*tone),
        );
        room = room.saturating_sub(span.width());
        span
    });
    spans.collect()
}

fn style(tone: CellTone) -> Style {
    let style = Style::new();
    match tone {
        CellTone::Plain => style,
        _ if !output::colours_wanted() => style,
        CellTone::Good => style.green(),
        CellTone::Busy => style.yellow(),
        CellTone::Bad => style.red().bold(),
        CellTone::Dim => style.dim(),
    }
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use serde_json::json;

    use super::super::navigation::TopTaskRef;
    use super::super::screens::render_for_pipe;
    use super::*;

    fn shown(
        navigation: &TopNavigation,
        data: &TopData,
        (width, height): (u16, u16),
    ) -> Vec<String> {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        let drawn = terminal.draw(|frame| draw(frame, navigation, data, "no\x1b[2J"));
        let cells = &drawn.unwrap().buffer.content;
        let lines = cells.chunks(usize::from(width.max(1)));
        let lines = lines.map(|cells| cells.iter().map(|cell| cell.symbol()).collect::<String>());
        lines.map(|line| line.trim_end().to_owned()).collect()
    }

    fn tasks(n: usize) -> TopData {
        let task = |i| {
            json!({ "state": "running", "cpus": 1, "mem": 64, "since": 9e9,
                "host": "a-very-long-host-name", "id": format!("web.{i}\x1b]2;x\x07") })
        };
        TopData {
            cluster: json!({ "tasks": n, "agents": 1, "answering": 1 }),
            list: json!({ "matched": n, "rows": (0..n).map(task).collect::<Vec<_>>() }),
            ..TopData::default()
        }
    }

    #[test]
    fn the_selected_row_is_visible_and_has_the_columns_of_a_pipe() {
        let (data, row) = (tasks(50), 42);
        let navigation = TopNavigation {
            row,
            ..TopNavigation::default()
        };
        let lines = shown(&navigation, &data, (100, 12));
        let piped = render_for_pipe(&navigation, &data, false);
        let header = "STATE        CPU-ALLOC  MEM-ALLOC     FOR  AGENT         TASK (50)";
        assert_eq!(piped[4], header);
        assert_eq!(lines[4], format!("  {header}"));
        let selected = format!("> {}", piped[5 + row].trim_end());
        assert!(
            selected.ends_with("a-very-long-… web.42 ]2;x"),
            "{selected}"
        );
        assert!(lines.contains(&selected), "{lines:#?}");
        assert_eq!(lines[10], "no [2J");
    }

    #[test]
    fn a_log_shows_its_end_and_marks_long_lines() {
        let (framework, id) = ("f".to_owned(), "t".to_owned());
        let navigation = TopNavigation {
            screen: TopScreen::Task(TopTaskRef { framework, id }, "stdout"),
            ..TopNavigation::default()
        };
        let text = format!("{}\x1b[31m{}\n", "old\n".repeat(30), "x".repeat(30));
        let data = TopData {
            tail: json!({ "text": text }),
            ..TopData::default()
        };
        let lines = shown(&navigation, &data, (12, 8));
        assert_eq!(lines[4..6], ["  old", "  xxxxxxxxx…"]);
    }

    #[test]
    fn every_window_size_can_be_drawn() {
        let navigation = TopNavigation {
            row: 2,
            ..TopNavigation::default()
        };
        for width in [1, 2, 3, 20, 45] {
            for height in 0..9 {
                let lines = shown(&navigation, &tasks(3), (width, height));
                assert_eq!(lines.len(), usize::from(height));
            }
        }
    }
}
