//! The two directions of a request: QUIC streams, or lists of frames for a request within the process.

use outrider_proto::frame::Frame;
use outrider_storage_client::frame_io::{self, FrameIoError, FrameReader};
use quinn::SendStream;

/// The frames of a request.
pub(super) trait FrameSource: Send {
    /// `None` at the end.
    fn next(&mut self) -> impl Future<Output = Result<Option<Frame>, FrameIoError>> + Send;

    /// The next frame. `expected` names it in the error if there is none.
    fn expect(
        &mut self,
        expected: &'static str,
    ) -> impl Future<Output = Result<Frame, FrameIoError>> + Send {
        async move { self.next().await?.ok_or(FrameIoError::Ended { expected }) }
    }
}

/// Takes the frames of an answer.
pub(super) trait FrameSink: Send {
    fn write(&mut self, frame: Frame) -> impl Future<Output = Result<(), FrameIoError>> + Send;

    fn end(&mut self);

    /// Writes the last frame.
    fn end_with(&mut self, frame: Frame) -> impl Future<Output = Result<(), FrameIoError>> + Send {
        async {
            self.write(frame).await?;
            self.end();
            Ok(())
        }
    }
}

impl FrameSource for FrameReader {
    fn next(&mut self) -> impl Future<Output = Result<Option<Frame>, FrameIoError>> + Send {
        Self::next(self)
    }
}

impl FrameSink for SendStream {
    async fn write(&mut self, frame: Frame) -> Result<(), FrameIoError> {
        frame_io::write_frame(self, &frame).await
    }

    fn end(&mut self) {
        frame_io::finish(self);
    }
}

impl FrameSource for std::vec::IntoIter<Frame> {
    async fn next(&mut self) -> Result<Option<Frame>, FrameIoError> {
        Ok(Iterator::next(self))
    }
}

impl FrameSink for Vec<Frame> {
    async fn write(&mut self, frame: Frame) -> Result<(), FrameIoError> {
        self.push(frame);
        Ok(())
    }

    fn end(&mut self) {}
}
