// Apps: does it run? If not, why; and the way back.

import { button, confirmed, field, form } from "../actions.js";
import { ask, get, marathon, patient, Refusal } from "../api.js";
import { changes, logs } from "../app-details.js";
import { bar } from "../charts.js";
import { h } from "../dom.js";
import { choice, pager, ROWS, searchBox, table, unfiltered } from "../lists.js";
import { apart, columns, command, heading, link, missing, panel, quiet, state, why } from "../parts.js";
import { address, here } from "../route.js";
import * as tables from "../tables.js";
import { clock, counted, mib, number } from "../words.js";
import { doing, undo } from "./deployments.js";

/** @type {(method: string, route: string, body?: unknown, query?: Query) => Promise<unknown>} Asks before it overrides. */
export async function change(method, route, body, query = {}) {
  try {
    return await ask(method, route, query, body);
  } catch (error) {
    const isLocked = error instanceof Refusal && error.status === 409;
    if (
      !isLocked ||
      !(await confirmed("A deployment of this app is in progress. Replace it with this change?", "Override"))
    )
      throw error;
    return ask(method, route, { ...query, force: true }, body);
  }
}

/** @type {(version: string) => string} */
const dated = (version) => clock(Date.parse(version) / 1000);

/** @type {Open} */
export const apps = () => async (params) => {
  const page = await get("apps", params);
  const filters = [
    searchBox("Id or label"),
    choice("state", "any state", "running", "deploying", "waiting", "failing", "unhealthy", "suspended"),
    h("a", { class: "button", href: address("app-form") }, "Add an app"),
  ];
  return [
    heading("Apps", quiet(number(page.matched)), filters),
    panel("", [
      tables.apps(page.rows, unfiltered(params, "No apps. Add one here, or with `allot app add FILE`.")),
      pager(page),
    ]),
    command("app", "list"),
  ];
};

/** @type {(deployment: Deployment, app: App) => Tag} */
function deploying(deployment, app) {
  const { currentStep, totalSteps, currentActions } = deployment;
  const replaces = currentActions.some((one) => one.app === app.id && one.action === "RestartApplication");
  const running = app.tasks.filter((task) => task.state === "TASK_RUNNING");
  const done = running.filter((task) => !replaces || task.version === app.version).length;
  return panel(
    "Deployment",
    [
      apart(
        `Step ${currentStep} of ${totalSteps}: ${doing(deployment)}`,
        `${done} of ${app.instances} running${replaces ? ` the new version, ${running.length - done} an old one` : ""}`,
      ),
      bar(app.instances, { c0: done }),
    ],
    undo(deployment),
  );
}

/** @type {(task: AppTask) => View} */
function health({ healthCheckResults: checks = [] }) {
  const failed = checks.find((check) => !check.alive);
  return checks.length > 0 && [state(failed ? "unhealthy" : "healthy"), quiet(failed?.lastFailureCause)];
}

/** @type {(app: App, skip: number) => View} */
function instances({ tasks }, skip) {
  const rows = tasks.slice(skip, skip + ROWS);
  return [
    table(
      rows,
      (task) => task.id,
      [
        ["State", "short", (task) => state(task.state)],
        ["Task", "", (task) => link("task", { id: task.id }, task.id)],
        ["Health", "short", health],
        [
          "Address",
          "part",
          (task) => [link("agent", { id: task.slaveId }, task.host), task.ports.map((port) => ` :${port}`)],
        ],
        ["Version", "number", (task) => dated(task.version)],
      ],
      "No instances.",
    ),
    pager({ matched: tasks.length, skip, rows }),
  ];
}

/** @type {(id: string) => Promise<View>} */
const lastWords = (id) =>
  get("tail", { id, path: "stderr" }).then(
    ({ text }) => text && h("pre", {}, text.trimEnd().split("\n").slice(-8).join("\n")),
    missing,
  );

/** @type {(route: string, id: string) => Tag} */
const remove = (route, id) =>
  button(
    "Remove",
    () => change("DELETE", route).then(() => location.assign(address("apps"))),
    `Remove ${id}, and stop all its instances?`,
  );

/** @type {(definition: unknown) => Tag} */
const json = (definition) => h("pre", { tabindex: 0 }, JSON.stringify(definition, null, 2));

/** @type {(id: string, log: () => Promise<View>) => Promise<View>} */
async function pod(id, log) {
  const route = marathon("pods", id);
  /** @type {[PodStatus, AppWhy]} */
  const [status, reasons] = await Promise.all([
    ask("GET", `${route}::status`),
    ask("GET", `${marathon("apps", id)}/why`),
  ]);
  return [
    heading(`Pod ${id}`, state(status.status), remove(route, id)),
    why(reasons.lines, reasons.headline, reasons.next),
    panel(
      "Instances",
      table(
        status.instances,
        (one) => one.id,
        [
          ["Instance", "", (one) => one.id],
          ["Agent", "part", (one) => one.agentHostname],
          [
            "Containers",
            "",
            (one) =>
              one.containers.map((c) =>
                h("div", {}, state(c.status), " ", link("task", { id: c.containerId }, c.name)),
              ),
          ],
        ],
        "No instances.",
      ),
    ),
    await log(),
    panel("Definition", json(status.spec)),
    command("why", id),
  ];
}

/** @type {Open} */
export function app({ id = "" }) {
  const route = marathon("apps", id);
  const [stderr, output] = [patient(null), logs(id)];
  /** @type {(version: string) => Promise<unknown>} */
  const definitionOf = (version) => ask("GET", `${route}/versions/${encodeURIComponent(version)}`);
  /** @type {(app: App, params: Params) => Promise<View>} */
  const draw = async (app, { skip, log, against, version: chosen = app.version }) => {
    const failure = app.lastTaskFailure;
    /** @type {[AppWhy, {attention: {id: string, state: string}[]}, Deployment[], {versions: string[]}, View, View]} */
    const [reasons, { attention }, deployments, { versions }, definition, said] = await Promise.all([
      ask("GET", `${route}/why`),
      ask("GET", "v2/why"),
      ask("GET", "v2/deployments"),
      ask("GET", `${route}/versions`),
      definitionOf(chosen).then(json, missing),
      failure && stderr(() => lastWords(failure.taskId)),
    ]);
    const other = against ?? versions[versions.indexOf(chosen) + 1];
    const [older, newer] = [other, chosen].toSorted();
    const changed =
      !!other && (await Promise.all([older, newer].map(definitionOf)).then(([a, b]) => changes(a, b), missing));
    const deployment = deployments.find((one) => one.affectedApps.includes(app.id));
    const trouble = attention.find((one) => one.id === app.id)?.state;
    const atRest = app.instances ? (app.allotStatus?.state ?? "running") : "suspended";
    const count = field("", {
      key: app.instances,
      name: "instances",
      "aria-label": "Instances",
      type: "number",
      min: 0,
      required: true,
      value: app.instances,
    });
    const actions = [
      form("Scale", ({ instances }) => change("PUT", route, { instances: Number(instances) }), count),
      reasons.verdict === "delayed" &&
        button("Retry now", () => ask("DELETE", `${route.replace("apps", "queue")}/delay`)),
      button("Restart", () => change("POST", `${route}/restart`), `Replace every instance of ${id}?`),
      h("a", { class: "button", href: address("app-form", { id }) }, "Edit"),
      remove(route, id),
    ];
    const history = table(versions, String, [
      ["Version", "", (version) => h("a", { href: here({ version, against: "" }) }, dated(version))],
      [
        "Compare",
        "short",
        (version) => (version === chosen ? "shown" : h("a", { href: here({ against: version }) }, "Compare")),
      ],
      [
        "Action",
        "short",
        (version) =>
          version === app.version
            ? "current"
            : button("Roll back", () => change("PUT", route, { version }), `Roll back ${id} to ${dated(version)}?`),
      ],
    ]);
    const sums = `${app.tasksRunning} of ${app.instances} running, each with ${counted(app.cpus, "core")} and ${mib(app.mem)}`;
    return [
      heading(app.id, [state(trouble ?? (deployment ? "deploying" : atRest)), quiet(sums)], actions),
      !!(trouble || deployment) && why(reasons.lines, reasons.headline, reasons.next),
      deployment && deploying(deployment, app),
      failure &&
        panel(
          "Latest failure",
          [quiet(`${dated(failure.timestamp)}: ${failure.message}`), said],
          link("task", { id: failure.taskId }, "View task"),
        ),
      panel("Instances", instances(app, Number(skip) || 0)),
      await output(log),
      changed && panel("Changes", changed, quiet(`from ${dated(older)} to ${dated(newer)}`)),
      columns(panel("Versions", history), panel("Definition", definition, quiet(`of ${dated(chosen)}`))),
      command("why", app.id),
    ];
  };
  return (params) =>
    /** @type {Promise<{app: App}>} */ (ask("GET", route)).then(
      ({ app }) => draw(app, params),
      (error) => pod(id, () => output(params.log)).catch(() => Promise.reject(error)),
    );
}
