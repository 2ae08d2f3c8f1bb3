//! Files of guests in recovery points: lists, searches and downloads.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use outrider_process::identity::Identity;
use outrider_proto::error_code::BUSY;
use outrider_proto::rpc;
use outrider_proto::rpc::operator_server::Operator;
use outrider_raft::caller::Inside;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::{Semaphore, oneshot};

use crate::guest_files::{GuestFiles, GuestFilesError, GuestPlace, PointAccess, Question};
use crate::http::call::Call;
use crate::http::download::{attached, pipe};
use crate::http::error::{Answer, Failure, json_of};

/// Number of lists, searches and downloads at the same time. Each needs memory for the chunks that it
/// reads.
const READERS: usize = 8;
/// Maximum number of entries of a directory, and of search results.
const ENTRIES: usize = 2_000;
/// Time limit for a search. Members that forward a call wait a little longer for the answer.
const SEARCH: Duration = Duration::from_secs(12);
/// How long a user's access to a point is reused. Each new access is recorded in the audit log.
const REUSED_MS: u64 = 10 * 60 * 1000;
/// Maximum length of a path in the audit log, characters.
const NAMED: usize = 300;
/// A download is broken off when its client takes nothing for this long.
const PATIENCE: Duration = Duration::from_secs(120);

/// Access to points, by user and point, with the time until which it is reused.
type Accesses = BTreeMap<(String, String), (u64, Arc<rpc::ReadAccessReply>)>;

/// What the calls share.
pub(crate) struct Files {
    source: Arc<dyn GuestFiles>,
    identity: Arc<Identity>,
    readers: Arc<Semaphore>,
    open: Mutex<Accesses>,
}

impl Files {
    pub(crate) fn new(source: Arc<dyn GuestFiles>, identity: Arc<Identity>) -> Self {
        let readers = Arc::new(Semaphore::new(READERS));
        Self { source, identity, readers, open: Mutex::default() }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Wanted {
    /// Id of a recovery point.
    point: String,
    /// A VM, for its newest point.
    vm: String,
    disk: Option<usize>,
    volume: Option<String>,
    path: Option<String>,
    /// For searches only.
    name: String,
}

impl Wanted {
    fn place(&self) -> GuestPlace {
        let Self { disk, volume, path, .. } = self;
        GuestPlace { disk: *disk, volume: volume.clone(), path: path.clone() }
    }
}

impl From<GuestFilesError> for Failure {
    fn from(error: GuestFilesError) -> Self {
        Self::bad(error.to_string()).hint("")
    }
}

/// Access to the wanted point on behalf of the caller.
async fn access(call: &Call, wanted: &Wanted) -> Result<PointAccess, Failure> {
    let console = &call.console;
    if wanted.point.is_empty() && wanted.vm.is_empty() {
        return Err(Failure::bad(
            "name a recovery point (`point`), or a VM for its newest one (`vm`)",
        ));
    }
    let point = call.sight().await?.point(&wanted.point, &wanted.vm)?.id.to_string();
    let (files, now) = (&console.files, console.now_ms());
    let identity = Arc::clone(&files.identity);
    let who = call.who.as_ref().map(|who| who.name.clone()).unwrap_or_default();
    let key = (who, point.clone());
    let known = {
        let mut open = files.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|_, (until, _)| now < *until);
        open.get(&key).map(|(_, reply)| Arc::clone(reply))
    };
    if let Some(reply) = known {
        return Ok(PointAccess { reply, identity });
    }
    let mut request = call.ask(rpc::ReadAccessRequest { point_id: point });
    if let Some(inside) = request.extensions_mut().get_mut::<Inside>() {
        // The ticket is for this coordinator, which reads on behalf of the user.
        inside.peer.name.clone_from(&identity.peer().name);
    }
    let reply = Arc::new(console.operator.read_access(request).await?.into_inner());
    let mut open = files.open.lock().unwrap_or_else(PoisonError::into_inner);
    open.insert(key, (now + REUSED_MS, Arc::clone(&reply)));
    Ok(PointAccess { reply, identity })
}

fn busy() -> Failure {
    let text = format!("{READERS} others read files at this moment, which is the limit");
    Failure::new(&BUSY, text).hint("Try again when a download has ended.").retry_after(5)
}

async fn look(call: &Call, wanted: Wanted, question: Question) -> Answer {
    let _reader = call.console.files.readers.try_acquire().map_err(|_| busy())?;
    let access = access(call, &wanted).await?;
    let mut found: Value =
        call.console.files.source.look(access.clone(), wanted.place(), question).await?;
    let point = access.reply.point.as_ref();
    found["point_id"] = point.map(|point| point.point_id.as_str()).into();
    found["vm_name"] = point.map(|point| point.vm_name.as_str()).into();
    found["taken_unix_ms"] = point.map(|point| point.taken_unix_ms).into();
    Ok(json_of(found))
}

pub(crate) async fn list(call: Call) -> Answer {
    let wanted: Wanted = call.query()?;
    look(&call, wanted, Question::List { most: ENTRIES }).await
}

pub(crate) async fn search(call: Call) -> Answer {
    let wanted: Wanted = call.query()?;
    let name = wanted.name.trim().to_owned();
    if name.is_empty() {
        return Err(Failure::bad("send a part of the `name` to search for"));
    }
    look(&call, wanted, Question::Find { name, most: ENTRIES, within: SEARCH }).await
}

pub(crate) async fn download(call: Call) -> Answer {
    let wanted: Wanted = call.query()?;
    let Some(path) = wanted.path.clone() else {
        return Err(Failure::bad("name the file or folder: `path`"));
    };
    let files = &call.console.files;
    let reader = Arc::clone(&files.readers).try_acquire_owned().map_err(|_| busy())?;
    let access = access(&call, &wanted).await?;
    let vm = access.reply.point.as_ref().map(|point| point.vm_name.as_str()).unwrap_or_default();
    let named: String = path.chars().take(NAMED).collect();
    call.console.operator.note("download files", &format!("{vm}: {named}")).await?;

    let (head, begun) = oneshot::channel();
    let (failed, failure) = oneshot::channel();
    let (pipe, parts, body) = pipe(head, PATIENCE);
    let sending = files.source.send(access, wanted.place(), Box::new(pipe));
    let stop = call.console.tasks.token();
    call.console.tasks.spawn("download", async move {
        let ended = tokio::select! {
            () = stop.cancelled() => return,
            ended = sending => ended,
        };
        // Others may read now, even if this client never takes the rest.
        drop(reader);
        // The caller waits for an error until the download begins. From then on, an error breaks it
        // off, so that an incomplete file is not taken for a whole one.
        if let Err(error) = ended
            && let Err(error) = failed.send(error)
        {
            tracing::warn!(%error, "a download broke off");
            let _ = parts.send(Err(io::Error::other(error))).await;
        }
    });
    let Ok((name, size)) = begun.await else {
        let stopped = GuestFilesError("this coordinator is stopping".to_owned());
        return Err(failure.await.unwrap_or(stopped).into());
    };
    drop(failure);
    Ok(attached(&name, "application/octet-stream", size, body))
}
