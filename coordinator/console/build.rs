//! Compresses every file below `src/assets`, and lists them for `assets.rs`.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

const ASSETS: &str = "src/assets";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed={ASSETS}");
    let output = PathBuf::from(env::var("OUT_DIR")?);
    let mut names = list(Path::new(ASSETS), "")?;
    names.sort();
    let mut table = String::from("&[");
    for (number, name) in names.iter().enumerate() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&fs::read(Path::new(ASSETS).join(name))?)?;
        fs::write(output.join(format!("{number}.gz")), encoder.finish()?)?;
        writeln!(
            table,
            r#"({name:?}, include_bytes!(concat!(env!("OUT_DIR"), "/{number}.gz"))),"#
        )?;
    }
    Ok(fs::write(output.join("assets.rs"), table + "]")?)
}

/// The paths of all files below `folder`, each after `prefix`, without editors' hidden files.
fn list(folder: &Path, prefix: &str) -> std::io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() {
            names.extend(list(&entry.path(), &format!("{prefix}{name}/"))?);
        } else if !name.starts_with('.') {
            names.push(format!("{prefix}{name}"));
        }
    }
    Ok(names)
}
