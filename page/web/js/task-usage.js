// A task's used cores and memory beside its allocation: now, and over time.

import { get } from "./api.js";
import { bar, chart } from "./charts.js";
import { h } from "./dom.js";
import { apart, columns, panel } from "./parts.js";
import { amount, named, sum } from "./words.js";

/** @type {(earlier: Sample, later: Sample) => Held} Cores are the mean between the two samples. */
const between = (earlier, later) => ({
  cpus: Math.max(0, later.cpu_seconds - earlier.cpu_seconds) / (later.time - earlier.time),
  mem: later.memory_bytes / 2 ** 20,
});

/** @type {(task: Query) => (resources: Amounts) => Promise<View>} */
export function meter(task) {
  /** @type {Sample[]} */
  let samples = [];
  return async (resources) => {
    const last = await get("usage", task);
    samples = [...samples.slice(-3), last];
    return Object.entries(between(samples[0], last)).map(([name, used]) => {
      const allocated = sum(resources, name);
      const words = `${Number.isNaN(used) ? "…" : amount(name, used)} used, ${amount(name, allocated)} allocated`;
      return h("div", {}, apart(named(name), words), bar(Math.max(allocated, used || 0), { c0: used || 0 }, allocated));
    });
  };
}

/** @type {(task: Query, resources: Amounts) => Promise<View>} Nothing until the agent has three samples. */
export async function plots(task, resources) {
  const { samples } = await get("usage-history", task);
  const points = samples
    .slice(1)
    .map((sample, at) => ({ time: sample.time, ...between(samples[at], sample) }))
    .filter((point, at) => point.time > samples[at].time);
  const times = points.map(({ time }) => time);
  /** @type {(name: keyof Held) => Tag} */
  const plot = (name) => {
    const series = [
      { name: "used", tone: "c0", values: points.map((point) => point[name]) },
      { name: "allocated", tone: "rests", values: times.map(() => sum(resources, name)) },
    ];
    return panel(
      `${named(name)} over time`,
      chart("line", times, series, (n) => amount(name, n)),
    );
  };
  return points.length > 1 && columns(plot("cpus"), plot("mem"));
}
