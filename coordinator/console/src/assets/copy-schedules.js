// The usual schedules of copy policies, and their names.

import { t } from "./texts.js";
import "./texts/targets.js";

export const SCHEDULES = {
  "": "targets.afterBackup",
  "daily at 01:00": "targets.nightly",
  "sat at 06:00": "targets.weekly",
  "monthly on last sun at 06:00": "targets.monthly",
};

export function scheduleText(rules) {
  const known = SCHEDULES[rules.join("; ")];
  return known ? t(known) : rules.join("; ");
}
