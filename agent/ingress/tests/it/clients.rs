//! curl and urllib, which send what their users type and read only after they have written.

use std::io::{BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::process::Command;

use crate::harness::{HOST, HTTP_PORT, HTTPS_PORT, TestProxy, mirror};
use crate::wire::RawMessage;

/// Sends the URL in `$1` with the body in the file `$2`, and prints the answer.
const URLLIB: &str = r#"python3 -c '
import sys, urllib.error, urllib.request
request = urllib.request.Request(sys.argv[1], open(sys.argv[2], "rb").read(), {"Host": "shop.example"})
try:
    print(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).read().decode())
except urllib.error.HTTPError as error:
    print(error.read().decode())
' "$1" "$2""#;

/// Each client's command with the start of its URLs.
fn clients(test: &TestProxy) -> [(String, String); 4] {
    let plain = format!("http://{}:{HTTP_PORT}", test.address);
    let secure = format!("https://{HOST}:{HTTPS_PORT}");
    let curl = |flag: &str| {
        format!(
            "curl -sSgk --noproxy '*' --resolve {HOST}:{HTTPS_PORT}:{} -H Host:{HOST} -H Expect: \
             {flag} --data-binary @\"$2\" \"$1\"",
            test.address
        )
    };
    [
        (URLLIB.to_owned(), plain.clone()),
        (curl("--http1.1"), plain),
        (curl("--http1.1"), secure.clone()),
        (curl("--http2"), secure),
    ]
}

async fn run(command: &str, url: &str, body: &str) -> String {
    let mut shell = Command::new("sh");
    shell.args(["-c", command, "sh", url, body]);
    let output = tokio::task::spawn_blocking(move || shell.output().unwrap());
    let output = output.await.unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[tokio::test]
#[ignore = "needs curl and Python 3"]
async fn a_query_with_json_reaches_the_backend() {
    let mut test = TestProxy::before(mirror()).await;
    test.renew_certificate().await;
    for (command, origin) in clients(&test) {
        for padding in [String::new(), "p".repeat(300)] {
            let url = format!("{origin}/items?filter={{\"a\":1}}&{padding}");
            let seen = run(&command, &url, "/dev/null").await;
            let expected = format!("/items?filter={{%22a%22:1}}&{padding}\n");
            assert!(seen.starts_with(&expected), "{command}: {seen}");
        }
    }
}

#[tokio::test]
#[ignore = "needs curl and Python 3"]
async fn an_early_answer_reaches_every_client_that_is_uploading() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let mut test = TestProxy::start().await;
    test.add_task("one", listener.local_addr().unwrap().port());
    test.route(|_| {}).await;
    test.renew_certificate().await;
    // It closes with unread data, which resets the connection.
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            RawMessage::read_head(&mut BufReader::new(&stream)).unwrap();
            let answer = b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 6\r\n\r\nlog in";
            stream.write_all(answer).unwrap();
        }
    });
    let upload = tempfile::NamedTempFile::new().unwrap();
    upload.as_file().set_len(20_000_000).unwrap();
    let upload = upload.path().to_str().unwrap();
    for (body_bytes_max, expected) in [(1 << 30, "log in"), (1000, "413 Content Too Large")] {
        test.configure(|it| it.body_bytes_max = body_bytes_max)
            .await;
        for (command, origin) in clients(&test) {
            for _ in 0..5 {
                let seen = run(&command, &origin, upload).await;
                assert!(seen.starts_with(expected), "{command} to {origin}: {seen}");
            }
        }
    }
}
