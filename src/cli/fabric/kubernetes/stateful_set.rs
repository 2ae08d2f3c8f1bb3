//! A StatefulSet of the chart. Its annotations hold the reconciler's requests and state.

use jiff::Timestamp;
use outrider_terminal::CommandError;
use serde_json::{Value, json};

use super::api::{ApiClient, FIELD_MANAGER, ObjectKind};

/// A request for fewer pods. The reconciler removes it when it has lowered `spec.replicas`.
pub(super) const SCALE_TO: &str = "outrider.io/scale-to";
/// How many pods, counted from ordinal 0, have joined the fabric.
pub(super) const JOINED: &str = "outrider.io/joined";
/// What the reconciler is waiting for, as text.
pub(super) const STATUS: &str = "outrider.io/status";
/// The start of a [`STATUS`] that waiting will not change.
pub(super) const REFUSED: &str = "refused: ";

/// A StatefulSet as it was read.
pub(super) struct StatefulSet {
    pub(super) name: String,
    object: Value,
}

impl StatefulSet {
    pub(super) async fn get(api: &ApiClient, name: &str) -> Result<Option<Self>, CommandError> {
        let object = api.get(ObjectKind::StatefulSet, name).await?;
        Ok(object.map(|object| Self { name: name.to_owned(), object }))
    }

    pub(super) fn replicas(&self) -> usize {
        count(&self.object["spec"]["replicas"])
    }

    pub(super) fn is_ready(&self) -> bool {
        count(&self.object["status"]["readyReplicas"]) >= self.replicas()
    }

    pub(super) fn created(&self) -> Option<Timestamp> {
        super::created(&self.object)
    }

    pub(super) fn annotation(&self, key: &str) -> Option<&str> {
        self.object["metadata"]["annotations"][key].as_str()
    }

    pub(super) fn joined(&self) -> Option<usize> {
        self.annotation(JOINED)?.parse().ok()
    }

    /// Sets annotations (`null` removes one) and perhaps the number of pods, unless the set has
    /// changed since it was read. Sends nothing if all is as it should be.
    pub(super) async fn update(
        &self,
        api: &ApiClient,
        replicas: Option<usize>,
        annotations: Value,
    ) -> Result<(), CommandError> {
        let metadata = &self.object["metadata"];
        let mut entries = annotations.as_object().into_iter().flatten();
        let annotated = entries.all(|(key, value)| metadata["annotations"][key] == *value);
        // Whoever changes `spec.replicas` owns it, and Helm's next change of it would be a conflict.
        let owners = metadata["managedFields"].as_array().map_or(&[][..], Vec::as_slice);
        let has_scaled = |owner: &&Value| {
            owner["subresource"] == "scale"
                || owner["manager"] == FIELD_MANAGER && owner["fieldsV1"].get("f:spec").is_some()
        };
        let (scalers, others): (Vec<_>, Vec<_>) = owners.iter().partition(has_scaled);
        if annotated && replicas.is_none() && scalers.is_empty() {
            return Ok(());
        }
        let version = &metadata["resourceVersion"];
        let mut patch =
            json!({ "metadata": { "resourceVersion": version, "annotations": annotations } });
        if !scalers.is_empty() {
            patch["metadata"]["managedFields"] = json!(others);
        }
        if let Some(replicas) = replicas {
            patch["spec"] = json!({ "replicas": replicas });
        }
        api.patch(ObjectKind::StatefulSet, &self.name, &patch).await
    }

    /// Why the scheduler finds no node for one of the pods.
    pub(super) async fn unschedulable(
        &self,
        api: &ApiClient,
    ) -> Result<Option<String>, CommandError> {
        for ordinal in 0..self.replicas() {
            let name = format!("{}-{ordinal}", self.name);
            let pod = api.get(ObjectKind::Pod, &name).await?.unwrap_or_default();
            let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
            let Some(found) = conditions.find(|c| c["reason"] == "Unschedulable") else { continue };
            let message = found["message"].as_str().unwrap_or_default();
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

fn count(number: &Value) -> usize {
    number.as_u64().and_then(|number| number.try_into().ok()).unwrap_or(0)
}
