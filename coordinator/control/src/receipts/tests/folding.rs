//! A folded receipt proves exactly what the receipts behind it prove.

use super::*;

/// Folds windows as a leader does, `part` at a time, each time together with the previous result.
fn folded(case: &Case, windows: &[WindowClaim], part: usize, layout: &Layout) -> Vec<WindowClaim> {
    let mut sum: Option<WindowClaim> = None;
    for windows in windows.chunks(part) {
        let claims = JobClaims {
            fabric: case.fabric,
            job: case.job,
            ticket_key: pair(TICKET).public_key().as_ref().to_vec(),
            windows: sum.take().into_iter().chain(windows.iter().cloned()).collect(),
        };
        let (pgs, receipt) = fold(&claims, layout).expect("there is a layout");
        let receipts = vec![receipt.sign(&pair(TICKET))];
        sum = Some(WindowClaim { session: case.session, window: Window(0), pgs, receipts });
    }
    sum.into_iter().collect()
}

fn judged(
    case: &Case,
    windows: Vec<WindowClaim>,
    layout: &Layout,
) -> Result<Witnesses, MissingReceipts> {
    let ticket_key = pair(TICKET).public_key().as_ref().to_vec();
    let evidence = CommitEvidence {
        claims: JobClaims { fabric: case.fabric, job: case.job, ticket_key, windows },
        point: case.point,
        manifest: MANIFEST,
        roots: case.roots.clone(),
    };
    verify(&evidence, layout)
}

/// One window with puts in PG 0 and known ids in PG 1, confirmed by these nodes.
fn window(case: &Case, number: u32, nodes: &[u8]) -> WindowClaim {
    let receipts = nodes.iter().map(|&node| {
        let receipt = Receipt { window: Window(number), ..case.receipt(node) };
        receipt.sign(&pair(node))
    });
    WindowClaim { window: Window(number), receipts: receipts.collect(), ..case.window() }
}

fn restarted(node: usize) -> Layout {
    let mut layout = layout();
    layout.nodes[node - 1].incarnation = NodeIncarnation(8);
    layout
}

#[test]
fn tens_of_thousands_of_windows_fold_to_a_few_kilobytes_and_commit() {
    let case = Case::good();
    let pairs = [[2, 3], [3, 4], [2, 4]];
    let windows: Vec<WindowClaim> =
        (1..=2_000).map(|n| window(&case, n, &pairs[n as usize % 3])).collect();
    let sum = folded(&case, &windows, 100, &layout());
    // More windows of the same kind do not change the result, however many there are.
    let again = folded(&case, &[sum.clone(), windows[..3].to_vec()].concat(), 4, &layout());
    assert_eq!(again[0].receipts[0].len(), sum[0].receipts[0].len());
    assert!(sum[0].receipts[0].len() < 400, "{} bytes", sum[0].receipts[0].len());
    assert!(judged(&case, sum, &layout()).is_ok());
}

#[test]
fn one_window_without_enough_receipts_is_found_among_many() {
    let case = Case::good();
    for missing in [1, 150, 299] {
        let nodes = |n| if n == missing { &[3][..] } else { &[3, 4][..] };
        let windows: Vec<_> = (1..300).map(|n| window(&case, n, nodes(n))).collect();
        let sum = folded(&case, &windows, 32, &layout());
        assert_eq!(judged(&case, sum, &layout()), pgs(&[0]), "window {missing}");
    }
}

/// Compares folded with unfolded receipts, for every choice of nodes for three windows and every
/// node that restarts.
#[test]
fn folded_or_not_the_same_restarts_and_layouts_void_a_commit() {
    let case = Case::good();
    let choices: [&[u8]; 5] = [&[2, 3], &[3, 4], &[2, 4], &[2, 3, 4], &[3]];
    for choice in 0..choices.len().pow(3) {
        let nodes = |n: usize| choices[choice / choices.len().pow(n as u32) % choices.len()];
        let windows: Vec<_> = (0..3).map(|n| window(&case, n as u32 + 1, nodes(n))).collect();
        for part in 1..=3 {
            let sum = folded(&case, &windows, part, &layout());
            for node in 1..=4 {
                let now = restarted(node);
                let plain = judged(&case, windows.clone(), &now);
                let short = judged(&case, sum.clone(), &now);
                assert_eq!(short.is_ok(), plain.is_ok(), "{choice} in {part}, s{node}: {plain:?}");
                assert_eq!(short.err(), plain.err(), "{choice} in {part}, s{node} restarted");
            }
            let mut moved = layout();
            moved.epoch = LayoutEpoch(3);
            assert_eq!(judged(&case, sum, &moved), pgs(&[0, 1]), "a new layout");
        }
    }
}

#[test]
fn a_folded_receipt_for_anything_else_or_signed_by_another_key_does_not_count() {
    let case = Case::good();
    let sum = folded(&case, &[window(&case, 1, &[3, 4])], 1, &layout());
    assert!(judged(&case, sum.clone(), &layout()).is_ok());
    let other = Case { job: JobId::random(), ..case.clone() };
    assert_eq!(judged(&other, sum.clone(), &layout()), pgs(&[0, 1]), "another job");
    let mut forged = sum;
    let receipt = FoldedReceipt::verify(&forged[0].receipts[0], pair(TICKET).public_key().as_ref());
    forged[0].receipts = vec![receipt.expect("good").sign(&pair(3))];
    assert_eq!(judged(&case, forged, &layout()), pgs(&[0, 1]), "signed by a storage node");
}
