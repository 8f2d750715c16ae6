//! Compiles the .proto files without a system `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "allot/functions/job.proto",
        "allot/functions/link.proto",
        "allot/functions/sync.proto",
    ];
    for file in files {
        println!("cargo::rerun-if-changed=proto/{file}");
    }
    let full_name = |name: &str| format!(".allot.functions.{name}");
    let mut config = prost_build::Config::new();
    // These can be large, so they share the buffer of their frame.
    let shared = [
        "CallItem.payload",
        "CallOutcome.log",
        "CallOutcome.payload",
        "JobFile.contents",
        "JobRecord.data",
        "JobRecord.stderr",
        "JobRecord.stdout",
        "LinkFrame.log",
    ];
    config.bytes(shared.map(full_name));
    // Only the last outcome of a job has it.
    config.boxed(full_name("CallOutcome.exit"));
    for name in ["JobExit", "JobFile", "JobOutput", "JobRecord", "JobSpec"] {
        config.type_attribute(full_name(name), "#[non_exhaustive]");
    }
    config.compile_fds(protox::compile(files, ["proto"])?)?;
    // The released structs are not exhaustive, so they can gain fields that only this crate sees.
    // Those have wrapper types, because prost would give an optional scalar a public getter.
    let generated = std::path::Path::new(&std::env::var("OUT_DIR")?).join("allot.functions.rs");
    let mut code = std::fs::read_to_string(&generated)?;
    for field in ["base", "base_mode", "is_linked", "modified_ns", "skipped"] {
        code = code.replace(&format!("pub {field}:"), &format!("pub(crate) {field}:"));
    }
    Ok(std::fs::write(generated, code)?)
}
