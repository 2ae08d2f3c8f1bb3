//! A StatefulSet of the chart. Its annotations hold the reconciler's requests and state.

use jiff::Timestamp;
use serde::Deserialize;

use crate::KubernetesError;
use crate::api::{ApiClient, FIELD_MANAGER};
use crate::object::{FieldOwner, MetadataPatch, Object, ObjectKind, Patch, Spec, TextMap};

/// A request for fewer pods. The reconciler removes it when it has lowered `spec.replicas`.
pub(crate) const SCALE_TO: &str = "outrider.io/scale-to";
/// How many pods, counted from ordinal 0, have joined the fabric.
pub(crate) const JOINED: &str = "outrider.io/joined";
/// What the reconciler is waiting for, as text.
pub(crate) const STATUS: &str = "outrider.io/status";
/// The start of a [`STATUS`] that waiting will not change.
pub(crate) const REFUSED: &str = "refused: ";

/// A StatefulSet as it was read.
pub(crate) struct StatefulSet {
    pub(crate) name: String,
    object: Object,
}

impl StatefulSet {
    pub(crate) async fn get(api: &ApiClient, name: &str) -> Result<Option<Self>, KubernetesError> {
        let object = api.get(ObjectKind::StatefulSet, name).await?;
        Ok(object.map(|object| Self { name: name.to_owned(), object }))
    }

    pub(crate) fn replicas(&self) -> usize {
        self.object.spec.replicas
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.object.status.ready_replicas >= self.replicas()
    }

    pub(crate) fn created(&self) -> Option<Timestamp> {
        self.object.metadata.creation_timestamp
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.object.metadata.annotations.get(key)?.as_deref()
    }

    pub(crate) fn joined(&self) -> Option<usize> {
        self.annotation(JOINED)?.parse().ok()
    }

    /// Sets annotations and perhaps the number of pods, unless the set has
    /// changed since it was read. Sends nothing if all is as it should be.
    pub(crate) async fn update(
        &self,
        api: &ApiClient,
        replicas: Option<usize>,
        annotations: TextMap,
    ) -> Result<(), KubernetesError> {
        let metadata = &self.object.metadata;
        let annotated =
            annotations.iter().all(|(key, value)| self.annotation(key) == value.as_deref());
        // Whoever changes `spec.replicas` owns it, and Helm's next change of it would be a conflict.
        let has_scaled = |owner: FieldOwner| {
            owner.subresource == "scale"
                || owner.manager == FIELD_MANAGER && owner.fields_v1.contains_key("f:spec")
        };
        let owners = metadata.managed_fields.iter();
        let (scalers, others): (Vec<_>, Vec<_>) =
            owners.partition(|owner| FieldOwner::deserialize(*owner).is_ok_and(has_scaled));
        if annotated && replicas.is_none() && scalers.is_empty() {
            return Ok(());
        }
        let metadata = MetadataPatch {
            annotations,
            managed_fields: (!scalers.is_empty()).then_some(others),
            resource_version: metadata.resource_version.as_deref(),
        };
        let patch =
            Patch::StatefulSet { metadata, spec: replicas.map(|replicas| Spec { replicas }) };
        api.patch(ObjectKind::StatefulSet, &self.name, &patch).await
    }

    /// Why the scheduler finds no node for one of the pods.
    pub(crate) async fn unschedulable(
        &self,
        api: &ApiClient,
    ) -> Result<Option<String>, KubernetesError> {
        for ordinal in 0..self.replicas() {
            let name = format!("{}-{ordinal}", self.name);
            let pod = api.get(ObjectKind::Pod, &name).await?.unwrap_or_default();
            let mut conditions = pod.status.conditions.iter();
            let Some(found) = conditions.find(|c| c.reason == "Unschedulable") else { continue };
            let message = &found.message;
            // Further sentences are about preemption and devices.
            let cause = message.split(". ").next().unwrap_or_default().trim_end_matches('.');
            let advice = if cause.contains("anti-affinity") {
                "Each pod of a role needs its own Kubernetes node: add one. Or return to the earlier number of pods, set the role's antiAffinity to preferred, and scale again"
            } else if cause.contains("Insufficient") {
                "Add a Kubernetes node, or lower the role's resources.requests"
            } else {
                "Check the pod's volume claim, and the role's nodeSelector and tolerations"
            };
            return Ok(Some(format!("pod {name} cannot be scheduled: {cause}. {advice}")));
        }
        Ok(None)
    }
}
