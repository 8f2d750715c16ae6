use axum::http::Request;

use super::*;

/// 2026-12-31T23:59:58Z.
const NOW: Timestamp = Timestamp::from_secs(1_798_761_598);

/// Service, method, URL, body, and the signature that botocore computes for [`signed`]'s inputs.
/// The query of the last one is not in canonical encoding.
const VECTORS: [[&str; 5]; 5] = [
    [
        "lambda",
        "POST",
        "http://127.0.0.1:7090/2015-03-31/functions/arn%3Aaws%3Alambda%3Aus-east-1%3A0%3Afunction%3Af/invocations?Qualifier=%24LATEST",
        "{}",
        "45c2547ef373c5ddcbf23ddf78807cf18e1af8c4d2df58abf38a0daea2401fea",
    ],
    [
        "lambda",
        "GET",
        "https://h.test/2015-03-31/functions/?b=2&a-b=&a=x%20y&a=%C3%A9&flag",
        "",
        "4eb41f1e0b07c75e97227bd0f997b6eb0eb6acaed901ef7ec086a932b34c1309",
    ],
    [
        "logs",
        "POST",
        "http://h.test:1/a//./b/../c~d*e/",
        "x",
        "99d0e7110c6b76e38994f894f63c0f54ab930593a0026c62fd2b47339376e5a5",
    ],
    [
        "s3",
        "PUT",
        "http://h.test:8333/bucket/a%20b//c%2B?list-type=2&prefix=in%2F",
        "data",
        "8cbf3370096b28bee0cc99e77eaacf249f3de5c9ee2fc3cdcf17c222b3da8d4c",
    ],
    [
        "lambda",
        "GET",
        "http://h.test/?q=a+b&p=%2f&r=a:b=c",
        "",
        "d6cd4285802b5f4f396dbf8e2b6d0c76c412c63d7508d46f6ef78ac034ab0698",
    ],
];

fn signed([service, method, url, body, _]: [&str; 5]) -> Parts {
    let request = Request::builder().method(method).uri(url);
    let request = request.header("x-note", "two   words").body(());
    let (mut head, ()) = request.unwrap().into_parts();
    let key = AccessKey {
        id: "ID".to_owned(),
        secret: "secret".to_owned(),
        session_token: Some("token".to_owned()),
    };
    sign(&mut head, body.as_bytes(), &key, "us-east-1", service, NOW);
    head
}

fn verify(head: &Parts, body: &str, now: Timestamp) -> Result<(), String> {
    assert!(is_signed(head));
    let signature = Signature::read(&head.headers, now).map_err(|why| why.to_string())?;
    let key = signing_key("secret", signature.scope);
    let verified = signature.verify(&key, &head.method, &head.uri, body.as_bytes());
    verified.map_err(|why| why.to_string())
}

fn replace(head: &mut Parts, name: &'static str, from: &str, to: &str) {
    let value = head.headers[name].to_str().unwrap().replace(from, to);
    head.headers.insert(name, value.parse().unwrap());
}

#[test]
fn signatures_agree_with_botocore() {
    for (at, vector @ [.., url, body, expected]) in VECTORS.into_iter().enumerate() {
        let mut head = signed(vector);
        let ours = Signature::read(&head.headers, NOW)
            .unwrap()
            .value
            .to_owned();
        assert_eq!(ours == expected, at < 4, "{url}");
        assert_eq!(verify(&head, body, NOW), Ok(()), "{url}");
        replace(&mut head, "authorization", &ours, expected);
        assert_eq!(verify(&head, body, NOW), Ok(()), "{url}");
        // As in HTTP/2.
        head.headers.remove("host");
        assert_eq!(verify(&head, body, NOW), Ok(()), "{url}");
    }
}

#[test]
fn changed_and_unsupported_requests_are_rejected_with_the_cause() {
    let rejects = |change: &dyn Fn(&mut Parts), cause: &str| {
        let mut head = signed(VECTORS[0]);
        change(&mut head);
        let why = verify(&head, "{}", NOW).unwrap_err();
        assert!(why.starts_with(MISMATCH) && why.contains(cause), "{why}");
    };
    for (name, from, to, cause) in [
        ("host", "7090", "7091", "check the secret"),
        ("x-note", "two", "three", "check the secret"),
        (
            "authorization",
            "us-east-1",
            "eu-west-1",
            "check the secret",
        ),
        ("authorization", "host;", "", "`host` is not signed"),
        (
            "authorization",
            "x-amz-date;",
            "",
            "`x-amz-date` is not signed",
        ),
        ("authorization", "host;", "host;host;", "each header once"),
        (
            "authorization",
            "20261231",
            "20261230",
            "the date in `Credential`",
        ),
        ("authorization", "/lambda", "", "malformed"),
        (DATE, "Z", "", "YYYYMMDD"),
        (
            CONTENT_SHA256,
            &sha256(b"{}"),
            "UNSIGNED-PAYLOAD",
            "UNSIGNED-PAYLOAD",
        ),
    ] {
        rejects(&|head| replace(head, name, from, to), cause);
    }
    rejects(&|head| head.method = Method::DELETE, "check the secret");
    rejects(
        &|head| head.uri = Uri::from_static("/other"),
        "check the secret",
    );
    let presign = |head: &mut Parts| {
        head.headers.remove("authorization");
        head.uri = Uri::from_static("/?X-Amz-Algorithm=AWS4-HMAC-SHA256");
    };
    rejects(&presign, "presigned URLs");
    assert!(verify(&signed(VECTORS[0]), "[]", NOW).is_err());
}

#[test]
fn a_signature_lasts_fifteen_minutes_and_its_key_a_day() {
    let head = signed(VECTORS[0]);
    let at =
        |offset: i64| Timestamp::from_secs((NOW.as_millis() / 1000).saturating_add_signed(offset));
    let scope = Signature::read(&head.headers, NOW).unwrap().scope;
    for sign in [1, -1] {
        assert_eq!(verify(&head, "{}", at(sign * 900)), Ok(()));
        let why = verify(&head, "{}", at(sign * 901)).unwrap_err();
        assert!(why.starts_with(EXPIRED), "{why}");
        assert!(scope.is_current(at(sign * 86_400)));
        assert!(!scope.is_current(at(sign * 2 * 86_400)));
    }
}
