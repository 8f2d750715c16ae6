//! Compiles the .proto files without a system `protoc`.

#[path = "../shared/generate.rs"]
mod generate;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = ["allot/v1/routes.proto", "allot/v1/ingress.proto"];
    for file in files {
        println!("cargo::rerun-if-changed=proto/{file}");
    }
    let mut config = tonic_prost_build::configure()
        .build_transport(false)
        .bytes(".")
        .btree_map(".")
        // These hold private keys.
        .skip_debug([".allot.v1.InlineCertificate", ".allot.v1.ServedCertificate"]);
    // The command line prints these as JSON and YAML.
    for message in [
        "AcmeSettings",
        "CertificateView",
        "IngressGroup",
        "IngressNodeView",
        "IngressSettings",
        "IngressView",
        "RouteView",
    ] {
        config =
            config.message_attribute(format!("allot.v1.{message}"), "#[derive(serde::Serialize)]");
    }
    let all = protox::compile(files, ["proto"])?;
    let released = generate::released(&all)?;
    let modules = [("allot.v1", "crate::wire")];
    generate::internal(all, &released, &modules, config.clone(), Default::default())?;
    Ok(config.compile_fds(released)?)
}
