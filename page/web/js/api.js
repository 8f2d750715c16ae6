// Asking the page's own server; no request goes anywhere else.

import { redraw, search } from "./route.js";

/** Longer than a shell's wait for its next screen. */
const PATIENCE_MS = 30_000;

/** An answer that says no, or none (status 0). */
export class Refusal extends Error {
  /**
   * @param {number} status
   * @param {{message: string, leader?: string, details?: {path: string, errors: string[]}[]}} said
   */
  constructor(status, said) {
    const details = said.details ?? [];
    super(details.map(({ path, errors }) => `${path}: ${errors.join("; ")}`).join("\n") || said.message);
    this.status = status;
    this.leader = said.leader;
    this.paths = details.map(({ path }) => path);
  }
}

/** @type {<T>(method: string, route: string, query?: Query, body?: unknown, patience?: number) => Promise<T>} */
export async function ask(method, route, query = {}, body = undefined, patience = PATIENCE_MS) {
  // Spelled out, because the address may hold a name and password, which `fetch` refuses.
  const answer = await fetch(`${location.origin}${location.pathname}api/${route}${search(query)}`, {
    method,
    headers: { "content-type": "application/json" },
    body: JSON.stringify(body),
    signal: AbortSignal.timeout(patience),
  }).catch(() => {
    throw new Refusal(0, { message: "The master does not respond" });
  });
  const text = await answer.text();
  const said = /^[[{]/.test(text) ? JSON.parse(text) : { message: text.trim() || `HTTP ${answer.status}` };
  if (!answer.ok) throw new Refusal(answer.status, said);
  return said;
}

/** @type {<R extends keyof Routes>(route: R, query?: Query) => Promise<Routes[R]>} */
export const get = (route, query) => ask("GET", route, query);

/** @type {(kind: "apps" | "pods", id?: string) => string} The route of an app or a pod. */
export const marathon = (kind, id = "") =>
  `v2/${kind}/${id
    .split("/")
    .filter((part) => !/^\.*$/.test(part))
    .map(encodeURIComponent)
    .join("/")}`;

/** @type {(kind: "functions" | "schedules", name?: string) => string} The route of a function or a schedule. */
export const named = (kind, name = "") => `v1/${kind}/${encodeURIComponent(name)}`;

/** @type {(error: unknown) => string} */
export const reason = (error) => (error instanceof Error ? error.message : String(error));

/**
 * For a part that somebody else answers, who may be slow: the screen is drawn with its last answer meanwhile.
 * @type {(first: View) => (load: () => Promise<View>) => Promise<View>}
 */
export function patient(first) {
  let last = first;
  /** @type {Promise<void> | undefined} */
  let loading;
  return async (load) => {
    let late = false;
    loading ??= load().then((view) => {
      if (late && last === first) redraw();
      last = view;
      loading = undefined;
    });
    await Promise.race([loading, new Promise((done) => setTimeout(done, 150))]);
    late = true;
    return last;
  };
}
