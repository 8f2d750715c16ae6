// Spark applications: the list, and one application with its executors and logs.

import { button } from "../actions.js";
import { ask, get, patient } from "../api.js";
import { h } from "../dom.js";
import { table } from "../lists.js";
import { follower } from "../output.js";
import { command, facts, heading, link, missing, panel, prose, quiet, state, tabs, why } from "../parts.js";
import { here } from "../route.js";
import { clock, number, span } from "../words.js";

/** @type {Open} */
export const spark = ({ id }) => (id ? application(id) : list);

/** @type {Draw} */
async function list(_, { now }) {
  const { applications } = await get("spark");
  return [
    heading("Spark"),
    panel(
      "",
      table(
        applications.toSorted((a, b) => Number(!!a.ended) - Number(!!b.ended) || b.created - a.created),
        (app) => app.id,
        [
          ["State", "short", (app) => state(app.state)],
          [
            "Application",
            "",
            (app) => [
              link("spark", { id: app.id }, app.name || app.id),
              app.name && quiet(app.id),
              h("p", {}, prose(app.headline)),
            ],
          ],
          ["Owner", "short", (app) => app.owner ?? "anonymous"],
          ["Role", "short", (app) => link("role", { id: app.role }, app.role)],
          ["Submitted", "number", (app) => clock(app.created)],
          ["Duration", "number", (app) => span((app.ended ?? now) - app.created)],
          ["Executors", "number", (app) => app.running],
          ["Waiting", "number", (app) => app.waiting],
        ],
        "No applications. Run `export SPARK_CONF_DIR=$(allot spark conf)`, then `spark-submit`.",
      ),
    ),
    command("spark", "list", "--all"),
  ];
}

/** @type {(pod: SparkPod) => string} */
const title = ({ id }) => (id === "driver" ? id : `executor ${id}`);

/** @type {(pods: SparkPod[]) => Tag} */
const processes = (pods) =>
  table(
    pods,
    (pod) => `${pod.id} ${pod.created}`,
    [
      ["State", "short", (pod) => state(pod.state)],
      [
        "Process",
        "",
        (pod) => [pod.task ? link("task", { id: pod.task }, title(pod)) : title(pod), quiet(prose(pod.message))],
      ],
      ["Agent", "part", (pod) => pod.host],
      ["Log", "short", (pod) => pod.task && h("a", { href: here({ task: pod.task }) }, "Show log")],
      ["Since", "number", (pod) => clock(pod.since)],
    ],
    "No executors.",
  );

/** @type {() => (pods: SparkPod[], params: Params) => Promise<View>} By default the driver's log, else the latest executor's. */
function logs() {
  /** @type {{task: string, read: (file: string) => Promise<View>} | undefined} */
  let shown;
  return async (pods, params) => {
    const launched = pods.filter(({ task }) => task);
    const pod =
      launched.find(({ task }) => task === params.task) ??
      launched.find(({ id }) => id === "driver") ??
      launched.at(-1);
    if (!pod?.task) return null;
    if (shown?.task !== pod.task) {
      const [follow, load] = [follower({ id: pod.task }), patient(quiet("Loading …"))];
      shown = { task: pod.task, read: (file) => load(() => follow(file).catch(missing)) };
    }
    const file = params.file ?? (pod.id === "driver" ? "stdout" : "stderr");
    const files = ["stdout", "stderr"].map((name) => [name, name]);
    return panel(`Log of ${title(pod)}`, await shown.read(file), tabs("file", file, files));
  };
}

/** @type {(id: string) => Draw} */
function application(id) {
  const log = logs();
  return async (params, { now }) => {
    const { app, may_run } = await get("spark-app", { id });
    const { pods = [], lines = [] } = app;
    const name = app.name || id;
    const effect =
      app.mode === "client"
        ? "Its executors stop. Stop its driver where you started it."
        : "Its driver and executors stop.";
    const kill = button("Kill", () => ask("DELETE", "spark-app", { id }), `Kill ${name}? ${effect}`);
    return [
      heading(name, state(app.state), may_run && (!app.ended || app.state === "lost") && kill),
      app.headline && why(lines),
      panel(
        "Application",
        facts({
          Id: id,
          Owner: app.owner ?? "anonymous",
          Role: link("role", { id: app.role }, app.role),
          "Deploy mode": app.mode,
          Submitted: clock(app.created),
          Ended: app.ended && clock(app.ended),
          Duration: span((app.ended ?? now) - app.created),
          "Exit code": app.exit_code?.toString(),
          Executors:
            !app.ended && `${app.running} running, ${app.waiting} waiting; allocated cores: ${number(app.cpus)}`,
          "Spark UI": app.ui?.startsWith("http://") && h("a", { href: app.ui }, app.ui),
        }),
      ),
      await log(pods, params),
      panel("Driver and executors", processes(pods)),
      command("spark", "show", id),
    ];
  };
}
