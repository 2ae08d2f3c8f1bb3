//! The name or id of an object as a part of a call's path.

use outrider_api::call::Endpoint;
use outrider_process::io::text::url_encoded;
use outrider_proto::error_code;
use outrider_proto::status::status;
use tonic::Status;

/// The path of a call with its object. No name leads to another call.
pub(crate) fn path<Request, Reply>(endpoint: &Endpoint<Request, Reply>) -> Result<String, Status> {
    let path = endpoint.path(escaped);
    let has_empty_object = path.split('/').skip(1).any(str::is_empty);

    if has_empty_object { Err(unknown_empty_name(endpoint.declaration.path)) } else { Ok(path) }
}

/// The router compares fixed parts before it decodes. So it takes a name with an escaped first
/// letter for an object, even if another call has that word, such as `/jobs/watch`.
fn escaped(object: &str) -> String {
    let encoded = url_encoded(object);

    match encoded.bytes().next().filter(u8::is_ascii_lowercase) {
        Some(letter) => format!("%{letter:02X}{}", &encoded[1..]),
        None => encoded,
    }
}

/// A path cannot carry an empty name, so the client refuses it like any other unknown one.
fn unknown_empty_name(declared_path: &str) -> Status {
    let (code, noun) = match declared_path.split("/{").next().unwrap_or_default() {
        "/vms" => (&error_code::UNKNOWN_VM, "VM"),
        "/hosts" => (&error_code::UNKNOWN_HOST, "host"),
        "/groups" => (&error_code::UNKNOWN_GROUP, "protection group"),
        "/jobs" => (&error_code::UNKNOWN_JOB, "job"),
        "/points" => (&error_code::UNKNOWN_POINT, "recovery point"),
        "/targets" => (&error_code::TARGET_REFUSED, "target"),
        "/copy-policies" => (&error_code::TARGET_REFUSED, "copy policy"),
        "/users" => (&error_code::USER_REFUSED, "user"),
        "/join-tokens" => (&error_code::TOKEN_REFUSED, "join token"),
        "/storage/nodes" => (&error_code::LAYOUT_REFUSED, "storage node"),
        _ => return status(&error_code::BAD_REQUEST, "a name or an id is empty"),
    };

    status(code, format!("no {noun} \"\" is known"))
}

#[cfg(test)]
mod tests {
    use outrider_api as api;
    use outrider_proto::status::detail;

    use super::*;

    #[test]
    fn a_name_is_never_a_fixed_part_of_a_path() {
        let of = |job: &str| path(&api::job_calls::show().of(job)).unwrap();

        assert_eq!(of("watch"), "/jobs/%77atch");
        assert_eq!(of("ü/7"), "/jobs/%C3%BC%2F7");
    }

    #[test]
    fn an_empty_name_is_refused_as_unknown() {
        let refusal = path(&api::vm_calls::start().of("")).unwrap_err();

        assert_eq!(refusal.message(), "no VM \"\" is known");
        assert_eq!(detail(&refusal).unwrap().code, error_code::UNKNOWN_VM.code);
    }
}
