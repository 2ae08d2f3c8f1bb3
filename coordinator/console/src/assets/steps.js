// Things that happen one after the other: a list of steps, and a form in steps.

import { h } from "./dom.js";
import { t, word } from "./texts.js";

/** Steps: { title, state, aside, content }. The state is "done", "current", "failed" or "todo". */
export function stepList(steps) {
  const sign = (step, n) => ({ done: "✓", failed: "✕" })[step.state] ?? n + 1;
  const item = (step, n) =>
    h(
      "li",
      { class: step.state, "aria-current": step.state === "current" && "step" },
      h("span", { class: "mark", role: "img", "aria-label": word("step", step.state) }, sign(step, n)),
      h("div", null, h("div", { class: "step-title" }, h("strong", null, step.title), h("span", { class: "quiet" }, step.aside)), step.content),
    );
  return h("ol", { class: "steps" }, steps.map(item));
}

/**
 * The content of a form, shown one step at a time. Steps: { title, content }. `last` are the buttons of the last step;
 * with `always` they are in every step, for changes of something that exists.
 */
export function wizard(steps, last, { always = false } = {}) {
  let current = 0;
  const panels = steps.map((step) => h("section", { class: "panel", tabindex: "-1", "aria-label": step.title }, step.content));
  const tabs = steps.map((step, n) => h("button", { type: "button", onclick: () => open(n) }, h("span", { class: "mark", "aria-hidden": "true" }, n + 1), step.title));
  const back = h("button", { type: "button", onclick: () => open(current - 1) }, t("back"));
  const next = h("button", { type: "button", class: !always && "primary", onclick: () => open(current + 1) }, t("next"));
  const ending = h("span", { class: "buttons" }, last);
  const show = (wanted) => {
    current = wanted;
    panels.forEach((panel, n) => (panel.hidden = n !== current));
    tabs.forEach((tab, n) => tab.setAttribute("aria-current", n === current ? "step" : "false"));
    back.hidden = current === 0;
    next.hidden = current === steps.length - 1;
    ending.hidden = !always && !next.hidden;
  };
  const open = (wanted) => {
    if (wanted > current && ![...panels[current].querySelectorAll("input, select, textarea")].every((input) => input.reportValidity())) return;
    show(wanted);
    panels[current].focus({ preventScroll: true });
  };
  // The browser cannot point at an invalid field while it is hidden.
  panels.forEach((panel, n) => panel.addEventListener("invalid", () => show(n), true));
  show(0);
  return h("div", { class: "wizard" }, h("div", { class: "wizard-steps" }, tabs), panels, h("p", { class: "buttons" }, back, next, ending));
}
