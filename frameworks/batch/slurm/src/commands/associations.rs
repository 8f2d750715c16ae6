//! `sacctmgr show` and `sshare`, as far as programs use them to find the caller's accounts.
//!
//! The accounts are the caller's teams. The list is empty for a caller who may name any account.

use std::ffi::OsString;

use allotment_security::accounts::current_user;

use crate::args::{Options, OptionsEnd};
use crate::listing::format::{Column, Field, Format, by_name};
use crate::{Invocation, SlurmError};

const SACCTMGR: &str = "associations|s help|h noheader|n parsable|p parsable2|P";
const SSHARE: &str = "format|o= noheader|h parsable|p parsable2|P Users|U";
const FIELDS: [Field<String>; 5] = [
    (' ', "Cluster", "Cluster", |_| crate::CLUSTER_NAME.into()),
    (' ', "Account", "Account", |role| role.replace('/', ".")),
    (' ', "User", "User", |_| current_user()),
    (' ', "Partition", "Partition", |_| String::new()),
    (' ', "QOS", "QOS", |_| "normal".into()),
];

pub(super) async fn run(
    invocation: &Invocation<'_>,
    arguments: Vec<OsString>,
) -> anyhow::Result<u8> {
    let table = if invocation.tool == "sshare" {
        SSHARE
    } else {
        SACCTMGR
    };
    let arguments = arguments
        .into_iter()
        .map(|it| if it == "-n" { "--noheader".into() } else { it });
    let options = Options::parse(arguments, &[table], OptionsEnd::Dashes)?;
    if invocation.answers_itself(&options, &[table])? {
        return Ok(0);
    }
    let words = Vec::from_iter(options.words()?.iter().map(|word| word.to_lowercase()));
    let is_supported = match &words[..] {
        [verb, entity, rest @ ..] => {
            let is_own = |it: &String| {
                it.starts_with("format=")
                    || it.starts_with("with")
                    || it == "where"
                    || it.rsplit('=').next() == Some(&current_user().to_lowercase())
            };
            ["show", "list"].contains(&verb.as_str())
                && ["user", "assoc"].iter().any(|it| entity.starts_with(it))
                && rest.iter().all(is_own)
        }
        _ => words.is_empty() && table == SSHARE,
    };
    let unsupported = || {
        let text =
            "only your own accounts can be listed; see `allot team list` and `allot job account`";
        SlurmError::Rejected(text.to_owned())
    };
    let list = words
        .iter()
        .find_map(|word| word.strip_prefix("format="))
        .or_else(|| options.get("format"));
    let mode = options.last_of(&["parsable", "parsable2"]);
    let columns = list
        .unwrap_or("Cluster,Account,User")
        .split(',')
        .map(|item| {
            let (name, width) = item.split_once('%').unwrap_or((item, "10"));
            Some(Column {
                field: by_name(&FIELDS, name)?,
                width: if mode.is_some() {
                    0
                } else {
                    width.parse::<i16>().ok()?.unsigned_abs().into()
                },
                is_right_aligned: !width.starts_with('-'),
                suffix: mode.map_or(" ", |_| "|").to_owned(),
            })
        });
    let mut columns: Vec<_> = columns
        .collect::<Option<_>>()
        .filter(|_| is_supported)
        .ok_or_else(unsupported)?;
    columns
        .last_mut()
        .filter(|_| mode == Some("parsable2"))
        .into_iter()
        .for_each(|it| it.suffix.clear());
    let format = Format::new(columns, "+");
    let roles = invocation.pool()?.connect().await?.site().await?.own_roles;
    let start = if options.has("noheader") {
        String::new()
    } else {
        format.header()
    };
    format.print(invocation.output, start, &roles).map(|()| 0)
}
