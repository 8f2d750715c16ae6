// Kubernetes: its pods, and one pod with its containers and their output.

import { get, patient, Refusal } from "../api.js";
import { h } from "../dom.js";
import { listScreen } from "../listing.js";
import { table } from "../lists.js";
import { follower } from "../output.js";
import { command, facts, heading, link, missing, panel, prose, quiet, state, tabs, why } from "../parts.js";
import { here } from "../route.js";
import { clock, number, span } from "../words.js";

/** @type {Listing<Pod>} */
export const PODS = {
  title: "Kubernetes",
  route: "pods",
  hint: "Namespace, pod, controller or node",
  states: ["running", "starting", "waiting", "failing", "unreachable", "completed", "failed"],
  empty: "No pods. Run `allot kubernetes config`, then `kubectl apply -f FILE`.",
  command: ["ps"],
  key: (pod) => pod.id,
  columns: (now) => [
    ["State", "short", (pod) => state(pod.state)],
    ["Pod", "", (pod) => [link("pod", { id: pod.id }, pod.id), h("p", {}, prose(pod.cause ?? ""))]],
    ["Controller", "part", (pod) => pod.controller],
    ["Node", "part", (pod) => pod.node],
    ["Restarts", "number", (pod) => number(pod.containers.reduce((n, { restarts }) => n + restarts, 0))],
    ["Age", "number", (pod) => pod.created && span(now - pod.created)],
  ],
  below: () => quiet("The control plane runs as ", link("groups", { text: "/kubernetes/" }, "apps"), "."),
};

export const pods = listScreen(PODS);

/** @type {Open} */
export function pod({ id = "" }) {
  /** @type {{task: string, read: (file: string) => Promise<View>} | undefined} */
  let shown;
  /** @type {(task: string, file: string) => Promise<View>} */
  const output = (task, file) => {
    if (shown?.task !== task) {
      const [follow, load] = [follower({ id: task }), patient(quiet("Loading …"))];
      shown = { task, read: (path) => load(() => follow(path).catch(missing)) };
    }
    return shown.read(file);
  };
  return async ({ container, file = "stdout" }) => {
    const [found] = (await get("pods", { id })).rows;
    if (!found) throw new Refusal(404, { message: `The pod ${id} does not exist.` });
    const chosen = found.containers.find(({ name }) => name === container) ?? found.containers.at(-1);
    const containers = table(found.containers, (one) => one.name, [
      ["Container", "part", ({ name, task }) => (task ? link("task", { id: task }, name) : name)],
      ["Image", "", (one) => one.image],
      ["Log", "short", ({ name, task }) => task && h("a", { href: here({ container: name }) }, "Show log")],
      ["Restarts", "number", (one) => number(one.restarts)],
    ]);
    const files = ["stdout", "stderr"].map((name) => [name, name]);
    return [
      heading(`Pod ${id}`, state(found.state)),
      found.cause && why([], found.cause),
      panel(
        "Pod",
        facts({
          Role: found.role && link("role", { id: found.role }, found.role),
          Controller: found.controller,
          Node: found.node,
          Created: found.created && clock(found.created),
        }),
      ),
      panel("Containers", containers),
      chosen?.task && panel(`Log of ${chosen.name}`, await output(chosen.task, file), tabs("file", file, files)),
      command("why", id),
    ];
  };
}
