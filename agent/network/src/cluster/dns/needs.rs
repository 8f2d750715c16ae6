//! The endpoints that a partial table needs for a DNS query. Pure.

use allotment_proto::partial_table::Topic;
use hickory_proto::op::Message;

use super::answer::{aliases_of, expansions, is_round_robin, question_name};
use super::reverse;
use crate::cluster::names::{ALL, TASKS, is_below, is_built_in};
use crate::cluster::table::LocalEndpointTable;

#[derive(Debug, PartialEq, Eq)]
pub(in crate::cluster) struct QueryNeeds {
    pub(in crate::cluster) topics: Vec<Topic>,
    /// Otherwise the answer is a virtual IP, and only the connection that follows needs them.
    pub(in crate::cluster) decide_answer: bool,
}

/// `None` if any table gives the same answer, as it does for names outside the cluster.
pub(in crate::cluster) fn of_query(
    table: &LocalEndpointTable,
    query: &Message,
    search: &[String],
) -> Option<QueryNeeds> {
    let name = question_name(query)?;
    if let Some(address) = reverse::address_of(&name) {
        let is_own = reverse::is_in_cluster(table, address);
        return is_own.then(|| QueryNeeds {
            topics: vec![Topic::address(address)],
            decide_answer: true,
        });
    }
    let target = aliases_of(table, &name).last().unwrap_or(&name).clone();
    let mut needs = QueryNeeds {
        topics: Vec::new(),
        decide_answer: false,
    };
    for name in expansions(&name, search)
        .chain([target])
        .filter(|it| is_built_in(it))
    {
        let services = table.services_by_name.keys(&name);
        for service in services.filter_map(|key| table.services.get(key)) {
            needs.topics.extend(service.vip.map(Topic::address));
            if is_round_robin(service) {
                needs.add_name(&format!("{TASKS}{}", service.name));
            }
        }
        let service = [TASKS, ALL].iter().find_map(|it| name.strip_prefix(it));
        if let Some(service) = service.filter(|it| table.services_by_name.contains(&it.to_string()))
        {
            needs.add_name(&format!("{TASKS}{service}"));
        } else if is_below(&name, "mesos") && !table.records.contains_key(&name) {
            needs.add_name(&name);
        }
    }
    Some(needs).filter(|needs| !needs.topics.is_empty())
}

impl QueryNeeds {
    fn add_name(&mut self, name: &str) {
        self.topics.push(Topic::name(name));
        self.decide_answer = true;
    }
}
