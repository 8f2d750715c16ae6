//! Splits delimited text into cells.
//!
//! Spreadsheets quote as in RFC 4180. `sacct` quotes nothing, and a job's name may contain a stray
//! quote. So quotes count only in a row where each opening quote is closed at the end of a cell.

use std::borrow::Cow;

use csv_core::{ReadFieldResult, Reader, ReaderBuilder, Terminator};

use super::input::ROW_MAX_BYTES;

pub(super) type Cells<'a> = Vec<Cow<'a, str>>;

pub(super) struct CellSplitter {
    pub(super) delimiter: char,
    reader: Reader,
    buffer: Vec<u8>,
}

impl CellSplitter {
    pub(super) fn new(delimiter: u8) -> Self {
        let mut builder = ReaderBuilder::new();
        builder
            .delimiter(delimiter)
            .terminator(Terminator::Any(b'\n'));
        Self {
            delimiter: delimiter.into(),
            reader: builder.build(),
            buffer: vec![0; ROW_MAX_BYTES],
        }
    }

    /// The cells of one line.
    pub(super) fn split<'a>(&mut self, line: &'a str) -> Cells<'a> {
        let quoted = line
            .contains('"')
            .then(|| self.quoted_row(line, usize::MAX));
        match quoted.flatten() {
            // A spreadsheet that did not know the delimiter has saved the line as one cell.
            Some((cells, _)) if cells.len() == 1 => {
                let parts = cells[0].split(self.delimiter);
                parts.map(|it| it.to_owned().into()).collect()
            }
            Some((cells, _)) => cells,
            None => line.split(self.delimiter).map(Cow::Borrowed).collect(),
        }
    }

    /// The first row of `text`, whose quoted cells may span lines, and the text after it. `None` if
    /// the row has a stray opening quote or too many cells.
    pub(super) fn quoted_row<'a>(
        &mut self,
        mut text: &'a str,
        cells_max: usize,
    ) -> Option<(Cells<'a>, &'a str)> {
        self.reader.reset();
        let mut cells = Vec::new();
        while cells.len() < cells_max {
            text = text.trim_start_matches(' ');
            let (result, n_read, n_written) =
                self.reader.read_field(text.as_bytes(), &mut self.buffer);
            let is_last = match result {
                ReadFieldResult::Field { record_end } => record_end,
                ReadFieldResult::InputEmpty | ReadFieldResult::End => true,
                ReadFieldResult::OutputFull => return None,
            };
            let (raw, rest) = text.split_at_checked(n_read)?;
            let raw = raw.trim_end_matches([self.delimiter, ' ', '\r', '\n']);
            if raw.starts_with('"')
                && !(raw.ends_with('"') && raw.matches('"').count().is_multiple_of(2))
            {
                return None;
            }
            cells.push(
                String::from_utf8_lossy(&self.buffer[..n_written])
                    .into_owned()
                    .into(),
            );
            if is_last {
                return Some((cells, rest));
            }
            text = rest;
        }
        None
    }
}
