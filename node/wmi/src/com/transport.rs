//! Implements [`Wmi`] for the local machine.

use std::time::Duration;

use async_trait::async_trait;

use super::apartment::{Apartment, Reconnect};
use super::events;
use crate::{EventStream, Object, Value, Wmi, WmiError};

/// Time limit of a WMI call. After it, the outcome counts as unknown.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of threads for reading.
const READERS: usize = 2;
/// Number of threads for method calls. Several are needed so that a slow method does not delay
/// those of other VMs.
const CALLERS: usize = 4;

/// WMI of the local machine, through COM.
pub struct ComWmi {
    readers: Apartment,
    /// The cluster's slow provider must not keep Hyper-V from being read.
    cluster_readers: Apartment,
    callers: Apartment,
    timeout: Duration,
}

impl ComWmi {
    fn readers(&self, namespace: &str) -> &Apartment {
        if namespace == crate::NS_CLUSTER { &self.cluster_readers } else { &self.readers }
    }

    /// Starts the threads. A missing namespace is only detected on first use.
    ///
    /// # Errors
    /// [`WmiError::Unreachable`] if the system cannot start threads.
    pub fn start() -> Result<Self, WmiError> {
        Self::start_with(CALL_TIMEOUT)
    }

    /// As [`ComWmi::start`], with a different time limit for each call.
    ///
    /// # Errors
    /// As [`ComWmi::start`].
    pub fn start_with(call_timeout: Duration) -> Result<Self, WmiError> {
        let no_thread = |e: std::io::Error| WmiError::Unreachable {
            endpoint: "COM".into(),
            waited: Duration::ZERO,
            reason: format!("no thread: {e}"),
        };
        Ok(Self {
            readers: Apartment::start("read", READERS).map_err(no_thread)?,
            cluster_readers: Apartment::start("cluster", READERS).map_err(no_thread)?,
            callers: Apartment::start("call", CALLERS).map_err(no_thread)?,
            timeout: call_timeout,
        })
    }
}

#[async_trait]
impl Wmi for ComWmi {
    async fn query(&self, namespace: &str, wql: &str) -> Result<Vec<Object>, WmiError> {
        let query = wql.to_owned();
        self.readers(namespace)
            .run(namespace, wql, self.timeout, Reconnect::Once, move |session, deadline| {
                session.query(&query, deadline)
            })
            .await
    }

    async fn get(&self, namespace: &str, path: &str) -> Result<Object, WmiError> {
        let wanted = path.to_owned();
        self.readers(namespace)
            .run(namespace, path, self.timeout, Reconnect::Once, move |session, _| {
                session.get(&wanted)
            })
            .await
    }

    async fn associators(
        &self,
        namespace: &str,
        path: &str,
        assoc_class: &str,
        result_class: &str,
    ) -> Result<Vec<Object>, WmiError> {
        self.query(namespace, &super::path::associators(path, assoc_class, result_class)).await
    }

    async fn exec_method(
        &self,
        namespace: &str,
        path: &str,
        method: &str,
        args: Vec<(String, Value)>,
    ) -> Result<Object, WmiError> {
        let what = format!("{method} of {path}");
        let (path, method) = (path.to_owned(), method.to_owned());
        self.callers
            .run(namespace, &what, self.timeout, Reconnect::Never, move |session, deadline| {
                session.exec_method(&path, &method, args.clone(), deadline)
            })
            .await
    }

    async fn put(
        &self,
        namespace: &str,
        path: &str,
        properties: Vec<(String, Value)>,
    ) -> Result<(), WmiError> {
        let (what, path) = (format!("properties of {path}"), path.to_owned());
        // The write may have succeeded even if the answer is lost. A retry would only write the
        // same values again, but the caller decides.
        self.callers
            .run(namespace, &what, self.timeout, Reconnect::Never, move |session, deadline| {
                session.put(&path, &properties, deadline)
            })
            .await
    }

    async fn subscribe(&self, namespace: &str, wql: &str) -> Result<EventStream, WmiError> {
        events::subscribe(namespace, wql).await
    }
}
