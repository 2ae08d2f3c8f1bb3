use std::collections::{HashMap, HashSet};

use outrider_wmi::lab::wire::Ask;
use outrider_wmi::{NS_CLUSTER, NS_VIRTUALIZATION, Object, Value};

use super::*;

const SERVICE: &str = r#"Msvm_VirtualSystemManagementService.Name="vmms""#;
const VM: &str = r#"Msvm_ComputerSystem.Name="1""#;

fn call(path: &str, method: &str, name: &str, value: impl Into<Value>) -> Ask {
    Ask::Exec {
        namespace: NS_VIRTUALIZATION.into(),
        path: path.into(),
        method: method.into(),
        args: vec![(name.into(), value.into())],
    }
}

fn add_drive(parent: Value) -> Ask {
    let drive = Object::new("Msvm_ResourceAllocationSettingData", "").with("Parent", parent);
    call(SERVICE, "AddResourceSettings", "ResourceSettings", vec![drive])
}

#[test]
fn what_a_real_host_could_not_answer_is_refused() {
    let controller = r#"Msvm_ResourceAllocationSettingData.InstanceID="c""#;
    let query = |wql: &str| Ask::Query { namespace: NS_VIRTUALIZATION.into(), wql: wql.into() };
    let get = |namespace: &str, path: String| Ask::Get { namespace: namespace.into(), path };
    for accepted in [
        query("SELECT Name FROM Msvm_ComputerSystem WHERE EnabledState=2"),
        get(NS_VIRTUALIZATION, format!(r"\\HV1\root\virtualization\v2:{VM}")),
        call(SERVICE, "DestroySystem", "AffectedSystem", Value::Ref(VM.into())),
        add_drive(Value::Ref(controller.into())),
        add_drive(format!(r"\\HV1\root\virtualization\v2:{controller}").into()),
    ] {
        assert!(check_request("hv1", &accepted).is_ok(), "{accepted:?}");
    }
    for refused in [
        query("SELECT * FROM Msvm_ComputerSystem WHERE TpmEnabled=true"),
        get(NS_CLUSTER, VM.into()),
        get(NS_VIRTUALIZATION, format!(r"\\HV2\root\virtualization\v2:{VM}")),
        call(SERVICE, "CreateSnapshot", "AffectedSystem", Value::Ref(VM.into())),
        call(SERVICE, "DestroySystem", "System", Value::Ref(VM.into())),
        call(SERVICE, "ValidatePlannedSystem", "PlannedSystem", Value::Ref(VM.into())),
        call(SERVICE, "GetVirtualSystemThumbnailImage", "WidthPixels", 70_000_u32),
        call(
            SERVICE,
            "ModifySystemSettings",
            "SystemSettings",
            Object::new("Msvm_VirtualSystemSettingData", "").with("Colour", "red"),
        ),
        call(
            "Msvm_VirtualSystemManagementService",
            "DestroySystem",
            "AffectedSystem",
            Value::Ref(VM.into()),
        ),
        add_drive(controller.into()),
    ] {
        assert!(check_request("hv1", &refused).is_err(), "{refused:?}");
    }
}

#[test]
fn security_settings_are_not_a_component() {
    let leads_to = |class| {
        connects("Msvm_VirtualSystemSettingDataComponent", "Msvm_VirtualSystemSettingData", class)
    };
    assert!(leads_to("Msvm_StorageAllocationSettingData") && !leads_to("Msvm_SecuritySettingData"));
}

#[test]
fn a_method_of_the_cluster_returns_nothing_or_fails() {
    let finish = |code: u32| {
        finish_method(
            r#"MSCluster_Cluster.Name="c""#,
            "AddVirtualMachine",
            &Object::default().with("ReturnValue", code),
            true,
        )
    };
    assert!(!finish(0).expect("success").has("ReturnValue"));
    assert!(finish(5010).expect_err("failure").to_string().contains("0x80071392"));
}

/// The table has the columns namespace, class, kind, name, type and hosts, made from the bindings in
/// microsoft/wmi. It lists only some methods of each class.
#[test]
fn the_schema_agrees_with_the_classes_of_real_hosts() {
    let beside = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../shared/found/hyperv");
    let table = match std::env::var_os("OUTRIDER_WMI_SCHEMA") {
        Some(path) => Some(std::fs::read_to_string(path).expect("OUTRIDER_WMI_SCHEMA is a file")),
        None => std::fs::read_to_string(format!("{beside}/wmi-schema.tsv")).ok(),
    };
    let Some(table) = table else {
        return outrider_prerequisites::unsupported(
            "the table of real WMI classes (OUTRIDER_WMI_SCHEMA)",
        );
    };
    let mut real: HashMap<&str, HashSet<(&str, String, &str)>> = HashMap::new();
    for row in table.lines() {
        let [namespace, name, kind, member, types, _] = row.split('\t').collect::<Vec<_>>()[..]
        else {
            panic!("{row}")
        };
        if kind == "class" {
            assert_eq!(class(name).map(|class| class.namespace), Some(namespace), "{name}");
        }
        let kinds = if kind == "inout" { vec!["in", "out"] } else { vec![kind] };
        for kind in kinds {
            real.entry(name)
                .or_default()
                .extend(types.split('|').map(|t| (kind, member.to_owned(), t)));
        }
    }
    assert!(real.len() > 50, "only {} classes", real.len());
    for (name, facts) in &real {
        let class = class(name).expect("checked above");
        if class.ends.is_some() {
            continue;
        }
        let has = |kind, member: String, of| facts.contains(&(kind, member, of));
        let bases: HashSet<&str> =
            facts.iter().filter(|fact| fact.0 == "base").map(|fact| fact.1.as_str()).collect();
        assert_eq!(class.bases.iter().copied().collect::<HashSet<_>>(), bases, "{name}");
        for property in &class.properties {
            assert!(has("prop", property.name.into(), property.kind), "{name}: {property:?}");
        }
        for method in class
            .methods
            .iter()
            .filter(|m| facts.iter().any(|fact| fact.0 == "method" && fact.1 == m.name))
        {
            assert!(has("method", method.name.into(), method.returns), "{name}: {method:?}");
            for (way, parameters) in [("in", &method.inputs), ("out", &method.outputs)] {
                for p in parameters {
                    assert!(
                        has(way, format!("{}.{}", method.name, p.name), p.kind),
                        "{name}.{}: {p:?}",
                        method.name
                    );
                }
            }
        }
    }
}
