//! Chooses how thoroughly a job compresses, by where its time goes. Pure.

use std::time::Duration;

/// Thorough compression takes a third longer. It pays only if sending takes much longer still.
const MIN_SEND_TO_SEAL_RATIO: u32 = 4;

/// Moving averages of the times to seal the new chunks of one read, and to get rid of them.
#[derive(Default)]
pub(super) struct CompressionTuner {
    sealing: Duration,
    sending: Duration,
}

impl CompressionTuner {
    pub(super) fn note(&mut self, sealing: Duration, sending: Duration) {
        self.sealing = (self.sealing * 7 + sealing) / 8;
        self.sending = (self.sending * 7 + sending) / 8;
    }

    /// Whether the network or storage limits the job, and not its processors.
    pub(super) fn has_time(&self) -> bool {
        self.sending > self.sealing * MIN_SEND_TO_SEAL_RATIO
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_compresses_thoroughly_only_while_sending_stays_slow() {
        let (mut effort, ms) = (CompressionTuner::default(), Duration::from_millis);
        let mut after = |reads, sending| {
            (0..reads).for_each(|_| effort.note(ms(10), ms(sending)));
            effort.has_time()
        };
        assert!(!after(20, 1));
        assert!(!after(1, 200), "one pause");
        assert!(after(5, 200));
        assert!(!after(20, 1));
    }
}
