//! Refuses requests that a real host could not answer, and gives answers the form that they have there.

use outrider_wmi::lab::wire::{Ask, Refusal};
use outrider_wmi::{Object, Value};

use super::{Class, Member, class, derived, find, is_a};
use crate::wmi::methods::invalid;
use crate::wmi::wql::{ObjectPath, Query};

/// Text properties that hold object paths, always with server and namespace.
const PATH_PROPERTIES: [&str; 3] = ["Parent", "HostResource", "SnapshotVirtualSystem"];

pub(crate) fn check_request(host: &str, request: &Ask) -> Result<(), Refusal> {
    match request {
        Ask::Query { namespace, wql } => {
            let query = Query::parse(wql).map_err(|e| invalid(wql, &e.to_string()))?;
            let classes = derived(namespace, &query.class);
            let is_known =
                |name: &&str| classes.iter().all(|c| find(&c.properties, name).is_some());
            match query.properties().into_iter().find(|name| !is_known(name)) {
                Some(name) => Err(invalid(
                    wql,
                    &format!("WBEM_E_INVALID_QUERY (0x80041017): no property {name}"),
                )),
                None => Ok(()),
            }
        }
        Ask::Get { namespace, path } => target(host, namespace, path).map(drop),
        Ask::Associators { namespace, path, assoc_class, result_class } => {
            target(host, namespace, path)?;
            let is_unknown =
                |name: &&String| !name.is_empty() && derived(namespace, name).is_empty();
            match [assoc_class, result_class].into_iter().find(is_unknown) {
                Some(name) => {
                    Err(Refusal::NotFound { namespace: namespace.clone(), path: name.clone() })
                }
                None => Ok(()),
            }
        }
        Ask::Exec { namespace, path, method, args } => {
            let class = target(host, namespace, path)?;
            let declared = class
                .method(method)
                .ok_or_else(|| invalid(method, "no such method on this class"))?;
            if declared.is_static == path.contains(['.', '=']) {
                let on = if declared.is_static { "its class" } else { "an instance" };
                return Err(invalid(
                    method,
                    &format!("WBEM_E_INVALID_METHOD_PARAMETERS (0x8004102F): it is called on {on}"),
                ));
            }
            args.iter()
                .try_for_each(|(name, value)| check_input(&declared.inputs, name, value))
                .map_err(|why| invalid(method, &why))
        }
        Ask::Put { namespace, path, properties } => {
            let class = target(host, namespace, path)?;
            properties
                .iter()
                .try_for_each(|(name, value)| check_input(&class.properties, name, value))
                .map_err(|why| invalid(path, &why))
        }
        _ => Ok(()),
    }
}

/// The class of the object at `path`, which must be on this host and in this namespace.
fn target(host: &str, namespace: &str, path: &str) -> Result<&'static Class, Refusal> {
    let prefix =
        path.strip_prefix(r"\\").and_then(|rest| rest.split_once(':')).map(|(prefix, _)| prefix);
    let is_here = prefix.is_none_or(|prefix| {
        [host, "."]
            .iter()
            .any(|server| prefix.eq_ignore_ascii_case(&format!(r"{server}\{namespace}")))
    });
    let found = ObjectPath::parse(path).and_then(|path| class(&path.class));
    found
        .filter(|class| is_here && class.namespace.eq_ignore_ascii_case(namespace))
        .ok_or_else(|| Refusal::NotFound { namespace: namespace.to_owned(), path: path.to_owned() })
}

fn check_input(declared: &[Member], name: &str, value: &Value) -> Result<(), String> {
    check_member(declared, name, value)?;
    // Their members depend on the type of the resource.
    if name == "PrivateProperties" {
        return Ok(());
    }
    for item in items(value) {
        // The transport completes a reference, but passes a text as it is.
        if PATH_PROPERTIES.contains(&name)
            && matches!(item, Value::Str(text) if is_relative_path(text))
        {
            return Err(format!(r"{name} needs a path that begins with \\HOST\namespace:"));
        }
        if let Some(instance) = item.to_instance() {
            let class = class(&instance.class)
                .ok_or_else(|| format!("there is no class {}", instance.class))?;
            instance
                .iter()
                .try_for_each(|(name, value)| check_input(&class.properties, name, value))?;
        }
    }
    Ok(())
}

fn check_member(declared: &[Member], name: &str, value: &Value) -> Result<(), String> {
    let member = find(declared, name)
        .ok_or_else(|| format!("there is no property or parameter {name:?}"))?;
    let fits = match (member.kind.strip_suffix("[]"), value) {
        (_, Value::Null) => true,
        (Some(kind), Value::Array(items)) => items.iter().all(|item| fits(kind, item)),
        (Some(_), _) => false,
        (None, value) => fits(member.kind, value),
    };
    if fits {
        Ok(())
    } else {
        Err(format!("WBEM_E_TYPE_MISMATCH (0x80041005): {name} is a {}", member.kind))
    }
}

fn fits(kind: &str, value: &Value) -> bool {
    match (kind, value) {
        ("bool", Value::Bool(_))
        | ("string", Value::Str(_) | Value::Ref(_) | Value::Object(_))
        | ("enum", Value::UInt(_) | Value::Int(_) | Value::Str(_))
        | ("int32", Value::Int(_))
        // Private properties have a class for each type of resource.
        | ("MSCluster_Property", Value::Object(_)) => true,
        ("uint8", Value::UInt(n)) => u8::try_from(*n).is_ok(),
        ("uint16", Value::UInt(n)) => u16::try_from(*n).is_ok(),
        ("uint32" | "int32", Value::UInt(n)) => u32::try_from(*n).is_ok(),
        ("uint64", value) => value.as_u64().is_some(),
        (class, Value::Object(object)) => is_a(&object.class, class),
        (class, Value::Ref(path) | Value::Str(path)) => ObjectPath::parse(path).is_some_and(|path| is_a(&path.class, class)),
        _ => false,
    }
}

fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        value => std::slice::from_ref(value),
    }
}

fn is_relative_path(text: &str) -> bool {
    text.starts_with("Msvm_") && text.contains('=')
}

/// A class as `GetObject` returns it.
pub(crate) fn definition(name: &str) -> Option<Object> {
    let class = class(name)?;
    Some(
        class.properties.iter().fold(Object::new(class.name, class.name), |object, p| {
            object.with(p.name, Value::Null)
        }),
    )
}

/// Gives an instance all properties of its class, each in its real type and form.
pub(crate) fn complete(host: &str, mut object: Object) -> Result<Object, Refusal> {
    let contradiction =
        |why: &str| invalid(&object.class, &format!("the simulator contradicts its schema: {why}"));
    let class = class(&object.class).ok_or_else(|| contradiction("there is no such class"))?;
    object
        .iter()
        .try_for_each(|(name, value)| check_member(&class.properties, name, value))
        .map_err(|why| contradiction(&why))?;
    let absolute = |value: &Value| match value.as_str().filter(|text| is_relative_path(text)) {
        Some(path) => Value::Str(format!(r"\\{}\{}:{path}", host.to_uppercase(), class.namespace)),
        None => value.clone(),
    };
    for Member { name, kind } in &class.properties {
        let value = match object.get(name) {
            Value::Null => Value::Null,
            Value::UInt(bits) if *kind == "int32" => {
                Value::Int((*bits as u32).cast_signed().into())
            }
            Value::Array(items) if PATH_PROPERTIES.contains(name) => {
                Value::Array(items.iter().map(absolute).collect())
            }
            value if PATH_PROPERTIES.contains(name) => absolute(value),
            _ => continue,
        };
        object.set(name, value);
    }
    Ok(object)
}

/// Checks the out parameters of a method. One without a return value fails with an HRESULT instead,
/// which contains the Win32 code if `with_code`.
pub(crate) fn finish_method(
    path: &str,
    method: &str,
    out: &Object,
    with_code: bool,
) -> Result<Object, Refusal> {
    let class = ObjectPath::parse(path).and_then(|path| class(&path.class));
    let declared = class
        .and_then(|class| class.method(method))
        .ok_or_else(|| invalid(method, "no such method on this class"))?;
    let mut finished = Object::new("__PARAMETERS", "");
    for (name, value) in out.iter().filter(|(name, _)| *name != "ReturnValue") {
        check_member(&declared.outputs, name, value).map_err(|why| {
            invalid(method, &format!("the simulator contradicts its schema: {why}"))
        })?;
    }
    for Member { name, .. } in &declared.outputs {
        finished.set(name, out.get(name).clone());
    }
    match (declared.returns, out.u64("ReturnValue").unwrap_or(0)) {
        ("void", 0) => Ok(finished),
        ("void", code) if with_code => {
            Err(invalid(method, &format!("status 0x{:08X}", 0x8007_0000 | code)))
        }
        ("void", _) => Err(invalid(method, "WBEM_E_FAILED (0x80041001)")),
        (_, code) => Ok(finished.with("ReturnValue", code)),
    }
}
