//! Detects the format of a trace, and reads it. A row that cannot be used is counted with its
//! reason; only a file that cannot be understood as a whole is an error.
//!
//! - `swf`, `alibaba`, `sacct`, `history`: one format each.
//! - `input`: from a file to text, within the limits. `table`: text with named columns. `cells`:
//!   the cells of one row. `numbers`, `times`: their values, also as a spreadsheet writes them.

pub(super) mod alibaba;
mod cells;
pub(super) mod history;
mod input;
mod numbers;
mod sacct;
mod swf;
mod table;
mod times;

pub(super) use self::input::decode;
use self::table::TextTable;
use super::error::TraceError;
use super::trace::WorkloadTrace;

impl WorkloadTrace {
    /// Reads a trace in any supported format, with or without gzip.
    ///
    /// # Errors
    /// The format is unknown, the file exceeds a limit or lacks a column that every job needs, or
    /// its numbers or times are ambiguous.
    pub fn read(bytes: &[u8]) -> Result<Self, TraceError> {
        let text = decode(bytes)?;
        let first = text.trim_start().lines().next().unwrap_or_default();
        if first.starts_with(['[', '{']) {
            return history::read(&text);
        }
        input::check_lines(&text)?;
        let table = TextTable::new(&text, &[alibaba::POD_COLUMNS, sacct::COLUMNS].concat());
        if alibaba::is_pod_list(&table) {
            alibaba::read_pods(&table)
        } else if sacct::is_sacct(&table) {
            match sacct::read(&table) {
                // A user may have named the fields of an SWF file, for example `JobID`.
                Err(TraceError::MissingSacctColumn { .. }) if swf::has_whole_row(&text) => {
                    swf::read(&text)
                }
                result => result,
            }
        } else if swf::is_first_line(first) || swf::has_whole_row(&text) {
            swf::read(&text)
        } else {
            let start = first.trim_end().chars().take(40).collect();
            Err(TraceError::UnknownFormat { start })
        }
    }
}
