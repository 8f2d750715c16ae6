// The batch queue: how far is it, and what failed?

import { button } from "../actions.js";
import { ask, get, patient, reason } from "../api.js";
import { h } from "../dom.js";
import { graph } from "../graph.js";
import { choice, pager, searchBox, table, unfiltered } from "../lists.js";
import { following } from "../output.js";
import { command, facts, heading, link, missing, panel, prose, quiet, state, tabs, why } from "../parts.js";
import { address, here } from "../route.js";
import { clusters, progress } from "../tables.js";
import { bytes, counted, mib, number, span } from "../words.js";

/** @type {(job: Job) => string} */
const idOf = (job) => `${job.cluster}.${job.proc}`;

/** @type {(job: Job) => Tag} */
const stateOf = (job) => state(job.state === "completed" && job.success === false ? "failed" : job.state);

/** @type {(job: Job) => string} */
function outcome({ reason, exit_code, exit_signal }) {
  if (exit_signal !== null) return reason ?? `killed by signal ${exit_signal}`;
  return reason ?? (exit_code ? `exited with code ${exit_code}` : "");
}

/** @type {(page: Routes["jobs"], now: number) => View} */
const listed = ({ rows, next }, now) => [
  table(
    rows,
    idOf,
    [
      ["State", "short", stateOf],
      ["Job", "part", (job) => link("job", { id: idOf(job) }, `${idOf(job)} ${job.batch_name}`)],
      ["Why", "", (job) => prose(outcome(job))],
      ["Agent", "short", (job) => job.host],
      ["For", "number", (job) => span(now - job.since)],
    ],
    "No matching jobs.",
  ),
  next !== null && h("a", { href: here({ after: next }) }, "Next"),
];

/** @type {(jobs: Query, name: string) => View} */
function actions(jobs, name) {
  /** @type {(action: string) => () => Promise<string>} */
  const deed = (action) => async () => {
    /** @type {{changed: number}} */
    const { changed } = await ask("POST", "jobs", jobs, action);
    return `${counted(changed, "job")} changed.`;
  };
  return [
    button("Hold", deed("hold"), `Hold ${name}? Running jobs are stopped, and restart when released.`),
    button("Release", deed("release")),
    button("Remove", deed("remove"), `Remove ${name} permanently?`),
  ];
}

/** @type {Open} */
export const jobs =
  () =>
  async (params, { now }) => {
    const [page, ended] = await Promise.all([
      get("clusters", params),
      get("jobs", { state: "ended", after: params.after }),
    ]);
    return [
      heading("Jobs", quiet(counted(page.matched, "cluster")), [
        searchBox("Number, name, owner or command"),
        choice("state", "any state", "idle", "running", "held", "failed"),
        h("a", { class: "button", href: address("job-form") }, "Submit jobs"),
      ]),
      panel("", [
        clusters(page.rows, unfiltered(params, "The queue is empty. Submit jobs here, or with `allot job add FILE`.")),
        pager(page),
      ]),
      ended.rows.length > 0 && panel("Ended", listed(ended, now)),
      command("job", "list"),
    ];
  };

/** @type {Open} */
export const cluster =
  () =>
  async ({ id: cluster = "", state, after }, { now }) => {
    const [sums] = (await get("clusters", { cluster })).rows;
    const chosen = state ?? (sums ? "" : "ended");
    const stuck = sums?.held ? "held" : sums?.idle && "idle";
    const [page, dag, lines] = await Promise.all([
      get("jobs", { cluster, state: chosen, after }),
      get("dag", { cluster }).catch(() => undefined),
      !!stuck &&
        get("jobs", { cluster, state: stuck })
          .then(async ({ rows: [first] }) => first && (await get("job", { cluster, proc: first.proc })).lines)
          .catch((error) => [reason(error)]),
    ]);
    return [
      heading(
        `Cluster ${cluster} ${sums?.batch_name ?? ""}`,
        sums && quiet(`${counted(sums.total, "job")} owned by ${sums.owner}`),
        sums && actions({ cluster }, `all jobs of cluster ${cluster}`),
      ),
      sums && panel("", progress(sums)),
      lines && why(lines),
      dag && panel("Graph", graph(dag.nodes), quiet(dag.file)),
      panel(
        "Jobs",
        listed(page, now),
        tabs("state", chosen, [
          ["", "Queued"],
          ["idle", "Idle"],
          ["running", "Running"],
          ["held", "Held"],
          ["ended", "Ended"],
        ]),
      ),
      command("job", "list", cluster),
    ];
  };

/** @type {Open} */
export function job({ id = "" }) {
  const [cluster, proc] = id.split(".");
  const output = patient(quiet("Loading …"));
  return async (params) => {
    const { job, lines } = await get("job", { cluster, proc });
    const show = params.show ?? (job.success === false ? "stderr" : "stdout");
    const written = await output(() =>
      get("job-output", { cluster, proc, stderr: show === "stderr" }).then(
        ({ text, whole }) => [
          following(show, text || "No output."),
          !whole && quiet(prose(`The output is truncated; \`allot job logs ${idOf(job)}\` prints all of it.`)),
        ],
        missing,
      ),
    );
    return [
      heading(
        `Job ${id}`,
        stateOf(job),
        !["completed", "removed"].includes(job.state) && actions({ cluster, proc }, `job ${id}`),
      ),
      why(lines),
      panel(
        "Job",
        facts({
          Cluster: link("cluster", { id: cluster }, `${cluster} ${job.batch_name}`),
          Owner: job.owner,
          Command: h("code", {}, [job.executable, ...job.arguments].join(" ")),
          Directory: job.initial_dir,
          Requests: `${counted(job.cpus, "core")}, ${mib(job.memory_mib)}`,
          "Peak memory": job.max_rss_bytes && bytes(job.max_rss_bytes),
          Starts: number(job.starts),
          Task: job.task_id && link("task", { id: job.task_id }, `${job.task_id} on ${job.host}`),
        }),
      ),
      panel(
        "Output",
        written,
        tabs("show", show, [
          ["stdout", "stdout"],
          ["stderr", "stderr"],
        ]),
      ),
      command("why", id),
    ];
  };
}
