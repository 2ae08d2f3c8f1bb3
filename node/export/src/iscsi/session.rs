//! The requests of an initiator that has logged in. Reads and writes run side by side.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;

use futures::StreamExt;
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::task::JoinSet;

use super::login::SessionParameters;
use super::pdu::{FINAL, NO_TAG, Pdu, at, op};
use super::scsi::{self, ScsiRequest, Sense};
use super::{IscsiTarget, name};

/// Number of requests that may be unanswered.
const COMMAND_WINDOW: u32 = 32;

/// A command with the bytes that it has read, or the reason why it failed.
type Completion = (Pdu, Result<TransferResult, Sense>);

enum TransferResult {
    In(Vec<u8>),
    Out(usize),
}

/// A write whose data has not all arrived.
struct PendingWrite {
    /// The command, with the data so far.
    command: Pdu,
    index: usize,
    offset: u64,
    len: usize,
    /// How many bytes were asked for, and in how many messages.
    asked: usize,
    messages: u32,
}

struct Session<'a> {
    target: &'a IscsiTarget,
    address: SocketAddr,
    agreed: SessionParameters,
    to: OwnedWriteHalf,
    /// The number of the last request that the target takes.
    last: u32,
    arriving: HashMap<u32, PendingWrite>,
    running: JoinSet<Completion>,
}

/// Serves a connection until it ends or `replaced` completes. Returns when no write runs any more.
pub(super) async fn run(
    stream: TcpStream,
    address: SocketAddr,
    target: &IscsiTarget,
    agreed: SessionParameters,
    replaced: impl Future<Output = ()>,
) -> io::Result<()> {
    let (from, to) = stream.into_split();
    let last = agreed.request.wrapping_add(COMMAND_WINDOW - 1);
    let (arriving, running) = Default::default();
    let mut session = Session { target, address, agreed, to, last, arriving, running };
    // As a stream, a message that is read in part is not lost when a command ends meanwhile.
    let requests = futures::stream::unfold(BufReader::new(from), |mut from| async {
        Some((Pdu::read(&mut from).await, from))
    });
    let served = async {
        let mut requests = std::pin::pin!(requests);
        loop {
            tokio::select! {
                Some(request) = requests.next() => if !session.take(request?).await? {
                    return Ok(());
                },
                Some(done) = session.running.join_next() => session.complete(done?).await?,
            }
        }
    };
    let ended = tokio::select! {
        ended = served => ended,
        () = replaced => Ok(()),
    };
    while session.running.join_next().await.is_some() {}
    ended
}

impl Session<'_> {
    /// Returns whether the session continues.
    async fn take(&mut self, request: Pdu) -> io::Result<bool> {
        if request.code() == op::DATA {
            return self.data(request).await.map(|()| true);
        }
        if !request.is_immediate() {
            let next = self.agreed.request;
            if request.number(at::NUMBER) != next || next == self.last.wrapping_add(1) {
                return Ok(true);
            }
            self.agreed.request = next.wrapping_add(1);
        }
        let mut answer = request.reply(request.code() + op::RESPONSE, FINAL);
        match request.code() {
            op::COMMAND if !self.agreed.discovery => {
                return self.command(request).await.map(|()| true);
            }
            op::NOP if request.number(at::TASK) == NO_TAG => return Ok(true),
            op::NOP => {
                answer = answer.with(at::TRANSFER, NO_TAG);
                answer.data.extend(request.data.iter().take(self.agreed.segment));
            }
            op::TEXT => {
                answer = answer.with(at::TRANSFER, NO_TAG);
                if request.pairs().any(|(key, _)| key == "SendTargets") {
                    answer.add("TargetName", name(self.target.id));
                    answer.add("TargetAddress", format!("{},1", self.address));
                }
            }
            op::TASK_MANAGEMENT | op::LOGOUT => {
                answer.header[8..16].fill(0);
                answer.header[2] = self.end_tasks(&request).await?;
            }
            code => return Err(io::Error::other(format!("unexpected request {code:#x}"))),
        }
        self.answer(&request, answer).await?;
        Ok(request.code() != op::LOGOUT)
    }

    /// Drops the writes that an abort or a reset means and that have not begun, and completes all
    /// commands that have. Returns the response code.
    async fn end_tasks(&mut self, request: &Pdu) -> io::Result<u8> {
        const NO_SUCH_TASK: u8 = 1;
        const ABORT_TASK: u8 = 1;
        const TARGET_RESET: u8 = 6;
        let is_meant = |task: &u32, write: &mut PendingWrite| match request.header[1] & 0x7f {
            ABORT_TASK => *task == request.number(at::TRANSFER),
            TARGET_RESET.. => true,
            _ => write.command.header[8..16] == request.header[8..16],
        };
        let is_abort =
            request.code() == op::TASK_MANAGEMENT && request.header[1] & 0x7f == ABORT_TASK;
        let mut response = if is_abort { NO_SUCH_TASK } else { 0 };
        for (_, write) in self.arriving.extract_if(is_meant) {
            response = 0;
            self.last = self.last.wrapping_add((!write.command.is_immediate()).into());
        }
        while let Some(done) = self.running.join_next().await {
            self.complete(done?).await?;
        }
        Ok(response)
    }

    async fn command(&mut self, command: Pdu) -> io::Result<()> {
        if self.arriving.len() + self.running.len() > 2 * COMMAND_WINDOW as usize {
            return Err(io::Error::other("too many commands at once"));
        }
        let expected = command.number(at::TRANSFER) as usize;
        let result = match scsi::decode(self.target, &command.header[8..16], &command.header[32..])
        {
            Ok(ScsiRequest::Read { index, offset, len }) => {
                let unit = self.target.units[index].clone();
                self.running.spawn_blocking(move || {
                    let mut bytes = vec![0; len];
                    let read = unit.read(offset, &mut bytes).map(|()| TransferResult::In(bytes));
                    (command, read.map_err(|error| failed(&error, scsi::READ_FAILED)))
                });
                return Ok(());
            }
            Ok(ScsiRequest::Write { index, offset, len }) if len == expected => {
                let asked = command.data.len();
                return self
                    .write(PendingWrite { command, index, offset, len, asked, messages: 0 })
                    .await;
            }
            Ok(ScsiRequest::Write { .. }) => Err(scsi::INVALID_FIELD),
            Ok(ScsiRequest::Answer(bytes)) => Ok(TransferResult::In(bytes)),
            Err(sense) => Err(sense),
        };
        self.complete((command, result)).await
    }

    async fn data(&mut self, data: Pdu) -> io::Result<()> {
        // The data of a write that was aborted may still arrive.
        let Some(mut write) = self.arriving.remove(&data.number(at::TASK)) else { return Ok(()) };
        if data.number(at::OFFSET) as usize != write.command.data.len() {
            return Err(io::Error::other("data arrived out of order"));
        }
        write.command.data.extend(data.data);
        self.write(write).await
    }

    /// Starts a write that has all its data, or waits for more.
    async fn write(&mut self, mut write: PendingWrite) -> io::Result<()> {
        let (have, task) = (write.command.data.len(), write.command.number(at::TASK));
        if have > write.asked.min(write.len) {
            return Err(io::Error::other("more data arrived than was asked for"));
        }
        if have == write.len {
            let unit = self.target.units[write.index].clone();
            self.running.spawn_blocking(move || {
                let written = unit.write(write.offset, &write.command.data);
                let written = written.map_err(|error| failed(&error, scsi::WRITE_FAILED));
                (write.command, written.map(|()| TransferResult::Out(have)))
            });
            return Ok(());
        }
        if have == write.asked {
            let more = self.agreed.burst.min(write.len - have);
            let ready = (write.command.reply(op::READY_TO_TRANSFER, FINAL))
                .with(at::TRANSFER, task & 0x7fff_ffff)
                .with(at::NUMBER, self.agreed.status)
                .with(at::SEQUENCE, write.messages)
                .with(at::OFFSET, have as u32)
                .with(at::LENGTH, more as u32);
            (write.asked, write.messages) = (have + more, write.messages + 1);
            self.send(ready).await?;
        }
        self.arriving.insert(task, write);
        Ok(())
    }

    /// Sends the data and the status of a command.
    async fn complete(&mut self, (command, result): Completion) -> io::Result<()> {
        const READS: u8 = 0x40;
        const OVERFLOW: u8 = 4;
        const UNDERFLOW: u8 = 2;
        const CHECK_CONDITION: u8 = 2;
        let expected = command.number(at::TRANSFER) as usize;
        let mut status = command.reply(op::COMMAND + op::RESPONSE, FINAL);
        status.header[8..16].fill(0);
        let moved = match result {
            Ok(TransferResult::In(bytes)) => {
                let room = if command.header[1] & READS != 0 { expected } else { 0 };
                let size = self.agreed.segment.min(self.agreed.burst);
                for (number, part) in (0..).zip(bytes[..room.min(bytes.len())].chunks(size)) {
                    let data = (command.reply(op::DATA + op::RESPONSE, FINAL))
                        .with(at::TRANSFER, NO_TAG)
                        .with(at::SEQUENCE, number)
                        .with(at::OFFSET, number * size as u32);
                    self.numbered(data).write_with(part, &mut self.to).await?;
                    status = status.with(at::SEQUENCE, number + 1);
                }
                bytes.len()
            }
            Ok(TransferResult::Out(len)) => len,
            Err(sense) => {
                status.header[3] = CHECK_CONDITION;
                status.data = [&[0, 18][..], &sense.bytes()].concat();
                0
            }
        };
        status.header[1] |= OVERFLOW * u8::from(moved > expected);
        status.header[1] |= UNDERFLOW * u8::from(moved < expected);
        self.answer(&command, status.with(at::LENGTH, moved.abs_diff(expected) as u32)).await
    }

    /// Sends the last message about a request, which makes room for another one.
    async fn answer(&mut self, request: &Pdu, answer: Pdu) -> io::Result<()> {
        self.last = self.last.wrapping_add((!request.is_immediate()).into());
        let answer = answer.with(at::NUMBER, self.agreed.status);
        self.agreed.status = self.agreed.status.wrapping_add(1);
        self.send(answer).await
    }

    async fn send(&mut self, message: Pdu) -> io::Result<()> {
        self.numbered(message).write(&mut self.to).await
    }

    fn numbered(&self, message: Pdu) -> Pdu {
        message.with(at::EXP_CMD_SN, self.agreed.request).with(at::MAX_CMD_SN, self.last)
    }
}

fn failed(error: &outrider_disk::DiskError, sense: Sense) -> Sense {
    tracing::error!(%error, "I/O error on an iSCSI disk");
    sense
}
