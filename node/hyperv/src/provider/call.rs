//! Calls methods: return codes, and retries while the target is busy.

use std::time::SystemTime;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{BusyWait, HypervisorError, RetryHint};
use outrider_wmi::{NS_CLUSTER, NS_VIRTUALIZATION, Object, Value, WmiError};

use super::failure::{OUTAGE_TIMEOUT, is_inconclusive};
use super::{Provider, Unconfirmed};
use crate::codes;
use crate::error::{Refusal, meaning, unexpected, wmi_error};

/// Return values of methods.
pub(super) const DONE: u32 = 0;
pub(crate) const JOB_STARTED: u32 = 4096;
/// WAIT_TIMEOUT, ERROR_IO_PENDING, ERROR_TIMEOUT: a cluster resource is still changing its state.
const PENDING: [u32; 3] = [258, 997, 1460];
/// The Win32 codes of the cluster service.
const CLUSTER_CODES: std::ops::Range<u32> = 5000..6000;

/// Methods that fail now and then without a cause, and do no harm when repeated.
const UNRELIABLE: [&str; 3] =
    ["ModifyResourceSettings", "RemoveResourceSettings", "RequestStateChange"];
/// Methods that only ask for a state. An error without a code may mean that the cluster is busy.
const IDEMPOTENT: [&str; 2] = ["BringOnline", "TakeOffline"];
const FAILED: u32 = 32768;
const UNRELIABLE_RETRIES: u32 = 2;

/// A method call that can be repeated.
pub(crate) struct Call {
    pub(crate) doing: String,
    namespace: &'static str,
    target: CallTarget,
    method: &'static str,
    args: Vec<(String, Value)>,
}

enum CallTarget {
    /// The one instance of this class.
    Service(&'static str),
    /// An object path, or the class of a static method.
    Path(String),
}

impl Call {
    /// A method of one of Hyper-V's services.
    pub(crate) fn service(
        doing: impl Into<String>,
        class: &'static str,
        method: &'static str,
    ) -> Self {
        Self {
            doing: doing.into(),
            namespace: NS_VIRTUALIZATION,
            target: CallTarget::Service(class),
            method,
            args: Vec::new(),
        }
    }

    pub(crate) fn management(doing: impl Into<String>, method: &'static str) -> Self {
        Self::service(doing, "Msvm_VirtualSystemManagementService", method)
    }

    pub(crate) fn on(
        doing: impl Into<String>,
        namespace: &'static str,
        path: &str,
        method: &'static str,
    ) -> Self {
        Self {
            doing: doing.into(),
            namespace,
            target: CallTarget::Path(path.to_owned()),
            method,
            args: Vec::new(),
        }
    }

    pub(crate) fn arg(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.args.push((name.to_owned(), value.into()));
        self
    }

    /// An argument that refers to the object at `path`.
    pub(crate) fn reference(self, name: &str, path: &str) -> Self {
        self.arg(name, Value::Ref(path.to_owned()))
    }
}

impl Provider {
    /// Makes a call that changes nothing, and returns its out parameters.
    pub(crate) async fn read(&self, call: Call) -> Result<Object, HypervisorError> {
        let path = self.target_of(&call).await?;
        let answer = self.repeat_read(call.namespace, || self.send(&call, &path)).await;

        Ok(self.result_of(&call, answer, None).await?.out)
    }

    /// Makes a call that changes something. The lease is checked before each attempt. If the target
    /// is busy, the call is retried with increasing pauses, until the configured timeout.
    ///
    /// A call whose outcome is unknown does not fail here: its read-back decides.
    pub(crate) async fn change(
        &self,
        lease: &Lease,
        call: Call,
    ) -> Result<Unconfirmed, HypervisorError> {
        self.change_unless(lease, call, || async { Ok(()) }).await
    }

    /// Like [`Self::change`]; before a retry, `obstacle` may return an error that makes the retry
    /// pointless.
    pub(crate) async fn change_unless<Fut>(
        &self,
        lease: &Lease,
        call: Call,
        obstacle: impl Fn() -> Fut,
    ) -> Result<Unconfirmed, HypervisorError>
    where
        Fut: Future<Output = Result<(), HypervisorError>>,
    {
        let mut wait = BusyWait::start(&self.times);
        let mut retries = if UNRELIABLE.contains(&call.method) { UNRELIABLE_RETRIES } else { 0 };
        loop {
            let failure = match self.change_once(lease, &call).await {
                Err(failure) if failure.retry() == RetryHint::Later => failure,
                Err(failure @ HypervisorError::Refused { code: FAILED, .. }) if retries > 0 => {
                    retries -= 1;
                    failure
                }
                Ok(Unconfirmed { failure: Some(failure), .. })
                    if IDEMPOTENT.contains(&call.method) && wait.elapsed() < OUTAGE_TIMEOUT =>
                {
                    failure
                }
                done => return done,
            };
            obstacle().await?;
            let Some(pause) = wait.next_pause(self.times.busy_patience) else {
                if is_inconclusive(&failure) {
                    return Ok(self.inconclusive(&call.doing, failure));
                }
                return Err(failure);
            };
            tracing::info!(doing = call.doing, error = %failure, ?pause, "the hypervisor is busy; will retry");
            lease.report_wait(&failure.to_string());
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                lost = lease.lost() => return Err(lost.into()),
            }
        }
    }

    /// Like [`Self::change`], without retries.
    pub(crate) async fn change_once(
        &self,
        lease: &Lease,
        call: &Call,
    ) -> Result<Unconfirmed, HypervisorError> {
        lease.wait_to_mutate().await?;
        let path = self.target_of(call).await?;
        lease.may_mutate()?;

        let called_at = SystemTime::now();
        let answer = self.send(call, &path).await;
        match self.result_of(call, answer, Some(lease)).await {
            Err(failure) if is_inconclusive(&failure) => {
                if call.namespace == NS_VIRTUALIZATION {
                    self.await_jobs_since(lease, &call.doing, called_at).await?;
                }
                Ok(self.inconclusive(&call.doing, failure))
            }
            result => result,
        }
    }

    /// Writes properties of an object of the cluster. The call returns after its database has them.
    pub(crate) async fn put(
        &self,
        lease: &Lease,
        doing: &str,
        object: &Object,
        properties: Vec<(String, Value)>,
    ) -> Result<Unconfirmed, HypervisorError> {
        lease.wait_to_mutate().await?;

        match self.wmi.put(NS_CLUSTER, &object.path, properties).await.map_err(wmi_error(doing)) {
            Ok(()) => Ok(self.unconfirmed(doing, Object::default()).briefly()),
            Err(failure) if is_inconclusive(&failure) => Ok(self.inconclusive(doing, failure)),
            Err(failure) => Err(failure),
        }
    }

    async fn target_of(&self, call: &Call) -> Result<String, HypervisorError> {
        let class = match &call.target {
            CallTarget::Path(path) => return Ok(path.clone()),
            CallTarget::Service(class) => class,
        };

        let service = self.query(&call.doing, &format!("SELECT * FROM {class}")).await?.pop();
        let lacking = || unexpected(&call.doing, format!("this host has no {class}"));
        Ok(service.ok_or_else(lacking)?.path)
    }

    async fn send(&self, call: &Call, path: &str) -> Result<Object, WmiError> {
        tracing::debug!(method = call.method, path, "calling a WMI method");
        self.wmi.exec_method(call.namespace, path, call.method, call.args.clone()).await
    }

    /// Interprets the answer to a call, and waits for the job that it names.
    async fn result_of(
        &self,
        call: &Call,
        answer: Result<Object, WmiError>,
        lease: Option<&Lease>,
    ) -> Result<Unconfirmed, HypervisorError> {
        let Call { doing, namespace, method, .. } = call;
        if *namespace == NS_CLUSTER {
            return self.cluster_result(doing, answer);
        }
        let out = answer.map_err(wmi_error(doing))?;
        match return_value(&out)
            .ok_or_else(|| unexpected(doing, format!("{method} gave no ReturnValue")))?
        {
            DONE => Ok(self.unconfirmed(doing, out)),
            JOB_STARTED if *namespace == NS_VIRTUALIZATION => {
                let job = out.str("Job").ok_or_else(|| {
                    unexpected(doing, format!("{method} started a job and does not name it"))
                })?;
                self.wait_for_job(doing, job, lease).await?;
                // The job succeeded, and callers have other ways to find what it created.
                let affected = self
                    .once()
                    .associated(doing, job, "Msvm_AffectedJobElement", "")
                    .await
                    .unwrap_or_default();
                Ok(Unconfirmed { affected, ..self.unconfirmed(doing, out) })
            }
            code => Err(refusal(doing, code, None)),
        }
    }

    /// The cluster's methods return no value. They fail with an HRESULT, which may contain a Win32 code.
    fn cluster_result(
        &self,
        doing: &str,
        answer: Result<Object, WmiError>,
    ) -> Result<Unconfirmed, HypervisorError> {
        let code = match &answer {
            Ok(out) => return_value(out),
            Err(WmiError::Invalid { reason, .. }) => win32_in(reason),
            // The transport takes the codes of a busy cluster for an outage.
            Err(WmiError::Unreachable { reason, .. }) => {
                win32_in(reason).filter(|code| CLUSTER_CODES.contains(code))
            }
            Err(_) => None,
        };
        match (answer, code.unwrap_or(DONE)) {
            (answer, DONE) => Ok(self.unconfirmed(doing, answer.map_err(wmi_error(doing))?)),
            (_, code) if PENDING.contains(&code) => Ok(Unconfirmed {
                timeout: self.times.hypervisor_job,
                ..self.unconfirmed(doing, Object::default())
            }),
            (answer, code) => Err(refusal(doing, unambiguous(code), answer.err())),
        }
    }
}

/// A Win32 code below those of the cluster as its HRESULT, since Hyper-V's methods use small numbers
/// with other meanings.
fn unambiguous(win32: u32) -> u32 {
    if win32 < CLUSTER_CODES.start { 0x8007_0000 | win32 } else { win32 }
}

fn refusal(doing: &str, code: u32, source: Option<WmiError>) -> HypervisorError {
    let (meant, remedy) = meaning(code, "");
    let reason = source.map_or_else(|| meant.to_owned(), |source| format!("{meant} ({source})"));
    Refusal { doing: doing.to_owned(), code, reason, remedy }.into()
}

/// The return value of a method; HRESULTs arrive as negative numbers.
pub(super) fn return_value(out: &Object) -> Option<u32> {
    match out.get("ReturnValue") {
        Value::Int(n) => codes::from_signed(*n),
        Value::UInt(n) => u32::try_from(*n).ok(),
        Value::Str(text) => text.parse().ok().and_then(codes::from_signed),
        _ => None,
    }
}

/// The Win32 error code in a provider's message: `0x8007` and four digits.
fn win32_in(text: &str) -> Option<u32> {
    let at = text.to_ascii_lowercase().find("0x8007")?;
    u32::from_str_radix(text.get(at + 6..at + 10)?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_win32_code_is_not_taken_for_one_of_a_method() {
        let refused = |code| refusal("", unambiguous(code), None);
        assert!(refused(5).to_string().contains("access denied"));
        for code in 1..=6 {
            assert_eq!(refused(code).retry(), RetryHint::Never, "{code}");
        }
        assert_eq!([170, 5960].map(|busy| refused(busy).retry()), [RetryHint::Later; 2]);
    }

    #[test]
    fn a_busy_cluster_is_recognized_by_its_code() {
        assert_eq!(win32_in("group is locked (0x80071748)"), Some(5960));
        assert_eq!((win32_in("no code"), win32_in("0x8007")), (None, None));
        for busy in [5023, 5908, 5944, 5949, 5959, 5960, 5962] {
            assert_eq!(refusal("", busy, None).retry(), RetryHint::Later, "{busy}");
        }
        assert_ne!(refusal("", 5010, None).retry(), RetryHint::Later, "it exists already");
    }
}
