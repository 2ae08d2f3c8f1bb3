//! Turns the requests of a session into frames, and checks the frames of their answers.

mod handshake;
mod progress;

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use outrider_process::telemetry::current_traceparent;
use outrider_proto::digest::{Digest, IdRange};
use outrider_proto::frame::{Frame, Presence, Space};
use outrider_proto::ids::{ChunkId, LayoutEpoch, PgId};
use outrider_proto::record::Record;

pub use self::handshake::Handshake;
pub use self::progress::MIN_PROGRESS_BYTES;
use self::progress::OpenRequests;
use crate::error::TransportError;
use crate::limits::Limits;
use crate::transport::{
    ChunkSession, NamedRecord, NamedStream, NumberedRecord, SessionInfo, WindowHead,
};

/// A connection to a storage node, on which each request has a stream of its own.
pub trait FrameConnection: Send + Sync + 'static {
    /// The stream of one answer.
    type Answer: Send;

    /// Sends all frames of a request.
    fn send(
        &self,
        request: Vec<Frame>,
    ) -> impl Future<Output = Result<Self::Answer, TransportError>> + Send;

    /// Reads the next frame of an answer. `expected` names it in errors.
    fn receive(
        &self,
        answer: &mut Self::Answer,
        expected: &'static str,
    ) -> impl Future<Output = Result<Frame, TransportError>> + Send;

    /// Bytes that the connection has carried in both directions. One that does not count them
    /// shows progress only by its answers.
    fn traffic(&self) -> u64 {
        0
    }

    /// Whether the connection has ended.
    fn is_closed(&self) -> bool;

    /// Ends the connection.
    fn close(&self);
}

/// A session over one connection.
#[derive(Debug)]
pub struct FrameSession<C> {
    connection: C,
    opened: SessionInfo,
    limits: Limits,
    requests: OpenRequests,
}

impl<C: FrameConnection> FrameSession<C> {
    /// Sends a request that consists of one frame.
    async fn ask(&self, frame: Frame) -> Result<C::Answer, TransportError> {
        self.connection.send(vec![frame]).await
    }

    /// Reads the next frame of an answer. A refusal is returned as an error.
    async fn answer(
        &self,
        recv: &mut C::Answer,
        expected: &'static str,
    ) -> Result<Frame, TransportError> {
        match self.connection.receive(recv, expected).await? {
            refused @ Frame::Refused { .. } => Err(self.unexpected(expected, refused)),
            frame => Ok(frame),
        }
    }

    /// Runs a request, which fails after `limit` without progress.
    async fn within<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = Result<T, TransportError>> + Send,
    ) -> Result<T, TransportError> {
        let traffic = || self.connection.traffic();
        self.requests.run(limit, traffic, request).await.unwrap_or_else(|| {
            Err(TransportError::Lost {
                node: self.opened.node.clone(),
                why: format!("no answer within {limit:?}"),
            })
        })
    }

    fn unexpected(&self, expected: &'static str, found: Frame) -> TransportError {
        unexpected(&self.opened.node, expected, found)
    }

    async fn ids(&self, question: Frame) -> Result<Vec<ChunkId>, TransportError> {
        self.within(self.limits.request, async {
            let mut recv = self.ask(question).await?;
            let mut ids = Vec::new();
            loop {
                match self.answer(&mut recv, "PgIds or End").await? {
                    Frame::PgIds { ids: more } => ids.extend(more),
                    Frame::End => return Ok(ids),
                    other => return Err(self.unexpected("PgIds or End", other)),
                }
            }
        })
        .await
    }

    async fn answers(&self, question: Frame) -> Result<Vec<Presence>, TransportError> {
        self.within(self.limits.request, async {
            let mut recv = self.ask(question).await?;
            match self.answer(&mut recv, "HaveAnswer").await? {
                Frame::HaveAnswer { answers } => Ok(answers),
                other => Err(self.unexpected("HaveAnswer", other)),
            }
        })
        .await
    }
}

/// The state of a list of named records that is being received.
enum Listing<A> {
    Asking(Frame),
    Answered(A),
}

fn unexpected(node: &str, expected: &'static str, found: Frame) -> TransportError {
    match found {
        Frame::Refused { refusal, message } => {
            TransportError::Refused { node: node.to_owned(), refusal, message }
        }
        found => TransportError::Protocol {
            node: node.to_owned(),
            what: format!("it answered {} where {expected} was expected", found.name()),
        },
    }
}

#[async_trait]
impl<C: FrameConnection> ChunkSession for FrameSession<C> {
    fn opened(&self) -> &SessionInfo {
        &self.opened
    }

    async fn put(
        &self,
        head: WindowHead,
        records: Vec<NumberedRecord>,
    ) -> Result<u32, TransportError> {
        let WindowHead { job, session, window, layout_epoch } = head;
        let mut request = vec![Frame::Put { job, session, window, layout_epoch }];
        request.extend(records.into_iter().map(|NumberedRecord { pg, sequence, record }| {
            Frame::Chunk { pg, sequence, record: record.bytes().clone() }
        }));
        let mut recv = self.within(self.limits.request, self.connection.send(request)).await?;
        self.within(self.limits.request, async {
            match self.answer(&mut recv, "PutDone").await? {
                Frame::PutDone { taken } => Ok(taken),
                other => Err(self.unexpected("PutDone", other)),
            }
        })
        .await
    }

    async fn have(
        &self,
        head: WindowHead,
        ids: Vec<ChunkId>,
    ) -> Result<Vec<Presence>, TransportError> {
        let WindowHead { job, session, window, layout_epoch } = head;
        self.answers(Frame::Have { job, session, window, layout_epoch, ids }).await
    }

    async fn have_local(&self, ids: Vec<ChunkId>) -> Result<Vec<Presence>, TransportError> {
        self.answers(Frame::HaveLocal { ids }).await
    }

    async fn verify_local(
        &self,
        layout_epoch: LayoutEpoch,
        ids: Vec<ChunkId>,
    ) -> Result<Vec<Presence>, TransportError> {
        self.answers(Frame::VerifyLocal { layout_epoch, ids }).await
    }

    async fn get(&self, ids: Vec<ChunkId>) -> Result<Vec<Option<Record>>, TransportError> {
        self.within(self.limits.request, async {
            let count = ids.len();
            let mut recv = self.ask(Frame::Get { ids }).await?;
            let mut records = Vec::with_capacity(count);
            for _ in 0..count {
                match self.answer(&mut recv, "Chunk or Missing").await? {
                    // An invalid record counts as missing, because another replica may have a valid
                    // copy.
                    Frame::Chunk { record, .. } => {
                        records.push(Record::decode_unverified(record).ok());
                    }
                    Frame::Missing { .. } => records.push(None),
                    other => return Err(self.unexpected("Chunk or Missing", other)),
                }
            }
            Ok(records)
        })
        .await
    }

    async fn fingerprints(&self, ids: Vec<ChunkId>) -> Result<Vec<Bytes>, TransportError> {
        self.within(self.limits.request, async {
            let mut recv = self.ask(Frame::AskFingerprints { ids }).await?;
            match self.answer(&mut recv, "Fingerprints").await? {
                Frame::Fingerprints { chunks } => Ok(chunks),
                other => Err(self.unexpected("Fingerprints", other)),
            }
        })
        .await
    }

    async fn read_ahead(&self, ids: Vec<ChunkId>) -> Result<(), TransportError> {
        self.ids(Frame::ReadAhead { ids }).await.map(drop)
    }

    async fn barrier(
        &self,
        head: WindowHead,
        pgs: Vec<(PgId, u32)>,
    ) -> Result<Vec<Bytes>, TransportError> {
        let WindowHead { job, session, window, layout_epoch } = head;
        loop {
            let request = self.within(self.limits.barrier, async {
                let traceparent = current_traceparent().unwrap_or_default();
                let pgs = pgs.clone();
                let barrier =
                    Frame::Barrier { job, session, window, layout_epoch, pgs, traceparent };
                let mut recv = self.ask(barrier).await?;
                match self.answer(&mut recv, "Receipts").await? {
                    Frame::Receipts { receipts } => Ok(receipts),
                    other => Err(self.unexpected("Receipts", other)),
                }
            });

            // An answer without even the node's own receipt says that it is still forwarding.
            let receipts = request.await?;
            if !receipts.is_empty() {
                return Ok(receipts);
            }
        }
    }

    async fn put_named(
        &self,
        space: Space,
        key: Vec<u8>,
        fence: u64,
        record: Record,
    ) -> Result<Bytes, TransportError> {
        self.within(self.limits.request, async {
            let record = record.bytes().clone();
            let mut recv = self.ask(Frame::PutNamed { space, key, fence, record }).await?;
            match self.answer(&mut recv, "Named").await? {
                Frame::Named { receipt } => Ok(receipt),
                other => Err(self.unexpected("Named", other)),
            }
        })
        .await
    }

    fn stream_named(&self, space: Space, prefix: Vec<u8>) -> NamedStream<'_> {
        let question = Listing::Asking(Frame::ListNamed { space, prefix });
        futures::stream::try_unfold(question, move |listing| async move {
            let mut recv = match listing {
                Listing::Asking(question) => self.ask(question).await?,
                Listing::Answered(recv) => recv,
            };
            loop {
                // The time limit applies to each record, so that long lists do not fail.
                let next = self.answer(&mut recv, "NamedRecord or End");
                match self.within(self.limits.request, next).await? {
                    Frame::NamedRecord { key, fence, record } => {
                        if let Ok(record) = Record::decode_unverified(record) {
                            let named = NamedRecord { key, fence, record };
                            return Ok(Some((named, Listing::Answered(recv))));
                        }
                    }
                    Frame::End => return Ok(None),
                    other => return Err(self.unexpected("NamedRecord or End", other)),
                }
            }
        })
        .boxed()
    }

    async fn list_names(
        &self,
        space: Space,
        after: Vec<u8>,
    ) -> Result<Vec<(Vec<u8>, u64)>, TransportError> {
        self.within(self.limits.request, async {
            let mut recv = self.ask(Frame::ListNames { space, after }).await?;
            match self.answer(&mut recv, "Names").await? {
                Frame::Names { names } => Ok(names),
                other => Err(self.unexpected("Names", other)),
            }
        })
        .await
    }

    async fn list_pg(&self, pg: PgId, after: ChunkId) -> Result<Vec<ChunkId>, TransportError> {
        self.ids(Frame::ListPg { pg, after }).await
    }

    async fn digests(&self, ranges: Vec<IdRange>) -> Result<Vec<Digest>, TransportError> {
        self.within(self.limits.request, async {
            let count = ranges.len();
            let mut recv = self.ask(Frame::AskDigests { ranges }).await?;
            match self.answer(&mut recv, "Digests").await? {
                Frame::Digests { digests } if digests.len() == count => Ok(digests),
                other => Err(self.unexpected("a digest for each range", other)),
            }
        })
        .await
    }

    async fn list_ids(
        &self,
        after: ChunkId,
        last: ChunkId,
    ) -> Result<Vec<ChunkId>, TransportError> {
        self.ids(Frame::ListIds { after, last }).await
    }

    async fn list_segment(
        &self,
        below: u64,
    ) -> Result<Option<(u64, Vec<ChunkId>)>, TransportError> {
        self.within(self.limits.request, async {
            let mut recv = self.ask(Frame::ListSegment { below }).await?;
            match self.answer(&mut recv, "SegmentIds or End").await? {
                Frame::SegmentIds { segment, ids } if segment < below => Ok(Some((segment, ids))),
                Frame::End => Ok(None),
                other => Err(self.unexpected("SegmentIds or End", other)),
            }
        })
        .await
    }

    fn traffic(&self) -> u64 {
        self.connection.traffic()
    }

    fn is_closed(&self) -> bool {
        self.connection.is_closed()
    }

    fn close(&self) {
        self.connection.close();
    }
}
