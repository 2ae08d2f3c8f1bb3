//! Keeps restores from filling a volume: a hypervisor pauses every VM whose disk cannot grow.
//!
//! Everything that writes restored data on a host takes three steps:
//!
//! 1. [`SpaceGuard::admit`] checks that the data fits beside the volume's reserve, and beside what
//!    older jobs of any node of the cluster have yet to write there.
//! 2. While it writes, the guard tells the leader what is left, so that younger jobs count it.
//! 3. It stops at the reserve, because guests and other programs take space meanwhile.
//!
//! The size of the reserve is defined in [`outrider_proto::restore_space`], which plans use, too.
//!
//! | file | job |
//! | --- | --- |
//! | `volumes` | which volume holds a path, and how much space it has |
//! | `sizes` | how much space the disks of a recovery point take |
//! | `reserve` | stops a writer at the reserve |

pub(crate) mod reserve;
pub(crate) mod sizes;
pub(crate) mod volumes;

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_proto::restore_space::SpaceShortage;
use outrider_proto::rpc::SpaceClaim;

use self::volumes::HostVolumes;
use super::blocking;
use crate::job::{JobContext, JobError};

/// Even a fast volume takes much longer to lose its reserve.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Something that a job is going to write.
#[derive(Debug, Clone)]
pub(crate) struct SpaceNeed {
    /// A file, whose present size counts as written, or a folder. It need not exist yet.
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
}

/// The space that one job needs.
#[derive(Clone)]
pub(crate) struct SpaceGuard {
    /// Each need, with the name of its volume.
    needs: Arc<[(String, SpaceNeed)]>,
    /// What the operator can do about a shortage.
    ways_out: &'static str,
}

impl SpaceGuard {
    /// Claims the space, if there is enough.
    pub(crate) async fn admit(
        context: &JobContext,
        needs: Vec<SpaceNeed>,
        ways_out: &'static str,
    ) -> Result<Self, JobError> {
        let volumes = HostVolumes::of_job(context).await?;
        let guard = Self::new(&volumes, needs, ways_out).await?;
        guard.claim(context, &volumes).await?;
        Ok(guard)
    }

    /// Checks nothing yet. A job that must not be refused any more skips [`Self::claim`].
    pub(crate) async fn new(
        volumes: &HostVolumes,
        needs: Vec<SpaceNeed>,
        ways_out: &'static str,
    ) -> Result<Self, JobError> {
        let volumes = volumes.clone();
        let with_volume = move |need: SpaceNeed| (volumes.name_of(&need.path), need);
        let needs = blocking(move || needs.into_iter().map(with_volume).collect()).await?;
        Ok(Self { needs, ways_out })
    }

    /// Refuses a job that does not fit, and otherwise reports its claims.
    pub(crate) async fn claim(
        &self,
        context: &JobContext,
        volumes: &HostVolumes,
    ) -> Result<(), JobError> {
        report(context, self.check(volumes).await?);
        Ok(())
    }

    /// Returns the claims if they fit. A plan has no job that could report them.
    pub(crate) async fn check(&self, volumes: &HostVolumes) -> Result<Vec<SpaceClaim>, JobError> {
        let guard = self.clone();
        let volumes = volumes.clone();
        let checked_claims = blocking(move || {
            let claims = guard.claims();
            volumes.check(&claims).map(|()| claims)
        });

        checked_claims.await?.map_err(|shortage| self.refusal(shortage))
    }

    /// Keeps the claims current while `work` writes, and releases them afterwards. `work` has to
    /// stop at the reserve by itself: see [`reserve`].
    pub(crate) async fn report_while<T>(
        &self,
        context: &JobContext,
        work: impl Future<Output = T>,
    ) -> T {
        let result = self.keep_claims_after(context, work).await;
        self.report_written(context, u64::MAX);
        result
    }

    /// Like [`Self::report_while`], but what is not written by then stays claimed until the job ends.
    pub(crate) async fn keep_claims_after<T>(
        &self,
        context: &JobContext,
        work: impl Future<Output = T>,
    ) -> T {
        let result = tokio::select! {
            biased;
            result = work => result,
            never = self.keep_reporting(context) => match never {},
        };

        self.report_rest(context).await;
        result
    }

    /// Like [`Self::report_while`], but drops `work` when a volume reaches its reserve.
    pub(crate) async fn watch<T>(
        &self,
        context: &JobContext,
        work: impl Future<Output = Result<T, JobError>>,
    ) -> Result<T, JobError> {
        self.report_while(context, self.stop_at_reserve(work)).await
    }

    /// Drops `work` when a volume reaches its reserve.
    pub(crate) async fn stop_at_reserve<T>(
        &self,
        work: impl Future<Output = Result<T, JobError>>,
    ) -> Result<T, JobError> {
        let volumes = self.volume_paths();

        tokio::select! {
            biased;
            result = work => result,
            shortage = reserve::reached(&volumes) => Err(reserve::stopped(&shortage)),
        }
    }

    /// Reports the claims of a job that counts by itself what it has written.
    pub(crate) fn report_written(&self, context: &JobContext, written_bytes: u64) {
        report(context, self.sum_by_volume(|need| need.bytes.saturating_sub(written_bytes)));
    }

    pub(crate) fn volume_paths(&self) -> Vec<PathBuf> {
        self.sum_by_volume(|_| 0).into_iter().map(|claim| claim.volume.into()).collect()
    }

    async fn keep_reporting(&self, context: &JobContext) -> Infallible {
        loop {
            self.report_rest(context).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn report_rest(&self, context: &JobContext) {
        let guard = self.clone();
        if let Ok(claims) = blocking(move || guard.claims()).await {
            report(context, claims);
        }
    }

    /// What is yet to be written on each volume. Blocks.
    fn claims(&self) -> Vec<SpaceClaim> {
        self.sum_by_volume(|need| need.bytes.saturating_sub(allocated_bytes(&need.path)))
    }

    fn sum_by_volume(&self, bytes_of: impl Fn(&SpaceNeed) -> u64) -> Vec<SpaceClaim> {
        let mut claims: Vec<SpaceClaim> = Vec::new();

        for (volume, need) in self.needs.iter() {
            let bytes = bytes_of(need);
            match claims.iter_mut().find(|claim| claim.volume == *volume) {
                Some(claim) => claim.bytes = claim.bytes.saturating_add(bytes),
                None => claims.push(SpaceClaim { volume: volume.clone(), bytes }),
            }
        }
        claims
    }

    fn refusal(&self, shortage: SpaceShortage) -> JobError {
        JobError::LowSpace(format!("{shortage}; {}", self.ways_out))
    }
}

fn report(context: &JobContext, claims: Vec<SpaceClaim>) {
    context.progress.send_if_modified(|progress| {
        let has_changed = progress.space_claims != claims;
        progress.space_claims = claims;
        has_changed
    });
}

/// The space that a file takes now; 0 for anything else. Blocks.
pub(crate) fn allocated_bytes(path: &Path) -> u64 {
    let Some(file) = path.metadata().ok().filter(std::fs::Metadata::is_file) else { return 0 };

    #[cfg(unix)]
    let bytes = std::os::unix::fs::MetadataExt::blocks(&file) * 512;
    #[cfg(not(unix))]
    let bytes = file.len();
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[tokio::test]
    async fn a_claim_is_the_sum_for_a_volume_without_what_is_already_written() {
        let dir = tempfile::tempdir().expect("a folder");
        let volumes = HostVolumes::new(vec![(dir.path().to_owned(), u64::MAX)], Vec::new());
        let need = |name: &str| SpaceNeed { path: dir.path().join(name), bytes: 4096 };
        let needs = vec![need("os.vhdx"), need("new folder/data.vhdx")];
        let guard = SpaceGuard::new(&volumes, needs, "").await.expect("measured");
        let claim = |bytes| [SpaceClaim { volume: dir.path().display().to_string(), bytes }];
        assert_eq!(guard.claims(), claim(8192));

        // Some file systems compress, and some allocate only at a sync.
        let content: Vec<u8> =
            (0..MIB / 16).flat_map(|_| uuid::Uuid::new_v4().into_bytes()).collect();
        outrider_process::io::fs::write_atomic(&dir.path().join("os.vhdx"), &content)
            .expect("written");
        assert_eq!(guard.claims(), claim(4096));
    }
}
