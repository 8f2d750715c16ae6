//! Compiles the .proto files without a system `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = ["allot/functions/job.proto", "allot/functions/link.proto"];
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
    Ok(config.compile_fds(protox::compile(files, ["proto"])?)?)
}
