//! Reads one page of the state.

use std::ops::Bound::{Included, Unbounded};

use allotment_proto::details;
use allotment_types::{AgentId, FrameworkId, TaskId};

use super::super::Core;
use super::super::io::{Refusal, Reply};
use super::super::views::survey::past;
use super::rows::{agent_row, ended_row, framework_row, task_row};
use super::{Cursor, ExecutorRow, OfferRow, State, StateQuery};

/// The number of rows in one page, which takes one or two milliseconds of the event loop.
const PAGE: usize = 2000;

/// Whether a page has to end. It may exceed [`PAGE`] by one framework's retained completed tasks.
fn is_full(page: &State) -> bool {
    let others = page.offers.len() + page.executors.len() + page.operations.len();
    page.tasks.len() + page.agents.len() + page.frameworks.len() + others >= PAGE
}

impl Core {
    pub(in super::super) fn state_page(&self, query: StateQuery) -> State {
        let mut page = State {
            master: self.config.info.clone(),
            elected_at: self.started_at,
            ..State::default()
        };
        let parts = query.parts;
        let mut next = Some(query.cursor);
        while let Some(cursor) = next.take_if(|_| !is_full(&page)) {
            let page = &mut page;
            next = match cursor {
                Cursor::Start if parts.tasks => Some(self.read_ended(None, page)),
                Cursor::Ended(after) => Some(self.read_ended(Some(&after), page)),
                Cursor::Tasks(after) => Some(self.read_tasks(after.as_ref(), page)),
                Cursor::Start => Some(Cursor::Offers(None)),
                Cursor::Offers(after) if parts.frameworks => Some(self.read_offers(after, page)),
                Cursor::Offers(_) => Some(Cursor::Agents(None)),
                Cursor::Agents(after) if parts.agents => {
                    Some(self.read_agents(after.as_ref(), page))
                }
                Cursor::Agents(_) => Some(Cursor::Frameworks(None)),
                Cursor::Frameworks(after) if parts.frameworks => {
                    self.read_frameworks(after.as_ref(), page)
                }
                Cursor::Frameworks(_) => None,
            };
        }
        page.next = next;
        page
    }

    fn read_ended(&self, after: Option<&FrameworkId>, page: &mut State) -> Cursor {
        for (id, (_, ended)) in self.remembered() {
            if Some(id) > after {
                page.tasks.extend(ended.iter().map(ended_row));
                if is_full(page) {
                    return Cursor::Ended(id.clone());
                }
            }
        }
        Cursor::Tasks(None)
    }

    fn read_tasks(&self, after: Option<&(FrameworkId, TaskId)>, page: &mut State) -> Cursor {
        let first = after.map_or(Unbounded, |(framework, _)| Included(framework));
        for (id, framework) in self.frameworks.range::<FrameworkId, _>((first, Unbounded)) {
            let after = after.filter(|(of, _)| of == id).map(|(_, task)| task);
            for (task_id, task) in framework.tasks.range::<TaskId, _>(past(after)) {
                page.tasks.push(task_row(framework, task_id, task));
                if is_full(page) {
                    return Cursor::Tasks(Some((id.clone(), task_id.clone())));
                }
            }
        }
        Cursor::Offers(None)
    }

    fn read_offers(&self, after: Option<u64>, page: &mut State) -> Cursor {
        for (number, offer) in self.offers.after(after) {
            let agent = self.agents.get(&offer.agent);
            page.offers.push(OfferRow {
                id: self.offers.id(number),
                framework: offer.grant.framework.clone(),
                agent: offer.agent.clone(),
                hostname: agent.map(|a| a.hostname.clone()).unwrap_or_default(),
                role: offer.grant.role.clone(),
                resources: offer.grant.resources.clone(),
            });
            if is_full(page) {
                return Cursor::Offers(Some(number));
            }
        }
        page.inverse_offers = self.offers.outstanding_inverse_offers(self.tables());
        Cursor::Agents(None)
    }

    fn read_agents(&self, after: Option<&AgentId>, page: &mut State) -> Cursor {
        for (id, agent) in self.agents.range::<AgentId, _>(past(after)) {
            page.agents.push(agent_row(agent));
            page.operations.extend_from_slice(&agent.operations);
            let executors = agent.executors.values().map(|executor| ExecutorRow {
                info: details::executor(&executor.info),
                framework: executor.grant.framework.clone(),
                agent: id.clone(),
                role: executor.grant.role.clone(),
                resources: executor.grant.resources.clone(),
            });
            page.executors.extend(executors);
            if is_full(page) {
                return Cursor::Agents(Some(id.clone()));
            }
        }
        Cursor::Frameworks(None)
    }

    fn read_frameworks(&self, after: Option<&FrameworkId>, page: &mut State) -> Option<Cursor> {
        for (id, framework) in self.frameworks.range::<FrameworkId, _>(past(after)) {
            page.frameworks.push(framework_row(framework));
            if is_full(page) {
                return Some(Cursor::Frameworks(Some(id.clone())));
            }
        }
        let completed = self.completed.iter().map(|completed| completed.row.clone());
        page.frameworks.extend(completed);
        None
    }

    pub(in super::super) fn get_framework(&self, id: &FrameworkId) -> Result<Reply, Refusal> {
        let framework = self.frameworks.get(id).filter(|f| !f.is_removed());
        let row = framework.map(|framework| Reply::Framework(Box::new(framework_row(framework))));
        row.ok_or_else(|| Refusal::NotFound(format!("framework {id} not found")))
    }
}
