//! The screen of a shell as rows of styled text: the browser shows it and interprets nothing.

use serde_json::{Value, json};
use vt100::{Cell, Color, Screen};

/// The CSS classes of a cell.
fn classes(cell: &Cell, is_cursor: bool) -> String {
    let colour = |ground: &str, colour: Color| match colour {
        Color::Idx(index @ 0..16) => format!(" {ground}{}", index % 8),
        Color::Idx(_) | Color::Rgb(..) | Color::Default => String::new(),
    };
    let mut classes = colour("fg", cell.fgcolor()) + &colour("bg", cell.bgcolor());
    for (class, is_set) in [
        (" bold", cell.bold()),
        (" underline", cell.underline()),
        (" inverse", cell.inverse() != is_cursor),
    ] {
        if is_set {
            classes += class;
        }
    }
    classes
}

/// Each row as pairs of classes and text, and the modes that change what keys send.
pub(crate) fn screen_to_json(screen: &Screen) -> Value {
    let (rows, columns) = screen.size();
    let has_cursor = !screen.hide_cursor() && screen.scrollback() == 0;
    let cursor = has_cursor.then(|| screen.cursor_position());
    let rows = (0..rows.get()).map(|row| {
        let mut runs: Vec<(String, String)> = Vec::new();
        let cells = (0..columns.get()).filter_map(|at| Some((at, screen.cell(row, at)?)));
        for (at, cell) in cells.filter(|(_, cell)| !cell.is_wide_continuation()) {
            let style = classes(cell, cursor == Some((row, at)));
            let text = if cell.has_contents() {
                cell.contents()
            } else {
                " "
            };
            match runs.last_mut() {
                Some((last, run)) if *last == style => run.push_str(text),
                _ => runs.push((style, text.to_owned())),
            }
        }
        runs
    });
    json!({
        "rows": rows.collect::<Vec<_>>(),
        "application_cursor": screen.application_cursor(),
        "bracketed_paste": screen.bracketed_paste(),
    })
}
