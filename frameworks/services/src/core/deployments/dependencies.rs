//! The order in which apps start: each after the dependencies of itself and of its enclosing
//! groups.
//!
//! Apps form layers: those without dependencies, then those that depend only on these, and so on. A
//! group is two nodes of the graph, a begin before all its contents and an end after them. A
//! dependency between two large groups therefore costs one edge.

use std::collections::{BTreeMap, VecDeque};

use crate::core::id::{AppId, GroupId};

/// The layer of each app that depends on something, or that something depends on, from 1.
pub type Layers = BTreeMap<AppId, usize>;

/// Apps and groups, each with the paths of its dependencies. Paths that do not exist are ignored.
#[derive(Debug, Default)]
pub struct Dependencies<'a> {
    /// All apps.
    pub apps: BTreeMap<&'a AppId, &'a [String]>,
    /// The groups that depend on something.
    pub groups: BTreeMap<&'a GroupId, &'a [String]>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DependencyNodeKind {
    App,
    Begin,
    End,
}

#[derive(Debug)]
struct DependencyNode<'a> {
    kind: DependencyNodeKind,
    path: &'a str,
    /// The node's successors.
    next: Vec<usize>,
    /// The number of predecessors that have no layer yet.
    waits_for: usize,
    layer: usize,
}

#[derive(Debug, Default)]
struct DependencyGraph<'a> {
    nodes: Vec<DependencyNode<'a>>,
    groups: BTreeMap<GroupId, (usize, usize)>,
}

impl<'a> DependencyGraph<'a> {
    fn add(&mut self, kind: DependencyNodeKind, path: &'a str) -> usize {
        self.nodes.push(DependencyNode {
            kind,
            path,
            next: Vec::new(),
            waits_for: 0,
            layer: 0,
        });
        self.nodes.len() - 1
    }

    fn add_edge(&mut self, before: usize, after: usize) {
        if let Some(node) = self.nodes.get_mut(before) {
            node.next.push(after);
        }
        if let Some(node) = self.nodes.get_mut(after) {
            node.waits_for += 1;
        }
    }

    /// The begin and end nodes of a group, created together with its ancestors' if necessary.
    fn group(&mut self, id: &GroupId) -> (usize, usize) {
        if let Some(known) = self.groups.get(id) {
            return *known;
        }
        let (begin, end) = (
            self.add(DependencyNodeKind::Begin, ""),
            self.add(DependencyNodeKind::End, ""),
        );
        self.groups.insert(id.clone(), (begin, end));
        if let Some(parent) = id.group() {
            let parent = self.group(&parent);
            self.add_edge(parent.0, begin);
            self.add_edge(end, parent.1);
        }
        (begin, end)
    }

    /// Assigns each node its layer. Returns whether all nodes got one.
    fn assign_layers(&mut self) -> bool {
        let free = |(i, node): (usize, &DependencyNode<'_>)| (node.waits_for == 0).then_some(i);
        let mut ready: VecDeque<usize> = self.nodes.iter().enumerate().filter_map(free).collect();
        let mut n_placed = 0;
        while let Some(i) = ready.pop_front() {
            n_placed += 1;
            let Some(node) = self.nodes.get_mut(i) else {
                continue;
            };
            node.layer += usize::from(node.kind == DependencyNodeKind::App);
            let layer = node.layer;
            for after in std::mem::take(&mut node.next) {
                if let Some(node) = self.nodes.get_mut(after) {
                    node.layer = node.layer.max(layer);
                    node.waits_for -= 1;
                    if node.waits_for == 0 {
                        ready.push_back(after);
                    }
                }
            }
        }
        n_placed == self.nodes.len()
    }

    /// The apps of one cycle among the nodes without a layer, each followed by one that it depends
    /// on.
    fn cycle(&self) -> Vec<String> {
        let is_unplaced = |i: &usize| self.nodes.get(*i).is_some_and(|node| node.waits_for > 0);
        // Every remaining node has a remaining predecessor, so walking backwards must reach a
        // cycle.
        let mut predecessors: BTreeMap<usize, usize> = BTreeMap::new();
        for (i, node) in self
            .nodes
            .iter()
            .enumerate()
            .filter(|(i, _)| is_unplaced(i))
        {
            predecessors.extend(node.next.iter().map(|after| (*after, i)));
        }
        let Some(mut current) = predecessors.keys().copied().find(is_unplaced) else {
            return Vec::new();
        };
        let mut seen: BTreeMap<usize, usize> = BTreeMap::new();
        let mut visited = Vec::new();
        while !seen.contains_key(&current) {
            seen.insert(current, visited.len());
            visited.push(current);
            let Some(earlier) = predecessors.get(&current) else {
                break;
            };
            current = *earlier;
        }
        let first = seen.get(&current).copied().unwrap_or(0);
        let cycle = visited
            .iter()
            .skip(first)
            .filter_map(|i| self.nodes.get(*i));
        let apps = cycle.filter(|node| node.kind == DependencyNodeKind::App);
        apps.map(|node| node.path.to_owned()).collect()
    }
}

impl Dependencies<'_> {
    /// The layer of each app.
    ///
    /// # Errors
    /// The apps of a dependency cycle, each followed by one that it waits for.
    pub fn layers(&self) -> Result<Layers, Vec<String>> {
        if self.groups.is_empty()
            && self
                .apps
                .values()
                .all(|dependencies| dependencies.is_empty())
        {
            return Ok(Layers::new());
        }
        let mut graph = DependencyGraph::default();
        let mut apps: BTreeMap<&str, usize> = BTreeMap::new();
        for id in self.apps.keys() {
            let (begin, end) = graph.group(&id.group());
            let app = graph.add(DependencyNodeKind::App, id.as_str());
            graph.add_edge(begin, app);
            graph.add_edge(app, end);
            apps.insert(id.as_str(), app);
        }
        let of_apps = self
            .apps
            .iter()
            .map(|(id, dependencies)| (apps.get(id.as_str()), dependencies));
        let of_groups = self.groups.iter();
        let of_groups = of_groups.map(|(id, dependencies)| {
            (graph.groups.get(*id).map(|(begin, _)| begin), dependencies)
        });
        let mut edges = Vec::new();
        for (after, dependencies) in of_apps.chain(of_groups) {
            for path in *dependencies {
                let app = apps.get(path.as_str());
                let before = app.or_else(|| Some(&graph.groups.get(path.as_str())?.1));
                edges.extend(before.copied().zip(after.copied()));
            }
        }
        for (before, after) in edges {
            graph.add_edge(before, after);
        }
        if !graph.assign_layers() {
            return Err(graph.cycle());
        }
        let placed = self.apps.keys().filter_map(|id| {
            let node = graph.nodes.get(*apps.get(id.as_str())?)?;
            Some(((*id).clone(), node.layer))
        });
        Ok(placed.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses one `/a: /b /c` per line. A path that ends in a slash is a group.
    fn layers(text: &str) -> Result<Vec<(String, usize)>, Vec<String>> {
        let (mut apps, mut groups) = (BTreeMap::new(), BTreeMap::new());
        for line in text.split(';') {
            let (id, dependencies) = line.split_once(':').unwrap();
            let dependencies: Vec<String> =
                dependencies.split_whitespace().map(str::to_owned).collect();
            match id.trim().strip_suffix('/') {
                Some(group) => groups
                    .insert(GroupId::parse(group).unwrap(), dependencies)
                    .is_some(),
                None => apps
                    .insert(AppId::parse(id.trim()).unwrap(), dependencies)
                    .is_some(),
            };
        }
        let all = Dependencies {
            apps: apps
                .iter()
                .map(|(id, dependencies)| (id, dependencies.as_slice()))
                .collect(),
            groups: groups
                .iter()
                .map(|(id, dependencies)| (id, dependencies.as_slice()))
                .collect(),
        };
        let layers = all.layers()?;
        Ok(layers
            .into_iter()
            .map(|(id, n)| (id.to_string(), n))
            .collect())
    }

    fn layer(layers: &[(String, usize)], app: &str) -> usize {
        layers.iter().find(|(id, _)| id == app).unwrap().1
    }

    #[test]
    fn the_longest_path_decides_the_layer() {
        let found = layers("/db:; /cache: /db; /web: /cache /db; /alone:").unwrap();
        let numbers: Vec<usize> = ["/db", "/cache", "/web", "/alone"]
            .iter()
            .map(|app| layer(&found, app))
            .collect();
        assert_eq!(numbers, [1, 2, 3, 1]);
    }

    #[test]
    fn a_group_stands_for_all_that_is_in_it_on_both_sides() {
        let found = layers(
            "/shop/data/db:; /shop/data/deep/log: /shop/data/db; /shop/web/a:; /shop/web/b/c:; \
             /shop/web/: /shop/data",
        )
        .unwrap();
        assert_eq!(layer(&found, "/shop/data/deep/log"), 2);
        assert_eq!(layer(&found, "/shop/web/a"), 3);
        assert_eq!(layer(&found, "/shop/web/b/c"), 3);
    }

    #[test]
    fn a_cycle_is_named_and_missing_dependencies_are_ignored() {
        let cycle = layers("/a: /b; /b: /c; /c: /a; /d: /a").unwrap_err();
        assert_eq!(cycle.len(), 3, "{cycle:?}");
        assert!(!cycle.contains(&"/d".to_owned()));
        assert!(layers("/x/a: /x").is_err(), "its own group");
        assert!(layers("/x/a:; /y/b:; /x/: /y; /y/: /x").is_err());
        assert!(layers("/a: /nobody").is_ok());
    }

    #[test]
    fn large_groups_that_depend_on_each_other_cost_no_more_than_their_apps() {
        let apps: Vec<AppId> = (0..4000)
            .map(|i| AppId::parse(&format!("/{}/{i}", if i % 2 == 0 { "a" } else { "b" })).unwrap())
            .collect();
        let (b, dependencies) = (GroupId::parse("/b").unwrap(), ["/a".to_owned()]);
        let all = Dependencies {
            apps: apps.iter().map(|id| (id, [].as_slice())).collect(),
            groups: BTreeMap::from([(&b, dependencies.as_slice())]),
        };
        let layers = all.layers().unwrap();
        assert!(
            apps.iter()
                .all(|id| layers[id] == if id.is_below("/a") { 1 } else { 2 })
        );
    }
}
