// The texts of the line of a VM's recovery points.

import { addTexts } from "../texts.js";

addTexts({
  timeline: ["Timeline", "Zeitleiste", "时间线"],
  "timeline.all": [
    "Position among {n} recovery points",
    "Position unter {n} Wiederherstellungspunkten",
    "在 {n} 个恢复点中的位置",
  ],
  "timeline.changed": ["{bytes} changed", "{bytes} geändert", "变更 {bytes}"],
  "timeline.scale": [
    "Changed data; a full bar is {bytes} or more",
    "Geänderte Daten; ein voller Balken ist {bytes} oder mehr",
    "变更的数据；满格为 {bytes} 或以上",
  ],
  "timeline.findings": [
    "It has {n} open {n|finding|findings}.",
    "Sie hat {n} {n|offenen Fund|offene Funde}.",
    "有 {n} 个未处理的检出项。",
  ],
  "timeline.marked": [
    "A point is marked as suspect.",
    "Ein Punkt ist als verdächtig markiert.",
    "有恢复点被标记为可疑。",
  ],
  "timeline.restoreClean": [
    "Restore the last clean point",
    "Letzten sauberen Punkt wiederherstellen",
    "恢复最后一个干净的恢复点",
  ],
  "timeline.openFindings": [
    "{n} open {n|finding|findings}",
    "{n} {n|offener Fund|offene Funde}",
    "{n} 个未处理的检出项",
  ],
  "timeline.mark": [
    "{mark} by {by}, {time}: {reason}",
    "{mark} von {by}, {time}: {reason}",
    "{mark}（{by}，{time}）：{reason}",
  ],
  "timeline.scanned": [
    "Scanned with {rules}, {time}: {n} {n|file|files}, {bytes}.",
    "Gescannt mit {rules}, {time}: {n} {n|Datei|Dateien}, {bytes}.",
    "已使用 {rules} 扫描（{time}）：{n} 个文件，{bytes}。",
  ],
  "timeline.unread": [
    "Not read: {volumes} {volumes|volume|volumes}, {files} {files|file or folder|files or folders}",
    "Nicht gelesen: {volumes} {volumes|Volume|Volumes}, {files} {files|Datei oder Ordner|Dateien oder Ordner}",
    "未读取：{volumes} 个卷，{files} 个文件或文件夹",
  ],
  "timeline.otherRules": [
    "Not scanned with all the rules that have findings in this VM",
    "Nicht mit allen Regeln gescannt, die in dieser VM Funde haben",
    "未使用在此虚拟机中有检出项的全部规则扫描",
  ],
  "flag.lastClean": ["Last clean point", "Letzter sauberer Punkt", "最后一个干净的恢复点"],
  "flag.suspect": ["Marked as suspect", "Als verdächtig markiert", "已标记为可疑"],
  "flag.vouched": ["Marked as clean", "Als sauber markiert", "已标记为干净"],
  "flag.unusual": ["After an unusual change", "Nach einer ungewöhnlichen Änderung", "异常变更之后"],
});
