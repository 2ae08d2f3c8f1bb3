//! Finds the copies on a target by part of a name, and pages through them from the newest.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use outrider_api as api;
use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::offsite::{CopyCatalogue, Target};

use super::listing;

/// Retention is applied only to the VMs on the page.
pub(super) fn page(
    state: &State,
    target: &Target,
    query: &api::OffsitePointQuery,
) -> api::OffsitePointList {
    let part = query.search.trim().to_lowercase();
    let lists_log = !part.is_empty() || !query.vm.is_empty();
    let catalogues = listing::matching(state, target, &query.vm);

    let mut found = Vec::new();
    for ((identity, repository), copies) in target.repositories.iter().zip(&catalogues) {
        for (id, copy) in vms_named(state, copies, &part).into_iter().flat_map(|vm| copies.of(vm)) {
            let is_listed = !query.damaged && (lists_log || !copy.vm.is_log());
            if is_listed || repository.damaged.contains(id) {
                found.push((Reverse(copy.taken_ms), *id, identity));
            }
        }
    }

    let total = found.len();
    let offset = query.offset.unwrap_or(0);
    let end = offset.saturating_add(listing::page_size(query));
    if end < total {
        found.select_nth_unstable(end);
        found.truncate(end);
    }
    found.sort_unstable();
    let on_page = found.get(offset..).unwrap_or_default();

    let ids = on_page.iter().map(|(_, id, _)| *id).collect();
    let rows = listing::of_points(state, target, &ids).points.into_iter();
    let mut rows =
        BTreeMap::from_iter(rows.map(|row| ((row.point_id.clone(), row.repository.clone()), row)));
    let points = on_page
        .iter()
        .filter_map(|(_, id, identity)| rows.remove(&(id.to_string(), (*identity).clone())));

    api::OffsitePointList {
        points: points.collect(),
        total: Some(total as u64),
        ..Default::default()
    }
}

/// The VMs that have `part` in their present name, or in that of a copy. It is in lower case.
fn vms_named<'c>(state: &State, copies: &'c CopyCatalogue, part: &str) -> BTreeSet<&'c VmKey> {
    let has_part = |name: &str| name.to_lowercase().contains(part);
    let is_named = |(vm, name): &(&VmKey, &String)| {
        // A fabric that pulls learns no names.
        has_part(name)
            || name.is_empty() && has_part(&vm.to_string())
            || state.vms.get(*vm).is_some_and(|listed| has_part(&listed.name))
    };

    copies.names().filter(is_named).map(|(vm, _)| vm).collect()
}
