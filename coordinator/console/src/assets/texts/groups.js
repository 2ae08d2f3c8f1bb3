// The texts of the pages of groups.

import { addTexts } from "../texts.js";

addTexts({
  "groups.retryFailed": ["Repeat the failed backups", "Fehlgeschlagene Sicherungen wiederholen", "重试失败的备份"],
  "groups.skipped": ["Not started:", "Nicht begonnen:", "未开始："],
  "groups.all": ["all VMs", "alle VMs", "所有虚拟机"],
});
