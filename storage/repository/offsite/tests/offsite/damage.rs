//! Buckets whose objects change behind the repository's back. Each `open` is a machine without a cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use outrider_offsite::{OffsiteError, Repository};
use outrider_proto::time::DAY;
use parking_lot::Mutex;

use crate::buckets::Case;
use crate::fixture::{TestPoint, locked, open};
use crate::proxy::{Reply, Request};

/// Copies a point, and returns the path and the content of each new pack.
async fn copy(case: &Case, point: &TestPoint, to: &Repository) -> Vec<(String, Vec<u8>)> {
    let packs = Arc::new(Mutex::new(Vec::new()));
    let seen = packs.clone();
    case.proxy.intercept(move |it| {
        seen.lock()
            .extend(it.is("PUT", "/packs/").then(|| (it.uri[1..].to_owned(), it.body.clone())));
        None
    });
    point.copy(to).await;
    case.proxy.behave();
    packs.lock().clone()
}

fn reads(request: &Request, path: &str) -> bool {
    request.is("GET", path) && request.parameter("retention").is_none()
}

fn refusal_when_full(request: &Request) -> Option<Reply> {
    request.is("PUT", "/").then(|| Reply::error(507, "InsufficientStorage"))
}

async fn with_rot(request: Request, pack: String) -> Reply {
    let is_hit = reads(&request, &pack);
    let mut reply = request.forward().await;
    reply.body.iter_mut().skip(200).take(usize::from(is_hit)).for_each(|byte| *byte ^= 1);
    reply
}

pub(crate) async fn archived_packs_are_not_reused(case: Case) {
    let (config, old, new) = (case.config(), TestPoint::range(0..5), TestPoint::range(0..6));
    let repository = open(&config).await;
    let pack = copy(&case, &old, &repository).await.remove(0).0;
    case.proxy.handle(move |request| {
        let name = pack.rsplit('/').next().unwrap().to_owned();
        async move {
            if reads(&request, &format!("/packs/{name}")) {
                return match request.headers.contains_key("x-ms-date") {
                    true => Reply::error(409, "BlobArchived"),
                    false => Reply::error(403, "InvalidObjectState"),
                };
            }
            let mut reply = request.forward().await;
            let listing = String::from_utf8_lossy(&reply.body).into_owned();
            if let Some((before, after)) = listing.split_once(&format!("{name}</")) {
                let after =
                    after.replacen(">STANDARD<", ">GLACIER<", 1).replacen(">Hot<", ">Archive<", 1);
                reply.body = format!("{before}{name}</{after}").into();
            }
            reply
        }
    });
    let error = old.restore(&config).await.unwrap_err().to_string();
    assert!(error.contains("archive tier"), "{error}");
    assert_eq!(new.copy(&repository).await.progress.sent_records, new.records.len() as u64);
    assert!(repository.needs_survey());
    new.assert_restores(&config).await;
    let survey = open(&config).await.survey().await.unwrap();
    assert_eq!((survey.damaged_points, survey.archived_objects), (vec![old.id()], 1));

    case.proxy.behave();
    let survey = repository.survey().await.unwrap();
    assert_eq!((survey.damaged_points, survey.archived_objects), (vec![], 0));
}

pub(crate) async fn a_verification_ends_around_an_unreadable_pack(case: Case) {
    let (config, point) = (case.config(), TestPoint::range(0..25));
    let packs = copy(&case, &point, &open(&config).await).await;
    let failing = packs[0].0.clone();
    case.proxy.handle(move |request| {
        let (fails, rotten) = (reads(&request, &packs[0].0), packs[1].0.clone());
        async move {
            if fails { Reply::error(500, "InternalError") } else { with_rot(request, rotten).await }
        }
    });
    let survey = open(&config).await.verify(100, 0, &drop).await.unwrap().survey;
    assert_eq!((survey.damaged_points, survey.damaged_objects.len()), (vec![point.id()], 2));
    assert!(matches!(&survey.unreadable_objects[..], [only] if failing.ends_with(only)));
    assert!(point.copy(&open(&config).await).await.progress.known_records > 0);
    point.assert_restores(&config).await;

    case.proxy.behave();
    let survey = open(&config).await.survey().await.unwrap();
    assert_eq!((survey.unreadable_objects.len(), survey.damaged_objects.len()), (0, 1));
}

pub(crate) async fn an_outage_of_reads_is_not_damage(case: Case) {
    let (repository, point) = (open(&case.config()).await, TestPoint::range(0..15));
    point.copy(&repository).await;
    for (status, code) in [(500, "InternalError"), (403, "AccessDenied")] {
        let is_read = |it: &Request| reads(it, "/packs/") || reads(it, "/points/");
        case.proxy.intercept(move |it| is_read(it).then(|| Reply::error(status, code)));
        let error = repository.verify(100, 0, &drop).await.unwrap_err();
        assert!(error.to_string().contains(code), "{error}");
    }
    case.proxy.behave();
    assert_eq!(point.copy(&repository).await.progress.sent_bytes, 0);
}

pub(crate) async fn a_full_target_is_emptied(case: Case) {
    // A storage node remembers in its cache which packs it has uploaded.
    let cache = tempfile::tempdir().unwrap();
    let mut config = case.config();
    config.cache_dir = Some(cache.path().into());

    let (old, new) = (TestPoint::range(0..25), TestPoint::range(20..30));
    let repository = open(&config).await;
    old.copy(&repository).await;
    new.copy(&repository).await;
    // The copy that fills it leaves packs behind.
    case.proxy.intercept(|it| refusal_when_full(it).filter(|_| it.is("PUT", "/points/")));
    assert!(TestPoint::range(50..55).try_copy(&repository).await.unwrap_err().is_full());
    case.proxy.intercept(refusal_when_full);
    // Another machine cannot tell them from the packs of a root that its listings omit.
    let mut elsewhere = config.clone();
    elsewhere.cache_dir = None;
    assert_eq!(open(&elsewhere).await.maintain(&[], None).await.unwrap().deleted_objects, 0);

    let report = open(&config).await.maintain(&[old.id()], None).await.unwrap();
    assert!(report.deleted_objects >= 4, "{report:?}");
    new.assert_restores(&config).await;
    assert_eq!(open(&config).await.maintain(&[new.id()], None).await.unwrap().stored_bytes, 0);
}

pub(crate) async fn damage_in_a_full_target_is_known_through_the_caller(case: Case) {
    let (config, point) = (case.config(), TestPoint::range(0..5));
    let pack = copy(&case, &point, &open(&config).await).await.remove(0).0;
    let has_space = Arc::new(AtomicBool::new(false));
    let accepts = has_space.clone();
    case.proxy.handle(move |request| {
        let refusal = refusal_when_full(&request).filter(|_| !accepts.load(Ordering::Relaxed));
        let pack = pack.clone();
        async move { if let Some(reply) = refusal { reply } else { with_rot(request, pack).await } }
    });
    let survey = open(&config).await.verify(100, 0, &drop).await.unwrap().survey;
    has_space.store(true, Ordering::Relaxed);
    let repository = open(&config).await;
    repository.suspect(&survey.damaged_objects);
    assert_eq!(repository.survey().await.unwrap().damaged_points, [point.id()]);
    assert_eq!(point.copy(&open(&config).await).await.progress.known_records, 0);
}

pub(crate) async fn a_locked_mark_is_revoked(case: Case) {
    let (config, point) = (case.config(), TestPoint::range(0..5));
    let pack = copy(&case, &point, &open(&config).await).await.remove(0).0;
    case.proxy.handle(move |request| with_rot(request, pack.clone()));
    assert_eq!(
        open(&config).await.verify(100, 0, &drop).await.unwrap().survey.damaged_points,
        [point.id()]
    );
    case.proxy.intercept(|it| it.is("POST", "delete").then(|| Reply::error(403, "AccessDenied")));
    open(&config).await.verify(1, 0, &drop).await.unwrap();
    assert_eq!(open(&config).await.survey().await.unwrap().damaged_points, []);
}

pub(crate) async fn an_overwrite_of_the_same_size_is_found(case: Case) {
    let (repository, point) = (open(&case.config()).await, TestPoint::range(0..5));
    let (pack, mut content) = copy(&case, &point, &repository).await.remove(0);
    for tampered in [0, 1] {
        content[200] ^= tampered;
        case.server.request("PUT", &pack, &[], &content).unwrap();
        let survey = repository.survey().await.unwrap();
        assert_eq!((survey.tampered_objects, survey.damaged_points), (tampered.into(), vec![]));
    }
}

pub(crate) async fn a_moved_bucket_is_locked_again(case: Case) {
    let (config, old, new) =
        (locked(case.config(), DAY), TestPoint::range(0..5), TestPoint::range(0..6));
    let repository = open(&config).await;
    let (path, content) = copy(&case, &old, &repository).await.remove(0);
    // A locked version cannot be deleted, so the listing hides it behind a copy without a lock.
    let pack = case.server.versions(&case.prefix("packs/")).unwrap().remove(0);
    case.server.request("PUT", &path, &[], &content).unwrap();
    let refuses_locks = Arc::new(AtomicBool::new(true));
    let refuses = refuses_locks.clone();
    case.proxy.handle(move |request| {
        let is_refused = request.is("PUT", "retention") && refuses.load(Ordering::Relaxed);
        let hidden = format!("<VersionId>{}<", pack.id);
        async move {
            if is_refused {
                return Reply::error(400, "InvalidRequest");
            }
            let mut reply = request.forward().await;
            let listing = String::from_utf8_lossy(&reply.body).into_owned();
            if let Some((before, after)) = listing.split_once(&hidden) {
                let parts = [
                    before.rsplit_once("<Version>").unwrap().0,
                    after.split_once("</Version>").unwrap().1,
                ];
                reply.body = parts.concat().into();
            }
            reply
        }
    });
    assert!(matches!(new.try_copy(&repository).await, Err(OffsiteError::Refused { .. })));
    assert_eq!(repository.survey().await.unwrap().points[0].immutable_until_unix_ms, None);

    refuses_locks.store(false, Ordering::Relaxed);
    assert!(new.copy(&repository).await.point.immutable_until_unix_ms.is_some());
    case.server.destroy_objects(&case.prefix("")).unwrap();
    new.assert_restores(&config).await;
}
