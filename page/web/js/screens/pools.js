// Agent pools: the list, and one pool with its machines and decisions.

import { get, Refusal } from "../api.js";
import { pager, ROWS, table } from "../lists.js";
import { columns, command, facts, heading, link, missing, panel, prose, quiet, state, why } from "../parts.js";
import { serial } from "../tables.js";
import { clock, number, span } from "../words.js";

const ABOUT = "A pool starts agents when work is waiting, and stops them when they are idle.";
const EXAMPLE = "`allot pool add small --cpus 2 --mem 2g --max 3`";

/** @type {(pool: Pool, ...phases: string[]) => string} */
const count = ({ machines }, ...phases) => number(machines.filter((machine) => phases.includes(machine.state)).length);

/** @type {Column<Pool>[]} */
const POOLS = [
  ["State", "short", (pool) => state(pool.state)],
  ["Pool", "part", ({ name, spec }) => [link("pool", { id: name }, name), quiet(spec.provider, ", ", spec.resources)]],
  ["Why", "", (pool) => prose(pool.summary)],
  ["Agents", "number", (pool) => count(pool, "running", "retiring")],
  ["Starting", "number", (pool) => count(pool, "requested", "queued", "booting")],
  ["Stopping", "number", (pool) => count(pool, "stopping")],
  ["Maximum", "number", (pool) => number(pool.spec.max)],
];

/** @type {(error: unknown) => View} */
function withoutController(error) {
  if (!(error instanceof Refusal) || error.status !== 404) throw error;
  return [quiet(`${ABOUT} Pools need the autoscaling controller:`), missing(error)];
}

/** @type {Open} */
export const pools = () => async () => {
  const content = await get("pools").then(
    ({ pools }) => table(pools, (pool) => pool.name, POOLS, `No pools. ${ABOUT} Try ${EXAMPLE}.`),
    withoutController,
  );
  return [heading("Pools"), panel("", content), command("pool", "list")];
};

/** @type {(spec: PoolSpec) => Tag} */
const settings = (spec) =>
  facts({
    Provider: spec.provider,
    Options: Object.entries(spec.options)
      .map(([key, value]) => `${key}=${value}`)
      .join(" "),
    "Each agent": spec.resources,
    Attributes: spec.attributes,
    Domain: spec.domain,
    Roles: spec.roles.join(", ") || "all",
    Size: `${number(spec.min)} to ${number(spec.max)} agents, at most ${number(spec.max_queued)} queued`,
    "Idle time": span(spec.idle_secs),
    Lifetime: spec.lifetime_secs ? span(spec.lifetime_secs) : "no limit",
    Priority: number(spec.priority),
    Overflow: spec.overflow && "also grows for work that fits a smaller pool",
    Timeouts: `${span(spec.queue_timeout_secs)} in the queue, ${span(spec.start_timeout_secs)} to start`,
    Masters: spec.agent_master,
    "Agent flags": spec.agent_flags.join(" "),
  });

/** @type {(rows: PoolMachine[], now: number) => Tag} */
const machines = (rows, now) =>
  table(
    rows,
    (machine) => machine.name,
    [
      ["State", "short", (machine) => state(machine.state)],
      ["Machine", "part", ({ name, id }) => [name, id !== name && quiet(id)]],
      ["Why", "", (machine) => prose(machine.reason)],
      ["Agent", "part", ({ agent, hostname }) => agent && [link("agent", { id: agent }, hostname), serial(agent)]],
      ["For", "number", (machine) => span(now - machine.since)],
    ],
    "No machines.",
  );

/** @type {(rows: PoolDemand[]) => Tag} */
const decisions = (rows) =>
  table(
    rows,
    (work) => `${work.framework} ${work.role} ${work.key}`,
    [
      ["Framework", "short", (work) => work.framework],
      ["Role", "short", (work) => link("role", { id: work.role }, work.role)],
      ["Waiting", "part", (work) => work.needs],
      ["Decision", "", (work) => prose(work.decision)],
    ],
    "No work that you may view is waiting for this pool.",
  );

/** @type {(events: Pool["events"]) => Tag} */
const actions = (events) =>
  table(
    events.toReversed(),
    (event) => `${event.time} ${event.text}`,
    [
      ["Time", "short", (event) => clock(event.time)],
      ["Action", "", (event) => prose(event.text)],
    ],
    "No actions since the controller started.",
  );

/** @type {Open} */
export const pool =
  () =>
  async ({ id, skip: from }, { now }) => {
    const pool = await get("pool", { id });
    const skip = Math.max(0, Number(from) || 0);
    const page = { matched: pool.machines.length, skip, rows: pool.machines.slice(skip, skip + ROWS) };
    const retry = pool.retry_at && pool.retry_at > now ? `The next attempt is at ${clock(pool.retry_at)}.` : "";
    return [
      heading(pool.name, state(pool.state)),
      why([], pool.summary, retry),
      panel("Waiting work", decisions(pool.demand)),
      panel("Machines", [machines(page.rows, now), pager(page)], quiet(`${number(pool.requested)} requested in total`)),
      columns(panel("Settings", settings(pool.spec)), panel("Latest actions", actions(pool.events))),
      command("pool", "show", pool.name),
    ];
  };
