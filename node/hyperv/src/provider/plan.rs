//! WMI for the checks of one plan: each request is sent once, however many VMs need its answer.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use futures::future::BoxFuture;
use outrider_wmi::{EventStream, Object, Value, Wmi, WmiError};
use parking_lot::Mutex;

use super::call::{DONE, return_value};

/// Locked while the request is under way.
type Answer<T> = Arc<tokio::sync::Mutex<Option<T>>>;

/// Keeps successful answers only, so a read that has failed can be repeated. It refuses changes,
/// because it could not read them back.
pub(crate) struct PlanWmi {
    wmi: Arc<dyn Wmi>,
    listings: Answers<Vec<Object>>,
    method_results: Answers<Object>,
}

/// By request.
#[derive(Default)]
struct Answers<T>(Mutex<HashMap<String, Answer<T>>>);

impl PlanWmi {
    pub(crate) fn new(wmi: Arc<dyn Wmi>) -> Self {
        Self { wmi, listings: Answers::default(), method_results: Answers::default() }
    }
}

#[async_trait]
impl Wmi for PlanWmi {
    async fn query(&self, namespace: &str, wql: &str) -> Result<Vec<Object>, WmiError> {
        let request = format!("{:?}", (namespace, wql));

        self.listings.get(request, self.wmi.query(namespace, wql), |_| true).await
    }

    /// Not kept, because the job of a method is polled with this.
    async fn get(&self, namespace: &str, path: &str) -> Result<Object, WmiError> {
        self.wmi.get(namespace, path).await
    }

    async fn associators(
        &self,
        namespace: &str,
        path: &str,
        assoc_class: &str,
        result_class: &str,
    ) -> Result<Vec<Object>, WmiError> {
        let request = format!("{:?}", (namespace, path, assoc_class, result_class));
        let read = self.wmi.associators(namespace, path, assoc_class, result_class);

        self.listings.get(request, read, |_| true).await
    }

    async fn exec_method(
        &self,
        namespace: &str,
        path: &str,
        method: &str,
        args: Vec<(String, Value)>,
    ) -> Result<Object, WmiError> {
        if !method.starts_with("Get") {
            return Err(refusal(method));
        }

        let request = format!("{:?}", (namespace, path, method, &args));
        let read = self.wmi.exec_method(namespace, path, method, args);
        self.method_results.get(request, read, |out| return_value(out) == Some(DONE)).await
    }

    async fn subscribe(&self, _namespace: &str, wql: &str) -> Result<EventStream, WmiError> {
        Err(refusal(wql))
    }
}

impl<T: Clone> Answers<T> {
    async fn get(
        &self,
        request: String,
        read: BoxFuture<'_, Result<T, WmiError>>,
        is_success: fn(&T) -> bool,
    ) -> Result<T, WmiError> {
        let answer = self.0.lock().entry(request).or_default().clone();
        let mut kept_answer = answer.lock().await;
        if let Some(kept_answer) = &*kept_answer {
            return Ok(kept_answer.clone());
        }

        let new_answer = read.await?;
        if is_success(&new_answer) {
            *kept_answer = Some(new_answer.clone());
        }
        Ok(new_answer)
    }
}

fn refusal(what: &str) -> WmiError {
    WmiError::Invalid { what: what.to_owned(), reason: "a plan only reads".into() }
}
