//! `outrider files find --all-points`, for a file that was deleted at an unknown time.

use std::collections::BTreeSet;

use outrider_api::SearchMatch;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use super::{Match, Query, SearchOutput, exit_code, report_no_match, search};
use crate::files::history::PointSource;
use crate::files::source::{OpenVolumes, Source};

/// A match, with the newest recovery point that has it.
#[derive(Serialize)]
struct LastMatch {
    point_id: String,
    taken_unix_ms: u64,
    #[serde(flatten)]
    details: SearchMatch,
}

pub(super) async fn run(source: &Source, query: &Query, json: bool) -> CommandResult {
    let vm = source.which.vm.as_deref().unwrap_or_default();
    let history = Box::pin(source.connect()).await?;
    let points = history.points(vm).await?;
    if points.is_empty() {
        return Err(CommandError::new(format!("VM {vm:?} has no recovery point"))
            .hint("`outrider point list` shows which VMs have any."));
    }

    let mut seen_files = BTreeSet::new();
    let mut found = Vec::new();
    let mut troubles = 0;
    for point in points.iter().rev() {
        let searched = Box::pin(search_point(source, &history, &point.point_id, query)).await;
        let SearchOutput { found: mut matches, troubles: point_troubles } =
            searched.unwrap_or_else(|error| not_searched(&point.point_id, &error));
        troubles += point_troubles;

        matches.retain(|Match { details, .. }| {
            seen_files.insert((details.disk, details.volume.clone(), details.path.clone()))
        });
        if json {
            found.extend(matches.into_iter().map(|Match { details, .. }| LastMatch {
                point_id: point.point_id.clone(),
                taken_unix_ms: point.taken_unix_ms,
                details,
            }));
        } else if !matches.is_empty() {
            println!("last in point {} of {}:", point.point_id, output::time(point.taken_unix_ms));
            matches.iter().for_each(|one| println!("{}", one.line));
        }
    }

    if json {
        output::result(troubles == 0, &SearchOutput { found, troubles });
    } else if seen_files.is_empty() {
        report_no_match(troubles, "All recovery points were searched; try a shorter name or path.");
    }
    Ok(exit_code(troubles))
}

async fn search_point(
    source: &Source,
    history: &PointSource,
    point: &str,
    query: &Query,
) -> Result<SearchOutput<Match>, CommandError> {
    let query = query.clone();
    let work = move |opened: &OpenVolumes| {
        let mut found = Vec::new();
        let troubles = search(opened, &query, |one| found.push(one))?;
        Ok(SearchOutput { found, troubles })
    };
    Box::pin(source.within(history.open(point).await?, work)).await
}

/// One unreadable point does not end the search.
fn not_searched(point: &str, error: &CommandError) -> SearchOutput<Match> {
    eprintln!("error: recovery point {point} was not searched: {}", error.sentence());
    SearchOutput { found: Vec::new(), troubles: 1 }
}
