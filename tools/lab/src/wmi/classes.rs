//! The WMI classes: instances, object paths and associations.

mod cluster;
mod devices;
mod filter;
mod status;
mod virtualization;

pub(crate) use cluster::{group_name, group_objects, nodes};
pub(crate) use devices::{image_path, port_path, switch_of};
use outrider_wmi::lab::wire::Refusal;
use outrider_wmi::{NS_CIM, NS_CLUSTER, NS_HGS, NS_STORAGE, NS_VIRTUALIZATION, Object};
pub(crate) use status::summary_of;
pub(crate) use virtualization::{
    checkpoint_path, computer_system, disk_path, job_path, planned_system, reference_point_path,
    system_path,
};

use self::filter::VmFilter;
use super::methods::invalid;
use super::schema;
use crate::control::Quirk;
use crate::model::State;
use crate::wmi::wql::{ObjectPath, Query};

/// The GUID in the InstanceID of a VM's SCSI controller.
pub(crate) const SCSI_CONTROLLER: &str = "83F8638B-8DCA-4152-9EDA-2CA8B33039B4";

/// The instances of a class that the providers of `host` return. Some that lack the `required`
/// properties may be left out.
fn instances(
    state: &State,
    host: &str,
    namespace: &str,
    class: &str,
    required: &[(&str, &str)],
) -> Result<Vec<Object>, Refusal> {
    let filter = &VmFilter::new(namespace, required);
    let found = if namespace.eq_ignore_ascii_case(NS_VIRTUALIZATION) {
        virtualization::instances(state, host, class, filter)
    } else if namespace.eq_ignore_ascii_case(NS_CLUSTER) {
        cluster::instances(state, class, filter)
    } else if namespace.eq_ignore_ascii_case(NS_CIM) {
        status::windows(state, host, class)
    } else if namespace.eq_ignore_ascii_case(NS_HGS) {
        state.hosts.get(host).and_then(|h| devices::guardians(h, class))
    } else if namespace.eq_ignore_ascii_case(NS_STORAGE) {
        state.hosts.get(host).and_then(|h| h.initiator.instances(class))
    } else {
        return Err(Refusal::NoNamespace(namespace.to_owned()));
    };
    match found {
        // The provider of the iSCSI initiator does not load while its service is stopped.
        None if namespace.eq_ignore_ascii_case(NS_STORAGE) => {
            Err(invalid(class, "WBEM_E_FAILED (0x80041001)"))
        }
        found => Ok(found.unwrap_or_default()),
    }
}

/// Answers a WQL query, with the instances of derived classes.
pub(crate) fn query(
    state: &State,
    host: &str,
    namespace: &str,
    wql: &str,
) -> Result<Vec<Object>, Refusal> {
    let query = Query::parse(wql).map_err(|e| invalid(wql, &e.to_string()))?;
    if state.has_quirk(Quirk::NoQueriesOnPrivateProperties)
        && query.properties().contains(&"PrivateProperties")
    {
        return Err(invalid(wql, "WBEM_E_INVALID_QUERY (0x80041017)"));
    }
    let classes = schema::derived(namespace, &query.class);
    if classes.is_empty() {
        instances(state, host, namespace, &query.class, &[])?;
        return Err(Refusal::NotFound { namespace: namespace.to_owned(), path: query.class });
    }
    let mut found = Vec::new();
    for class in classes {
        let candidates = instances(state, host, namespace, class.name, &query.required())?;
        for object in candidates.into_iter().filter(|o| query.accepts(o)) {
            found.push(query.project(schema::complete(host, object)?));
        }
    }
    Ok(found)
}

/// Returns one instance, or the definition of a class.
pub(crate) fn get(
    state: &State,
    host: &str,
    namespace: &str,
    path: &str,
) -> Result<Object, Refusal> {
    let not_found = || Refusal::NotFound { namespace: namespace.to_owned(), path: path.to_owned() };
    let parsed = ObjectPath::parse(path).ok_or_else(not_found)?;
    if parsed.class == path {
        return schema::definition(path).ok_or_else(not_found);
    }
    let all = instances(state, host, namespace, &parsed.class, &parsed.keys())?;
    schema::complete(host, all.into_iter().find(|o| parsed.names(o)).ok_or_else(not_found)?)
}

/// Instances associated with the one at `path`.
pub(crate) fn associators(
    state: &State,
    host: &str,
    namespace: &str,
    path: &str,
    assoc_class: &str,
    result_class: &str,
) -> Result<Vec<Object>, Refusal> {
    let source = get(state, host, namespace, path)?;
    let found = if namespace.eq_ignore_ascii_case(NS_VIRTUALIZATION) {
        virtualization::associated(state, host, &source, assoc_class)
    } else {
        cluster::associated(state, &source, assoc_class)
    };
    let is_wanted = |o: &Object| {
        (assoc_class.is_empty() || schema::connects(assoc_class, &source.class, &o.class))
            && (result_class.is_empty() || schema::is_a(&o.class, result_class))
    };
    found.into_iter().filter(is_wanted).map(|object| schema::complete(host, object)).collect()
}
