//! Finds the ranges of a disk that changed since a reference point. Queries the image service
//! first, and the system's own virtual disk functions if the service's answer is unusable.

use crate::error::unexpected;
use std::path::Path;

use outrider_disk::{ByteRange, RangeSet};
use outrider_hypervisor::{HypervisorError, RetryHint};
use outrider_process::runtime::blocking;
use outrider_wmi::{Object, Value};

use crate::HyperV;
use crate::codes::{self, Reaction};
use crate::provider::{Call, JOB_STARTED};

/// Return values for an invalid parameter, in both code sets.
const BAD_PARAMETER: [u32; 2] = [4, 32773];
/// Portions of a disk begin and end at multiples of this many bytes.
const STEP: u64 = 1 << 20;

impl HyperV {
    pub(crate) async fn disk_changes(
        &self,
        disk: &Path,
        size: u64,
        tracking_id: &str,
    ) -> Result<RangeSet, HypervisorError> {
        let failure = match self.changes_of_service(disk, size, tracking_id).await {
            Ok(changed) => return Ok(changed),
            Err(failure) => failure,
        };
        let another_way = match &failure {
            HypervisorError::UnexpectedResponse { .. } => true,
            // An id that one interface rejects is invalid for the other one, too. A busy service is
            // retried instead.
            HypervisorError::Refused { .. } => failure.retry() == RetryHint::Never,
            _ => false,
        };
        let found =
            if another_way { self.changes_of_system(disk, size, tracking_id).await } else { None };
        if let Some(changed) = found {
            tracing::info!(disk = %disk.display(), reason = %failure, "asking the operating system what changed");
            return Ok(changed);
        }
        Err(match failure {
            HypervisorError::UnexpectedResponse { detail, .. } => lost(disk, detail),
            failure => failure,
        })
    }

    async fn changes_of_service(
        &self,
        disk: &Path,
        size: u64,
        tracking_id: &str,
    ) -> Result<RangeSet, HypervisorError> {
        let doing = format!("list the changes of {}", disk.display());
        let mut changed: Vec<ByteRange> = Vec::new();
        let (mut offset, mut most, mut asked_again) = (0, size, false);
        while offset < size {
            let length = most.min(size - offset);
            // TargetSnapshotId is for VHD sets only.
            let call =
                Call::service(&doing, "Msvm_ImageManagementService", "GetVirtualDiskChanges")
                    .arg("Path", disk.display().to_string())
                    .arg("LimitId", tracking_id)
                    .arg("ByteOffset", offset)
                    .arg("ByteLength", length);
            let out = match self.provider.read(call).await {
                Ok(out) => out,
                Err(HypervisorError::Refused { code, reason, .. })
                    if codes::of(code, &reason).is_some_and(|k| k.next == Reaction::ReadAll) =>
                {
                    return Err(lost(disk, reason));
                }
                // According to the documentation, the length must be less than the whole disk.
                // Other programs request the whole disk and get an answer.
                Err(HypervisorError::Refused { code, .. })
                    if BAD_PARAMETER.contains(&code) && length == size && size > STEP =>
                {
                    most = (size / 2).next_multiple_of(STEP);
                    continue;
                }
                Err(e) => return Err(e),
            };
            // A finished job contains no answer. The service has it when it is called again.
            if out.u64("ReturnValue") == Some(JOB_STARTED.into())
                && out.get("ProcessedByteLength") == &Value::Null
                && !asked_again
            {
                asked_again = true;
                continue;
            }
            asked_again = false;
            let (ranges, processed) =
                portion(&out, offset, length).map_err(|detail| unexpected(&doing, detail))?;
            changed.extend(ranges);
            offset = offset.saturating_add(processed);
        }
        Ok(within(changed, size))
    }

    /// Returns `None` if the system has no answer either.
    async fn changes_of_system(
        &self,
        disk: &Path,
        size: u64,
        tracking_id: &str,
    ) -> Option<RangeSet> {
        let (files, path, id) = (self.files.clone(), disk.to_owned(), tracking_id.to_owned());
        let asked = blocking::spawn(move || files.changes(&path, &id, size)).await;
        match asked.ok()? {
            Ok(found) => {
                let ranges =
                    found?.into_iter().map(|(start, length)| ByteRange::new(start, length));
                Some(within(ranges, size))
            }
            Err(e) => {
                tracing::warn!(disk = %disk.display(), error = %e, "the operating system does not report what changed, either");
                None
            }
        }
    }
}

fn lost(disk: &Path, reason: String) -> HypervisorError {
    HypervisorError::TrackingLost { disk: disk.to_owned(), reason }
}

fn within(ranges: impl IntoIterator<Item = ByteRange>, size: u64) -> RangeSet {
    let mut changed: RangeSet = ranges.into_iter().collect();
    changed.clamp(size);
    changed
}

/// The ranges in the answer for `length` bytes at `offset`, and how many of these bytes it covers. An
/// answer that counts from elsewhere is refused: it would hide changes.
fn portion(out: &Object, offset: u64, length: u64) -> Result<(Vec<ByteRange>, u64), &'static str> {
    let numbers = |name: &str| -> Option<Vec<u64>> {
        match out.get(name) {
            Value::Null => Some(Vec::new()),
            Value::Array(items) => items.iter().map(Value::as_u64).collect(),
            _ => None,
        }
    };
    let (starts, lengths) = numbers("ChangedByteOffsets")
        .zip(numbers("ChangedByteLengths"))
        .filter(|(s, l)| s.len() == l.len())
        .ok_or("the answer's offsets and lengths do not pair")?;
    if starts.iter().zip(&lengths).any(|(start, len)| start.saturating_add(*len) <= offset) {
        return Err("the answer has ranges before the requested one");
    }
    let processed =
        out.u64("ProcessedByteLength").filter(|processed| (1..=length).contains(processed));
    let ranges = starts.into_iter().zip(lengths).map(|(s, l)| ByteRange::new(s, l)).collect();
    Ok((ranges, processed.ok_or("the answer covers nothing, or more than was requested")?))
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::{Arc, Mutex};

    use outrider_hypervisor::config::JobTimes;
    use outrider_wmi::files::{HostFile, HostFiles};
    use outrider_wmi::{EventStream, Wmi, WmiError};

    use super::*;

    const SIZE: u64 = 64 << 20;

    /// An image service with a list of prepared answers. Records the offset and length of each
    /// request.
    #[derive(Default)]
    struct Service {
        answers: Mutex<Vec<Object>>,
        asked: Mutex<Vec<(u64, u64)>>,
    }

    #[async_trait::async_trait]
    impl Wmi for Service {
        async fn query(&self, _: &str, _: &str) -> Result<Vec<Object>, WmiError> {
            Ok(vec![Object::new("Msvm_ImageManagementService", "service")])
        }
        async fn get(&self, _: &str, path: &str) -> Result<Object, WmiError> {
            Ok(Object::new("Msvm_ConcreteJob", path)
                .with("JobState", 7_u16)
                .with("ErrorCode", 0_u16))
        }
        async fn associators(
            &self,
            _: &str,
            _: &str,
            _: &str,
            _: &str,
        ) -> Result<Vec<Object>, WmiError> {
            Ok(Vec::new())
        }
        async fn exec_method(
            &self,
            _: &str,
            _: &str,
            _: &str,
            args: Vec<(String, Value)>,
        ) -> Result<Object, WmiError> {
            let of =
                |name: &str| args.iter().find(|(n, _)| n == name).and_then(|(_, v)| v.as_u64());
            let question =
                (of("ByteOffset").expect("an answer"), of("ByteLength").expect("an answer"));
            self.asked.lock().expect("no panic").push(question);
            Ok(self.answers.lock().expect("no panic").remove(0))
        }
        async fn subscribe(&self, namespace: &str, _: &str) -> Result<EventStream, WmiError> {
            Err(WmiError::NoNamespace { namespace: namespace.into() })
        }
    }

    struct System(Option<Vec<(u64, u64)>>);

    impl HostFiles for System {
        fn open_read(&self, _: &Path) -> io::Result<Arc<dyn HostFile>> {
            Err(io::ErrorKind::NotFound.into())
        }
        fn changes(&self, _: &Path, _: &str, _: u64) -> io::Result<Option<Vec<(u64, u64)>>> {
            Ok(self.0.clone())
        }
    }

    fn code(code: u32) -> Object {
        Object::new("__PARAMETERS", "").with("ReturnValue", code)
    }

    fn answer(processed: u64, ranges: &[(u64, u64)]) -> Object {
        let texts = |of: fn(&(u64, u64)) -> u64| -> Vec<String> {
            ranges.iter().map(|r| of(r).to_string()).collect()
        };
        code(0)
            .with("ProcessedByteLength", processed.to_string())
            .with("ChangedByteOffsets", texts(|r| r.0))
            .with("ChangedByteLengths", texts(|r| r.1))
    }

    async fn ask(
        answers: Vec<Object>,
        system: Option<Vec<(u64, u64)>>,
    ) -> (Result<Vec<(u64, u64)>, HypervisorError>, Vec<(u64, u64)>) {
        let service = Arc::new(Service { answers: Mutex::new(answers), ..Service::default() });
        let hyperv = HyperV::new(service.clone(), Arc::new(System(system)), JobTimes::default());
        let reported = hyperv.disk_changes(Path::new("/d.vhdx"), SIZE, "rct").await;
        let reported = reported.map(|set| set.iter().map(|r| (r.start, r.len)).collect());
        let asked = service.asked.lock().expect("no panic").clone();
        (reported, asked)
    }

    /// According to the documentation, ByteLength is less than the disk; other programs request the
    /// whole disk.
    #[tokio::test]
    async fn a_service_that_does_not_tell_of_a_whole_disk_is_asked_in_parts() {
        let half = SIZE / 2;
        let answers = vec![code(32773), answer(half, &[(0, 4096)]), answer(half, &[(half, 512)])];
        let (reported, asked) = ask(answers, None).await;
        assert_eq!(reported.expect("an answer"), [(0, 4096), (half, 512)]);
        assert_eq!(asked, [(0, SIZE), (0, half), (half, half)]);
        let (reported, asked) = ask(vec![code(4), code(4)], None).await;
        assert!(matches!(reported, Err(HypervisorError::Refused { code: 4, .. })), "{reported:?}");
        assert_eq!(asked.len(), 2, "not for ever");
    }

    /// One known program repeats the call after a job. No documentation states whether the service
    /// ever starts a job.
    #[tokio::test]
    async fn a_job_instead_of_an_answer_is_waited_for_and_asked_after() {
        let job = || code(4096).with("Job", Value::Ref("Msvm_ConcreteJob.InstanceID=\"1\"".into()));
        let (reported, asked) = ask(vec![job(), answer(SIZE, &[(0, 512)])], None).await;
        assert_eq!(reported.expect("an answer"), [(0, 512)]);
        assert_eq!(asked.len(), 2);
        let (reported, asked) = ask(vec![job(), job()], Some(vec![(0, 1)])).await;
        assert_eq!((reported.expect("an answer"), asked.len()), (vec![(0, 1)], 2), "not for ever");
    }

    #[tokio::test]
    async fn an_answer_of_no_use_leads_to_the_system_itself_and_else_to_a_full_read() {
        let changed = vec![(4096, 512), (SIZE - 10, 100)];
        for useless in [code(0), answer(0, &[]), answer(SIZE + 1, &[]), code(32770)] {
            let (reported, _) = ask(vec![useless], Some(changed.clone())).await;
            assert_eq!(reported.expect("an answer"), [(4096, 512), (SIZE - 10, 10)]);
        }
        let (reported, _) = ask(vec![answer(0, &[])], None).await;
        assert!(matches!(reported, Err(HypervisorError::TrackingLost { .. })), "{reported:?}");
        // An unknown id is not tried through the other interface.
        let (reported, _) = ask(vec![code(0xC03A_0029)], Some(changed)).await;
        assert!(matches!(reported, Err(HypervisorError::TrackingLost { .. })), "{reported:?}");
    }
}
