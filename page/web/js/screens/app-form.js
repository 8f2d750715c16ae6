// Adding or changing an app. The fields and the JSON are one definition; while it is typed, the services framework
// says what is wrong with it or what it would do, and does nothing.

import { field, form } from "../actions.js";
import { ask, marathon, Refusal, reason } from "../api.js";
import { h } from "../dom.js";
import { columns, command, heading, panel, quiet } from "../parts.js";
import { address, redraw } from "../route.js";
import { counted } from "../words.js";
import { change } from "./apps.js";

/** @typedef {Record<string, unknown>} Definition */

/** Each field's label, its place in the definition, and its type. */
const FIELDS = [
  ["Id", "id", "text"],
  ["Command", "cmd", "text"],
  ["Image (optional)", "container/docker/image", "text"],
  ["Instances", "instances", "number"],
  ["Cores", "cpus", "number"],
  ["Memory in MiB", "mem", "number"],
];
/** The response fields that are not part of the definition. */
const NOT_DEFINING = /^(version|versionInfo|tasks.*|deployments|lastTaskFailure|readinessCheckResults|ports)$/;
const TYPING_MS = 250;

/** @type {(within: unknown, path: string[], value: unknown) => Definition | undefined} Leaves no empty object behind. */
function put(within, [name, ...rest], value) {
  const copy = { ...Object(within) };
  copy[name] = rest.length ? put(copy[name], rest, value) : value;
  return Object.values(copy).some((one) => one !== undefined) ? copy : undefined;
}

/** @type {(change: Change) => View} */
const foreseen = ({ app, is, starts, instances, fields }) => [
  h(
    "p",
    {},
    `${app} would be ${is}: ${counted(starts, "instance")} to start, ${instances.filter((one) => one.ends).length} to stop.`,
  ),
  fields.map(({ field, from, to }) =>
    quiet(h("code", {}, `${field}: ${JSON.stringify(from)} → ${JSON.stringify(to)}`)),
  ),
];

/** @type {(text: string) => Definition} */
function parsed(text) {
  const read = JSON.parse(text.trim());
  if (typeof read !== "object" || !read || Array.isArray(read))
    throw new Error("An app must be one JSON object: { … }");
  return read;
}

/** @type {Open} */
export function appForm({ id }) {
  /** @type {Definition | undefined} */
  let definition = id ? undefined : { instances: 1, cpus: 0.1, mem: 64 };
  /** @type {string | undefined} What was typed as JSON, while that is newer than the fields. */
  let typed;
  /** @type {{said: View, wrong?: string[], ready?: boolean}} */
  let verdict = { said: quiet(id ? "Change a field, or the JSON." : "Enter an id, and a command or an image.") };
  let timer = 0;
  const route = () => marathon("apps", id ?? String(definition?.id));

  /** @type {() => Promise<typeof verdict>} */
  async function rehearse() {
    if (typed !== undefined) definition = parsed(typed);
    if (!definition?.id) throw new Error("An id is required, such as /shop/web.");
    /** @type {{changes?: Change[]}} */
    const { changes = [] } = await ask("PUT", route(), { dryRun: true, partialUpdate: false }, definition);
    if (!id && changes[0]?.is !== "added")
      throw new Error(`${definition.id} already exists; choose another id, or edit that app.`);
    return { said: changes.length ? changes.map(foreseen) : "Nothing would change.", ready: changes.length > 0 };
  }

  /** @type {(event: {target: HTMLInputElement}) => void} */
  function oninput({ target: { name, type, value } }) {
    typed = name === "json" ? value : undefined;
    const given = type === "number" ? Number(value) : value;
    if (name !== "json") definition = put(definition, name.split("/"), value === "" ? undefined : given) ?? {};
    clearTimeout(timer);
    const mine = setTimeout(async () => {
      const found = await rehearse().catch((error) => ({
        said: h("p", { class: "wrong" }, reason(error)),
        wrong: error instanceof Refusal ? error.paths : [],
      }));
      if (mine === timer) verdict = found;
      redraw();
    }, TYPING_MS);
    timer = mine;
  }

  async function deploy() {
    if (typed !== undefined) definition = parsed(typed);
    await (id ? change("PUT", route(), definition, { partialUpdate: false }) : ask("POST", "v2/apps", {}, definition));
    location.assign(address("app", { id: id ?? String(definition?.id) }));
  }

  /** @type {(value: () => unknown) => (field: HTMLInputElement) => void} Each field but the one that is typed in. */
  const showing = (value) => (field) => {
    if (field !== document.activeElement) field.value = String(value() ?? "");
  };

  return async () => {
    if (!definition) {
      /** @type {{app: Definition}} */
      const { app } = await ask("GET", route());
      definition = Object.fromEntries(Object.entries(app).filter(([name]) => !NOT_DEFINING.test(name)));
    }
    const fields = FIELDS.map(([label, name, type]) =>
      field(label, {
        name,
        type,
        step: "any",
        readonly: !!id && name === "id",
        "aria-invalid": verdict.wrong?.includes(`/${name}`),
        drawn: showing(() => name.split("/").reduce((within, part) => Object(within)[part], definition)),
      }),
    );
    const json = h("textarea", {
      name: "json",
      "aria-label": "JSON",
      rows: 18,
      spellcheck: "false",
      drawn: showing(() => typed ?? JSON.stringify(definition, null, 2)),
    });
    return [
      heading(id ? `Edit ${id}` : "Add an app"),
      form(
        "Deploy",
        deploy,
        [
          columns(panel("Fields", fields), panel("Full definition (Marathon JSON)", json)),
          panel("Preview", h("div", { role: "status" }, verdict.said)),
        ],
        { class: "fields", oninput, disabled: !verdict.ready },
      ),
      command("app", "add", "--dry-run", "FILE"),
    ];
  };
}
