//! Requests for named records: roots, journal entries and backups of the coordinators' state.

use bytes::Bytes;
use outrider_format::entry::{Name, Provenance};
use outrider_proto::frame::{Frame, MAX_NAMES, Refusal, Space};
use outrider_proto::ids::{ChunkId, JobId, PgId};
use outrider_proto::receipt::NamedReceipt;
use outrider_proto::record::{Kind, Record};
use outrider_proto::root::Root;
use outrider_proto::state_backup::HEAD_PREFIX;
use outrider_proto::ticket::Operations;

use crate::gc::removal::permit;

use super::access::SessionAccess;
use super::streams::FrameSink;
use super::{RequestContext, RequestError, refuse};

const GENERATION_NAME: &[u8] = b"generation";

/// Stores a record under a name.
pub(super) async fn put(
    context: &RequestContext,
    access: &SessionAccess,
    space: Space,
    key: Vec<u8>,
    fence: u64,
    record: Bytes,
    send: &mut impl FrameSink,
) -> Result<(), RequestError> {
    let record = match Record::decode(record) {
        Ok(record) => record,
        Err(error) => return refuse(Refusal::Protocol, error.to_string()),
    };
    may_put(context, access, space, &key, fence, &record)?;
    let id = record.id();
    if space == Space::State {
        context.state_backups.put(key.clone(), record.bytes().clone()).await?;
        return acknowledge(context, space, key, id, send).await;
    }
    let provenance = Provenance {
        layout_epoch: context.layout.borrow().epoch,
        incarnation: context.store.incarnation(),
        job: access.ticket().map_or(JobId::from_bytes([0; 16]), |t| t.job),
        pg: PgId(0),
    };
    if let Err(error) = permit(&context.store, &context.locks, space, &key, &record) {
        return refuse(Refusal::Denied, error.to_string());
    }
    access.within_quota(context)?;
    context.quotas.count(record.header().domain, record.bytes().len());
    if let Some(ticket) = access.ticket().filter(|_| space == Space::Root)
        && let Some(entry) = context.store.find_named(space, &key)?
        && let Some(known) = context.store.get_named(space, &entry).await
        && Root::decode(known.clear()).is_ok_and(|root| root.job != ticket.job)
    {
        return refuse(
            Refusal::Denied,
            format!("job {} may not replace another job's root", ticket.job),
        );
    }
    let name = Name { space: space as u8, key: key.clone(), fence };
    context.store.put_named(name, provenance, record).await?;
    acknowledge(context, space, key, id, send).await
}

/// Sends a signed receipt that a record is durable on this node.
async fn acknowledge(
    context: &RequestContext,
    space: Space,
    key: Vec<u8>,
    id: ChunkId,
    send: &mut impl FrameSink,
) -> Result<(), RequestError> {
    let receipt = NamedReceipt {
        fabric: context.fabric,
        node: context.name.clone(),
        incarnation: context.store.incarnation(),
        space: space as u8,
        key,
        id,
    };
    let receipt = receipt.sign(context.signer.signing_key().pair()).into();
    Ok(send.end_with(Frame::Named { receipt }).await?)
}

fn may_put(
    context: &RequestContext,
    access: &SessionAccess,
    space: Space,
    key: &[u8],
    fence: u64,
    record: &Record,
) -> Result<(), RequestError> {
    let expected = match space {
        Space::Root => Kind::Root,
        Space::Journal => Kind::Journal,
        Space::State => Kind::State,
    };
    if record.header().kind != expected {
        return refuse(
            Refusal::Protocol,
            format!("space {space:?} keeps no records of kind {:?}", record.header().kind),
        );
    }
    if space == Space::State {
        return if access.is_coordinator() || access.is_storage() {
            Ok(())
        } else {
            refuse(Refusal::Denied, "only coordinators store state backups")
        };
    }
    let operation = if space == Space::Root { Operations::ROOT } else { Operations::PUT };
    access.permit(context, operation)?;
    access.same_domain(record.header())?;
    let Some(ticket) = access.ticket() else { return Ok(()) };
    if fence > ticket.lease_epoch.0 {
        return refuse(
            Refusal::Denied,
            format!("the ticket is of lease {}, the write of {fence}", ticket.lease_epoch),
        );
    }
    let own = match space {
        Space::Journal => key.starts_with(&ticket.job.to_bytes()),
        _ => Root::decode(record.clear())
            .is_ok_and(|root| root.job == ticket.job && root.point.to_bytes() == key),
    };
    if own {
        Ok(())
    } else {
        refuse(
            Refusal::Denied,
            format!("job {} may write only its own journal and root", ticket.job),
        )
    }
}

/// Sends the named records whose keys start with a prefix.
pub(super) async fn list(
    context: &RequestContext,
    access: &SessionAccess,
    space: Space,
    prefix: &[u8],
    send: &mut impl FrameSink,
) -> Result<(), RequestError> {
    if space == Space::State || access.is_coordinator() {
        if !access.is_coordinator() && !access.is_storage() {
            return refuse(Refusal::Denied, "only coordinators read state backups");
        }
    } else {
        access.permit(context, Operations::GET_PAGES)?;
    }
    if let Some(ticket) = access.ticket()
        && space == Space::Journal
        && !prefix.starts_with(&ticket.job.to_bytes())
    {
        return refuse(
            Refusal::Denied,
            format!("job {} may read only its own journal", ticket.job),
        );
    }
    if space == Space::State {
        for key in context.state_backups.keys(prefix) {
            // Damaged or replaced records are skipped, because another node has a copy.
            let Some(record) = context.state_backups.get(key.clone()).await else { continue };
            send.write(Frame::NamedRecord { key, fence: 0, record }).await?;
        }
        return Ok(send.end_with(Frame::End).await?);
    }
    if space == Space::Root && access.is_coordinator() {
        context.store.retry_roots(prefix).await?;
    }
    for entry in context.store.list_named(space, prefix)? {
        // Damaged records are skipped, because another node has a copy.
        let Some(record) = context.store.get_named(space, &entry).await else { continue };
        if access.same_domain(record.header()).is_err() || !access.may_see(space, &record) {
            continue;
        }
        let record = record.bytes().clone();
        let (key, fence) = (entry.key, entry.fence);
        send.write(Frame::NamedRecord { key, fence, record }).await?;
    }
    Ok(send.end_with(Frame::End).await?)
}

/// Sends the next names of a space, without their records. Coordinators also get the names of records
/// that cannot be read, so that they do not take these for absent.
///
/// The space of the state has the heads of its backups, and a name whose fence is the highest generation
/// that this node has seen.
pub(super) async fn list_names(
    context: &RequestContext,
    access: &SessionAccess,
    space: Space,
    after: &[u8],
    send: &mut impl FrameSink,
) -> Result<(), RequestError> {
    if !access.is_coordinator() {
        access.storage_only()?;
    }
    if space == Space::State {
        let generation = (GENERATION_NAME.to_vec(), context.state_backups.generation().highest());
        let heads = context.state_backups.keys(HEAD_PREFIX).into_iter().map(|key| (key, 0));
        let mut names = Vec::from_iter(heads.chain([generation]));
        names.retain(|(key, _)| key.as_slice() > after);
        names.sort();
        return Ok(send.end_with(Frame::Names { names }).await?);
    }
    let entries = if access.is_coordinator() {
        context.store.list_all_names(space, after, MAX_NAMES)?
    } else {
        context.store.list_names(space, after, MAX_NAMES)?
    };
    let names = entries.into_iter().map(|entry| (entry.key, entry.fence)).collect();
    Ok(send.end_with(Frame::Names { names }).await?)
}
