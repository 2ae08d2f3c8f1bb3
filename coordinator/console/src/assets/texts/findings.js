// The texts of findings, dismissals and marks.

import { addTexts } from "../texts.js";

addTexts({
  finding: ["Finding", "Fund", "检出项"],
  "finding.rule": ["Rule", "Regel", "规则"],
  "finding.anyRule": ["Any rule", "Jede Regel", "所有规则"],
  "finding.severalRules": ["Several rules", "Mehrere Regeln", "多条规则"],
  "finding.first": ["First point", "Erster Punkt", "首个恢复点"],
  "finding.last": ["Last point", "Letzter Punkt", "最后的恢复点"],
  "finding.pointGone": ["no longer kept", "nicht mehr aufbewahrt", "已不再保留"],
  "finding.dismissed": [
    "Dismissed by {by}, {time}: {reason}",
    "Verworfen von {by}, {time}: {reason}",
    "已由 {by} 忽略（{time}）：{reason}",
  ],
  "finding.withDismissed": ["Show dismissed findings", "Verworfene Funde zeigen", "显示已忽略的检出项"],
  "finding.omitted": ["{n} dismissed", "{n} verworfen", "已忽略 {n} 个"],
  "finding.only": ["Only those of {subject}.", "Nur die von {subject}.", "仅显示 {subject} 的检出项。"],
  "finding.all": ["Show all findings", "Alle Funde zeigen", "显示所有检出项"],
  "finding.none": ["No finding is listed here", "Hier steht kein Fund", "这里没有检出项"],
  "finding.noneNext": [
    "That says nothing about points that were not scanned. Scans begin on the page of a VM or a group.",
    "Das sagt nichts über Punkte, die nicht gescannt wurden. Scans beginnen auf der Seite einer VM oder einer Gruppe.",
    "这不代表未扫描的恢复点是干净的。可在虚拟机或保护组的页面开始扫描。",
  ],
  "finding.firstPage": ["First page", "Erste Seite", "第一页"],
  "finding.total": ["{n} in all", "{n} insgesamt", "共 {n} 个"],
  dismiss: ["Dismiss", "Verwerfen", "忽略"],
  "dismiss.title": ["Dismiss {n} {n|finding|findings}?", "{n} {n|Fund|Funde} verwerfen?", "忽略 {n} 个检出项？"],
  "dismiss.note": [
    "Dismiss a finding only if its file is harmless. It then no longer makes a point infected.",
    "Verwerfen Sie einen Fund nur, wenn seine Datei harmlos ist. Er macht dann keinen Punkt mehr zu einem infizierten.",
    "仅当文件无害时才忽略检出项。忽略后，它不再使恢复点被视为已感染。",
  ],
  "dismiss.done": [
    "{n} {n|finding is|findings are} dismissed.",
    "{n} {n|Fund ist|Funde sind} verworfen.",
    "已忽略 {n} 个检出项。",
  ],
  "dismiss.undo": ["Reopen", "Wieder öffnen", "重新打开"],
  "dismiss.undoTitle": [
    "Reopen {n} {n|finding|findings}?",
    "{n} {n|Fund|Funde} wieder öffnen?",
    "重新打开 {n} 个检出项？",
  ],
  "dismiss.undone": [
    "{n} {n|finding is|findings are} open again.",
    "{n} {n|Fund ist|Funde sind} wieder offen.",
    "已重新打开 {n} 个检出项。",
  ],
  "mark.title": [
    "Mark {n} {n|recovery point|recovery points} of {vm}",
    "{n} {n|Wiederherstellungspunkt|Wiederherstellungspunkte} von {vm} markieren",
    "标记 {vm} 的 {n} 个恢复点",
  ],
  "mark.confirm": ["Save the mark", "Markierung speichern", "保存标记"],
  "mark.done": ["The mark is saved.", "Die Markierung ist gespeichert.", "标记已保存。"],
  "markAs.suspect": ["Suspect", "Verdächtig", "可疑"],
  "markAs.clean": ["Clean", "Sauber", "干净"],
  "markAs.clear": ["No mark", "Keine Markierung", "无标记"],
  "markHint.suspect": ["It counts as infected.", "Er gilt als infiziert.", "视为已感染。"],
  "markHint.clean": ["You vouch for it.", "Sie stehen dafür ein.", "由您担保。"],
  "markHint.clear": ["Only scans decide.", "Nur Scans entscheiden.", "仅由扫描决定。"],
  "effect.lastClean": [
    "{vm} then has {n} open {n|finding|findings}. Its last clean point is {point}.",
    "{vm} hat dann {n} {n|offenen Fund|offene Funde}. Der letzte saubere Punkt ist {point}.",
    "此后 {vm} 有 {n} 个未处理的检出项。其最后一个干净的恢复点为 {point}。",
  ],
  "effect.unknown": [
    "{vm} then has {n} open {n|finding|findings}. Its last clean point is unknown.",
    "{vm} hat dann {n} {n|offenen Fund|offene Funde}. Der letzte saubere Punkt ist unbekannt.",
    "此后 {vm} 有 {n} 个未处理的检出项。其最后一个干净的恢复点未知。",
  ],
  "effect.released": [
    "Retention may then remove {n} {n|recovery point or off-site copy|recovery points or off-site copies}.",
    "Die Aufbewahrungsregel darf dann {n} {n|Wiederherstellungspunkt oder externe Kopie|Wiederherstellungspunkte oder externe Kopien} entfernen.",
    "此后保留策略可删除 {n} 个恢复点或异地副本。",
  ],
  "effect.approval": [
    "A second administrator has to approve this.",
    "Ein zweiter Administrator muss dies freigeben.",
    "须由另一位管理员批准。",
  ],
});
