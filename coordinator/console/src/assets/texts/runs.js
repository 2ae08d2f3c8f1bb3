// The texts of runs, wherever they are listed.

import { addTexts } from "../texts.js";

addTexts({
  "run.title": ["Run", "Lauf", "运行"],
  "run.failed": ["{n} failed", "{n} fehlgeschlagen", "{n} 个失败"],
  "run.running": ["{n} running", "{n} {n|läuft|laufen}", "{n} 个运行中"],
  "run.cancelled": ["{n} cancelled", "{n} abgebrochen", "{n} 个已取消"],
  "run.warnings": ["{n} with warnings", "{n} mit Warnungen", "{n} 个有警告"],
  "run.succeeded": ["{n} succeeded", "{n} erfolgreich", "{n} 个成功"],
  "run.leftOutCount": ["{n} left out", "{n} ausgelassen", "{n} 个未包含"],
  "run.retried": ["{n} retried", "{n} wiederholt", "{n} 个已重试"],
  "run.retry": ["Retry failed", "Fehlgeschlagene wiederholen", "重试失败项"],
  "run.skipped": ["Skipped", "Übersprungen", "已跳过"],
  "run.none": ["No run", "Kein Lauf", "没有运行"],
  "run.noneYet": [
    "A run appears here when a group starts its backups.",
    "Ein Lauf erscheint hier, wenn eine Gruppe ihre Sicherungen beginnt.",
    "保护组开始备份后，其运行会显示在这里。",
  ],
  "run.last": ["Last run", "Letzter Lauf", "上次运行"],
  "run.latest": ["Latest runs", "Letzte Läufe", "最近的运行"],
  "run.lastHours": ["Backups of the last 24 hours", "Sicherungen der letzten 24 Stunden", "最近 24 小时的备份"],
  "run.lastDays": ["The last {n} days", "Die letzten {n} Tage", "最近 {n} 天"],
  "run.ofDay": ["Runs of {day}", "Läufe vom {day}", "{day} 的运行"],
  "run.allDays": ["Show all days", "Alle Tage anzeigen", "显示所有日期"],
  "run.deletedGroup": ["Deleted group", "Gelöschte Gruppe", "已删除的组"],
  "run.startedBy": ["Started by", "Gestartet von", "启动者"],
  "run.schedule": ["the schedule", "Zeitplan", "计划"],
  "run.leftOut": [
    "Members that are not in this run",
    "Mitglieder, die nicht in diesem Lauf sind",
    "未包含在此次运行中的成员",
  ],
  "run.cut": [
    "Each table shows its first 1000 rows. {command} lists all.",
    "Jede Tabelle zeigt ihre ersten 1000 Zeilen. {command} listet alle auf.",
    "每个表仅显示前 1000 行。{command} 可列出全部。",
  ],
  "run.replaced": ["Jobs that were retried", "Aufträge, die wiederholt wurden", "已重试的任务"],
});
