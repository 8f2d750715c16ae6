//! The journals of SQLite and DuckDB. They apply one to whichever version of a database lies beside
//! it, and lose transactions without it. So a database travels only with its own journals.

use std::fs::File;
use std::io::Read as _;

use rustix::fs::OFlags;

use crate::files;

const SUFFIXES: [&[u8]; 3] = [b"-journal", b"-wal", b".wal"];

/// The names or paths that the journals of a database would have.
pub(crate) fn of(database: &[u8]) -> [Vec<u8>; 3] {
    SUFFIXES.map(|it| [database, it].concat())
}

/// The database, if this is the name or path of a journal.
pub(crate) fn database_of(path: &[u8]) -> Option<&[u8]> {
    SUFFIXES.iter().find_map(|it| path.strip_suffix(*it))
}

pub(crate) fn is_database(directory: &File, name: &[u8]) -> bool {
    let mut start = [0; 16];
    let file = files::open_entry(directory, name, OFlags::RDONLY);
    file.and_then(|mut it| it.read_exact(&mut start)).is_ok()
        && (start == *b"SQLite format 3\0" || start[8..12] == *b"DUCK")
}
