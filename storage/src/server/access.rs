//! Permissions of a session, based on the role in its certificate and the ticket of its job.

use std::fmt;

use outrider_process::identity::PeerName;
use outrider_proto::frame::{Refusal, Space};
use outrider_proto::ids::{JobId, LayoutEpoch, PgId, SessionId, Window};
use outrider_proto::layout::Layout;
use outrider_proto::record::{Header, Record};
use outrider_proto::role::Role;
use outrider_proto::root::Root;
use outrider_proto::ticket::{Operations, Ticket};
use outrider_storage_client::transport::WindowHead;

use super::{RequestContext, RequestError, refuse};

/// The permissions of a session.
#[derive(Debug)]
pub(crate) struct SessionAccess {
    peer: PeerName,
    /// SHA-256 of the public key in the certificate.
    key: [u8; 32],
    session: SessionId,
    ticket: Option<Ticket>,
}

impl fmt::Display for SessionAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.peer)
    }
}

impl SessionAccess {
    /// Checks the certificate and the ticket.
    pub(super) fn check(
        context: &RequestContext,
        peer: PeerName,
        key: [u8; 32],
        session: SessionId,
        ticket: &[u8],
    ) -> Result<Self, RequestError> {
        let access = Self { peer, key, session, ticket: None };
        access.is_accepted(context)?;
        // The admission and a recovery read the state backups, which are not in the segments.
        let reads_state = access.is_coordinator() && ticket.is_empty();
        if context.gate.is_closed() && !reads_state {
            return refuse(Refusal::Unavailable, context.gate.reason(&context.name));
        }
        // A coordinator reads data only with a ticket, which takes the fabric's keys and not just
        // its certificate.
        let needs_ticket = match access.peer.role {
            Role::Storage | Role::Coordinator => !ticket.is_empty(),
            Role::Node | Role::Operator | Role::Reader => true,
        };
        if !needs_ticket {
            return Ok(access);
        }
        let Some(ticket_key) = *context.ticket_key.borrow() else {
            return refuse(
                Refusal::Unavailable,
                "this node has not reached a coordinator yet and cannot check tickets",
            );
        };
        let ticket = Ticket::verify(ticket, &ticket_key)
            .and_then(|t| t.check(&access.peer.name, context.clock.unix_millis()).map(|()| t))
            .or_else(|e| refuse(Refusal::Denied, e.to_string()))?;
        if ticket.fabric != context.fabric {
            return refuse(Refusal::Denied, format!("the ticket is of fabric {}", ticket.fabric));
        }
        Ok(Self { ticket: Some(ticket), ..access })
    }

    /// Refuses a certificate that was revoked, also during a session.
    pub(super) fn is_accepted(&self, context: &RequestContext) -> Result<(), RequestError> {
        if context.refused.borrow().includes(&self.peer, &self.key) {
            return refuse(
                Refusal::Denied,
                format!("the certificate of {} was revoked", self.peer),
            );
        }
        Ok(())
    }

    /// Whether the client is another storage node. With a ticket, it is a client like an agent.
    pub(super) fn is_storage(&self) -> bool {
        self.peer.role == Role::Storage && self.ticket.is_none()
    }

    /// Whether the client is a coordinator.
    pub(super) fn is_coordinator(&self) -> bool {
        self.peer.role == Role::Coordinator
    }

    /// The ticket. Storage nodes have one only to retrieve a point from a target, and coordinators
    /// only to read files for the console.
    pub(super) fn ticket(&self) -> Option<&Ticket> {
        self.ticket.as_ref()
    }

    /// Refuses operations that the ticket does not allow, and tickets that have expired. Other
    /// storage nodes may do everything. Coordinators without a ticket may check whether a recovery
    /// point is complete, for which they need pages but no data.
    pub(super) fn permit(
        &self,
        context: &RequestContext,
        operation: Operations,
    ) -> Result<(), RequestError> {
        const LOOKUP_OPERATIONS: Operations =
            Operations(Operations::HAVE.0 | Operations::GET_PAGES.0);
        match &self.ticket {
            None if self.is_storage() => Ok(()),
            None if self.is_coordinator() && LOOKUP_OPERATIONS.allows(operation) => Ok(()),
            None => refuse(Refusal::Denied, format!("{} may not do this", self.peer)),
            Some(ticket) => ticket
                .permit(operation)
                .and_then(|()| ticket.check(&self.peer.name, context.clock.unix_millis()))
                .or_else(|e| refuse(Refusal::Denied, e.to_string())),
        }
    }

    /// Refuses a guest that has used up its quota.
    pub(super) fn within_quota(&self, context: &RequestContext) -> Result<(), RequestError> {
        let Some(Ticket { domain, quota: quota @ 1.., host, .. }) = &self.ticket else {
            return Ok(());
        };
        let Some(left) = context.quotas.exhausted(*domain, *quota, context.clock.monotonic())
        else {
            return Ok(());
        };
        let (hours, argument) = (left.as_secs().div_ceil(3600), outrider_proto::shell::quote(host));
        refuse(
            Refusal::Denied,
            format!(
                "{host} has used up its daily quota of {} MiB: wait {hours} hours, or raise it with `outrider host limit {argument} --quota SIZE`",
                quota >> 20
            ),
        )
    }

    /// Refuses all clients except other storage nodes.
    pub(super) fn storage_only(&self) -> Result<(), RequestError> {
        if self.is_storage() {
            Ok(())
        } else {
            refuse(Refusal::Denied, "only storage nodes may ask this")
        }
    }

    /// The window of a request. It must belong to the ticket's job and to this session, unless a
    /// storage node forwards the request.
    pub(super) fn head(
        &self,
        job: JobId,
        session: SessionId,
        window: Window,
        layout_epoch: LayoutEpoch,
    ) -> Result<WindowHead, RequestError> {
        if let Some(ticket) = &self.ticket
            && (ticket.job != job || session != self.session)
        {
            return refuse(
                Refusal::Denied,
                format!("the session was opened for job {}", ticket.job),
            );
        }
        Ok(WindowHead { job, session, window, layout_epoch })
    }

    /// Whether a listing shows a record. A ticket shows the recovery points of its own VM only.
    /// That limits all its reads: a record is read by its id, a keyed hash that cannot be guessed,
    /// and the ids below a recovery point are found only from its root record down.
    pub(super) fn may_see(&self, space: Space, record: &Record) -> bool {
        match &self.ticket {
            Some(ticket) if space == Space::Root => {
                Root::decode(record.clear()).is_ok_and(|root| root.vm_guid == ticket.vm)
            }
            _ => true,
        }
    }

    /// Refuses records from another dedup domain than the ticket's.
    pub(super) fn same_domain(&self, header: &Header) -> Result<(), RequestError> {
        match &self.ticket {
            Some(t) if t.domain != header.domain => refuse(
                Refusal::Denied,
                format!(
                    "record {:?} belongs to dedup domain {}, the ticket is for {}",
                    header.id, header.domain, t.domain
                ),
            ),
            _ => Ok(()),
        }
    }
}

/// The current layout, if the request uses the same epoch.
pub(super) fn layout_of(
    context: &RequestContext,
    epoch: LayoutEpoch,
) -> Result<Layout, RequestError> {
    let layout = context.layout.borrow().clone();
    if layout.epoch == LayoutEpoch(0) {
        return refuse(
            Refusal::Unavailable,
            "this node has no layout yet: it has not reached a coordinator",
        );
    }
    if layout.epoch != epoch {
        return refuse(
            Refusal::StaleLayout,
            format!(
                "the request was made under layout {epoch}, this node works under {}",
                layout.epoch
            ),
        );
    }
    Ok(layout)
}

/// Refuses PGs of which this node has no replica.
pub(super) fn keeps(
    context: &RequestContext,
    layout: &Layout,
    pg: PgId,
) -> Result<(), RequestError> {
    if layout.keeps(&context.name, pg) {
        Ok(())
    } else {
        refuse(
            Refusal::NotAReplica,
            format!("{} keeps no copy of placement group {pg}", context.name),
        )
    }
}
