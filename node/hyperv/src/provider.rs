//! Calls WMI methods: return codes, job objects, and retries.

use std::time::Duration;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HypervisorError, RetryHint};
use outrider_process::runtime::backoff::Backoff;
use outrider_wmi::{NS_CLUSTER, NS_VIRTUALIZATION, Object, Value, WmiError, embedded};
use tokio::time::Instant;

use super::HyperV;
use crate::codes;
use crate::error::{ProviderError, Refusal, meaning};

/// Return values of methods.
const DONE: u32 = 0;
pub(crate) const JOB_STARTED: u32 = 4096;
/// Job states.
const COMPLETED: u64 = 7;
const COMPLETED_WITH_WARNINGS: u64 = 32768;
const ENDED_BADLY: [u64; 3] = [8, 9, 10];
/// Pauses between two checks of a job: WMI has no event that is guaranteed to arrive.
const FIRST_LOOK: Duration = Duration::from_millis(10);
const LONGEST_LOOK: Duration = Duration::from_secs(2);

/// The result of a finished method.
pub(crate) struct Finished {
    pub(crate) out: Object,
    /// Objects that its job created or changed.
    pub(crate) affected: Vec<Object>,
}

impl Finished {
    /// The first affected object of a class.
    pub(crate) fn affected(&self, class: &str) -> Option<&Object> {
        self.affected.iter().find(|o| o.class.eq_ignore_ascii_case(class))
    }
}

/// A method call that can be repeated.
pub(crate) struct Call<'a> {
    /// Description of the action for messages: "create a checkpoint of VM x".
    pub(crate) doing: String,
    /// Class of the service; empty when `path` is given.
    pub(crate) service: &'static str,
    /// Object path, when the object is not a service.
    pub(crate) path: String,
    pub(crate) method: &'static str,
    pub(crate) args: Vec<(&'a str, Value)>,
}

impl HyperV {
    pub(crate) async fn query(
        &self,
        doing: &str,
        wql: &str,
    ) -> Result<Vec<Object>, HypervisorError> {
        self.wmi.query(NS_VIRTUALIZATION, wql).await.map_err(provider(doing))
    }

    pub(crate) async fn cluster_query(
        &self,
        doing: &str,
        wql: &str,
    ) -> Result<Vec<Object>, HypervisorError> {
        match self.wmi.query(NS_CLUSTER, wql).await {
            // A stand-alone host has no cluster provider.
            Err(WmiError::NoNamespace { .. }) => Ok(Vec::new()),
            answer => answer.map_err(provider(doing)),
        }
    }

    pub(crate) async fn associated(
        &self,
        doing: &str,
        path: &str,
        association: &str,
        result: &str,
    ) -> Result<Vec<Object>, HypervisorError> {
        self.wmi
            .associators(NS_VIRTUALIZATION, path, association, result)
            .await
            .map_err(provider(doing))
    }

    /// Makes a read-only call and waits for its job.
    pub(crate) async fn ask(&self, call: &Call<'_>) -> Result<Finished, HypervisorError> {
        self.once(call, None).await
    }

    /// Makes a call that changes something. The lease is checked before each attempt. If the VM is
    /// busy, the call is retried with increasing pauses, until the configured timeout.
    pub(crate) async fn change(
        &self,
        lease: &Lease,
        call: &Call<'_>,
    ) -> Result<Finished, HypervisorError> {
        self.change_unless(lease, call, || async { Ok(()) }).await
    }

    /// Like [`HyperV::change`]; before a retry, `obstacle` may return an error that makes the retry
    /// pointless.
    pub(crate) async fn change_unless<F, Fut>(
        &self,
        lease: &Lease,
        call: &Call<'_>,
        obstacle: F,
    ) -> Result<Finished, HypervisorError>
    where
        F: Fn() -> Fut,
        Fut: Future<Output = Result<(), HypervisorError>>,
    {
        let until = Instant::now() + self.times.busy_patience;
        let mut backoff =
            Backoff::new(self.times.busy_first, self.times.busy_ceiling, Backoff::any_seed());
        loop {
            lease.wait_to_mutate().await?;
            let failure = match self.once(call, Some(lease)).await {
                Ok(finished) => return Ok(finished),
                Err(failure) => failure,
            };
            if failure.retry() != RetryHint::Later {
                return Err(failure);
            }
            obstacle().await?;
            let pause = backoff.next_wait();
            if Instant::now() + pause >= until {
                return Err(failure);
            }
            tracing::info!(doing = call.doing, error = %failure, ?pause, "the hypervisor is busy, asking again");
            lease.report_wait(&failure.to_string());
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                lost = lease.lost() => return Err(lost.into()),
            }
        }
    }

    async fn once(
        &self,
        call: &Call<'_>,
        lease: Option<&Lease>,
    ) -> Result<Finished, HypervisorError> {
        let path = if call.path.is_empty() {
            self.service(&call.doing, call.service).await?
        } else {
            call.path.clone()
        };
        let args = call.args.iter().map(|(n, v)| ((*n).to_owned(), v.clone())).collect();
        if let Some(lease) = lease {
            lease.may_mutate()?;
        }
        let out = self
            .wmi
            .exec_method(NS_VIRTUALIZATION, &path, call.method, args)
            .await
            .map_err(provider(&call.doing))?;
        let code = return_value(&out).ok_or_else(|| HypervisorError::UnexpectedResponse {
            doing: call.doing.clone(),
            detail: format!("{} gave no ReturnValue", call.method),
        })?;
        match code {
            DONE => Ok(Finished { out, affected: Vec::new() }),
            JOB_STARTED => {
                let job = out.str("Job").map(str::to_owned).ok_or_else(|| {
                    HypervisorError::UnexpectedResponse {
                        doing: call.doing.clone(),
                        detail: format!("{} started a job and does not name it", call.method),
                    }
                })?;
                self.wait_for_job(&call.doing, &job, lease).await?;
                let affected = self
                    .associated(&call.doing, &job, "Msvm_AffectedJobElement", "")
                    .await
                    // The job succeeded; the objects that it made can be found in other ways.
                    .unwrap_or_default();
                Ok(Finished { out, affected })
            }
            code => {
                let (reason, remedy) = meaning(code, "");
                Err(HypervisorError::from(Refusal {
                    doing: call.doing.clone(),
                    code,
                    reason: reason.to_owned(),
                    remedy,
                }))
            }
        }
    }

    /// Polls a job until it has ended. If the job disappears, its outcome is unknown: it may have
    /// finished and been deleted, or may never have been visible.
    async fn wait_for_job(
        &self,
        doing: &str,
        job: &str,
        lease: Option<&Lease>,
    ) -> Result<(), HypervisorError> {
        let until = Instant::now() + self.times.hypervisor_job;
        let mut backoff = Backoff::new(FIRST_LOOK, LONGEST_LOOK, Backoff::any_seed());
        loop {
            let object = match self.wmi.get(NS_VIRTUALIZATION, job).await {
                Ok(object) => object,
                Err(WmiError::NotFound { .. }) => {
                    return Err(HypervisorError::OutcomeUnknown { doing: doing.to_owned() });
                }
                Err(e) => return Err(provider(doing)(e)),
            };
            let state = object.u64("JobState").unwrap_or(0);
            let code = object.u64("ErrorCode").and_then(|c| u32::try_from(c).ok()).unwrap_or(0);
            if matches!(state, COMPLETED | COMPLETED_WITH_WARNINGS) && code == 0 {
                if state == COMPLETED_WITH_WARNINGS {
                    tracing::warn!(doing, "the hypervisor's job completed with warnings");
                }
                return Ok(());
            }
            if ENDED_BADLY.contains(&state) || matches!(state, COMPLETED | COMPLETED_WITH_WARNINGS)
            {
                let reported = reason_of(&object);
                let (meant, remedy) = meaning(code, &reported);
                let errors = self.job_errors(job).await;
                return Err(HypervisorError::from(Refusal {
                    doing: doing.to_owned(),
                    code,
                    reason: match errors.is_empty() {
                        false => errors.join("; "),
                        true if reported.is_empty() => meant.to_owned(),
                        true => reported,
                    },
                    remedy,
                }));
            }
            if Instant::now() >= until {
                return Err(HypervisorError::Timeout {
                    doing: doing.to_owned(),
                    waited: self.times.hypervisor_job,
                });
            }
            let pause = tokio::time::sleep(backoff.next_wait());
            match lease {
                // The job continues without this agent; the next lease holder finds its results.
                Some(lease) if !lease.has_pending_call() => tokio::select! {
                    () = pause => {}
                    lost = lease.lost() => return Err(lost.into()),
                },
                _ => pause.await,
            }
        }
    }

    /// The errors of a job in the hypervisor's own text, each with its device; empty if it reports
    /// none.
    async fn job_errors(&self, job: &str) -> Vec<String> {
        let answer = self.wmi.exec_method(NS_VIRTUALIZATION, job, "GetErrorEx", vec![]).await;
        let Ok(out) = answer else { return Vec::new() };
        let message = |value: &Value| {
            let error = match value {
                Value::Object(object) => (**object).clone(),
                value => embedded::from_text(value.as_str()?).ok()?,
            };
            error.str("Message").map(str::trim).filter(|m| !m.is_empty()).map(str::to_owned)
        };
        let mut messages: Vec<String> = Vec::new();
        for message in out.array("Errors").iter().filter_map(message) {
            if !messages.contains(&message) {
                messages.push(message);
            }
        }
        messages
    }

    async fn service(&self, doing: &str, class: &str) -> Result<String, HypervisorError> {
        let found = self.query(doing, &format!("SELECT * FROM {class}")).await?;
        found.into_iter().next().map(|o| o.path).ok_or_else(|| {
            HypervisorError::UnexpectedResponse {
                doing: doing.to_owned(),
                detail: format!("this host has no {class}"),
            }
        })
    }
}

/// The return value of a method; HRESULTs arrive as negative numbers.
pub(crate) fn return_value(out: &Object) -> Option<u32> {
    match out.get("ReturnValue") {
        Value::Int(n) => codes::from_signed(*n),
        Value::UInt(n) => u32::try_from(*n).ok(),
        Value::Str(text) => text.parse().ok().and_then(codes::from_signed),
        _ => None,
    }
}

/// The error text of a failed job, or its summary if there is no description.
fn reason_of(job: &Object) -> String {
    let of = |name| job.str(name).map(str::trim).filter(|t| !t.is_empty());
    of("ErrorDescription").or_else(|| of("ErrorSummaryDescription")).unwrap_or_default().to_owned()
}

pub(crate) fn provider(doing: &str) -> impl FnOnce(WmiError) -> HypervisorError + '_ {
    move |source| ProviderError { doing: doing.to_owned(), source }.into()
}
