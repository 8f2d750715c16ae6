//! The response to a DNS query. Pure.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use allotment_proto::allot::{NetworkEndpoint, NetworkService};
use allotment_proto::network::ROUND_ROBIN_PREFIX;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, CNAME, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::{kubernetes, reverse};
use crate::cluster::names::{ALL, BUILT_IN, TASKS, is_below, is_built_in};
use crate::cluster::table::LocalEndpointTable;
use crate::request::Protocol;

/// The longest chain of aliases that is followed.
const ALIASES_MAX: usize = 8;
const TTL_SECONDS: u32 = 5;
/// How long the absence of a name may be cached. Clients often ask just before it exists.
const NEGATIVE_TTL_SECONDS: u32 = 1;
/// The most endpoints in one response.
const ENDPOINTS_MAX: usize = 1000;
/// The largest UDP response, which fits through the tunnel unfragmented.
const DATAGRAM_MAX: u16 = 1232;

/// The client of a query, and its transport.
#[derive(Debug)]
pub(in crate::cluster) struct DnsQueryClient<'a> {
    pub(in crate::cluster) protocol: Protocol,
    /// The domains of its short names, its own group's first.
    pub(in crate::cluster) search: &'a [String],
    /// The address at which the client reaches this host.
    pub(in crate::cluster) gateway: Ipv4Addr,
}

/// How to handle a query.
#[derive(Debug)]
pub(in crate::cluster) enum DnsQueryDecision {
    Respond(Vec<u8>),
    /// Resolve these host names, and pass their addresses to [`with_addresses`].
    Resolve(Message, Lookup),
    /// Forward to the host's name servers, and use [`failure`] if none responds.
    Forward(Message),
    Ignore,
}

/// The host names that a name resolves to, and the aliases that led to them.
#[derive(Debug)]
pub(in crate::cluster) struct Lookup {
    pub(super) hosts: Vec<String>,
    aliases: Vec<String>,
}

/// The records of a name that exists.
#[derive(Debug, Default)]
struct FoundDnsRecords<'a> {
    addresses: BTreeSet<Ipv4Addr>,
    /// The target, its port and its address.
    services: BTreeSet<(&'a str, u16, Ipv4Addr)>,
    hosts: &'a [String],
    /// The targets of CNAME records, in order. The other records are the last one's.
    aliases: Vec<String>,
    /// The name of an address.
    pointer: Option<String>,
    text: Option<&'static str>,
    /// The zone of a full name.
    zone: Option<&'a str>,
}

pub(in crate::cluster) fn decide(
    table: &LocalEndpointTable,
    bytes: &[u8],
    client: &DnsQueryClient<'_>,
) -> DnsQueryDecision {
    let Ok(query) = Message::from_vec(bytes) else {
        return DnsQueryDecision::Ignore;
    };
    if query.metadata.message_type != MessageType::Query {
        return DnsQueryDecision::Ignore;
    }
    let ([question], OpCode::Query) = (&query.queries[..], query.metadata.op_code) else {
        return DnsQueryDecision::Forward(query);
    };
    let name = &*question_name(&query).unwrap_or_default();
    let zone = zone_of(table, name);
    // An app may have the name of a top-level zone, such as `mesos`.
    let is_short = zone.is_none() || !name.contains('.') && question.query_type != RecordType::SOA;
    let mut names = expansions(name, client.search).filter(|_| is_short);
    let found = if let Some(found) = names.find_map(|name| find(table, &name)) {
        Some(found)
    } else if zone.is_some() {
        let is_node = zone == Some(name) || table.parents.contains(name);
        let found = follow(table, name).or_else(|| is_node.then(FoundDnsRecords::default));
        found.map(|found| FoundDnsRecords { zone, ..found })
    } else if let Some(address) = reverse::address_of(name)
        && let pointer = reverse::name_of(table, address)
        && (pointer.is_some() || reverse::is_in_cluster(table, address))
    {
        pointer.map(|pointer| FoundDnsRecords {
            pointer: Some(pointer),
            ..FoundDnsRecords::default()
        })
    } else {
        return DnsQueryDecision::Forward(query);
    };
    let Some(found) = found else {
        let mut response = response(&query, ResponseCode::NXDomain);
        response.add_authorities(zone.and_then(start_of_authority));
        return DnsQueryDecision::Respond(encode(response, usize::MAX));
    };
    if !found.hosts.is_empty() && question.query_type == RecordType::A {
        let (hosts, aliases) = (found.hosts.to_vec(), found.aliases);
        return DnsQueryDecision::Resolve(query, Lookup { hosts, aliases });
    }
    DnsQueryDecision::Respond(respond(&query, &found, client))
}

/// The name that a query asks for, as the table spells it.
pub(super) fn question_name(query: &Message) -> Option<String> {
    let name = query.queries.first()?.name.to_ascii();
    Some(name.trim_end_matches('.').to_ascii_lowercase())
}

/// The targets of the CNAME records that start at a name, in order.
pub(super) fn aliases_of<'a>(
    table: &'a LocalEndpointTable,
    name: &str,
) -> impl Iterator<Item = &'a String> + use<'a> {
    let target_of = |name: &str| table.records.get(name)?.alias_of.as_ref();
    std::iter::successors(target_of(name), move |name| target_of(name)).take(ALIASES_MAX)
}

pub(super) fn is_round_robin(service: &NetworkService) -> bool {
    let mut names = service.names.iter();
    names.any(|alias| alias.strip_prefix(ROUND_ROBIN_PREFIX) == Some(&service.name))
}

/// The zone of a name that is never forwarded.
fn zone_of<'a>(table: &'a LocalEndpointTable, name: &str) -> Option<&'a str> {
    let mut zones = table.zones().iter().map(String::as_str).chain(BUILT_IN);
    zones.find(|zone| name == *zone || is_below(name, zone))
}

/// Nothing transfers these zones, so only the last number, for negative caching, has a meaning.
fn start_of_authority(zone: &str) -> Option<Record> {
    let name = parse(zone)?;
    let contact = name.prepend_label("hostmaster").ok()?;
    let data = SOA::new(
        name.clone(),
        contact,
        1,
        3600,
        600,
        86_400,
        NEGATIVE_TTL_SECONDS,
    );
    Some(Record::from_rdata(
        name,
        NEGATIVE_TTL_SECONDS,
        RData::SOA(data),
    ))
}

/// As [`find`], through aliases. The host's resolver is asked for a target outside the cluster.
fn follow<'a>(table: &'a LocalEndpointTable, name: &str) -> Option<FoundDnsRecords<'a>> {
    let Some(target) = aliases_of(table, name).last() else {
        return find(table, name);
    };
    let aliases = aliases_of(table, name).cloned().collect();
    let found = match zone_of(table, target).is_some() {
        true => find(table, target).unwrap_or_default(),
        false => FoundDnsRecords {
            hosts: std::slice::from_ref(target),
            ..FoundDnsRecords::default()
        },
    };
    Some(FoundDnsRecords { aliases, ..found })
}

/// The full names that a short one may stand for. A name with dots is looked up in the client's
/// own group alone, so that no other team's app can take the place of a public name.
pub(super) fn expansions(name: &str, search: &[String]) -> impl Iterator<Item = String> {
    let has_dots = name.strip_prefix(TASKS).unwrap_or(name).contains('.');
    let n_domains = match has_dots {
        true if name
            .strip_prefix(ALL)
            .is_some_and(|rest| !rest.contains('.')) =>
        {
            1
        }
        // The last domain is the framework's, which all groups share.
        true => usize::from(search.len() > 1),
        false => search.len(),
    };
    let domains = search.iter().take(n_domains);
    domains.map(move |domain| format!("{name}.{domain}"))
}

fn find<'a>(table: &'a LocalEndpointTable, name: &str) -> Option<FoundDnsRecords<'a>> {
    let name = name.to_owned();
    let mut found = FoundDnsRecords::default();
    found.addresses.extend(round_robin_addresses(table, &name));
    if found.addresses.is_empty() {
        found.addresses.extend(virtual_ips(table, &name));
    }
    if let Some(record) = table.records.get(&name) {
        found.hosts = &record.hosts;
    }
    let endpoints = table.by_name.keys(&name);
    let endpoints = endpoints.filter_map(|id| table.endpoints.get(id));
    for endpoint in endpoints.filter(|one| one.ready()).take(ENDPOINTS_MAX) {
        if endpoint.names.contains(&name) {
            found.addresses.extend(instance_address(table, endpoint));
        }
        if endpoint.agent_names.contains(&name) {
            found.addresses.extend(table.agent_address(endpoint));
        }
        for srv in &endpoint.srv {
            let Some(socket) = table.socket(endpoint, srv.port, srv.host_port) else {
                continue;
            };
            if srv.target == name {
                found.addresses.insert(*socket.ip());
            }
            if srv.names.contains(&name) {
                let record = (srv.target.as_str(), socket.port(), *socket.ip());
                found.services.insert(record);
            }
        }
    }
    if found.addresses.is_empty() {
        found.addresses.extend(kubernetes::address_of(table, &name));
        found.text = kubernetes::is_version(table, &name).then_some(kubernetes::SCHEMA_VERSION);
    }
    let exists = !found.addresses.is_empty()
        || found.text.is_some()
        || table.by_name.contains(&name)
        || table.records.contains_key(&name)
        || table.services_by_name.contains(&name) && !kubernetes::is_headless(table, &name);
    let service = [TASKS, ALL]
        .iter()
        .find_map(|prefix| name.strip_prefix(prefix));
    let service = service.filter(|_| is_built_in(&name)).map(str::to_owned);
    let Some(service) = service.filter(|service| table.services_by_name.contains(service)) else {
        return exists.then_some(found);
    };
    if name.starts_with(ALL) && !exists {
        let endpoints = table.by_name.keys(&format!("{TASKS}{service}"));
        let endpoints = endpoints
            .filter_map(|id| table.endpoints.get(id))
            .take(ENDPOINTS_MAX);
        found
            .addresses
            .extend(endpoints.filter_map(|one| instance_address(table, one)));
    }
    if found.addresses.is_empty() && hides_another(table, &service) {
        found.addresses.extend(virtual_ips(table, &service));
    }
    Some(found)
}

/// The ready instances of a service that has chosen round-robin DNS.
fn round_robin_addresses(table: &LocalEndpointTable, name: &String) -> Vec<Ipv4Addr> {
    let services = table.services_by_name.keys(name);
    let chosen = services
        .filter_map(|id| table.services.get(id))
        .find(|row| is_round_robin(row));
    let Some(service) = chosen else {
        return Vec::new();
    };
    let endpoints = table.by_name.keys(&format!("{TASKS}{}", service.name));
    let endpoints = endpoints.filter_map(|id| table.endpoints.get(id));
    let ready = endpoints.filter(|one| one.ready()).take(ENDPOINTS_MAX);
    ready
        .filter_map(|one| instance_address(table, one))
        .collect()
}

fn virtual_ips<'a>(
    table: &'a LocalEndpointTable,
    name: &String,
) -> impl Iterator<Item = Ipv4Addr> + use<'a> {
    let services = table.services_by_name.keys(name);
    services.filter_map(|service| table.services.get(service)?.vip.map(Ipv4Addr::from))
}

fn instance_address(table: &LocalEndpointTable, endpoint: &NetworkEndpoint) -> Option<Ipv4Addr> {
    let has_host_ports = endpoint.srv.iter().any(|srv| srv.host_port.is_some());
    let socket = table.socket(endpoint, Some(0), has_host_ports.then_some(0));
    socket.map(|socket| *socket.ip())
}

/// Whether the framework's top level has a service with the same short name. After an empty answer,
/// glibc goes on to that search domain, and would find the wrong service's instances.
fn hides_another(table: &LocalEndpointTable, service: &str) -> bool {
    match Vec::from_iter(service.split('.'))[..] {
        [short, _, .., framework, top] => table
            .services_by_name
            .contains(&format!("{short}.{framework}.{top}")),
        _ => false,
    }
}

/// The response for a name whose hosts have these addresses.
pub(in crate::cluster) fn with_addresses(
    query: &Message,
    (lookup, addresses): (&Lookup, BTreeSet<Ipv4Addr>),
    client: &DnsQueryClient<'_>,
) -> Vec<u8> {
    let found = FoundDnsRecords {
        addresses,
        aliases: lookup.aliases.clone(),
        ..FoundDnsRecords::default()
    };
    respond(query, &found, client)
}

pub(super) fn failure(query: &Message) -> Vec<u8> {
    encode(response(query, ResponseCode::ServFail), usize::MAX)
}

/// A name without records of the type gets an empty success, because NXDOMAIN for AAAA would make
/// clients discard its A records.
fn respond(query: &Message, found: &FoundDnsRecords<'_>, client: &DnsQueryClient<'_>) -> Vec<u8> {
    let mut response = response(query, ResponseCode::NoError);
    let record = |name: &Name, data| Record::from_rdata(name.clone(), TTL_SECONDS, data);
    let a = |name: &Name, address: Ipv4Addr| {
        let address = if address.is_loopback() {
            client.gateway
        } else {
            address
        };
        record(name, RData::A(A(address)))
    };
    for question in &query.queries {
        let (mut name, kind) = (question.name.clone(), question.query_type);
        for target in found.aliases.iter().map_while(|target| parse(target)) {
            response.add_answer(record(&name, RData::CNAME(CNAME(target.clone()))));
            name = target;
        }
        let name = &name;
        if matches!(kind, RecordType::A | RecordType::ANY) {
            response.add_answers(found.addresses.iter().map(|address| a(name, *address)));
        }
        if let (RecordType::PTR | RecordType::ANY, Some(target)) =
            (kind, found.pointer.as_deref().and_then(parse))
        {
            response.add_answer(record(name, RData::PTR(PTR(target))));
        }
        let text = found
            .text
            .and_then(|it| TXT::try_new([it.as_bytes()].into_iter()).ok());
        if let (RecordType::TXT | RecordType::ANY, Some(text)) = (kind, text) {
            response.add_answer(record(name, RData::TXT(text)));
        }
        if kind == RecordType::SOA {
            let authority = found.zone.and_then(start_of_authority);
            response.add_answers(authority.filter(|record| record.name == *name));
        }
        if matches!(kind, RecordType::SRV | RecordType::ANY) {
            for &(target, port, address) in &found.services {
                let Some(target) = parse(target) else {
                    continue;
                };
                response.add_additional(a(&target, address));
                response.add_answer(record(name, RData::SRV(SRV::new(0, 1, port, target))));
            }
        }
    }
    if response.answers.is_empty() {
        response.add_authorities(found.zone.and_then(start_of_authority));
    }
    // Clients that take the first record spread over all of them.
    let records = response.answers.get_mut(found.aliases.len()..);
    let records = records.unwrap_or_default();
    records.rotate_left(usize::from(query.metadata.id) % records.len().max(1));
    let limit = match client.protocol {
        Protocol::Tcp => u16::MAX,
        Protocol::Udp => query.max_payload().min(DATAGRAM_MAX),
    };
    encode(response, limit.into())
}

fn parse(name: &str) -> Option<Name> {
    Name::from_labels(name.split('.').map(str::as_bytes)).ok()
}

fn response(query: &Message, code: ResponseCode) -> Message {
    let mut response = Message::error_msg(query.metadata.id, query.metadata.op_code, code);
    response.metadata.authoritative = code != ResponseCode::ServFail;
    response.metadata.recursion_desired = query.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.queries.clone_from(&query.queries);
    if query.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(DATAGRAM_MAX);
        response.set_edns(edns);
    }
    response
}

/// A response that is too long keeps some answers, for clients that do not retry over TCP.
fn encode(mut response: Message, limit: usize) -> Vec<u8> {
    loop {
        let bytes = response.to_vec().unwrap_or_default();
        if (1..=limit).contains(&bytes.len()) || response.answers.is_empty() {
            return bytes;
        }
        if response.additionals.is_empty() {
            response.answers.truncate(response.answers.len() / 2);
            response.metadata.truncation = true;
        }
        response.additionals.clear();
    }
}
