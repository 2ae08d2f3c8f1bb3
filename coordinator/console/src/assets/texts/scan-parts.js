// What scans say of a recovery point, and their buttons.

import { addTexts } from "../texts.js";

addTexts({
  "scan.open": ["Scan", "Scannen", "扫描"],
  "scan.point": ["Scan this point", "Diesen Punkt scannen", "扫描此恢复点"],
  "scan.group": ["Scan the group", "Gruppe scannen", "扫描保护组"],
  "mark.open": ["Mark", "Markieren", "标记"],
  "finding.unlisted": [
    "further files, too many to list",
    "weitere Dateien, zu viele für eine Liste",
    "更多文件，数量过多，无法列出",
  ],
  "scanState.infected": ["Infected or suspect", "Infiziert oder verdächtig", "已感染或可疑"],
  "scanState.follows": ["Follows an infected point", "Folgt auf einen infizierten Punkt", "位于已感染的恢复点之后"],
  "scanState.partial": ["Scanned in part", "Teilweise gescannt", "部分已扫描"],
  "scanState.clean": ["Scanned, no finding", "Gescannt, kein Fund", "已扫描，无检出项"],
  "scanState.unscanned": ["Not scanned", "Nicht gescannt", "未扫描"],
});
