use std::collections::BTreeSet;

use outrider_proto::ids::{JobId, VmKey};
use proptest::prelude::*;

use super::*;
use crate::points::catalogue::PointCatalogue;
use crate::points::way_back::WayBack;
use crate::testing::{World, backed_up, key};

/// The VM, the commit number or 0, the time, and 0 for a way back.
type Outline = (u8, u64, u64, u8);

fn outlines() -> impl Strategy<Value = Vec<Outline>> {
    let number = prop_oneof![Just(0), 1..200_u64];

    prop::collection::vec((0..4_u8, number, 0..50_u64, 0..8_u8), 0..120)
}

fn points(outlines: &[Outline]) -> Vec<Point> {
    let mut world = World::new();
    let (_, id) = backed_up(&mut world, 1, "hv1");
    let model = world.state.points.get(&id).expect("a point");

    let point = |&(vm, number, taken_ms, kind): &Outline| Point {
        id: PointId::random(),
        vm: key(vm),
        vm_name: format!("vm{vm}-{}", kind % 2),
        number,
        taken_ms,
        way_back: (kind == 0).then(|| WayBack {
            restore: JobId::random(),
            is_halted: true,
            since_ms: 0,
            wants_hold: false,
        }),
        ..model.clone()
    };
    outlines.iter().map(point).collect()
}

fn catalogue(points: &[Point]) -> PointCatalogue {
    let mut catalogue = PointCatalogue::default();
    for point in points {
        catalogue.insert(point.id, point.clone());
    }
    catalogue
}

/// The oracle: a plain sort of the wanted points.
fn sorted(points: &[Point], is_wanted: impl Fn(&Point) -> bool) -> Vec<PointId> {
    let mut wanted = Vec::from_iter(points.iter().filter(|point| is_wanted(point)));
    wanted.sort_by_key(|point| point.id);

    order::sorted(wanted.into_iter()).into_iter().map(|point| point.id).collect()
}

/// Follows the cursors as a client does, and calls `meanwhile` after each page.
fn all_pages(
    catalogue: &mut PointCatalogue,
    vm: Option<&VmKey>,
    mut request: PageRequest,
    mut meanwhile: impl FnMut(&mut PointCatalogue, &[PointId]),
) -> Vec<PointId> {
    let mut ids = Vec::new();
    loop {
        let page = catalogue.page(vm, request);
        ids.extend(page.points.iter().map(|point| point.id));
        let Some(next) = page.next else { return ids };

        assert_eq!(page.points.len(), request.limit);
        request.after = next.to_string().parse().expect("a cursor");
        meanwhile(catalogue, &ids);
    }
}

proptest! {
    #[test]
    fn pages_add_up_to_a_sort_of_all_points(
        outlines in outlines(),
        limit in 1..40_usize,
        with_ways_back: bool,
        is_scoped: bool,
        vm in prop::option::of(0..4_u8),
    ) {
        let points = points(&outlines);
        let scope = [key(1), key(2)];
        let vm = vm.map(key);
        let mut catalogue = catalogue(&points);
        if is_scoped {
            catalogue = catalogue.only(scope.iter());
        }
        let expected = sorted(&points, |point| {
            (with_ways_back || point.way_back.is_none())
                && (!is_scoped || scope.contains(&point.vm))
                && vm.as_ref().is_none_or(|vm| point.vm == *vm)
        });
        let request = PageRequest { limit, with_ways_back, ..PageRequest::default() };

        let page = catalogue.page(vm.as_ref(), request);
        let total = page.backups + if with_ways_back { page.ways_back } else { 0 };
        prop_assert_eq!(total, expected.len());

        let mut listed = |request| all_pages(&mut catalogue, vm.as_ref(), request, |_, _| {});
        prop_assert_eq!(&listed(PageRequest { oldest_first: true, ..request }), &expected);

        let mut one_page = listed(PageRequest { limit: usize::MAX, ..request });
        one_page.reverse();
        prop_assert_eq!(&one_page, &expected);

        let newest_first = listed(request);
        prop_assert_eq!(newest_first.len(), expected.len());
        prop_assert_eq!(BTreeSet::from_iter(newest_first), BTreeSet::from_iter(expected));
    }

    #[test]
    fn the_newest_pages_are_the_reverse_if_all_points_have_numbers_or_the_clocks_were_right(
        mut outlines in outlines(),
        limit in 1..40_usize,
        have_numbers: bool,
    ) {
        for (_, number, taken_ms, _) in &mut outlines {
            if have_numbers {
                *number += 1;
            } else if *number > 0 {
                *taken_ms = *number / 4;
            }
        }
        let points = points(&outlines);
        let request = PageRequest { limit, with_ways_back: true, ..PageRequest::default() };

        let mut listed = all_pages(&mut catalogue(&points), None, request, |_, _| {});
        listed.reverse();
        prop_assert_eq!(listed, sorted(&points, |_| true));
    }

    #[test]
    fn a_point_that_stays_is_listed_once_while_others_come_and_go(
        staying in outlines(),
        coming in outlines(),
        limit in 1..10_usize,
        oldest_first: bool,
    ) {
        let staying = points(&staying);
        let mut coming = points(&coming);
        let request =
            PageRequest { limit, oldest_first, with_ways_back: true, ..PageRequest::default() };

        let listed = all_pages(&mut catalogue(&staying), None, request, |catalogue, listed| {
            catalogue.remove(listed.last().expect("a full page"));
            if let Some(point) = coming.pop() {
                catalogue.insert(point.id, point);
            }
        });

        let distinct = BTreeSet::from_iter(listed.iter().copied());
        prop_assert_eq!(distinct.len(), listed.len());
        prop_assert!(staying.iter().all(|point| distinct.contains(&point.id)));
    }

    #[test]
    fn an_excerpt_equals_a_catalogue_of_its_vms_after_any_edits(outlines in outlines()) {
        let mut points = points(&outlines);
        let mut whole = catalogue(&points);
        for point in points.split_off(points.len() * 2 / 3) {
            whole.remove(&point.id);
        }
        whole.edit(&key(0), |point| point.pass_to(&key(1)));
        for point in points.iter_mut().filter(|point| point.vm == key(0)) {
            point.pass_to(&key(1));
        }

        let scope = [key(1), key(2)];
        let (own, others): (Vec<_>, Vec<_>) =
            points.into_iter().partition(|point| scope.contains(&point.vm));
        let excerpt = whole.only(scope.iter());
        let expected = catalogue(&own);
        let all_ids = PointId::from_bytes([0; 16])..=PointId::from_bytes([255; 16]);

        prop_assert_eq!(serde_json::to_string(&excerpt)?, serde_json::to_string(&expected)?);
        prop_assert_eq!(excerpt.len(), expected.len());
        prop_assert!(excerpt.names().eq(expected.names()));
        prop_assert!(excerpt.last_backups(None).eq(expected.last_backups(None)));
        prop_assert!(excerpt.ids_within(all_ids).eq(expected.values().map(|point| point.id)));
        prop_assert!(others.iter().all(|point| excerpt.get(&point.id).is_none()));
    }
}

#[test]
fn a_text_that_no_page_has_returned_is_not_a_cursor() {
    for text in ["", "7", "1.2_", "_1.2.3", "__"] {
        assert_eq!(text.parse::<PointCursor>(), Err(()), "{text}");
    }
}

proptest! {
    #[test]
    fn the_totals_and_the_last_backup_of_a_vm_equal_a_walk_through_its_points(
        outlines in outlines(),
        only_numbered: bool,
    ) {
        let mut points = points(&outlines);
        points.retain(|point| !only_numbered || point.number > 0);
        for point in &mut points {
            point.parent = (point.taken_ms % 3 > 0).then(PointId::random);
        }

        let mut catalogue = catalogue(&points);
        for point in points.iter().step_by(3) {
            catalogue.remove(&point.id);
        }
        catalogue.edit(&key(3), |point| point.pass_to(&key(2)));

        for vm in (0..4).map(key) {
            let history = order::sorted(catalogue.of(&vm));
            let disks = history.iter().flat_map(|point| point.disks.iter());
            let full_backups = history.iter().filter(|point| point.parent.is_none());
            let totals = catalogue.totals(&vm);
            prop_assert_eq!(totals.count(), history.len() as u64);
            prop_assert_eq!(totals.disk_bytes(), disks.map(|disk| disk.size_bytes).sum::<u64>());
            prop_assert_eq!(totals.last_full_ms(), full_backups.map(|point| point.taken_ms).max());

            let last = catalogue.evidently_last(&vm);
            if only_numbered || last.is_some() {
                prop_assert_eq!(last, history.last().copied());
            }
        }
    }
}
