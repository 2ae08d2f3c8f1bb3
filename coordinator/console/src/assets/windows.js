// The moments that a database can be recovered to: a time line for the fabric, and for each target.

import { h, svg } from "./dom.js";
import { moment } from "./format.js";
import { card } from "./parts.js";
import { t } from "./texts.js";
import "./texts/vm.js";

/** Percent. A base backup without a log recovers one moment, which must still be visible. */
const MIN_WIDTH = 0.3;

export function windowCard(/** @type {Api.Vm} */ { recovery }) {
  const windows = recovery?.windows ?? [];
  if (windows.length === 0) return null;
  const start = Math.min(...windows.map((one) => one.from_unix_ms));
  const length = Math.max(Date.now(), start + 1, ...windows.map((one) => one.until_unix_ms)) - start;
  const share = (ms) => (ms / length) * (100 - MIN_WIDTH);
  const text = (one) => `${moment(one.from_unix_ms)} – ${moment(one.until_unix_ms)}`;
  const bar = (one) =>
    svg(
      "rect",
      {
        x: `${share(one.from_unix_ms - start)}%`,
        width: `${share(one.until_unix_ms - one.from_unix_ms) + MIN_WIDTH}%`,
        height: "100%",
      },
      svg("title", {}, text(one)),
    );
  const line = (target) => {
    const own = windows.filter((one) => one.target === target);
    return [
      h(
        "p",
        { class: "spread" },
        h("strong", null, target || t("vm.inFabric")),
        h("span", null, own.map(text).join("; ")),
      ),
      svg("svg", { class: "windows", "aria-hidden": "true" }, ...own.map(bar)),
    ];
  };
  return card(
    t("vm.windows"),
    [...new Set(windows.map((one) => one.target))].map(line),
    h("p", { class: "spread quiet" }, h("small", null, moment(start)), h("small", null, t("vm.now"))),
  );
}
