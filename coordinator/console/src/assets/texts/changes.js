// The texts of the changes between two recovery points.

import { addTexts } from "../texts.js";

addTexts({
  "changes.earlier": ["From", "Von", "从"],
  "changes.later": ["To", "Bis", "到"],
  "changes.previous": ["The point before", "Der Punkt davor", "上一个恢复点"],
  "changes.path": [
    "Only this folder or file, such as D:\\Shares",
    "Nur dieser Ordner oder diese Datei, etwa D:\\Shares",
    "仅此文件夹或文件，例如 D:\\Shares",
  ],
  "changes.count": ["{text} ({n})", "{text} ({n})", "{text}（{n}）"],
  "changes.atLeast": ["{text} (at least {n})", "{text} (mindestens {n})", "{text}（至少 {n}）"],
  "changes.first": [
    "There is no earlier point, so all files count as added.",
    "Es gibt keinen früheren Punkt, daher gelten alle Dateien als hinzugefügt.",
    "没有更早的恢复点，因此所有文件均视为新增。",
  ],
  "changes.timedOut": [
    "The comparison took too long, and has not seen everything. Name a folder, or run outrider files diff.",
    "Der Vergleich hat zu lange gedauert und nicht alles gesehen. Nennen Sie einen Ordner oder führen Sie outrider files diff aus.",
    "比较耗时过长，尚未查完。请指定文件夹，或运行 outrider files diff。",
  ],
  "changes.none": ["No file differs.", "Keine Datei unterscheidet sich.", "没有文件存在差异。"],
  "changes.noneRead": [
    "No such change is in what could be read.",
    "Im lesbaren Teil gibt es keine solche Änderung.",
    "在可读取的部分中没有此类变更。",
  ],
  "changes.formerly": ["formerly {path}", "vorher {path}", "原为 {path}"],
  "change.added": ["Added", "Hinzugefügt", "新增"],
  "change.changed": ["Changed", "Geändert", "已修改"],
  "change.renamed": ["Renamed", "Umbenannt", "已重命名"],
  "change.deleted": ["Deleted", "Gelöscht", "已删除"],
  "fileKind.directory": ["folder", "Ordner", "文件夹"],
  "fileKind.link": ["link", "Verknüpfung", "链接"],
  "fileKind.stream": ["alternate stream", "alternativer Datenstrom", "备用数据流"],
  "fileKind.other": ["special file", "Spezialdatei", "特殊文件"],
});
