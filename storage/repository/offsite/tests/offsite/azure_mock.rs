//! Azure's versions and immutability policies, which Azurite lacks. This mock follows the REST
//! reference; it shows that the client agrees with that reading of it, not with the service.

use std::sync::Arc;

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use outrider_offsite::{OffsiteError, initialize};
use outrider_proto::time::DAY;
use parking_lot::Mutex;

use crate::fixture::{TestPoint, config, locked, open};
use crate::proxy::{Proxy, Reply, Request};

const LOCK_DATE: &str = "x-ms-immutability-policy-until-date";
const LOCK_MODE: &str = "x-ms-immutability-policy-mode";

struct BlobVersion {
    name: String,
    id: String,
    is_current: bool,
    content: Vec<u8>,
    /// Date and mode.
    policy: Option<(String, String)>,
}

#[derive(Default)]
struct Container {
    /// Oldest first.
    versions: Vec<BlobVersion>,
    /// Policies stay unlocked, so that they can be removed.
    ignores_mode: bool,
}

impl Container {
    fn answer(&mut self, request: &Request) -> Reply {
        if let Some(prefix) = request.parameter("prefix") {
            return self.list(&prefix);
        }
        let name = request.uri.split('?').next().unwrap().trim_start_matches("/container/");
        let Some(id) = request.parameter("versionid") else {
            assert_ne!(request.method, "GET", "reads name their version");
            return self.supersede(name, (request.method == "PUT").then_some(&request.body));
        };
        let Some(at) = self.versions.iter().position(|it| it.name == name && it.id == id) else {
            return Reply::error(404, "BlobNotFound");
        };
        let version = &mut self.versions[at];
        let time = |date: &str| DateTimeParser::new().parse_timestamp(date).unwrap();
        let until = version.policy.as_ref().map(|(date, _)| time(date));
        match (&*request.method, &version.policy) {
            ("GET", _) => {
                let (first, last) = request.headers["x-ms-range"][6..].split_once('-').unwrap();
                Reply::new(206, &version.content[first.parse().unwrap()..=last.parse().unwrap()])
            }
            ("HEAD", None) => Reply::new(200, ""),
            ("HEAD", Some((date, mode))) => {
                Reply::new(200, "").header(LOCK_DATE, date).header(LOCK_MODE, mode)
            }
            ("PUT", _) if until > Some(time(&request.headers[LOCK_DATE])) => {
                Reply::error(409, "Conflict")
            }
            ("PUT", _) => {
                let mode = if self.ignores_mode { "unlocked" } else { &request.headers[LOCK_MODE] };
                version.policy = Some((request.headers[LOCK_DATE].clone(), mode.to_lowercase()));
                Reply::new(200, "")
            }
            _ if until > Some(Timestamp::now()) => Reply::error(409, "BlobImmutableDueToPolicy"),
            _ if version.is_current => Reply::error(403, "OperationNotAllowedOnRootBlob"),
            _ => {
                self.versions.remove(at);
                Reply::new(202, "")
            }
        }
    }

    /// Makes the current version a previous one, and adds a new one if there is content.
    fn supersede(&mut self, name: &str, content: Option<&Vec<u8>>) -> Reply {
        self.versions.iter_mut().filter(|it| it.name == name).for_each(|it| it.is_current = false);
        let id = format!("{:.7}", Timestamp::now());
        self.versions.extend(content.cloned().map(|content| BlobVersion {
            name: name.into(),
            id: id.clone(),
            is_current: true,
            content,
            policy: None,
        }));
        Reply::new(201, "").header("x-ms-version-id", &id)
    }

    fn list(&self, prefix: &str) -> Reply {
        let blob = |BlobVersion { name, id, content, .. }: &BlobVersion| {
            let properties = format!(
                "<Properties><Content-Length>{}</Content-Length></Properties>",
                content.len()
            );
            format!("<Blob><Name>{name}</Name><VersionId>{id}</VersionId>{properties}</Blob>")
        };
        let blobs: String =
            self.versions.iter().filter(|it| it.name.starts_with(prefix)).map(blob).collect();
        Reply::new(
            200,
            format!("<EnumerationResults><Blobs>{blobs}</Blobs><NextMarker/></EnumerationResults>"),
        )
    }
}

#[tokio::test]
async fn locked_versions_survive_and_are_deleted_once_their_policy_has_ended() {
    let (server, container) =
        (Proxy::start(None).await, Arc::new(Mutex::new(Container::default())));
    let served = container.clone();
    server.intercept(move |request| Some(served.lock().answer(request)));
    let unlocked = config(&format!("azure+http://{}/container", server.address));
    let (config, point) = (locked(unlocked.clone(), DAY), TestPoint::range(0..30));
    assert!(initialize(&config).await.unwrap().locks_enforced);
    let stored = point.copy(&open(&config).await).await.point;

    let names: Vec<_> = container.lock().versions.iter().map(|it| it.name.clone()).collect();
    for name in names {
        container.lock().supersede(&name, Some(&b"junk".to_vec()));
    }
    point.assert_restores(&unlocked).await;
    let longer = open(&locked(unlocked.clone(), DAY * 30)).await;
    assert_eq!(longer.maintain(&[], None).await.unwrap().renewed_objects, stored.packs + 1);
    assert_eq!(
        open(&config).await.maintain(&[point.id()], None).await.unwrap().still_locked,
        [point.id()]
    );

    container.lock().versions.iter_mut().for_each(|version| version.policy = None);
    assert_eq!(open(&config).await.maintain(&[point.id()], None).await.unwrap().stored_bytes, 0);
    assert!(container.lock().versions.iter().all(|version| version.name.contains("/probes/")));

    container.lock().ignores_mode = true;
    assert!(matches!(initialize(&config).await, Err(OffsiteError::LocksNotEnforced { .. })));
}
