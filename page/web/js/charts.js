// Bars and curves. The pictures stretch; their words are ordinary text beside them.

import { h } from "./dom.js";
import { apart, quiet } from "./parts.js";
import { amount, clock, named } from "./words.js";

/** @type {(whole: number, parts: Record<string, number>, mark?: number | null) => Tag} Parts by their class. */
export function bar(whole, parts, mark) {
  /** @type {(n: number) => number} */
  const scaled = (n) => Math.min(100, Math.max(0, whole > 0 ? (n / whole) * 100 : 0));
  let before = 0;
  const rects = Object.entries(parts).map(([tone, n]) => {
    const from = scaled(before);
    before += n;
    return h("rect", { class: tone, x: `${from}%`, width: `${scaled(before) - from}%`, height: "100%" });
  });
  const marked =
    typeof mark === "number" && h("rect", { class: "mark", x: `${scaled(mark)}%`, y: -3, width: 2, height: 14 });
  return h("svg", { class: "bar", "aria-hidden": true }, rects, marked);
}

/** @type {(resource: Resource) => Tag} */
export function fullness({ name, total, allocated, offered }) {
  const free = Math.max(0, total - allocated - offered);
  const words = `${amount(name, allocated)} allocated, ${amount(name, offered)} offered, ${amount(name, free)} free`;
  return h("div", {}, apart(named(name), quiet(words)), bar(total, { c0: allocated, offered }));
}

/** @type {(name: string, tone: string) => Tag} */
export const swatch = (name, tone) => h("span", { class: `swatch ${tone}` }, name);

/**
 * Areas lie on top of each other, lines do not.
 * @type {(kind: "area" | "line", times: number[], series: Series[], say: (n: number) => string) => Tag}
 */
export function chart(kind, times, series, say) {
  if (times.length < 2) return quiet("The chart appears in a few seconds.");
  const [first, last] = [times[0], times[times.length - 1]];
  let heights = times.map(() => 0);
  const layers = series.map(({ tone, values }) => {
    heights = heights.map((below, at) => (kind === "area" ? below : 0) + (values[at] ?? 0));
    return { tone, heights };
  });
  const top = Math.max(...layers.flatMap((layer) => layer.heights));
  const xs = times.map((time) => ((time - first) / (last - first || 1)) * 100);
  const paths = layers.reverse().map(({ tone, heights }) => {
    const points = heights.map(
      (height, at) => `${xs[at].toFixed(2)} ${(100 - (height / (top || 1)) * 100).toFixed(2)}`,
    );
    return h("path", { class: `${kind} ${tone}`, d: `M${points.join("L")}${kind === "area" ? "V100H0Z" : ""}` });
  });
  /** @type {(at: number) => string} */
  const reading = (at) =>
    [clock(times[at]), ...series.map(({ name, values }) => `${name}: ${say(values[at] ?? 0)}`)].join("\n");
  const readings = xs
    .slice(1)
    .map((x, at) => h("rect", { x: xs[at], width: x - xs[at], height: 100 }, h("title", {}, reading(at + 1))));
  const picture = {
    class: "chart",
    viewBox: "0 0 100 100",
    preserveAspectRatio: "none",
    role: "img",
    "aria-label": reading(times.length - 1),
  };
  return h(
    "figure",
    { class: "quiet" },
    apart(
      say(top),
      series.map(({ name, tone }) => swatch(name, tone)),
    ),
    h("svg", picture, paths, readings),
    apart(clock(first), clock(last)),
  );
}
