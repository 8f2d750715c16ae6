//! Expressions against HTCondor itself: `expected.tsv.gz` holds what its 24.0.24 Python bindings said of
//! each (`oracle.py` writes it).

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use std::io::Read as _;

use allotment_classads::{Ad, Expression, Surroundings, Value};

fn ad(text: &str) -> Ad {
    match text.parse().unwrap() {
        Expression::Ad(ad) => ad,
        other => panic!("{other} is no ad"),
    }
}

fn shown(value: &Value) -> String {
    match value {
        Value::Undefined => "undefined".to_owned(),
        Value::Error => "error".to_owned(),
        Value::Bool(is) => format!("bool {is}"),
        Value::Int(n) => format!("int {n}"),
        Value::Real(x) | Value::Span(x) if x.is_finite() => {
            let text = format!("{x:.12e}");
            let (digits, exponent) = text.split_once('e').unwrap();
            let exponent: i32 = exponent.parse().unwrap();
            format!("real {digits}e{exponent:+03}")
        }
        Value::Real(x) => format!("real {x}").to_lowercase(),
        Value::Text(text) => {
            let text = text.replace('\\', "\\\\").replace('\n', "\\n");
            format!("text {}", text.replace('\t', "\\t"))
        }
        other => format!("other {other}"),
    }
}

#[test]
fn every_expression_is_worth_what_htcondor_says() {
    let my = ad(
        r#"[a = 1; b = "x"; c = TARGET.a + 1; l = {1, 2.5, "x"}; n = [a = 5; d = a]; u = undefined]"#,
    );
    let target = ad(r#"[a = 7; b = "Y"; m = 4096; f = 2.5; t = true; back = TARGET.a]"#);
    let mut text = String::new();
    let packed: &[u8] = include_bytes!("expected.tsv.gz");
    flate2::read::GzDecoder::new(packed)
        .read_to_string(&mut text)
        .unwrap();
    let (mut n, mut wrong) = (0, Vec::new());
    for line in text.lines() {
        let (expression, expected) = line.rsplit_once('\t').unwrap();
        if expected.starts_with("list ") {
            continue;
        }
        n += 1;
        let found = match expression.parse::<Expression>() {
            Ok(parsed) => shown(&parsed.evaluate(&my, Some(&target), &Surroundings::default())),
            Err(_) => "no expression".to_owned(),
        };
        if found != expected {
            wrong.push(format!("{expression}\n    is {found}, and not {expected}"));
        }
    }
    assert!(n > 9_500, "only {n} were compared");
    assert!(
        wrong.is_empty(),
        "{} of {n}:\n{}",
        wrong.len(),
        wrong[..wrong.len().min(60)].join("\n")
    );
}

/// But for the map `groups`, which the bindings cannot load, these are their answers too.
#[test]
fn names_are_found_unresolved_and_users_mapped() {
    let my = ad(
        "[A = 1; B = A + Zed + c; R = TARGET.Memory > B && MY.Q && Disk > 3 && foo.bar && [x = 1; y = x + w].y]",
    );
    let mut surroundings = Surroundings {
        now: 7,
        ..Surroundings::default()
    };
    surroundings
        .maps
        .add("groups", "# who\n* alice cms,atlas\n* /^b(.*)/i g\\1\n")
        .unwrap();
    assert!(
        surroundings
            .maps
            .add("x", "\nalice")
            .unwrap_err()
            .to_string()
            .contains("line 2")
    );
    for (said, expected) in [
        ("unresolved(R)", r#""c,Disk,foo.bar,Q,Memory,w,Zed""#),
        ("unresolved(MY.B)", r#""c,Zed""#),
        ("unresolved(Nope)", "undefined"),
        ("unresolved(1 + 2)", "error"),
        (r#"unresolved(R, "^mem")"#, "true"),
        (r#"userMap("a")"#, "error"),
        (r#"userMap("a", "b", undefined, 3)"#, "3"),
        (r#"userMap("groups", "alice")"#, r#""cms,atlas""#),
        (r#"userMap("groups", "alice", "ATLAS")"#, r#""atlas""#),
        (r#"userMap("groups", "Bob", "cms")"#, r#""gob""#),
        ("CurrentTime == time()", "true"),
    ] {
        let value = said
            .parse::<Expression>()
            .unwrap()
            .evaluate(&my, None, &surroundings);
        assert_eq!(value.to_string(), expected, "{said}");
    }
}
