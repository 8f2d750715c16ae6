//! Lists the files of `web/`, so that all of them are embedded in the binary.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn files(directory: &Path, found: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files(&path, found)?;
        } else if path.extension().is_some_and(|kind| kind != "ts") {
            found.push(path);
        }
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=web");
    let web = Path::new(&env::var("CARGO_MANIFEST_DIR")?).join("web");
    let mut found = Vec::new();
    files(&web, &mut found)?;
    found.sort();
    let mut rows = String::new();
    for path in found {
        rows += &format!(
            "({:?}, include_bytes!({path:?})),",
            path.strip_prefix(&web)?
        );
    }
    let table = Path::new(&env::var("OUT_DIR")?).join("web.rs");
    Ok(fs::write(table, format!("&[{rows}]"))?)
}
