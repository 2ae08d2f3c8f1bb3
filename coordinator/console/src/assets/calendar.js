// The days on which a VM has recovery points.

import { h } from "./dom.js";
import { day } from "./format.js";
import { doubtWords } from "./point-parts.js";
import { language, t } from "./texts.js";

/** The Monday on which a calendar begins. */
export function firstDay(back) {
  const today = new Date();
  return new Date(today.getFullYear(), today.getMonth(), today.getDate() - ((today.getDay() + 6) % 7) - 28 - 35 * back);
}

/** Five weeks, with the number of points on each day. `back`: how many times five weeks ago. */
export function calendar(/** @type {Api.RecoveryPoint[]} */ points, chosen, choose, back) {
  const perDay = Map.groupBy(points, (point) => day(point.taken_unix_ms));
  const today = new Date();
  const weeks = [];
  const monday = firstDay(back);
  for (let week = 0; week < 5; week += 1) {
    const cells = [];
    for (let n = 0; n < 7; n += 1) {
      const date = new Date(monday.getFullYear(), monday.getMonth(), monday.getDate() + week * 7 + n);
      const name = day(date);
      const count = perDay.get(name)?.length ?? 0;
      const doubts = new Set(perDay.get(name)?.flatMap(doubtWords));
      const label = [t("pointsOn", { n: count, day: date.toLocaleDateString(language, { dateStyle: "medium" }) }), ...doubts].join(" · ");
      // The row is named after the month of its Monday, so a month that begins later names itself.
      const number = date.getDate() === 1 && n > 0 ? date.toLocaleDateString(language, { month: "short" }) : date.getDate();
      cells.push(
        h(
          "td",
          null,
          date > today
            ? null
            : h("button", { type: "button", class: ["day", count && "has", doubts.size && "doubtful"].filter(Boolean).join(" "), title: label, "aria-pressed": String(name === chosen), disabled: !count, onclick: () => choose(name === chosen ? null : name) }, h("span", null, number), count > 0 && h("strong", null, `${doubts.size > 0 ? "⚠" : "●"} ${count}`), h("span", { class: "unseen" }, label)),
        ),
      );
    }
    const first = new Date(monday.getFullYear(), monday.getMonth(), monday.getDate() + week * 7);
    const month = week === 0 || first.getDate() <= 7 ? first.toLocaleDateString(language, { month: "short" }) : null;
    weeks.push(h("tr", null, month ? h("th", { scope: "row" }, month) : h("td"), cells));
  }
  const weekday = (n) => new Date(monday.getFullYear(), monday.getMonth(), monday.getDate() + n).toLocaleDateString(language, { weekday: "short" });
  const head = h("tr", null, h("td"), [0, 1, 2, 3, 4, 5, 6].map((n) => h("th", { scope: "col" }, weekday(n))));
  return h("table", { class: "calendar", "aria-label": t("calendar") }, h("thead", null, head), h("tbody", null, weeks));
}
