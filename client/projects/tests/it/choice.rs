//! Which commands get their directory.

use allotment_projects::choice::ProjectRequest;
use allotment_projects::command::NamedPaths;
use allotment_projects::snapshot::Snapshot;

use crate::common::{TestSite, shell};
use crate::selection::names;

/// The files that go with a command, or the error.
fn sent(site: &TestSite, line: &str, change: impl Fn(&mut ProjectRequest)) -> String {
    let mut request = ProjectRequest::default();
    request.current.clone_from(&site.user);
    request.named = NamedPaths::find(&site.user, &shlex::bytes::split(line.as_bytes()).unwrap());
    change(&mut request);
    match request.choose().map(|it| it.selection) {
        Ok(Some(selection)) => names(&Snapshot::take(selection, None).unwrap()).join(" "),
        Ok(None) => "nothing".to_owned(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn a_command_gets_its_directory_if_it_names_a_file_and_that_is_neither_home_nor_too_large() {
    let site = TestSite::new();
    shell(
        &site.user,
        "mkdir b; touch t.py date b/out b/other .env; printf 'b/\n.*' > .gitignore",
    );
    for (line, expected) in [
        ("date", "nothing"),
        ("ls . .. /etc", "nothing"),
        ("python3 -u t.py", "date t.py"),
        ("python3.12 -m t", "date t.py"),
        ("sh -c 'wc<t.py|cat'", "date t.py"),
        ("tool --config=./t.py .env", "date t.py"),
        ("b/out", "b/out date t.py"),
    ] {
        assert_eq!(sent(&site, line, |_| {}), expected, "{line}");
    }
    for home in [site.user.clone(), site.user.join("b")] {
        assert_eq!(
            sent(&site, "python t.py b", |it| it.homes.push(home.clone())),
            "t.py"
        );
        let asked = |it: &mut ProjectRequest| {
            (it.homes, it.directory) = (vec![home.clone()], Some(".".into()))
        };
        assert_eq!(sent(&site, "make", asked), "date t.py");
    }
    assert!(
        sent(&site, "make", |it| it.directory = Some("t.py".into()))
            .starts_with("cannot read t.py")
    );

    shell(&site.user, "mkdir data; truncate -s 600M data/huge");
    for line in ["python3 t.py", "./t.py", "sh -c 'cd . && python t.py'"] {
        let error = sent(&site, line, |_| {});
        assert!(
            error.contains("limit is 512 MiB; the largest are data/huge (600.0 MiB)"),
            "{error}"
        );
        assert_eq!(sent(&site, line, |it| it.has_own_files = true), "nothing");
    }
    assert_eq!(sent(&site, "sh -c 'pwd > t.py'", |_| {}), "t.py");
    assert_eq!(sent(&site, "echo data/huge", |_| {}), "nothing");
}
