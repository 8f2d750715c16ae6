//! The `.proto` files beside the real servers. The cases are in `cli/tests/grpc`.

use std::path::Path;
use std::process::Command;

use crate::common::{ComponentProcess, finish, temp_dir, text};

#[test]
#[ignore = "needs grpcio"]
fn the_proto_files_describe_every_method_and_generate_a_working_client() {
    let data = temp_dir();
    let arguments = ["local", "--port=0", "--data", text(data.path())];
    let mut cluster = ComponentProcess::start(&arguments);
    let servers = ["master", "agent", "batch"].map(|it| (it.to_owned(), cluster.ready(it).into()));
    let servers = serde_json::Value::Object(servers.into_iter().collect());

    let python = allotment_benches::sites::cached("grpc").unwrap();
    let mut cases = Command::new(python.join("bin/python"));
    cases.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/grpc/test_protocols.py"));
    cases.env("ALLOT_TEST_BINARY", env!("CARGO_BIN_EXE_allot"));
    let ended = finish(cases.env("ALLOT_TEST_SERVERS", servers.to_string()));
    assert!(ended.stderr.contains("Ran 18 tests"), "{ended:?}");
    ended.ok();
    assert_eq!(cluster.terminate(), 0);
}
