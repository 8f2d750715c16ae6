//! The state that all template readers collect, and the limits on evaluation.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;

use serde_json::Value;

use super::code::PackedCodeHashes;
use super::tree::{NODE_WEIGHT, TemplateNode};
use super::{Severity, TemplateFinding, TemplateSettings};
use crate::placeholder::{self, Placeholder, PlaceholderValues};
use crate::{Resource, StackResourceKind};

/// The most that all evaluated values may weigh together. It also bounds the time.
const BUDGET: usize = 64 << 20;
/// Twice the nesting of a document, which leaves room for references.
const DEPTH_MAX: usize = 128;
const FINDINGS_MAX: usize = 50_000;
const SECRET_LEN_MAX: usize = 64 * 1024;

/// Shared by reference, because evaluation is recursive.
pub(super) struct TemplateContext {
    pub(super) settings: TemplateSettings,
    pub(super) values: RefCell<PlaceholderValues>,
    pub(super) archives: RefCell<PackedCodeHashes>,
    pub(super) findings: RefCell<BTreeSet<TemplateFinding>>,
    pub(super) resources: RefCell<Vec<Resource>>,
    /// The line of everything that the template declares, whether it is created or not.
    pub(super) lines: RefCell<BTreeMap<String, usize>>,
    /// Which of those needs which.
    pub(super) edges: RefCell<BTreeSet<(Rc<str>, String)>>,
    /// The inputs that the template has asked for.
    pub(super) requested_inputs: RefCell<BTreeSet<String>>,
    /// If so, a refusal may be a mere consequence of that.
    pub(super) has_missing_inputs: Cell<bool>,
    /// The file that is being read, unless it is the template itself.
    pub(super) file: RefCell<Option<PathBuf>>,
    subject: RefCell<Rc<str>>,
    evaluating: RefCell<Vec<String>>,
    budget: Cell<usize>,
    depth: Cell<usize>,
}

impl TemplateContext {
    pub(super) fn new(settings: TemplateSettings, values: PlaceholderValues) -> Self {
        Self {
            settings,
            values: values.into(),
            archives: RefCell::default(),
            findings: RefCell::default(),
            resources: RefCell::default(),
            lines: RefCell::default(),
            edges: RefCell::default(),
            requested_inputs: RefCell::default(),
            has_missing_inputs: false.into(),
            file: RefCell::default(),
            subject: RefCell::new("".into()),
            evaluating: RefCell::default(),
            budget: BUDGET.into(),
            depth: 0.into(),
        }
    }

    /// Sets the resource, input or output that the following findings concern.
    pub(super) fn enter(&self, subject: &str) {
        self.subject.replace(format!("{subject:.255}").into());
    }

    /// Reads something in another file, or about another subject, and returns to the current ones.
    pub(super) fn within<T>(&self, file: Option<PathBuf>, read: impl FnOnce() -> T) -> T {
        let (subject, outer) = (self.subject(), self.file.replace(file));
        let result = read();
        self.subject.replace(subject);
        self.file.replace(outer);
        result
    }

    pub(super) fn subject(&self) -> Rc<str> {
        self.subject.borrow().clone()
    }

    pub(super) fn declare(&self, id: &str, line: usize) {
        self.enter(id);
        if id.is_empty() || id.len() > 255 {
            self.refuse(line, "a resource's name must have 1 to 255 bytes");
        }
        self.lines.borrow_mut().insert(id.to_owned(), line);
    }

    pub(super) fn depend_on(&self, other: &str) {
        self.edges
            .borrow_mut()
            .insert((self.subject(), other.to_owned()));
    }

    pub(super) fn create(&self, kind: StackResourceKind, name: String, spec: Value) {
        let id = self.subject().to_string();
        self.resources.borrow_mut().push(Resource {
            id,
            kind,
            name,
            spec,
            level: 0,
            retain: false,
        });
    }

    pub(super) fn report(&self, severity: Severity, line: usize, text: impl AsRef<str>) {
        // Past a limit all values are null, and findings about them would mislead.
        if self.budget.get() == 0 {
            return;
        }
        let mut text = format!("{:.1000}", self.values.borrow().show(text.as_ref()));
        if let Some(file) = &*self.file.borrow() {
            let name = file.strip_prefix(&self.settings.directory).unwrap_or(file);
            text = format!("in {}: {text}", name.display());
        }
        let subject = self.subject().to_string();
        self.findings.borrow_mut().insert(TemplateFinding {
            line,
            subject,
            severity,
            text,
        });
        if self.findings.borrow().len() == FINDINGS_MAX {
            self.give_up(
                line,
                "the template has too many problems to list; fix the earlier ones",
            );
        }
    }

    pub(super) fn refuse(&self, line: usize, text: impl AsRef<str>) {
        self.report(Severity::Refused, line, text);
    }

    pub(super) fn block(&self, line: usize, text: impl AsRef<str>) {
        self.report(Severity::Blocked, line, text);
    }

    pub(super) fn no_effect(&self, line: usize, text: impl AsRef<str>) {
        self.report(Severity::NoEffect, line, text);
    }

    pub(super) fn note(&self, line: usize, text: impl AsRef<str>) {
        self.report(Severity::Note, line, text);
    }

    /// Refuses a value. Its stand-in causes no further findings.
    pub(super) fn invalid(&self, line: usize, text: impl AsRef<str>) -> TemplateNode {
        self.refuse(line, text);
        unknown(line)
    }

    fn give_up(&self, line: usize, text: &str) {
        if self.budget.replace(0) > 0 {
            let (subject, text) = (self.subject().to_string(), text.to_owned());
            let severity = Severity::Refused;
            self.findings.borrow_mut().insert(TemplateFinding {
                line,
                subject,
                severity,
                text,
            });
        }
    }

    /// Whether a value of this weight may still be made.
    pub(super) fn afford(&self, line: usize, weight: usize) -> bool {
        let left = self.budget.get().saturating_sub(weight);
        if left == 0 {
            let limit = BUDGET >> 20;
            self.give_up(line, &format!("the template's functions expand to more than {limit} MiB; use fewer of them, or split it"));
        }
        self.budget.set(left);
        left > 0
    }

    /// Evaluates a tree. `call` returns the result of a node that is a function call.
    pub(super) fn evaluate(
        &self,
        node: &TemplateNode,
        call: &dyn Fn(&TemplateNode) -> Option<TemplateNode>,
    ) -> TemplateNode {
        let line = node.line;
        if self.depth.get() >= DEPTH_MAX {
            self.give_up(
                line,
                &format!(
                    "values and references are nested more than {DEPTH_MAX} deep; flatten them"
                ),
            );
        }
        if !self.afford(line, NODE_WEIGHT + node.as_str().map_or(0, str::len)) {
            return TemplateNode::default();
        }
        self.depth.set(self.depth.get() + 1);
        let value = match call(node) {
            Some(result) if self.afford(line, result.weight) => result.at(line),
            Some(_) => TemplateNode::default(),
            None => node.with_children(|child| self.evaluate(child, call)),
        };
        self.depth.set(self.depth.get() - 1);
        value
    }

    /// Evaluates something with a name, unless that needs its own value.
    pub(super) fn guarded(
        &self,
        name: String,
        line: usize,
        value: impl FnOnce() -> TemplateNode,
    ) -> TemplateNode {
        let start = self
            .evaluating
            .borrow()
            .iter()
            .position(|other| *other == name);
        if let Some(start) = start {
            let path = self.evaluating.borrow()[start..].join(" -> ");
            return self.invalid(
                line,
                format!("reference cycle: {path} -> {name}; remove one reference"),
            );
        }
        self.evaluating.borrow_mut().push(name);
        let value = value();
        self.evaluating.borrow_mut().pop();
        value
    }

    /// Joins the texts of a list.
    pub(super) fn join(
        &self,
        line: usize,
        parts: &[TemplateNode],
        separator: &str,
    ) -> TemplateNode {
        let texts = parts
            .iter()
            .filter(|part| !part.is_null())
            .map(TemplateNode::as_str);
        let Some(texts) = texts.collect::<Option<Vec<_>>>() else {
            return self.invalid(
                line,
                "only texts and numbers can be joined, not lists or maps",
            );
        };
        match self.afford(line, separator.len().saturating_mul(texts.len())) {
            true => TemplateNode::text(line, texts.join(separator)),
            false => TemplateNode::default(),
        }
    }

    /// The id of a secret value.
    pub(super) fn secret_id(&self, line: usize, name: &str, value: &str) -> String {
        if value.len() > SECRET_LEN_MAX {
            self.refuse(
                line,
                format!("a secret has at most {SECRET_LEN_MAX} bytes; shorten it"),
            );
        }
        self.values.borrow_mut().seal(name, value)
    }

    /// With a placeholder for each text in it.
    pub(super) fn seal(&self, name: &str, node: &TemplateNode) -> TemplateNode {
        match node.as_str() {
            Some(text) if text.is_empty() || placeholder::is_missing(text) => node.clone(),
            Some(text) => {
                let id = self.secret_id(node.line, name, text);
                TemplateNode::text(node.line, Placeholder::Secret(&id).to_string())
            }
            None => node.with_children(|child| self.seal(name, child)),
        }
    }

    /// The text with its secrets. What is made of it must be sealed again.
    pub(super) fn reveal(&self, line: usize, text: &str) -> String {
        let values = self.values.borrow();
        let len = placeholder::within(text)
            .filter_map(|found| values.get(found))
            .map(str::len);
        match self.afford(line, len.sum()) {
            true => values.reveal(text),
            false => String::new(),
        }
    }

    /// Applies a function that looks into a text. The result is secret if the text is.
    pub(super) fn transform(
        &self,
        line: usize,
        text: &str,
        change: impl FnOnce(&str) -> TemplateNode,
    ) -> TemplateNode {
        if placeholder::is_missing(text) {
            return unknown(line);
        }
        if placeholder::within(text).any(|found| matches!(found, Placeholder::Fact(_))) {
            return self.invalid(
                line,
                "this function cannot take a value that is known only after apply",
            );
        }
        match placeholder::has_secret(text) {
            true => self.seal("derived", &change(&self.reveal(line, text))),
            false => change(text),
        }
    }
}

/// Stands for a value that is missing or was refused.
pub(super) fn unknown(line: usize) -> TemplateNode {
    TemplateNode::text(line, Placeholder::Input("?").to_string())
}

pub(super) fn is_unknown(node: &TemplateNode) -> bool {
    node.as_str().is_some_and(placeholder::is_missing)
}
