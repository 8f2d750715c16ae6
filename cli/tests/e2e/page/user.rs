//! A simulated browser user with a keyboard and no mouse.
//!
//! If `ALLOT_PICTURES` names a directory, screenshots for the docs are saved there.

use allotment_benches::browser::Browser;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

const DESKTOP: u32 = 1200;
/// The width of a small phone, which is less than a desktop window at 200 % zoom.
const PHONE: u32 = 360;

pub(super) struct BrowserUser {
    pub(super) browser: Browser,
    master: String,
}

impl BrowserUser {
    pub(super) fn at(master: &str) -> Self {
        let mut user = Self {
            browser: Browser::start().unwrap(),
            master: master.to_owned(),
        };
        user.has_screen(DESKTOP, "light");
        user.browser.open(master).unwrap();
        user
    }

    #[track_caller]
    fn call(&mut self, method: &str, params: Value) -> Value {
        self.browser.call(method, params).unwrap()
    }

    fn has_screen(&mut self, width: u32, scheme: &str) {
        let size =
            json!({ "width": width, "height": 860, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size);
        let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        self.call(
            "Emulation.setEmulatedMedia",
            json!({ "features": features }),
        );
    }

    #[track_caller]
    pub(super) fn until(&mut self, expression: &str) -> &mut Self {
        if let Err(never) = self.browser.until(expression) {
            panic!("{never}");
        }
        self
    }

    pub(super) fn goes_to(&mut self, screen: &str) -> &mut Self {
        self.browser
            .open(&format!("{}/ui/#/{screen}", self.master))
            .unwrap();
        self
    }

    #[track_caller]
    pub(super) fn sees(&mut self, text: &str) -> &mut Self {
        self.until(&format!(
            "document.body.innerText.includes({})",
            json!(text)
        ))
    }

    #[track_caller]
    pub(super) fn sees_no(&mut self, text: &str) -> &mut Self {
        self.until(&format!(
            "!document.body.innerText.includes({})",
            json!(text)
        ))
    }

    /// Presses Enter on the first focusable link or button whose text starts with `label`. An entry of the menu must match exactly.
    #[track_caller]
    pub(super) fn chooses(&mut self, label: &str) -> &mut Self {
        self.until(&format!(
            "[...document.querySelectorAll('a, button')].some((one) => \
             (one.closest('header nav') ? one.textContent === {label} : one.textContent.startsWith({label})) \
             && (one.focus(), one === document.activeElement))",
            label = json!(label)
        ));
        self.presses("Enter")
    }

    /// Chooses `label`, and chooses it again in the confirmation dialog.
    #[track_caller]
    pub(super) fn confirms(&mut self, label: &str) -> &mut Self {
        self.chooses(label).sees("Cancel").chooses(label)
    }

    #[track_caller]
    pub(super) fn fills(&mut self, field: &str, text: &str) -> &mut Self {
        let named = json!(field);
        self.until(&format!("[...document.getElementsByName({named})].some((one) => (one.focus(), one.select(), true))"));
        self.types(text)
    }

    pub(super) fn types(&mut self, text: &str) -> &mut Self {
        self.call("Input.insertText", json!({ "text": text }));
        self
    }

    pub(super) fn presses(&mut self, key: &str) -> &mut Self {
        let (text, code) = if key == "Enter" { ("\r", 13) } else { ("", 0) };
        for kind in ["keyDown", "keyUp"] {
            let event =
                json!({ "type": kind, "key": key, "text": text, "windowsVirtualKeyCode": code });
            self.call("Input.dispatchKeyEvent", event);
        }
        self
    }

    /// Checks that this screen does not overflow a phone's width.
    #[track_caller]
    pub(super) fn turns_to_a_phone(&mut self) -> &mut Self {
        self.has_screen(PHONE, "dark");
        self.until(&format!("document.documentElement.scrollWidth === {PHONE}"));
        self.has_screen(DESKTOP, "light");
        self
    }

    #[track_caller]
    pub(super) fn takes_a_picture(&mut self, name: &str, scheme: &str) -> &mut Self {
        if let Some(directory) = std::env::var_os("ALLOT_PICTURES") {
            self.has_screen(DESKTOP, scheme);
            self.until("!document.getElementById('notice').innerText");
            self.until("(document.activeElement.blur(), scrollTo(0, 0), true)");
            let picture = self.call("Page.captureScreenshot", json!({}));
            let picture = STANDARD.decode(picture["data"].as_str().unwrap()).unwrap();
            std::fs::write(
                std::path::Path::new(&directory).join(format!("{name}.png")),
                picture,
            )
            .unwrap();
        }
        self.turns_to_a_phone()
    }

    /// Checks that no script failed, the content security policy blocked nothing, and no request
    /// went to another origin.
    #[track_caller]
    pub(super) fn leaves(&self) {
        assert_eq!(self.browser.errors, [""; 0]);
        let own = format!("{}/", self.master);
        // The browser's own icons in its fields are `data:`.
        let is_foreign = |url: &&String| !url.starts_with(&own) && !url.starts_with("data:");
        assert_eq!(self.browser.requests.iter().find(is_foreign), None);
    }
}
