use allotment_framework_sdk::Timestamp;
use http::{HeaderMap, HeaderName};
use serde_json::{Value, json};

use super::event::{GatewayRequest, event};
use super::response::{confine, response};
use super::*;
use crate::trigger::GatewayPayloadFormat;

fn route(json: Value) -> Http {
    serde_json::from_value(json).unwrap()
}

fn header_map(pairs: &[(&str, &str)]) -> HeaderMap {
    let parse = |(name, value): &(&str, &str)| {
        (name.parse::<HeaderName>().unwrap(), value.parse().unwrap())
    };
    pairs.iter().map(parse).collect()
}

fn event_of(route: &Http, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Value {
    let request = GatewayRequest {
        api: "api",
        method: &Method::POST,
        path,
        query: "a=1&a=2+%2B",
        headers: &header_map(headers),
        spelled_names: &Vec::from_iter(headers.iter().map(|(name, _)| (*name).to_owned())),
        body,
        host: "one:7100",
        is_https: true,
        source_ip: [127, 0, 0, 9].into(),
        has_own_origin: true,
        user: None,
        request_id: "0123456789abcdef0123456789abcdef",
        now: Timestamp::from_secs(16),
    };
    event(&request, &matches(route, None, path, true).unwrap())
}

#[test]
fn a_rest_api_keeps_spellings_and_encodings_and_removes_the_stage() {
    let stage = json!({"name": "v1", "variables": {"a": "b"}, "binary_media_types": ["image/*"]});
    let route =
        route(json!({"path": "/{proxy+}", "format": "1.0", "stage": stage, "public": true}));
    let sent = [
        ("x-aPi-key", "k"),
        ("content-length", "1"),
        ("x-forwarded-for", "127.0.0.2"),
    ];
    let event = event_of(&route, "/v1/a%2Bb/c/", &sent, b"x");
    let expected = json!({
        "x-aPi-key": "k",
        "Host": "one:7100",
        "X-Amzn-Trace-Id": "Root=1-00000010-0123456789abcdef01234567",
        "X-Forwarded-For": "127.0.0.2, 127.0.0.9",
        "X-Forwarded-Port": "7100",
        "X-Forwarded-Proto": "https",
    });
    assert_eq!(event["headers"], expected);
    for (pointer, value) in [
        ("/path", "/a%2Bb/c/"),
        ("/pathParameters/proxy", "a%2Bb/c"),
        ("/queryStringParameters/a", "2 +"),
        ("/requestContext/path", "/v1/a%2Bb/c/"),
        ("/requestContext/stage", "v1"),
        ("/stageVariables/a", "b"),
        ("/body", "x"),
    ] {
        assert_eq!(event.pointer(pointer).unwrap(), value);
    }
    let image = event_of(&route, "/v1x", &[("content-type", "image/png")], b"x");
    assert_eq!([&image["path"], &image["body"]], ["/v1x", "eA=="]);
}

#[test]
fn an_http_api_encodes_by_media_type_and_hides_the_clusters_credentials() {
    let route = route(json!({"path": "/{id}"}));
    let sent = [
        ("Cookie", "a=1; __Secure-allot-session=s"),
        ("Cookie", "b=2"),
        ("Authorization", "Bearer t"),
        ("Content-Type", "application/x-www-form-urlencoded"),
    ];
    let event = event_of(&route, "/a%20b", &sent, b"x");
    assert_eq!(event["cookies"], json!(["a=1", "b=2"]));
    assert_eq!(
        [&event["pathParameters"]["id"], &event["body"]],
        ["a b", "eA=="]
    );
    assert!(event["headers"].get("authorization").is_none());
    let text = event_of(
        &route,
        "/a",
        &[("content-type", "application/JSON; charset=utf-8")],
        b"1",
    );
    assert_eq!(
        [&text["body"], &text["headers"]["content-length"]],
        ["1", "1"]
    );
}

#[test]
fn only_listed_origins_get_cors_headers() {
    let route = route(json!({"cors": {"origins": ["https://*.example"], "methods": ["*"]}}));
    for (origin, is_allowed) in [
        ("https://a.example", true),
        ("https://a.example.test", false),
    ] {
        let request = header_map(&[("origin", origin), ("access-control-request-method", "PUT")]);
        let answer = cors::preflight(&route, &request).unwrap();
        let methods = answer.headers().get("access-control-allow-methods");
        assert_eq!(methods.is_some_and(|it| it == "PUT"), is_allowed);
        let mut own = header_map(&[("access-control-allow-origin", "*")]);
        cors::apply(&route, &request, &mut own);
        let allowed = own.get("access-control-allow-origin");
        assert_eq!(
            allowed.map(|it| it.to_str().unwrap()),
            is_allowed.then_some(origin)
        );
    }
    assert!(cors::preflight(&route, &HeaderMap::new()).is_none());
}

#[test]
fn a_redirect_stays_below_the_apis_prefix() {
    for (location, expected) in [
        ("/login", "/http/api/login"),
        ("http://one:7090/a/", "/http/api/a/"),
        ("/http/other/", "/http/other/"),
        ("//other.example/", "//other.example/"),
        ("http://one:70901/", "http://one:70901/"),
    ] {
        let headers = json!({"location": location, "set-cookie": "__Secure-allot-session=x"});
        let result = json!({"statusCode": 302, "headers": headers}).to_string();
        let mut made = response(GatewayPayloadFormat::V2, result.as_bytes()).unwrap();
        confine(&mut made, "api", "http://one:7090");
        assert_eq!(made.headers()["location"], expected);
        assert!(!made.headers().contains_key("set-cookie"));
    }
}

#[test]
fn the_most_specific_route_wins() {
    let paths = [
        None,
        Some("/"),
        Some("/{rest+}"),
        Some("/items/{id}"),
        Some("/items/new"),
    ];
    let routes = paths.map(|path| Http {
        path: path.map(str::to_owned),
        ..Http::default()
    });
    for (path, winner, parameter) in [
        ("/", "/", None),
        ("/items/new/", "/items/new", None),
        ("/items/a%20b", "/items/{id}", Some("a%20b")),
        ("/items/1/2", "/{rest+}", Some("items/1/2")),
    ] {
        let found = routes
            .iter()
            .filter_map(|route| matches(route, Some(&Method::GET), path, true));
        let best = found.max_by_key(|found| found.rank.clone()).unwrap();
        assert_eq!(best.route.path.as_deref(), Some(winner));
        assert_eq!(
            best.parameters.values().next().map(String::as_str),
            parameter
        );
    }
}

#[test]
fn results_become_responses_and_cannot_inject_headers() {
    let of = |format, result: Value| response(format, result.to_string().as_bytes());
    assert_eq!(
        of(GatewayPayloadFormat::V2, json!("hello")).unwrap().body(),
        b"hello"
    );
    assert!(of(GatewayPayloadFormat::V1, json!("hello")).is_err());
    let result = json!({"statusCode": 201, "cookies": ["a=1", "b=2"], "body": "/w==", "isBase64Encoded": true});
    let made = of(GatewayPayloadFormat::V2, result).unwrap();
    assert_eq!(
        (made.status().as_u16(), &made.body()[..]),
        (201, &[255][..])
    );
    assert_eq!(made.headers().get_all("set-cookie").iter().count(), 2);
    assert!(
        of(
            GatewayPayloadFormat::V2,
            json!({"statusCode": 200, "headers": {"a": "1\r\nb: 2"}})
        )
        .is_err()
    );
}
