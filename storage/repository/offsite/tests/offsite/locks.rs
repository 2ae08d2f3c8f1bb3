//! Immutability, on servers that enforce it.

use std::sync::Arc;
use std::time::Duration;

use outrider_harness::object_store::BUCKET;
use outrider_offsite::{OffsiteError, TargetConfig, initialize};
use outrider_process::runtime::clock::{Clock, SystemClock};
use outrider_proto::target::Immutability;
use outrider_proto::time::{DAY, HOUR};
use parking_lot::Mutex;

use crate::buckets::Case;
use crate::fixture::{SkewedClock, TestPoint, locked, open, point_ids};
use crate::proxy::{Reply, Request};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
const TIMEOUT: Duration = Duration::from_secs(120);

fn now() -> u64 {
    SystemClock::new().unix_millis()
}

/// Locks that end at one date, however long the test takes.
fn locked_for_days(config: TargetConfig, days: u32) -> TargetConfig {
    let generation = DAY * 10;
    let into_generation = Duration::from_secs(now() / 1000 % generation.as_secs());
    let period = DAY * days + generation * 3 / 2 - into_generation;
    TargetConfig { immutability: Some(Immutability { period, generation }), ..config }
}

pub(crate) async fn a_stolen_key_destroys_nothing(case: Case) {
    let (config, point) = (locked(case.config(), HOUR), TestPoint::range(0..40));
    assert!(initialize(&config).await.unwrap().locks_enforced);
    let stored = point.copy(&open(&config).await).await.point;
    let before = open(&config).await.points().await.unwrap().points[0].copied_unix_ms;
    // Some servers list whole seconds.
    while now() < before + 1100 {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    assert!(case.server.destroy_objects(&case.prefix("")).unwrap() as u64 > stored.packs);
    let foreign = format!("{BUCKET}/{}", case.prefix("packs/not-a-pack"));
    case.server.request("PUT", &foreign, &[], b"junk").unwrap();
    let planted = TestPoint::range(100..105);
    planted.copy(&open(&config).await).await;

    point.assert_restores(&case.config()).await;
    let repository = open(&config).await;
    assert_eq!(repository.points().await.unwrap().tampered_objects, 1);
    assert_eq!(repository.verify(100, 0, &drop).await.unwrap().survey.damaged_points, []);
    let report = repository.maintain(&[point.id()], None).await.unwrap();
    assert_eq!((report.still_locked, report.deleted_objects), (vec![point.id()], 0));
    assert_eq!(repository.survey().await.unwrap().tampered_objects, stored.packs + 1);

    let earlier = TargetConfig { as_of_unix_ms: Some(before), ..case.config() };
    assert_eq!(point_ids(&earlier).await, [point.id()]);
    point.assert_restores(&earlier).await;
    assert!(matches!(
        open(&earlier).await.maintain(&[], None).await,
        Err(OffsiteError::Settings { .. })
    ));
}

pub(crate) async fn a_server_that_does_not_enforce_locks_is_refused(case: Case) {
    let config = locked(case.config(), HOUR);
    let finding = async || match initialize(&config).await {
        Err(OffsiteError::LocksNotEnforced { finding, .. }) => finding,
        other => panic!("{other:?}"),
    };
    case.proxy.intercept(|it| {
        it.is("GET", "retention").then(|| Reply::error(404, "NoSuchObjectLockConfiguration"))
    });
    assert!(finding().await.contains("does not report it"));
    case.proxy.intercept(|it| it.is("PUT", "retention").then(|| Reply::new(200, "")));
    assert!(finding().await.contains("could not be extended"));

    // A server that stores lock dates, and does nothing else with them.
    for (keeps_latest, expected) in [(false, "could be shortened"), (true, "could be deleted")] {
        let (date, deleted) = (Mutex::new(String::new()), Mutex::new(false));
        case.proxy.intercept(move |request| {
            let mut date = date.lock();
            if request.is("PUT", "retention") {
                let new = String::from_utf8(request.body.clone()).unwrap();
                *date = if keeps_latest { new.max(date.clone()) } else { new };
                return Some(Reply::new(200, ""));
            }
            *deleted.lock() |= !date.is_empty() && request.is("POST", "delete");
            if request.is("GET", "retention") {
                return (!date.is_empty()).then(|| Reply::new(200, date.clone()));
            }
            deleted.lock().then(|| Reply::error(404, "NoSuchVersion"))
        });
        assert!(finding().await.contains(expected));
    }
}

pub(crate) async fn packs_are_locked_before_their_root_and_renewed_once_a_generation(case: Case) {
    let cache = tempfile::tempdir().unwrap();
    let config = TargetConfig { cache_dir: Some(cache.path().into()), ..case.config() };
    let (old, new) = (TestPoint::range(0..30), TestPoint::range(0..31));
    let first = old.copy(&open(&locked_for_days(config.clone(), 0)).await).await.point;

    // The next generation. While a pack cannot be locked, no root is written or renewed.
    let later = locked_for_days(config.clone(), 10);
    let is_renewal =
        |request: &Request| request.is("PUT", "/packs/") && request.is("PUT", "retention");
    case.proxy.intercept(move |it| is_renewal(it).then(|| Reply::error(403, "AccessDenied")));
    new.try_copy(&open(&later).await).await.unwrap_err();
    open(&later).await.maintain(&[], None).await.unwrap_err();
    let listed = open(&later).await.points().await.unwrap().points;
    assert_eq!(
        listed.iter().map(|it| it.immutable_until_unix_ms).collect::<Vec<_>>(),
        [first.immutable_until_unix_ms]
    );

    let renewals = Arc::new(Mutex::new(0));
    let counted = renewals.clone();
    case.proxy.intercept(move |request| {
        *counted.lock() += u64::from(is_renewal(request));
        None
    });
    let second = new.copy(&open(&later).await).await.point;
    let until = second.immutable_until_unix_ms;
    assert_eq!(until, first.immutable_until_unix_ms.map(|it| it + 10 * 86_400_000));
    let report = open(&later).await.maintain(&[], None).await.unwrap();
    assert_eq!((*renewals.lock(), report.immutable_until_unix_ms), (first.packs, until));
    assert_eq!(open(&later).await.maintain(&[], None).await.unwrap().renewed_objects, 0);
    let listed = open(&later).await.points().await.unwrap().points;
    assert!(listed.iter().all(|point| point.immutable_until_unix_ms == until));
    assert_eq!(open(&later).await.verify(100, 0, &drop).await.unwrap().unlocked_packs, 0);

    let reader_sees = async || {
        let conditions = open(&case.config()).await.conditions(&[&second.source]).await.unwrap();
        (conditions[&new.id()].is_complete, conditions[&new.id()].immutable_until_unix_ms)
    };
    assert_eq!(reader_sees().await, (true, until));
    case.proxy.intercept(|it| {
        (it.is("GET", "/packs/") && it.is("GET", "retention"))
            .then(|| Reply::new(200, "<Retention/>"))
    });
    assert_eq!(reader_sees().await, (true, None), "the root's lock protects no pack");
    case.proxy.intercept(|_| None);

    // Without the cache, and with a shorter period: longer locks are left as they are.
    open(&locked(case.config(), HOUR)).await.maintain(&[], None).await.unwrap();
    case.proxy.intercept(|it| it.is("GET", "retention").then(|| Reply::new(200, "<Retention/>")));
    let report = open(&later).await.verify(100, 0, &drop).await.unwrap();
    assert_eq!(report.unlocked_packs, report.packs_read);
}

pub(crate) async fn a_bucket_may_have_a_default_retention(case: Case) {
    case.server.create_bucket("default", true).unwrap();
    let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
        <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    assert_eq!(
        case.server.request("PUT", "default?object-lock=", &[], rule.as_bytes()).unwrap().0,
        200
    );
    for config in
        [case.config_in("default/plain"), locked(case.config_in("default/locked"), DAY * 3)]
    {
        initialize(&config).await.unwrap();
        let (repository, point) = (open(&config).await, TestPoint::range(0..5));
        assert!(point.copy(&repository).await.point.immutable_until_unix_ms > Some(now()));
        assert_eq!(
            repository.maintain(&[point.id()], None).await.unwrap().still_locked,
            [point.id()]
        );
        point.assert_restores(&config).await;
    }
}

pub(crate) async fn a_skewed_clock_changes_no_lock_date(case: Case) {
    let (mut config, point) = (locked(case.config(), HOUR), TestPoint::range(0..5));
    let clock = SkewedClock::install(&mut config);
    for hours in [-20, 20] {
        clock.set_ahead(hours);
        let skew = initialize(&config).await.unwrap().clock_skew_ms;
        assert!((skew + hours * 3_600_000).abs() < 600_000, "{skew}");
        let until = point.copy(&open(&config).await).await.point.immutable_until_unix_ms.unwrap();
        assert!((now()..now() + 2 * 3_600_000).contains(&until));
    }
    clock.set_ahead(10 * 365 * 24);
    let repository = open(&config).await;
    assert!(matches!(point.try_copy(&repository).await, Err(OffsiteError::ClockSkew { .. })));
    assert!(matches!(
        repository.maintain(&[point.id()], None).await,
        Err(OffsiteError::ClockSkew { .. })
    ));
    point.assert_restores(&config).await;
}

pub(crate) async fn an_expired_point_is_deleted_by_version_after_its_lock(case: Case) {
    let (config, point) = (locked(case.config(), Duration::from_secs(6)), TestPoint::range(0..15));
    let repository = open(&config).await;
    let until = point.copy(&repository).await.point.immutable_until_unix_ms.unwrap();
    let pack = case.server.versions(&case.prefix("packs/")).unwrap().remove(0).key;
    case.server.request("PUT", &format!("{BUCKET}/{pack}"), &[], b"junk").unwrap();
    case.server.request("DELETE", &format!("{BUCKET}/{pack}"), &[], b"").unwrap();
    let expire = async {
        while repository.maintain(&[point.id()], None).await.unwrap().stored_bytes > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(TIMEOUT, expire).await.unwrap();
    assert!(now() >= until);
    assert_eq!(case.server.versions(&case.prefix("")).unwrap(), []);
}
