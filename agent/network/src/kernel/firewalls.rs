//! Other firewalls on this host that drop unknown traffic.
//!
//! A packet must pass every chain, so they would cut containers off. The agent adds rules to chains
//! that programs manage: `iptables`' FORWARD, which Docker sets to drop, and firewalld's. It does
//! not change a chain that an operator wrote, but reports the missing rules.

use nix::errno::Errno;

use super::attributes::{NetlinkAttributes, each, find, text};
use super::netlink::{CREATE, NetlinkRequest, NetlinkSocket};
use super::nft::{
    IPV4,
    NftExpression::{self, *},
    NftOperation, PacketField,
    Register::First,
    message_about, steps_of, table, transaction,
};
use super::numbers::*;
use super::{firewalld, guard};
use crate::names::{AgentNetworkNames, LINK_PREFIX};

/// The length of `struct nfgenmsg`, before the attributes.
const HEADER: usize = 4;
/// The family of tables that see IPv4 and IPv6.
const INET: u8 = 1;
/// As a chain's policy and as a rule's verdict.
const DROP: &[u8] = &[0; 4];
const FIREWALLD: &str = "firewalld";

/// A chain that filters forwarded IPv4 packets, or those to the host. The latter would keep
/// containers from the agent and its DNS server.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Chain {
    family: u8,
    table: String,
    name: String,
    is_input: bool,
    drops_by_policy: bool,
}

impl Chain {
    /// Reads one entry of the kernel's list, if it is such a chain.
    fn read(entry: &[u8]) -> Option<Self> {
        const INPUT: [u8; 4] = [0, 0, 0, 1];
        const FORWARD: [u8; 4] = [0, 0, 0, 2];
        let attributes = entry.get(HEADER..)?;
        let word = |kind| Some(text(find(attributes, kind)?)?.to_owned());
        let hook = find(find(attributes, CHAIN_HOOK)?, HOOK_HOOKNUM)?;
        let chain = Self {
            family: *entry.first()?,
            table: word(TABLE_NAME)?,
            name: word(CHAIN_NAME)?,
            is_input: hook == INPUT,
            drops_by_policy: find(attributes, CHAIN_POLICY)? == DROP,
        };
        let is_asked = matches!(chain.family, IPV4 | INET)
            && word(CHAIN_TYPE)? == "filter"
            && chain.table != guard::TABLE
            // Drops everything for the moment of a reload.
            && chain.table != "firewalld_policy_drop"
            && (hook == FORWARD || chain.is_input);
        is_asked.then_some(chain)
    }

    fn is_firewalld(&self) -> bool {
        self.table == FIREWALLD && matches!(&*self.name, "filter_FORWARD" | "filter_INPUT")
    }

    /// Whether the agent adds its rules here.
    fn is_managed(&self) -> bool {
        let is_iptables = self.family == IPV4 && self.table == "filter" && self.name == "FORWARD";
        is_iptables || self.is_firewalld()
    }

    /// Whether the chain drops the packets that none of its `rules` accepts.
    fn drops(&self, rules: &[Vec<u8>]) -> bool {
        self.drops_by_policy || rules.iter().any(|rule| drops_all(rule) == Some(true))
    }

    fn rules(&self, socket: &mut NetlinkSocket) -> Result<Vec<Vec<u8>>, Errno> {
        socket.list_all(message_about(
            self.family,
            NftOperation::GetRules,
            &self.address(),
            0,
        ))
    }

    /// A message with the command that the operator can run.
    fn advice(&self) -> String {
        let family = if self.family == IPV4 { "ip" } else { "inet" };
        let chain = format!("{family} {} {}", self.table, self.name);
        format!(
            "the chain {chain} drops container traffic; to allow it, run: nft insert rule \
             {chain} iifname \"{LINK_PREFIX}*\" accept, and the same with oifname"
        )
    }

    fn address(&self) -> NetlinkAttributes {
        table(&self.table).text(RULE_CHAIN, &self.name)
    }
}

/// Whether a rule drops or rejects without a condition.
fn drops_all(rule: &[u8]) -> Option<bool> {
    for (_, step) in each(find(rule.get(HEADER..)?, RULE_EXPRESSIONS)?) {
        let data = find(step, EXPR_DATA).unwrap_or_default();
        return Some(match text(find(step, EXPR_NAME)?)? {
            "counter" | "log" => continue,
            "reject" => true,
            "target" => text(find(data, TARGET_NAME)?)? == "REJECT",
            "immediate" => {
                let verdict = find(find(data, IMMEDIATE_DATA)?, DATA_VERDICT)?;
                find(verdict, VERDICT_CODE)? == DROP
            }
            _ => false,
        });
    }
    None
}

/// Lets container traffic through, and returns advice for the operator.
pub(super) fn open(
    socket: &mut NetlinkSocket,
    names: &AgentNetworkNames,
) -> Result<Vec<String>, Errno> {
    let mut advice = Vec::new();
    for chain in chains(socket)? {
        let rules = chain.rules(socket)?;
        if !chain.drops(&rules) || !own_rule_handles(&rules, names).is_empty() {
            continue;
        }
        if !chain.is_managed() {
            advice.push(chain.advice());
        } else if chain.is_firewalld() && is_firewalld_locked(socket)? {
            if !is_in_a_zone(socket, names)? {
                let failed = firewalld::trust(names).err();
                advice.extend(failed.map(|error| error.to_string()));
            }
        } else {
            let outgoing = (!chain.is_input).then_some(PacketField::LinkOut);
            let links = [PacketField::LinkIn].into_iter().chain(outgoing);
            socket.request(&transaction(
                links.map(|link| accept_rule(&chain, names, link)),
            ))?;
        }
    }
    Ok(advice)
}

/// The chains that drop forwarded packets by default and that the agent does not change, each with
/// the fix. `None` if the firewall cannot be read, which takes root. Blocks.
pub fn firewall_advice() -> Option<Vec<String>> {
    let socket = &mut NetlinkSocket::netfilter().ok()?;
    let mut advice = Vec::new();
    for chain in chains(socket).ok()? {
        if !chain.is_managed() && chain.drops(&chain.rules(socket).ok()?) {
            advice.push(chain.advice());
        }
    }
    Some(advice)
}

/// Undoes [`open`].
pub(super) fn close(socket: &mut NetlinkSocket, names: &AgentNetworkNames) -> Result<(), Errno> {
    for chain in chains(socket)?.into_iter().filter(Chain::is_managed) {
        let rules = own_rule_handles(&chain.rules(socket)?, names);
        if rules.is_empty() {
            continue;
        }
        let delete = rules.iter().map(|rule| {
            let rule = chain.address().bytes(RULE_HANDLE, rule);
            message_about(chain.family, NftOperation::DeleteRule, &rule, 0)
        });
        socket.request(&transaction(delete))?;
    }
    if is_firewalld_locked(socket)? && is_in_a_zone(socket, names)? {
        firewalld::distrust(names);
    }
    Ok(())
}

/// Whether firewalld's table exists and accepts changes only from firewalld.
fn is_firewalld_locked(socket: &mut NetlinkSocket) -> Result<bool, Errno> {
    const OWNER: u32 = 2;
    let question = message_about(
        INET,
        NftOperation::GetTable,
        &NetlinkAttributes::default(),
        0,
    );
    let is_locked = |entry: &Vec<u8>| {
        let attributes = entry.get(HEADER..)?;
        let flags = u32::from_be_bytes(*find(attributes, TABLE_FLAGS)?.first_chunk()?);
        Some(text(find(attributes, TABLE_NAME)?)? == FIREWALLD && flags & OWNER != 0)
    };
    let tables = socket.list_all(question)?;
    Ok(tables.iter().any(|table| is_locked(table) == Some(true)))
}

/// Whether a rule of firewalld names the agent's links. Cheaper than asking `firewall-cmd`.
fn is_in_a_zone(socket: &mut NetlinkSocket, names: &AgentNetworkNames) -> Result<bool, Errno> {
    let rules = socket.list_all(message_about(
        INET,
        NftOperation::GetRules,
        &table(FIREWALLD),
        0,
    ))?;
    let links = names.links();
    let mut parts = rules.iter().flat_map(|rule| rule.windows(links.len()));
    Ok(parts.any(|part| part == links.as_bytes()))
}

/// An operator's chain that keeps containers from the host, with the fix. A table that names the
/// agents' links anywhere is assumed to admit them.
pub(super) fn closed_input(socket: &mut NetlinkSocket) -> Result<Option<String>, Errno> {
    for chain in all_chains(socket)? {
        if !chain.is_input || chain.is_firewalld() || !chain.drops(&chain.rules(socket)?) {
            continue;
        }
        let question = message_about(
            chain.family,
            NftOperation::GetRules,
            &table(&chain.table),
            0,
        );
        let rules = socket.list_all(question)?;
        let mut parts = rules
            .iter()
            .flat_map(|rule| rule.windows(LINK_PREFIX.len()));
        if !parts.any(|part| part == LINK_PREFIX.as_bytes()) {
            let family = if chain.family == IPV4 { "ip" } else { "inet" };
            let chain = format!("{family} {} {}", chain.table, chain.name);
            return Ok(Some(format!(
                "new containers cannot resolve the cluster's names, because the chain {chain} \
                 drops their queries; to allow them, run: nft insert rule {chain} iifname \
                 \"{LINK_PREFIX}*\" accept"
            )));
        }
    }
    Ok(None)
}

/// The chains that filter forwarded packets, and firewalld's for packets to the host.
fn chains(socket: &mut NetlinkSocket) -> Result<Vec<Chain>, Errno> {
    let mut chains = all_chains(socket)?;
    chains.retain(|chain| !chain.is_input || chain.is_firewalld());
    Ok(chains)
}

fn all_chains(socket: &mut NetlinkSocket) -> Result<Vec<Chain>, Errno> {
    const ALL: u8 = 0;
    let question = message_about(
        ALL,
        NftOperation::GetChains,
        &NetlinkAttributes::default(),
        0,
    );
    let chains = socket.list_all(question)?;
    Ok(chains
        .iter()
        .filter_map(|entry| Chain::read(entry))
        .collect())
}

/// The handles of this agent's rules in another program's chain.
fn own_rule_handles(rules: &[Vec<u8>], names: &AgentNetworkNames) -> Vec<Vec<u8>> {
    let comment = comment(names);
    let handle = |rule: &Vec<u8>| {
        let attributes = rule.get(HEADER..)?;
        let is_ours = find(attributes, RULE_USERDATA)? == comment;
        Some(find(attributes, RULE_HANDLE)?.to_vec()).filter(|_| is_ours)
    };
    rules.iter().filter_map(handle).collect()
}

/// An accept rule, inserted at the start of the chain.
fn accept_rule(chain: &Chain, names: &AgentNetworkNames, link: PacketField) -> NetlinkRequest {
    let steps: [NftExpression; 3] = [Load(link, First), StartsWith(names.links().into()), Accept];
    let rule = steps_of(&chain.table, &chain.name, &steps).bytes(RULE_USERDATA, &comment(names));
    message_about(chain.family, NftOperation::NewRule, &rule, CREATE)
}

/// A rule comment in the format that `nft` writes and displays.
fn comment(names: &AgentNetworkNames) -> Vec<u8> {
    let text = [names.agent().as_bytes(), &[0]].concat();
    let length = u8::try_from(text.len()).unwrap_or(u8::MAX);
    [&[0, length][..], &text].concat()
}
