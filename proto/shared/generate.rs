//! Generates two sets of Rust types from one set of `.proto` files. The build scripts share it.
//!
//! The *released* types have only what `released.txt` lists, so they never change. The *internal*
//! types have everything. A type that is the same in both sets is generated once, and shared.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::PathBuf;

use prost_types::source_code_info::Location;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FileDescriptorProto, FileDescriptorSet,
    ServiceDescriptorProto,
};
use tonic_prost_build::Builder;

/// The package that `released.txt` describes. The others have only released types.
const PACKAGE: &str = "allot.v1";

/// The members of each released message, enum and service.
type ReleasedNames<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// The descriptors without what is newer than `released.txt`.
pub(crate) fn released(all: &FileDescriptorSet) -> Result<FileDescriptorSet, Box<dyn Error>> {
    println!("cargo::rerun-if-changed=released.txt");
    let text = std::fs::read_to_string("released.txt")?;
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let words = lines.map(str::split_whitespace);
    let mut names: ReleasedNames<'_> = words
        .filter_map(|mut words| Some((words.next()?, words.collect())))
        .collect();
    let mut released = all.clone();
    for file in (released.file.iter_mut()).filter(|file| file.package() == PACKAGE) {
        let comments = &mut file.source_code_info.get_or_insert_default().location;
        let mut pruner = Pruner {
            names: &mut names,
            comments,
        };
        pruner.messages(&mut file.message_type, "", &[4]);
        pruner.enums(&mut file.enum_type, "", &[5]);
        pruner.services(&mut file.service);
    }
    // The pruner has removed everything that it found.
    match names.iter().find(|(_, members)| !members.is_empty()) {
        None => Ok(released),
        Some((name, members)) => Err(format!(
            "{PACKAGE}.{name} lacks its released members {members:?}; keep them in the .proto file"
        )
        .into()),
    }
}

/// Writes `internal/allot.v1.rs`, with the types that differ from the released ones. It refers to
/// the others through `modules`, which has the Rust path of each package.
pub(crate) fn internal(
    mut all: FileDescriptorSet,
    released: &FileDescriptorSet,
    modules: &[(&str, &str)],
    mut builder: Builder,
    config: prost_build::Config,
) -> Result<(), Box<dyn Error>> {
    let changed = changed_types(&all, released)?;
    let module_of = BTreeMap::from_iter(modules.iter().copied());
    for (package, module) in modules.iter().filter(|(package, _)| *package != PACKAGE) {
        builder = builder.extern_path(format!(".{package}"), module);
    }
    for file in &mut all.file {
        let is_ours = file.package() == PACKAGE;
        let messages = file.message_type.iter().map(DescriptorProto::name);
        let names = messages.chain(file.enum_type.iter().map(EnumDescriptorProto::name));
        for name in names.filter(|_| is_ours) {
            let full_name = format!(".{PACKAGE}.{name}");
            if !changed.contains(&full_name) {
                builder = builder.extern_path(full_name, format!("{}::{name}", module_of[PACKAGE]));
            }
        }
        let comments = &mut file.source_code_info.get_or_insert_default().location;
        retain(&mut file.service, comments, &[6], |service| {
            is_ours && changed.contains(&format!(".{PACKAGE}.{}", service.name()))
        });
    }
    let directory = PathBuf::from(std::env::var("OUT_DIR")?).join("internal");
    std::fs::create_dir_all(&directory)?;
    Ok(builder
        .out_dir(directory)
        .compile_fds_with_config(all, config)?)
}

/// A top-level message, enum or service.
#[derive(PartialEq)]
enum Definition<'a> {
    Message(&'a DescriptorProto),
    Enum(&'a EnumDescriptorProto),
    Service(&'a ServiceDescriptorProto),
}

impl Definition<'_> {
    /// Whether it mentions this top-level type, or one that is nested in it.
    fn uses(&self, name: &str) -> bool {
        let is_in = |used: &str| {
            (used.strip_prefix(name)).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        match self {
            Self::Message(message) => {
                message.field.iter().any(|field| is_in(field.type_name()))
                    || (message.nested_type.iter()).any(|it| Definition::Message(it).uses(name))
            }
            Self::Enum(_) => false,
            Self::Service(service) => (service.method.iter())
                .any(|method| is_in(method.input_type()) || is_in(method.output_type())),
        }
    }
}

fn definitions(file: &FileDescriptorProto) -> impl Iterator<Item = (String, Definition<'_>)> {
    let messages = (file.message_type.iter()).map(|it| (it.name(), Definition::Message(it)));
    let enums = (file.enum_type.iter()).map(|it| (it.name(), Definition::Enum(it)));
    let services = (file.service.iter()).map(|it| (it.name(), Definition::Service(it)));
    let all = messages.chain(enums).chain(services);
    all.map(|(name, definition)| (format!(".{}.{name}", file.package()), definition))
}

/// The full names of the top-level definitions that are new, have grown, or use one that has.
fn changed_types(
    all: &FileDescriptorSet,
    released: &FileDescriptorSet,
) -> Result<BTreeSet<String>, String> {
    let released: BTreeMap<_, _> = released.file.iter().flat_map(definitions).collect();
    let (mut same, grown): (Vec<_>, Vec<_>) = (all.file.iter().flat_map(definitions))
        .partition(|(name, definition)| released.get(name) == Some(definition));
    let mut pending: Vec<String> = grown.into_iter().map(|(name, _)| name).collect();
    let mut changed = BTreeSet::new();
    while let Some(name) = pending.pop() {
        for (user, _) in same.extract_if(.., |(_, definition)| definition.uses(&name)) {
            if !user.starts_with(&format!(".{PACKAGE}.")) {
                return Err(format!(
                    "{name} has changed, but is a part of {user}, which has only a released type; \
                     put the field into another message (CONTRIBUTING.md)"
                ));
            }
            pending.push(user);
        }
        changed.insert(name);
    }
    Ok(changed)
}

/// Removes the unreleased parts of one file.
///
/// A comment is located by the field numbers of `descriptor.proto` and the indices that lead to its
/// subject. These are the numbers in the paths below.
struct Pruner<'a, 'names> {
    names: &'a mut ReleasedNames<'names>,
    comments: &'a mut Vec<Location>,
}

impl Pruner<'_, '_> {
    fn messages(&mut self, messages: &mut Vec<DescriptorProto>, scope: &str, path: &[i32]) {
        self.keep_types(messages, scope, path, DescriptorProto::name);
        for (index, message) in (0..).zip(messages) {
            let name = format!("{scope}{}", message.name());
            let below = |field| [path, &[index, field]].concat();
            self.keep_members(&mut message.field, &name, &below(2), |field| {
                field.number().to_string()
            });
            self.messages(&mut message.nested_type, &format!("{name}."), &below(3));
            self.enums(&mut message.enum_type, &format!("{name}."), &below(4));
        }
    }

    fn enums(&mut self, enums: &mut Vec<EnumDescriptorProto>, scope: &str, path: &[i32]) {
        self.keep_types(enums, scope, path, EnumDescriptorProto::name);
        for (index, it) in (0..).zip(enums) {
            let (name, path) = (
                format!("{scope}{}", it.name()),
                [path, &[index, 2]].concat(),
            );
            self.keep_members(&mut it.value, &name, &path, |it| it.number().to_string());
        }
    }

    fn services(&mut self, services: &mut Vec<ServiceDescriptorProto>) {
        self.keep_types(services, "", &[6], ServiceDescriptorProto::name);
        for (index, it) in (0..).zip(services) {
            let (name, path) = (it.name().to_owned(), [6, index, 2]);
            self.keep_members(&mut it.method, &name, &path, |it| it.name().to_owned());
        }
    }

    fn keep_types<T>(&mut self, all: &mut Vec<T>, scope: &str, path: &[i32], name: fn(&T) -> &str) {
        retain(all, self.comments, path, |it| {
            (self.names).contains_key(format!("{scope}{}", name(it)).as_str())
        });
    }

    fn keep_members<T>(&mut self, all: &mut Vec<T>, of: &str, path: &[i32], key: fn(&T) -> String) {
        if let Some(released) = self.names.get_mut(of) {
            retain(all, self.comments, path, |it| released.remove(&*key(it)));
        }
    }
}

/// Keeps some items of the list at `path`, each with its comments.
fn retain<T>(
    items: &mut Vec<T>,
    comments: &mut Vec<Location>,
    path: &[i32],
    mut keeps: impl FnMut(&T) -> bool,
) {
    let mut position = 0;
    items.retain(|item| {
        if keeps(item) {
            position += 1;
            return true;
        }
        comments.retain_mut(|comment| {
            let is_in_list = comment.path.starts_with(path);
            match comment.path.get_mut(path.len()).filter(|_| is_in_list) {
                Some(index) if *index == position => return false,
                Some(index) if *index > position => *index -= 1,
                Some(_) | None => {}
            }
            true
        });
        false
    });
}
