//! This file compiles against release `a24cf5cb`. Do not update it.

use std::sync::Mutex;

use allotment_batch::client::{Output, Tone};

/// Implements the methods under the names of that release.
#[derive(Default)]
struct Complaints(Mutex<Vec<String>>);

impl Output for Complaints {
    fn bytes(&self, _: &[u8]) -> anyhow::Result<()> {
        Ok(())
    }

    fn error_bytes(&self, _: &[u8]) {}

    fn note(&self, _: &str) {}

    fn complain(&self, what: &str) {
        self.0.lock().unwrap().push(what.to_owned());
    }

    fn readable(&self, text: &str) -> String {
        text.replace('\t', " ")
    }

    fn paint(&self, text: &str, _: Tone, _: bool) -> String {
        text.to_owned()
    }

    fn is_terminal(&self) -> bool {
        false
    }

    fn colours_on_stdout(&self) -> bool {
        false
    }
}

#[test]
fn an_output_with_the_released_method_names_works() {
    let output = Complaints::default();
    output.complain(&output.lines("a\tb\nc"));
    assert_eq!(*output.0.lock().unwrap(), ["a b\nc"]);
}
