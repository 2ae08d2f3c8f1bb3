//! The parts of Kubernetes objects that Outrider reads and writes.

use std::collections::BTreeMap;

use jiff::Timestamp;
use outrider_process::lenient;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Annotations or data. In a patch, `None` removes the key.
pub(crate) type TextMap = BTreeMap<String, Option<String>>;

/// The kinds of objects that Outrider uses.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) enum ObjectKind {
    ConfigMap,
    PersistentVolumeClaim,
    Pod,
    Secret,
    StatefulSet,
}

/// An answer of the API server. What its kind lacks is empty.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Object {
    #[serde(with = "lenient")]
    pub(crate) metadata: Metadata,
    #[serde(with = "lenient")]
    pub(crate) data: TextMap,
    #[serde(with = "lenient")]
    pub(crate) spec: Spec,
    #[serde(with = "lenient")]
    pub(crate) status: ObjectStatus,
    /// Why a request was rejected.
    #[serde(with = "lenient")]
    pub(crate) message: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    #[serde(with = "lenient")]
    pub(crate) annotations: TextMap,
    #[serde(with = "lenient")]
    pub(crate) creation_timestamp: Option<Timestamp>,
    /// Each is a [`FieldOwner`], and has to be sent back with all its keys.
    #[serde(with = "lenient")]
    pub(crate) managed_fields: Vec<Value>,
    #[serde(with = "lenient")]
    pub(crate) resource_version: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct FieldOwner {
    #[serde(with = "lenient")]
    pub(crate) manager: String,
    #[serde(with = "lenient")]
    pub(crate) subresource: String,
    #[serde(with = "lenient")]
    pub(crate) fields_v1: BTreeMap<String, IgnoredAny>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Spec {
    pub(crate) replicas: usize,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ObjectStatus {
    #[serde(with = "lenient")]
    pub(crate) conditions: Vec<Condition>,
    #[serde(with = "lenient")]
    pub(crate) phase: String,
    #[serde(with = "lenient")]
    pub(crate) ready_replicas: usize,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Condition {
    #[serde(with = "lenient")]
    pub(crate) message: String,
    #[serde(with = "lenient")]
    pub(crate) reason: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NewObject<'a> {
    pub(crate) api_version: &'a str,
    pub(crate) data: TextMap,
    pub(crate) kind: ObjectKind,
    pub(crate) metadata: NewMetadata<'a>,
}

#[derive(Serialize)]
pub(crate) struct NewMetadata<'a> {
    pub(crate) labels: BTreeMap<&'a str, &'a str>,
    pub(crate) name: &'a str,
}

/// A JSON merge patch.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum Patch<'a> {
    Data {
        data: TextMap,
    },
    StatefulSet {
        metadata: MetadataPatch<'a>,
        #[serde(skip_serializing_if = "Option::is_none")]
        spec: Option<Spec>,
    },
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MetadataPatch<'a> {
    pub(crate) annotations: TextMap,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) managed_fields: Option<Vec<&'a Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) resource_version: Option<&'a str>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_odd_field_does_not_hide_the_others() {
        let text = r#"{"metadata":{"annotations":null,"creationTimestamp":"1970-01-01T00:00:00Z"},
            "spec":{"replicas":3,"other":1},"status":"Failure","message":"no"}"#;
        let object: Object = serde_json::from_str(text).expect("an object");
        assert_eq!(object.metadata.creation_timestamp, Some(Timestamp::UNIX_EPOCH));
        assert_eq!((object.spec.replicas, object.message.as_deref()), (3, Some("no")));
    }

    #[test]
    fn a_patch_has_null_only_for_what_it_removes() {
        let annotations = [("gone".to_owned(), None)].into();
        let metadata = MetadataPatch { annotations, ..MetadataPatch::default() };
        let text = serde_json::to_string(&Patch::StatefulSet { metadata, spec: None });
        assert_eq!(text.expect("JSON"), r#"{"metadata":{"annotations":{"gone":null}}}"#);
    }
}
