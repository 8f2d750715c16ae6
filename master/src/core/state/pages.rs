//! Reads one page of the state.

use std::ops::Bound::{Included, Unbounded};

use allotment_proto::details;
use allotment_types::{AgentId, FrameworkId, TaskId};

use super::super::MasterCore;
use super::super::io::{MasterReply, MasterRequestError};
use super::super::views::ui_queries::range_after;
use super::rows::{agent_row, ended_row, framework_row, task_row};
use super::{ExecutorRow, MasterStateCursor, MasterStatePage, OfferRow, StateQuery};

/// The number of rows in one page, which takes one or two milliseconds of the event loop.
const PAGE: usize = 2000;

/// Whether a page has to end. It may exceed [`PAGE`] by one framework's retained completed tasks.
fn is_full(page: &MasterStatePage) -> bool {
    let others = page.offers.len() + page.executors.len() + page.operations.len();
    page.tasks.len() + page.agents.len() + page.frameworks.len() + others >= PAGE
}

impl MasterCore {
    pub(in super::super) fn state_page(&self, query: StateQuery) -> MasterStatePage {
        let mut page = MasterStatePage {
            master: self.config.info.clone(),
            elected_at: self.started_at,
            ..MasterStatePage::default()
        };
        let parts = query.parts;
        let mut next = Some(query.cursor);
        while let Some(cursor) = next.take_if(|_| !is_full(&page)) {
            let page = &mut page;
            next = match cursor {
                MasterStateCursor::Start if parts.tasks => Some(self.read_ended(None, page)),
                MasterStateCursor::Ended(after) => Some(self.read_ended(Some(&after), page)),
                MasterStateCursor::Tasks(after) => Some(self.read_tasks(after.as_ref(), page)),
                MasterStateCursor::Start => Some(MasterStateCursor::Offers(None)),
                MasterStateCursor::Offers(after) if parts.frameworks => {
                    Some(self.read_offers(after, page))
                }
                MasterStateCursor::Offers(_) => Some(MasterStateCursor::Agents(None)),
                MasterStateCursor::Agents(after) if parts.agents => {
                    Some(self.read_agents(after.as_ref(), page))
                }
                MasterStateCursor::Agents(_) => Some(MasterStateCursor::Frameworks(None)),
                MasterStateCursor::Frameworks(after) if parts.frameworks => {
                    self.read_frameworks(after.as_ref(), page)
                }
                MasterStateCursor::Frameworks(_) => None,
            };
        }
        page.next = next;
        page
    }

    fn read_ended(
        &self,
        after: Option<&FrameworkId>,
        page: &mut MasterStatePage,
    ) -> MasterStateCursor {
        for (id, (_, ended)) in self.ended_tasks_by_framework() {
            if Some(id) > after {
                page.tasks.extend(ended.iter().map(ended_row));
                if is_full(page) {
                    return MasterStateCursor::Ended(id.clone());
                }
            }
        }
        MasterStateCursor::Tasks(None)
    }

    fn read_tasks(
        &self,
        after: Option<&(FrameworkId, TaskId)>,
        page: &mut MasterStatePage,
    ) -> MasterStateCursor {
        let first = after.map_or(Unbounded, |(framework, _)| Included(framework));
        for (id, framework) in self.frameworks.range::<FrameworkId, _>((first, Unbounded)) {
            let after = after
                .filter(|(cursor_framework, _)| cursor_framework == id)
                .map(|(_, task)| task);
            for (task_id, task) in framework.tasks.range(range_after(after)) {
                page.tasks.push(task_row(framework, task_id, task));
                if is_full(page) {
                    return MasterStateCursor::Tasks(Some((id.clone(), task_id.clone())));
                }
            }
        }
        MasterStateCursor::Offers(None)
    }

    fn read_offers(&self, after: Option<u64>, page: &mut MasterStatePage) -> MasterStateCursor {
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
                return MasterStateCursor::Offers(Some(number));
            }
        }
        page.inverse_offers = self.offers.outstanding_inverse_offers(self.tables());
        MasterStateCursor::Agents(None)
    }

    fn read_agents(
        &self,
        after: Option<&AgentId>,
        page: &mut MasterStatePage,
    ) -> MasterStateCursor {
        for (id, agent) in self.agents.range(range_after(after)) {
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
                return MasterStateCursor::Agents(Some(id.clone()));
            }
        }
        MasterStateCursor::Frameworks(None)
    }

    fn read_frameworks(
        &self,
        after: Option<&FrameworkId>,
        page: &mut MasterStatePage,
    ) -> Option<MasterStateCursor> {
        for (id, framework) in self.frameworks.range::<FrameworkId, _>(range_after(after)) {
            page.frameworks.push(framework_row(framework));
            if is_full(page) {
                return Some(MasterStateCursor::Frameworks(Some(id.clone())));
            }
        }
        let completed = self
            .completed_frameworks
            .iter()
            .map(|completed| completed.row.clone());
        page.frameworks.extend(completed);
        None
    }

    pub(in super::super) fn get_framework(
        &self,
        id: &FrameworkId,
    ) -> Result<MasterReply, MasterRequestError> {
        let framework = self.frameworks.get(id).filter(|f| !f.is_removed());
        let row =
            framework.map(|framework| MasterReply::Framework(Box::new(framework_row(framework))));
        row.ok_or_else(|| MasterRequestError::NotFound(format!("framework {id} not found")))
    }
}
