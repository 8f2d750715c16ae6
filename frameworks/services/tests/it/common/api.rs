//! The REST requests of a scenario.

use allotment_services::core::ServicesInput;
use allotment_services::core::request::{ServicesRequest, parse_request};
use allotment_services::core::response::ServicesResponse;
use allotment_types::TaskId;
use serde_json::Value;

use super::ServicesScenario;

impl ServicesScenario {
    /// Sends a REST request and returns its response.
    pub(crate) fn ask(&mut self, method: &str, target: &str, body: &str) -> ServicesResponse {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        match parse_request(method, path, query, body.as_bytes()) {
            Ok(request) => self.request(request),
            Err(answer) => answer,
        }
    }

    pub(crate) fn request(&mut self, request: ServicesRequest) -> ServicesResponse {
        if matches!(
            request,
            ServicesRequest::Why { .. } | ServicesRequest::Attention
        ) {
            let agents = self.agent_capacities();
            self.step(ServicesInput::Agents(agents));
        }
        let id = self.cluster.send(self.services, request);
        self.deliver();
        self.cluster
            .take_response(self.services, id)
            .expect("an answer")
            .unwrap()
    }

    pub(crate) fn get(&mut self, target: &str) -> Value {
        let answer = self.ask("GET", target, "");
        assert_eq!(answer.status, 200, "{target}: {answer:?}");
        answer.body.unwrap()
    }

    pub(crate) fn post(&mut self, body: &str) -> ServicesResponse {
        self.ask("POST", "/v2/apps", body)
    }

    /// The ids of an app's tasks that the REST API shows in this state.
    pub(crate) fn shown(&mut self, app: &str, state: &str) -> Vec<TaskId> {
        let all = self.get(&format!("/v2/apps{app}/tasks"));
        let tasks = all["tasks"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|task| task["state"] == state);
        tasks
            .map(|task| task["id"].as_str().unwrap().parse().unwrap())
            .collect()
    }

    pub(crate) fn deployments(&mut self) -> usize {
        self.get("/v2/deployments").as_array().unwrap().len()
    }

    pub(crate) fn queue(&mut self) -> Value {
        self.get("/v2/queue")["queue"].clone()
    }

    /// `allot why`.
    pub(crate) fn why(&mut self, app: &str) -> Value {
        self.get(&format!("/v2/apps{app}/why"))
    }
}
