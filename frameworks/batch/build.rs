//! Compiles the queue's own .proto files, and its client and server of `allot.v1.Batch`.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directories = ["proto", "../../proto/proto"];
    println!("cargo::rerun-if-changed=proto");
    println!("cargo::rerun-if-changed=../../proto/proto/allot/v1/batch.proto");
    let files = ["projects", "slurm_jobs", "submit_files", "summaries"];
    let files = files.map(|name| format!("allot/batch/{name}.proto"));
    let mut descriptors = protox::compile(files, directories)?;
    // The other services have one to three methods, which the edge serves itself.
    for file in &mut descriptors.file {
        file.service.retain(|service| service.name() == "Batch");
    }
    tonic_prost_build::configure()
        .build_transport(false)
        .codec_path("crate::old_form::TranslatingCodec")
        .extern_path(".allot.v1", "::allotment_proto::internal::allot")
        .extern_path(".mesos.v1", "::allotment_proto::mesos")
        .bytes(".allot.batch.ProjectCall")
        .bytes(".allot.batch.LinkFrame")
        .message_attribute(".allot.batch.SnapshotView", "#[derive(serde::Serialize)]")
        .message_attribute(".allot.batch.SnapshotView", "#[non_exhaustive]")
        .compile_fds(descriptors)?;
    // The enums were released without these methods, and this crate gains no public names.
    let file = PathBuf::from(std::env::var("OUT_DIR")?).join("allot.batch.rs");
    let code = std::fs::read_to_string(&file)?
        .replace("pub fn as_str_name", "fn as_str_name")
        .replace("pub fn from_str_name", "fn from_str_name");
    Ok(std::fs::write(file, code)?)
}
