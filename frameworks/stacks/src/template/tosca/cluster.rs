//! INDIGO's Mesos clusters. This cluster is the master, and each host of workers becomes a pool.

use allotment_pools::core::PoolSpec;

use super::{NO_ANSIBLE, ToscaNodeClass, ToscaNodeTemplate, ToscaReader};
use crate::StackResourceKind;
use crate::template::fields::TemplateFields;
use crate::template::tree::TemplateNode;
use crate::template::{Severity, native};

const OWN_SETTINGS: &str = "the cluster's own settings and credentials apply";
const PROVIDER_DECIDES: &str = "the pool's provider and its options decide";

impl ToscaReader<'_> {
    pub(super) fn provided(&self, id: &str, node: &ToscaNodeTemplate) {
        let (cx, line) = (self.cx, node.line);
        let mut capabilities = self.capabilities(id);
        let class_of = |name| node.required(name).map(|target| self.nodes[target].class);
        let text = match node.class {
            ToscaNodeClass::Master => {
                "the cluster's masters, with services for Marathon and batch for Chronos"
            }
            ToscaNodeClass::Balancer => "every agent balances the published ports",
            ToscaNodeClass::Elastic if class_of("wn") == Some(ToscaNodeClass::Worker) => {
                "the pools controller adds and removes workers"
            }
            ToscaNodeClass::Elastic => {
                capabilities.rest();
                return cx.refuse(
                    line,
                    format!("only an elastic cluster of Mesos workers is supported: {NO_ANSIBLE}"),
                );
            }
            _ => {
                if !matches!(class_of("host"), Some(ToscaNodeClass::Compute(_))) {
                    cx.refuse(
                        line,
                        "a worker's host must be a Compute node, which becomes its pool",
                    );
                }
                // Its host reads the bounds.
                capabilities.node("wn");
                "each machine of its host's pool runs an agent"
            }
        };
        cx.report(Severity::Provided, line, text);
        capabilities.ignore_rest(OWN_SETTINGS);
        self.properties(id).ignore_rest(OWN_SETTINGS);
    }

    pub(super) fn compute(&self, id: &str, node: &ToscaNodeTemplate) {
        let (cx, line) = (self.cx, node.line);
        let hosted = |class| {
            self.guests(id)
                .find(|(_, guest)| guest.class == class)
                .map(|(name, _)| name)
        };
        let Some(worker) = hosted(ToscaNodeClass::Worker) else {
            match hosted(ToscaNodeClass::Master).or_else(|| hosted(ToscaNodeClass::Balancer)) {
                Some(guest) => cx.report(Severity::Provided, line, format!("{guest} needs no machine, so none of these settings apply")),
                None => return cx.refuse(line, format!("a virtual machine that hosts no Mesos master, worker or load balancer is not supported: {NO_ANSIBLE}")),
            }
            // Their references must still be valid.
            let _ = (self.properties(id).rest(), self.capabilities(id).rest());
            return;
        };
        self.properties(id).ignore_rest(PROVIDER_DECIDES);
        let mut capabilities = self.capabilities(id);
        let (mut host, mut scalable) =
            (capabilities.nested("host"), capabilities.nested("scalable"));
        capabilities.ignore_rest(PROVIDER_DECIDES);
        if !host.contains("num_cpus") || !host.contains("mem_size") {
            cx.note(
                host.line,
                "without num_cpus and mem_size, an agent has 1 core and 1 GiB",
            );
        }
        let (cpus, mem) = (
            host.number("num_cpus").unwrap_or(1.0),
            host.size("mem_size").unwrap_or(1024),
        );
        let mut resources = format!("cpus:{cpus};mem:{mem}");
        for (name, amount) in [
            ("disk", host.size("disk_size")),
            ("gpus", host.integer("num_gpus")),
        ] {
            resources.extend(amount.filter(|n| *n > 0).map(|n| format!(";{name}:{n}")));
        }
        host.ignore_rest(PROVIDER_DECIDES);
        let bounds = self.nodes[worker]
            .capabilities
            .get("wn")
            .and_then(|it| it.get("properties"));
        let mut elastic = TemplateFields::of(
            cx,
            "wn",
            &bounds.map_or_else(TemplateNode::default, |it| self.evaluate(worker, it)),
        );
        let mut either = |key| {
            [elastic.integer(key), scalable.integer(key)]
                .into_iter()
                .flatten()
                .next()
        };
        let (count, default) = (either("count"), either("default_instances"));
        let (minimum, limit) = (either("min_instances"), either("max_instances"));
        let min = minimum
            .or(count)
            .or(default)
            .unwrap_or(1)
            .max(count.unwrap_or(0));
        let max = limit.unwrap_or(min).max(min);
        scalable.ignore_rest("the pool chooses which idle agents stop");
        if max == 0 && !cx.has_missing_inputs.get() {
            return cx.no_effect(
                line,
                "it has no workers; raise scalable.count or max_instances",
            );
        }
        let settings = &cx.settings;
        let (provider, options) = (
            settings.pool_provider.clone(),
            settings.pool_options.clone(),
        );
        let spec = PoolSpec {
            provider,
            options,
            resources,
            min,
            max,
            ..PoolSpec::default()
        };
        native::pool(
            cx,
            line,
            native::name(cx, StackResourceKind::Pool, id, None),
            &spec,
        );
    }
}
