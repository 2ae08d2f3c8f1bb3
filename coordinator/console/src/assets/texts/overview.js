// The texts of the overview.

import { addTexts } from "../texts.js";

addTexts({
  "overview.protection": ["Protection over time", "Schutz im Zeitverlauf", "保护情况趋势"],
  "overview.rpo": ["RPO: age of the newest point", "RPO: Alter des neuesten Punkts", "RPO：最新恢复点的时长"],
  "overview.newest": ["Newest recovery point:", "Neuester Wiederherstellungspunkt:", "最新恢复点："],
  "overview.why": ["Why", "Grund", "原因"],
  "overview.showVm": ["Show the VM", "VM anzeigen", "查看虚拟机"],
  "overview.newGroup": ["Protect them with a new group", "Mit einer neuen Gruppe schützen", "新建保护组来保护它们"],
});
