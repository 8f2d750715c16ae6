//! Other firewalls of this machine that drop what they do not know.
//!
//! A packet must pass every chain, so containers would be cut off. In the chain of `iptables`
//! everybody puts rules for what they forward, and so do we: Docker makes it drop everything else.
//! A chain that an operator wrote is the operator's, who is told what it lacks.

use nix::errno::Errno;

use super::attributes::{Attributes, find, text};
use super::netlink::{CREATE, Message, Socket};
use super::nft::{
    Expression::{self, *},
    Field, IPV4,
    Register::First,
    Verb, message_about, steps_of, table, transaction,
};
use super::numbers::*;
use crate::names::{EVERY, Names};

/// The length of `struct nfgenmsg`, before the attributes.
const HEADER: usize = 4;

/// A chain that is asked about forwarded packets.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Chain {
    family: u8,
    table: String,
    name: String,
    /// Unless a rule says otherwise.
    drops: bool,
}

impl Chain {
    /// Reads one entry of the kernel's list, if it is such a chain.
    fn read(entry: &[u8]) -> Option<Self> {
        const FORWARD: [u8; 4] = [0, 0, 0, 2];
        const DROP: [u8; 4] = [0; 4];
        let attributes = entry.get(HEADER..)?;
        let word = |kind| Some(text(find(attributes, kind)?)?.to_owned());
        let is_asked = find(find(attributes, CHAIN_HOOK)?, HOOK_HOOKNUM)? == FORWARD
            && word(CHAIN_TYPE)? == "filter";
        is_asked.then_some(Self {
            drops: find(attributes, CHAIN_POLICY)? == DROP,
            family: *entry.first()?,
            table: word(TABLE_NAME)?,
            name: word(CHAIN_NAME)?,
        })
    }

    fn is_iptables(&self) -> bool {
        self.family == IPV4 && self.table == "filter" && self.name == "FORWARD"
    }

    /// What an operator may type.
    fn advice(&self) -> String {
        let family = if self.family == IPV4 { "ip" } else { "inet" };
        let chain = format!("{family} {} {}", self.table, self.name);
        format!(
            "the chain {chain} drops what containers send and receive; to let it pass: nft insert \
             rule {chain} iifname \"{EVERY}*\" accept, and the same with oifname"
        )
    }

    fn address(&self) -> Attributes {
        table(&self.table).text(RULE_CHAIN, &self.name)
    }
}

/// Lets containers through, and returns what the operator should know.
pub(super) fn open(socket: &mut Socket, names: &Names) -> Result<Vec<String>, Errno> {
    let mut advice = Vec::new();
    for chain in chains(socket)?.into_iter().filter(|chain| chain.drops) {
        if !chain.is_iptables() {
            advice.push(chain.advice());
        } else if ours(socket, &chain, names)?.is_empty() {
            let rules = [Field::LinkIn, Field::LinkOut].map(|link| pass(&chain, names, link));
            socket.request(&transaction(rules))?;
        }
    }
    Ok(advice)
}

/// The chains that drop forwarded packets by default and that the agent does not change, each with
/// the fix. `None` if the firewall cannot be read, which takes root. Blocks.
pub fn firewall_advice() -> Option<Vec<String>> {
    let chains = chains(&mut Socket::netfilter().ok()?).ok()?;
    let dropping = chains
        .iter()
        .filter(|chain| chain.drops && !chain.is_iptables());
    Some(dropping.map(Chain::advice).collect())
}

/// Takes back what [`open`] did.
pub(super) fn close(socket: &mut Socket, names: &Names) -> Result<(), Errno> {
    for chain in chains(socket)?.into_iter().filter(Chain::is_iptables) {
        let rules = ours(socket, &chain, names)?;
        let delete = rules.iter().map(|rule| {
            let rule = chain.address().bytes(RULE_HANDLE, rule);
            message_about(chain.family, Verb::DeleteRule, &rule, 0)
        });
        socket.request(&transaction(delete))?;
    }
    Ok(())
}

fn chains(socket: &mut Socket) -> Result<Vec<Chain>, Errno> {
    const ALL: u8 = 0;
    let question = message_about(ALL, Verb::GetChains, &Attributes::default(), 0);
    let chains = socket.list_all(question)?;
    Ok(chains
        .iter()
        .filter_map(|entry| Chain::read(entry))
        .collect())
}

/// The handles of our rules in somebody else's chain.
fn ours(socket: &mut Socket, chain: &Chain, names: &Names) -> Result<Vec<Vec<u8>>, Errno> {
    let question = message_about(chain.family, Verb::GetRules, &chain.address(), 0);
    let comment = comment(names);
    let handle = |rule: &Vec<u8>| {
        let attributes = rule.get(HEADER..)?;
        let is_ours = find(attributes, RULE_USERDATA)? == comment;
        Some(find(attributes, RULE_HANDLE)?.to_vec()).filter(|_| is_ours)
    };
    Ok(socket
        .list_all(question)?
        .iter()
        .filter_map(handle)
        .collect())
}

/// A rule in front of the others.
fn pass(chain: &Chain, names: &Names, link: Field) -> Message {
    let steps: [Expression; 3] = [Load(link, First), Begins(names.links().into()), Accept];
    let rule = steps_of(&chain.table, &chain.name, &steps).bytes(RULE_USERDATA, &comment(names));
    message_about(chain.family, Verb::NewRule, &rule, CREATE)
}

/// As `nft` writes and shows one.
fn comment(names: &Names) -> Vec<u8> {
    let text = [names.agent().as_bytes(), &[0]].concat();
    let length = u8::try_from(text.len()).unwrap_or(u8::MAX);
    [&[0, length][..], &text].concat()
}
