//! Writes `OUT_DIR/console.rs`, which lists the files of the console with their contents for
//! `files.rs`.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs};

const CONSOLE: &str = "console";

/// Writes an array of pairs, each with the name and the content of a file.
fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={CONSOLE}");
    let mut list = "[\n".to_owned();
    for file in fs::read_dir(CONSOLE)? {
        let path = file?.path().canonicalize()?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        writeln!(list, "    ({name:?}, include_bytes!({path:?})),")?;
    }
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("console.rs"), list + "]")?)
}
