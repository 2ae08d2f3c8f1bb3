//! Measures the comparison of recovery points, without a network.
//!
//! ```text
//! diff_speed FOLDER add IMAGE          stores a raw image as the next point
//! diff_speed FOLDER diff FIRST LAST    compares each point up to LAST with the one before it, from 0
//! ```

#[path = "../tests/files/diff/store.rs"]
mod store;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::error::Error;
use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Instant;

use outrider_files::PointCache;
use outrider_files::diff::{Difference, Scope, diff};
use store::{Store, manifest};

const CACHE_BYTES: usize = 64 << 20;

fn main() -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Runtime::new()?;
    let _entered = runtime.enter();

    let arguments = Vec::from_iter(std::env::args().skip(1));
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        [folder, "add", image] => add(Path::new(folder), Path::new(image)),
        [folder, "diff", first, last] => compare(Path::new(folder), first.parse()?, last.parse()?),
        _ => Err("give FOLDER add IMAGE, or FOLDER diff FIRST LAST".into()),
    }
}

fn add(folder: &Path, image: &Path) -> Result<(), Box<dyn Error>> {
    let disk = Store::new(folder).add("disk", image);
    let mut files = (0..u32::MAX).map(|number| folder.join(format!("{number}.point")));
    let file = files.find(|file| !file.exists()).ok_or("the folder is full")?;
    Ok(fs::write(file, postcard::to_vec(&disk)?)?)
}

fn compare(folder: &Path, first: u32, last: u32) -> Result<(), Box<dyn Error>> {
    let store = Store::new(folder);
    let cache = PointCache::new(CACHE_BYTES);
    let open = |number: u32| -> Result<_, Box<dyn Error>> {
        let disk = postcard::from_bytes(&fs::read(folder.join(format!("{number}.point")))?)?;
        Ok(store.open(&manifest(vec![disk]), &cache))
    };

    let mut earlier = first.checked_sub(1).map(open).transpose()?;
    for number in first..=last {
        let begun = Instant::now();
        let later = open(number)?;
        let mut counts = BTreeMap::<&str, u64>::new();
        let totals = diff(earlier.as_ref(), &later, &Scope::All, |difference| {
            *counts.entry(word(&difference)).or_default() += 1;
            Ok::<_, Infallible>(())
        })?;

        let records = store.reads.swap(0, Ordering::Relaxed);
        let time = begun.elapsed();
        println!("{number}: {time:.2?}, {records} records, {} files, {counts:?}", totals.files);
        earlier = Some(later);
    }
    Ok(())
}

fn word(difference: &Difference<'_>) -> &'static str {
    match difference {
        Difference::Added(_) => "added",
        Difference::Deleted(_) => "deleted",
        Difference::Changed { .. } => "changed",
        Difference::Renamed { .. } => "renamed",
        Difference::Uncompared { .. } => "uncompared",
        Difference::Unread(_) => "unread",
        Difference::Progress(_) => "progress",
    }
}
