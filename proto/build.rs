//! Compiles `proto/*.proto` with protox, so that no `protoc` is needed anywhere.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "types",
        "agent",
        "storage",
        "operator",
        "groups",
        "enrolment",
        "raft",
        "retention",
        "console",
        "layout",
        "restores",
        "imports",
        "verification",
    ]
    .map(|f| format!("proto/{f}.proto"));
    for file in &files {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(&files, ["proto"])?;
    tonic_prost_build::configure().build_transport(true).compile_fds(descriptors)?;
    Ok(())
}
