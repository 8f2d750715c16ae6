//! The parser for `.dag` files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::{Dag, DagNode, DagNodeDescription, DagNodeKind, DagScript, DagVariable};
use crate::internal::submit::lines::shorten;
use crate::internal::submit::quote;

/// The maximum number of nodes in a DAG.
const NODES_MAX: usize = 1_000_000;
/// The maximum number of edges. Each takes 16 bytes.
const EDGES_MAX: usize = 100_000_000;
/// The maximum nesting depth of included and spliced files.
const INCLUDE_DEPTH_MAX: usize = 20;

/// An error in a DAG file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file}, line {line}: {problem}")]
pub struct DagParseError {
    /// The file's name.
    pub file: String,
    /// The line number, from 1. 0 refers to the whole file.
    pub line: usize,
    /// The problem and its fix.
    pub problem: String,
}

/// Reads a file by its path, relative to the DAG's directory.
pub type DagFileReader<'a> = &'a dyn Fn(&Path) -> std::io::Result<String>;

/// A group of nodes under one name: its initial nodes, which have no parents in it, and its
/// terminal nodes, which have no children in it.
#[derive(Debug, Clone, Default)]
struct Splice {
    initial_nodes: Vec<usize>,
    terminal_nodes: Vec<usize>,
}

struct DagParser<'a> {
    files: DagFileReader<'a>,
    graph: Dag,
    n_edges: usize,
    names: BTreeMap<String, usize>,
    splices: BTreeMap<String, Splice>,
    descriptions: BTreeMap<String, String>,
    /// The nodes on each numbered pin, by the prefix of their splice and `PIN_IN` or `PIN_OUT`.
    pins: BTreeMap<(String, String), BTreeMap<i32, Vec<usize>>>,
}

/// The location of a line, and the prefix of the names in it.
#[derive(Clone)]
struct DagLocation<'a> {
    file: &'a str,
    line: usize,
    /// `splice+` for each enclosing splice.
    prefix: &'a str,
    /// The directory of the enclosing splices.
    dir: &'a str,
    depth: usize,
}

impl DagLocation<'_> {
    /// A category belongs to its splice, unless its name starts with `+`.
    fn category(&self, name: &str) -> String {
        let prefix = if name.starts_with('+') {
            ""
        } else {
            self.prefix
        };
        format!("{prefix}{name}")
    }

    fn error(&self, problem: impl Into<String>) -> DagParseError {
        DagParseError {
            file: self.file.to_owned(),
            line: self.line,
            problem: problem.into(),
        }
    }
}

/// Parses a DAG and all files that it includes.
///
/// # Errors
/// The first invalid line, or a dependency cycle.
pub fn read(file: &str, files: DagFileReader<'_>) -> Result<Dag, DagParseError> {
    read_all(file, &[], files)
}

/// Reads several DAG files as one DAG. With `others`, node names start with `0.`, `1.` and so on.
///
/// # Errors
/// The first invalid line in any of the files, or a dependency cycle.
pub fn read_all(
    file: &str,
    others: &[String],
    files: DagFileReader<'_>,
) -> Result<Dag, DagParseError> {
    let mut parser = DagParser {
        files,
        graph: Dag::default(),
        n_edges: 0,
        names: BTreeMap::new(),
        splices: BTreeMap::new(),
        descriptions: BTreeMap::new(),
        pins: BTreeMap::new(),
    };
    let location = DagLocation {
        file,
        line: 0,
        prefix: "",
        dir: "",
        depth: 0,
    };
    let dag_files = std::iter::once(file).chain(others.iter().map(String::as_str));
    for (number, file) in dag_files.enumerate() {
        let prefix = others.first().map(|_| format!("{number}."));
        parser.parse_file(&DagLocation {
            file,
            prefix: &prefix.unwrap_or_default(),
            ..location
        })?;
    }
    for node in &mut parser.graph.nodes {
        for edges in [&mut node.parents, &mut node.children] {
            edges.sort_unstable();
            edges.dedup();
        }
        // A description may be defined after the nodes that use it.
        if let DagNodeDescription::File(name) = &node.description
            && let Some(text) = parser.descriptions.get(name)
        {
            node.description = DagNodeDescription::Text(text.clone());
        }
    }
    if let Some(name) = find_cycle(&parser.graph) {
        let problem = format!("{name} depends on itself; remove the cycle");
        return Err(location.error(problem));
    }
    Ok(parser.graph)
}

/// Returns a node that a dependency cycle blocks, if there is a cycle.
fn find_cycle(graph: &Dag) -> Option<&str> {
    let mut n_pending_parents: Vec<usize> =
        graph.nodes.iter().map(|node| node.parents.len()).collect();
    let mut free: Vec<usize> = (0..n_pending_parents.len())
        .filter(|index| n_pending_parents.get(*index) == Some(&0))
        .collect();
    while let Some(index) = free.pop() {
        for child in graph
            .nodes
            .get(index)
            .into_iter()
            .flat_map(|node| &node.children)
        {
            if let Some(n_pending) = n_pending_parents.get_mut(*child) {
                *n_pending -= 1;
                if *n_pending == 0 {
                    free.push(*child);
                }
            }
        }
    }
    let index = n_pending_parents
        .iter()
        .position(|n_pending| *n_pending > 0)?;
    graph.nodes.get(index).map(|node| node.name.as_str())
}

impl DagParser<'_> {
    fn parse_file(&mut self, location: &DagLocation<'_>) -> Result<(), DagParseError> {
        if location.depth > INCLUDE_DEPTH_MAX {
            return Err(location.error("the file includes itself; remove the cycle"));
        }
        let text = (self.files)(Path::new(location.file));
        let text =
            text.map_err(|error| location.error(format!("cannot read the file: {error}")))?;
        // Names may be used before the lines that define them.
        let mut later = Vec::new();
        let mut lines = text.lines().zip(1..);
        while let Some((line, number)) = lines.next() {
            let mut line = line.trim().to_owned();
            while let Some(head) = line.strip_suffix('\\') {
                let more = lines.next().map_or("", |(more, _)| more);
                line = format!("{head}{}", more.trim());
            }
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let location = DagLocation {
                line: number,
                ..location.clone()
            };
            let (word, rest) = split_word(&line);
            let word = word.to_ascii_uppercase();
            let mut block = || {
                let mut text = String::new();
                loop {
                    let (line, _) = lines.next()?;
                    if line.trim() == "}" {
                        return Some(text);
                    }
                    text.push_str(line);
                    text.push('\n');
                }
            };
            match word.as_str() {
                "JOB" | "NODE" | "FINAL" | "SERVICE" | "PROVISIONER" => {
                    let node_kind = match word.as_str() {
                        "FINAL" => DagNodeKind::Final,
                        "SERVICE" => DagNodeKind::Service,
                        "PROVISIONER" => DagNodeKind::Provisioner,
                        _ => DagNodeKind::Job,
                    };
                    let inline = rest.ends_with('{').then(&mut block);
                    let inline = inline.map(|text| text.ok_or_else(|| unclosed(&location)));
                    self.parse_node(&location, rest, inline.transpose()?, node_kind)?;
                }
                "SUBMIT-DESCRIPTION" => {
                    let (name, open) = split_word(rest);
                    if open != "{" {
                        return Err(location.error(
                            "write `SUBMIT-DESCRIPTION name {` and close it with a line `}`",
                        ));
                    }
                    let text = block().ok_or_else(|| unclosed(&location))?;
                    self.descriptions.insert(name.to_owned(), text);
                }
                "SUBDAG" => self.parse_subdag(&location, rest)?,
                "SPLICE" => self.parse_splice(&location, rest)?,
                "INCLUDE" => self.parse_file(&DagLocation {
                    file: &joined(location.dir, split_path(rest).0),
                    line: 0,
                    depth: location.depth + 1,
                    ..location
                })?,
                _ => later.push((location, word, rest.to_owned())),
            }
        }
        for (location, word, rest) in later {
            self.parse_directive(&location, &word, &rest)?;
        }
        Ok(())
    }

    fn parse_node(
        &mut self,
        location: &DagLocation<'_>,
        rest: &str,
        inline: Option<String>,
        node_kind: DagNodeKind,
    ) -> Result<(), DagParseError> {
        let (name, rest) = split_word(rest);
        let (file, rest) = split_path(rest);
        if name.is_empty() || file.is_empty() {
            return Err(
                location.error("a node needs a name and a submit file: `JOB name file.sub`")
            );
        }
        let description = match (inline, self.descriptions.get(file)) {
            (Some(text), _) => DagNodeDescription::Text(text),
            (None, Some(text)) => DagNodeDescription::Text(text.clone()),
            (None, None) => DagNodeDescription::File(file.to_owned()),
        };
        let index = self.add_node(location, name, description, rest)?;
        if node_kind == DagNodeKind::Provisioner
            && self.graph.nodes.iter().any(|node| node.kind == node_kind)
        {
            return Err(location.error("duplicate PROVISIONER node; only one is allowed"));
        }
        self.graph.nodes[index].kind = node_kind;
        if node_kind == DagNodeKind::Final {
            if self.graph.final_node.is_some() {
                return Err(location.error("duplicate FINAL node; only one is allowed"));
            }
            self.graph.final_node = Some(index);
        }
        Ok(())
    }

    fn parse_subdag(
        &mut self,
        location: &DagLocation<'_>,
        rest: &str,
    ) -> Result<(), DagParseError> {
        let (kind, rest) = split_word(rest);
        let (name, rest) = split_word(rest);
        let (file, rest) = split_path(rest);
        if !kind.eq_ignore_ascii_case("EXTERNAL") || file.is_empty() {
            return Err(location.error("write `SUBDAG EXTERNAL name file.dag`"));
        }
        self.add_node(
            location,
            name,
            DagNodeDescription::SubDag(file.to_owned()),
            rest,
        )?;
        Ok(())
    }

    fn add_node(
        &mut self,
        location: &DagLocation<'_>,
        name: &str,
        description: DagNodeDescription,
        options: &str,
    ) -> Result<usize, DagParseError> {
        let (mut dir, mut noop, mut done) = (location.dir.to_owned(), false, false);
        let mut options = options;
        while let (word, rest) = split_word(options)
            && !word.is_empty()
        {
            options = rest;
            match word.to_ascii_uppercase().as_str() {
                "DIR" => {
                    let (name, rest) = split_path(rest);
                    (dir, options) = (joined(&dir, name), rest);
                }
                "NOOP" => noop = true,
                "DONE" => done = true,
                "{" => {}
                _ => {
                    let problem =
                        format!("{:?} is invalid; expected DIR, NOOP or DONE", shorten(word));
                    return Err(location.error(problem));
                }
            }
        }
        let name = format!("{}{name}", location.prefix);
        let index = self.graph.nodes.len();
        if index >= NODES_MAX {
            return Err(location.error(format!(
                "the DAG exceeds the limit of {NODES_MAX} nodes; split it"
            )));
        }
        if self.names.insert(name.clone(), index).is_some() {
            return Err(location.error(format!("node {name} already exists; choose another name")));
        }
        self.graph.nodes.push(DagNode {
            name,
            description,
            dir,
            noop,
            done,
            parents: Vec::new(),
            children: Vec::new(),
            retries: (0, None),
            kind: DagNodeKind::Job,
            hold: None,
            save_point: None,
            pre: None,
            post: None,
            pre_skip: None,
            priority: 0,
            variables: Vec::new(),
            category: None,
            abort: None,
        });
        Ok(index)
    }

    fn parse_splice(
        &mut self,
        location: &DagLocation<'_>,
        rest: &str,
    ) -> Result<(), DagParseError> {
        let words: Vec<&str> = rest.split_whitespace().collect();
        let (name, file, dir) = match words.as_slice() {
            [name, file] => (name, file, ""),
            [name, file, word, dir] if word.eq_ignore_ascii_case("DIR") => (name, file, *dir),
            _ => return Err(location.error("write `SPLICE name file.dag`")),
        };
        let (prefix, dir) = (
            format!("{}{name}+", location.prefix),
            joined(location.dir, dir),
        );
        let file = joined(&dir, file);
        let before = self.graph.nodes.len();
        self.parse_file(&DagLocation {
            file: &file,
            line: 0,
            prefix: &prefix,
            dir: &dir,
            depth: location.depth + 1,
        })?;
        let spliced_nodes = before..self.graph.nodes.len();
        let ends = |neighbours: fn(&DagNode) -> &Vec<usize>| {
            let is_end = |index: &usize| {
                self.graph
                    .nodes
                    .get(*index)
                    .is_some_and(|n| n.kind == DagNodeKind::Job && neighbours(n).is_empty())
            };
            spliced_nodes.clone().filter(is_end).collect()
        };
        let splice = Splice {
            initial_nodes: ends(|node| &node.parents),
            terminal_nodes: ends(|node| &node.children),
        };
        let name = format!("{}{name}", location.prefix);
        self.splices.insert(name, splice);
        Ok(())
    }

    /// Resolves a name to one node, the nodes of a splice, or all nodes. For a splice,
    /// `wants_initial` selects its initial nodes rather than its terminal nodes.
    fn resolve_nodes(
        &self,
        location: &DagLocation<'_>,
        name: &str,
        wants_initial: bool,
    ) -> Result<Vec<usize>, DagParseError> {
        if name.eq_ignore_ascii_case("ALL_NODES") {
            let all = self.graph.nodes.iter().enumerate();
            // Not the nodes of this file's splices.
            let nodes_in_scope = all.filter(|(_, node)| {
                let name = node.name.strip_prefix(location.prefix);
                name.is_some_and(|name| {
                    let splice = name.split_once('+').map(|(splice, _)| splice);
                    splice.is_none_or(|splice| {
                        !self
                            .splices
                            .contains_key(&format!("{}{splice}", location.prefix))
                    })
                })
            });
            return Ok(nodes_in_scope
                .map(|(index, _)| index)
                .filter(|index| self.graph.nodes[*index].kind == DagNodeKind::Job)
                .collect());
        }
        let qualified_name = format!("{}{name}", location.prefix);
        if let Some(index) = self.names.get(&qualified_name) {
            return Ok(vec![*index]);
        }
        match self.splices.get(&qualified_name) {
            Some(splice) if wants_initial => Ok(splice.initial_nodes.clone()),
            Some(splice) => Ok(splice.terminal_nodes.clone()),
            None => Err(location.error(format!("node {:?} not found", shorten(name)))),
        }
    }

    /// Handles a line that configures nodes or the whole DAG.
    fn parse_directive(
        &mut self,
        location: &DagLocation<'_>,
        word: &str,
        rest: &str,
    ) -> Result<(), DagParseError> {
        let (name, tail) = split_word(rest);
        match word {
            "PARENT" => return self.parse_edges(location, rest),
            "SCRIPT" => return self.parse_script(location, rest),
            "MAXJOBS" => {
                let max = number(location, tail)?;
                let max = usize::try_from(max).unwrap_or(0);
                self.graph
                    .categories
                    .insert(location.category(name), max.max(1));
                return Ok(());
            }
            "SET_JOB_ATTR" => {
                let (name, value) = rest.split_once('=').unwrap_or((rest, ""));
                self.graph.attributes.push(DagVariable {
                    name: format!("+{}", name.trim()),
                    value: value.trim().to_owned(),
                    is_appended: None,
                });
                return Ok(());
            }
            "DOT" => {
                self.graph.dot_file = Some(name.to_owned());
                for option in tail.to_ascii_uppercase().split_whitespace() {
                    match option {
                        "UPDATE" => self.graph.updates_dot_file = true,
                        "DONT-OVERWRITE" | "INCLUDE" => {
                            let warning =
                                format!("line {}: `DOT {option}` has no effect", location.line);
                            self.graph.warnings.push(warning);
                        }
                        _ => {}
                    }
                }
            }
            "NODE_STATUS_FILE" => self.graph.status_file = Some(name.to_owned()),
            "REJECT" => {
                let problem = "the file contains REJECT, which marks it as not runnable";
                return Err(location.error(problem));
            }
            "CONFIG" => self.graph.config = Some(joined(location.dir, name)),
            "JOBSTATE_LOG" => self.graph.jobstate_log = Some(name.to_owned()),
            "ENV" if name.eq_ignore_ascii_case("GET") => {
                let names = tail.split([' ', '\t', ',']).filter(|name| !name.is_empty());
                self.graph.inherited.extend(names.map(str::to_owned));
            }
            "ENV" if name.eq_ignore_ascii_case("SET") => {
                let set =
                    quote::environment(tail).map_err(|error| location.error(error.to_string()))?;
                self.graph.environment.extend(set);
            }
            "ENV" => {
                return Err(
                    location.error("write `ENV GET NAME` or `ENV SET NAME=value;OTHER=value`")
                );
            }
            "PIN_IN" | "PIN_OUT" => {
                let nodes = self.resolve_nodes(location, name, word == "PIN_IN")?;
                let pins = self
                    .pins
                    .entry((location.prefix.to_owned(), word.to_owned()));
                let pin = pins.or_default().entry(number(location, tail)?);
                pin.or_default().extend(nodes);
            }
            "CONNECT" => return self.connect(location, name, tail),
            "RETRY" | "PRE_SKIP" | "PRIORITY" | "VARS" | "CATEGORY" | "ABORT-DAG-ON" | "DONE"
            | "SAVE_POINT_FILE" => {
                for index in self.resolve_nodes(location, name, true)? {
                    if let Some(node) = self.graph.nodes.get_mut(index) {
                        apply_node_directive(location, node, word, tail)?;
                    }
                }
            }
            _ => {
                let problem = format!("{:?} is not a valid DAG keyword", shorten(word));
                return Err(location.error(problem));
            }
        }
        Ok(())
    }

    fn parse_edges(&mut self, location: &DagLocation<'_>, rest: &str) -> Result<(), DagParseError> {
        let words: Vec<&str> = rest.split_whitespace().collect();
        let index = words
            .iter()
            .position(|word| word.eq_ignore_ascii_case("CHILD"));
        let (parents, children) = match index.map(|index| words.split_at(index)) {
            Some((parents, [_, children @ ..])) if !parents.is_empty() && !children.is_empty() => {
                (parents, children)
            }
            _ => return Err(location.error("write `PARENT a b CHILD c d`")),
        };
        let resolve_all = |names: &[&str], wants_initial| -> Result<Vec<usize>, DagParseError> {
            let found: Result<Vec<_>, _> = names
                .iter()
                .map(|name| self.resolve_nodes(location, name, wants_initial))
                .collect();
            Ok(found?.concat())
        };
        let (parents, children) = (resolve_all(parents, false)?, resolve_all(children, true)?);
        self.link(location, &parents, &children)
    }

    /// Makes the nodes on each output pin of one splice parents of those on the other's input pin.
    fn connect(
        &mut self,
        location: &DagLocation<'_>,
        from: &str,
        to: &str,
    ) -> Result<(), DagParseError> {
        let pins = |splice: &str, word: &str| {
            let key = (format!("{}{splice}+", location.prefix), word.to_owned());
            let missing = || {
                location.error(format!(
                    "splice {:?} not found, or it has no {word}",
                    shorten(splice)
                ))
            };
            self.pins.get(&key).cloned().ok_or_else(missing)
        };
        let (outputs, inputs) = (pins(from, "PIN_OUT")?, pins(to, "PIN_IN")?);
        if !outputs.keys().eq(inputs.keys()) {
            return Err(location.error(format!(
                "the PIN_OUT numbers of {from} differ from the PIN_IN numbers of {to}"
            )));
        }
        let mut pairs = outputs.values().zip(inputs.values());
        pairs.try_for_each(|(parents, children)| self.link(location, parents, children))
    }

    fn link(
        &mut self,
        location: &DagLocation<'_>,
        parents: &[usize],
        children: &[usize],
    ) -> Result<(), DagParseError> {
        let nodes = &mut self.graph.nodes;
        if parents
            .iter()
            .chain(children)
            .any(|index| nodes[*index].kind != DagNodeKind::Job)
        {
            return Err(location
                .error("FINAL, SERVICE and PROVISIONER nodes cannot have parents or children"));
        }
        self.n_edges = self
            .n_edges
            .saturating_add(parents.len().saturating_mul(children.len()));
        if self.n_edges > EDGES_MAX {
            return Err(location.error(format!(
                "the DAG exceeds the limit of {EDGES_MAX} edges; put a NOOP node between many \
                 parents and many children"
            )));
        }
        parents
            .iter()
            .for_each(|index| nodes[*index].children.extend(children));
        children
            .iter()
            .for_each(|index| nodes[*index].parents.extend(parents));
        Ok(())
    }

    /// Parses `SCRIPT [DEFER 4 60] [DEBUG file all] PRE name program arguments`.
    fn parse_script(
        &mut self,
        location: &DagLocation<'_>,
        rest: &str,
    ) -> Result<(), DagParseError> {
        let (mut word, mut rest) = split_word(rest);
        let (mut defer, mut stdout, mut stderr) = (None, None, None);
        loop {
            match word.to_ascii_uppercase().as_str() {
                "DEFER" => {
                    let (status, tail) = split_word(rest);
                    let (seconds, tail) = split_word(tail);
                    let seconds = u64::try_from(number(location, seconds)?).unwrap_or(0);
                    defer = Some((number(location, status)?, seconds));
                    (word, rest) = split_word(tail);
                }
                "DEBUG" => {
                    let (file, tail) = split_word(rest);
                    let (which, tail) = split_word(tail);
                    let unless =
                        |other| (!which.eq_ignore_ascii_case(other)).then(|| file.to_owned());
                    (stdout, stderr) = (unless("STDERR"), unless("STDOUT"));
                    (word, rest) = split_word(tail);
                }
                _ => break,
            }
        }
        let (name, line) = split_word(rest);
        let script = DagScript {
            line: line.to_owned(),
            stdout,
            stderr,
            defer,
        };
        if line.is_empty() {
            return Err(location.error("write `SCRIPT PRE name program arguments`"));
        }
        for index in self.resolve_nodes(location, name, true)? {
            let Some(node) = self.graph.nodes.get_mut(index) else {
                continue;
            };
            match word.to_ascii_uppercase().as_str() {
                "PRE" => node.pre = Some(script.clone()),
                "HOLD" => node.hold = Some(script.clone()),
                "POST" => node.post = Some(script.clone()),
                _ => {
                    let problem =
                        format!("{:?} is invalid; expected PRE, POST or HOLD", shorten(word));
                    return Err(location.error(problem));
                }
            }
        }
        Ok(())
    }
}

fn unclosed(location: &DagLocation<'_>) -> DagParseError {
    location.error("the `{` is never closed; end the description with a line `}`")
}

/// The first word, and what follows it.
fn split_word(text: &str) -> (&str, &str) {
    let text = text.trim();
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (word, rest.trim_start())
}

/// As [`split_word`], but the word may be in double quotes.
fn split_path(text: &str) -> (&str, &str) {
    let quoted = text
        .trim()
        .strip_prefix('"')
        .and_then(|rest| rest.split_once('"'));
    quoted.map_or_else(
        || split_word(text),
        |(word, rest)| (word, rest.trim_start()),
    )
}

fn joined(dir: &str, name: &str) -> String {
    if name.is_empty() {
        return dir.to_owned();
    }
    PathBuf::from(dir).join(name).to_string_lossy().into_owned()
}

fn number(location: &DagLocation<'_>, text: &str) -> Result<i32, DagParseError> {
    let number = text.trim().parse();
    number.map_err(|_| location.error(format!("{:?} is not a valid number", shorten(text))))
}

fn apply_node_directive(
    location: &DagLocation<'_>,
    node: &mut DagNode,
    word: &str,
    rest: &str,
) -> Result<(), DagParseError> {
    let (first, tail) = split_word(rest);
    match word {
        "RETRY" => {
            let (unless, value) = split_word(tail);
            let until = match unless.to_ascii_uppercase().as_str() {
                "" => None,
                "UNLESS-EXIT" => Some(number(location, value)?),
                _ => return Err(location.error("write `RETRY name 3 UNLESS-EXIT 2`")),
            };
            node.retries = (u32::try_from(number(location, first)?).unwrap_or(0), until);
        }
        "PRE_SKIP" => node.pre_skip = Some(number(location, first)?),
        "PRIORITY" => node.priority = number(location, first)?,
        "CATEGORY" => node.category = Some(location.category(first)),
        "DONE" => node.done = true,
        "SAVE_POINT_FILE" => {
            let graph = location.file.rsplit('/').next().unwrap_or_default();
            node.save_point = Some(if first.is_empty() {
                format!("{}-{graph}.save", node.name)
            } else {
                first.to_owned()
            });
        }
        "ABORT-DAG-ON" => {
            let (word, value) = split_word(tail);
            let code = if word.eq_ignore_ascii_case("RETURN") {
                Some(number(location, value)?)
            } else {
                None
            };
            node.abort = Some((number(location, first)?, code));
        }
        _ => {
            let (rest, is_appended) = match first.to_ascii_uppercase().as_str() {
                "PREPEND" => (tail, Some(false)),
                "APPEND" => (tail, Some(true)),
                _ => (rest, None),
            };
            let wrong = || {
                let problem = format!(
                    "{:?} is not a valid list of variables; write name=\"value\", with \\\" and \
                     \\\\ in it",
                    shorten(rest)
                );
                location.error(problem)
            };
            let variables = variables(rest).ok_or_else(wrong)?;
            node.variables
                .extend(variables.into_iter().map(|(name, value)| DagVariable {
                    name,
                    value,
                    is_appended,
                }));
        }
    }
    Ok(())
}

/// Parses the variables of a `VARS` line, such as `a="1" b = "with \"quotes\""`.
fn variables(text: &str) -> Option<Vec<(String, String)>> {
    let mut pairs = Vec::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let (name, tail) = rest.split_once('=')?;
        let name = name.trim();
        let mut chars = tail.trim_start().strip_prefix('"')?.chars();
        let mut value = String::new();
        loop {
            match chars.next()? {
                '"' => break,
                '\\' => match chars.next()? {
                    c @ ('"' | '\\') => value.push(c),
                    c => value.extend(['\\', c]),
                },
                c => value.push(c),
            }
        }
        if name.is_empty() || name.contains(char::is_whitespace) {
            return None;
        }
        pairs.push((name.to_owned(), value));
        rest = chars.as_str().trim_start();
    }
    (!pairs.is_empty()).then_some(pairs)
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{DagFileReader as Files, DagParseError as ReadError};

#[cfg(test)]
mod tests {
    use super::*;

    fn graph(files: &[(&str, &str)]) -> Result<Dag, DagParseError> {
        read("x.dag", &|path| {
            let file = files.iter().find(|(name, _)| Path::new(name) == path);
            Ok(file.ok_or(std::io::ErrorKind::NotFound)?.1.to_owned())
        })
    }

    #[test]
    fn a_splice_keeps_its_directory_categories_and_variables() {
        let top =
            "JOB a \"a b.sub\" DIR \"c d\" NOOP\nSPLICE s y.dag DIR sub\nVARS ALL_NODES x=\"1\"\n";
        let inner = "JOB b x\nJOB c x\nCATEGORY b own\nCATEGORY c +shared\n";
        let files = [
            ("x.dag", top),
            ("sub/y.dag", "INCLUDE z.dag"),
            ("sub/z.dag", inner),
        ];
        let nodes = graph(&files).unwrap().nodes;
        assert_eq!(
            nodes[0].description,
            DagNodeDescription::File("a b.sub".to_owned())
        );
        assert_eq!((nodes[0].dir.as_str(), nodes[0].noop), ("c d", true));
        let found = nodes
            .iter()
            .map(|node| (node.variables.len(), node.category.as_deref()));
        assert!(found.eq([(1, None), (0, Some("s+own")), (0, Some("+shared"))]));
    }

    #[test]
    fn connect_links_pins_with_the_same_number() {
        let top = ("x.dag", "SPLICE l l.dag\nSPLICE r r.dag\nCONNECT l r\n");
        let left = ("l.dag", "JOB a x\nJOB b x\nPIN_OUT a 1\nPIN_OUT b 2\n");
        let right = ("r.dag", "JOB c x\nJOB d x\nPIN_IN c 2\nPIN_IN d 1\n");
        let nodes = graph(&[top, left, right]).unwrap().nodes;
        assert_eq!((&nodes[2].parents, &nodes[3].parents), (&vec![1], &vec![0]));
        assert!(graph(&[top, left, ("r.dag", "JOB c x\nPIN_IN c 1\n")]).is_err());
    }
}
