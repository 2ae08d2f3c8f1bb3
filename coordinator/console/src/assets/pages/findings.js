// What scans have found, and what was dismissed.

import { ask, query as toQuery } from "../api.js";
import { h } from "../dom.js";
import { choice, filter } from "../filters.js";
import { dismissButtons, findingTable } from "../finding-table.js";
import { empty, failure, may, option, pageTitle, shortId } from "../parts.js";
import { address, definePage } from "../routes.js";
import { scanButton } from "../scan-parts.js";
import { scanTabs } from "../scan-tabs.js";
import { selectionIn } from "../selection.js";
import { t } from "../texts.js";
import "../texts/findings.js";

const ROWS = 100;

export const findings = definePage("findings", {
  topics: ["findings", "points"],
  async load({ vm, group, point, rule, dismissed, after }) {
    // An unknown VM or point in the address must not take the filters away.
    const refused = (error) => ([400, 404].includes(error.status) ? { findings: [], error } : Promise.reject(error));
    const query = toQuery({ vm, group, point, rule, with_dismissed: dismissed, after, limit: ROWS });
    const [page, { groups }] = await Promise.all([
      ask("GET", `/findings${query}`).catch(refused),
      ask("GET", "/groups"),
    ]);
    return { page, groups: groups.map(({ name }) => name) };
  },
  render({ page, groups }, parameters) {
    const { vm, group, point, after } = parameters;
    const listed = page.findings;
    // Ticks do not outlast a change of the list, because only listed findings can be dismissed.
    const show = (changes) => filter(parameters, { selected: [], ...changes });
    const turn = (text, to) => h("button", { type: "button", onclick: () => show({ after: to }) }, text);

    const subject = [listed[0]?.vm_name ?? shortId(vm), point && shortId(point)].filter(Boolean).join(" · ");
    const withDismissed = h("input", {
      type: "checkbox",
      name: "dismissed",
      checked: parameters.dismissed,
      onchange: ({ target }) => show({ dismissed: target.checked }),
    });
    const filters = [
      choice(parameters, "group", t("anyGroup"), groups),
      choice(
        parameters,
        "rule",
        t("finding.anyRule"),
        listed.map(({ rule }) => rule),
        { label: t("finding.rule") },
      ),
      option(
        withDismissed,
        t("finding.withDismissed"),
        page.omitted_dismissed > 0 && t("finding.omitted", { n: page.omitted_dismissed }),
      ),
    ];
    const selection = selectionIn(parameters, "selected");
    const actions = (ticked) => dismissButtons(ticked, () => selection.change([]));

    return [
      pageTitle(t("findings"), group && scanButton({ group }, group, t("scan.group"))),
      scanTabs("findings"),
      h("div", { class: "filters" }, filters),
      (vm || point) &&
        h("p", null, t("finding.only", { subject }), " ", h("a", { href: address("findings") }, t("finding.all"))),
      page.error && failure(page.error),
      listed.length > 0 && findingTable(listed, { selection, actions: may("admin") && actions }),
      listed.length === 0 && !page.error && empty(t("finding.none"), t("finding.noneNext")),
      (after || page.next) &&
        h(
          "p",
          { class: "buttons" },
          after && turn(t("finding.firstPage"), ""),
          t("finding.total", { n: page.total }),
          page.next && turn(t("next"), page.next),
        ),
    ];
  },
});
