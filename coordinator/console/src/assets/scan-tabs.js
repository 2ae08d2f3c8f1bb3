// The links between the pages about scans.

import { tabs } from "./parts.js";
import { address } from "./routes.js";
import { t } from "./texts.js";
import "./texts/scans.js";

export function scanTabs(/** @type {"findings" | "rules"} */ open) {
  return tabs([
    [t("findings"), address("findings"), open === "findings"],
    [t("rules"), address("rules"), open === "rules"],
    [t("scan.jobs"), address("jobs", { kind: "scan" }), false],
  ]);
}
