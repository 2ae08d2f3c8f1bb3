// The texts of the list of runs, and of the page of one run.

import { addTexts } from "../texts.js";

addTexts({
  "run.title": ["Run", "Lauf", "运行"],
  "run.noneYet": [
    "A run appears here when a group starts its backups.",
    "Ein Lauf erscheint hier, wenn eine Gruppe ihre Sicherungen beginnt.",
    "保护组开始备份后，其运行会显示在这里。",
  ],
  "run.ofDay": ["Runs of {day}", "Läufe vom {day}", "{day} 的运行"],
  "run.allDays": ["Show all days", "Alle Tage anzeigen", "显示所有日期"],
  "run.all": ["Show all runs", "Alle Läufe anzeigen", "显示所有运行"],
  "run.startedBy": ["Started by", "Gestartet von", "启动者"],
  "run.schedule": ["the schedule", "Zeitplan", "计划"],
  "run.leftOut": ["Members that were left out", "Mitglieder, die ausgelassen wurden", "未包含的成员"],
  "run.reason": ["Reason", "Grund", "原因"],
  "run.conditionNow": ["Condition now", "Zustand jetzt", "当前状态"],
  "run.unlisted": ["no longer listed", "nicht mehr aufgeführt", "已不在列表中"],
  "run.cut": [
    "Each table shows its first 1000 rows.",
    "Jede Tabelle zeigt ihre ersten 1000 Zeilen.",
    "每个表仅显示前 1000 行。",
  ],
  "run.allRows": ["Show all rows", "Alle Zeilen anzeigen", "显示所有行"],
  "run.hidden": [
    "Not listed, because no longer in your groups: {n}",
    "Nicht aufgeführt, da nicht mehr in Ihren Gruppen: {n}",
    "已不在您的组中，因此未列出：{n}",
  ],
  "run.replaced": ["Jobs that were retried", "Aufträge, die wiederholt wurden", "已重试的任务"],
  "omission.paused": ["It was paused.", "Es war pausiert.", "当时已暂停。"],
  "omission.busy": [
    "Another job was working on it.",
    "Ein anderer Auftrag arbeitete daran.",
    "当时有其他任务正在处理它。",
  ],
  "omission.awaits-window": [
    "Its backup was waiting for a backup window.",
    "Seine Sicherung wartete auf ein Sicherungsfenster.",
    "其备份当时正在等待备份窗口。",
  ],
  "omission.off": [
    "It was off, and its host backs up only running VMs.",
    "Es war aus, und sein Host sichert nur laufende VMs.",
    "当时已关机，而其主机只备份运行中的虚拟机。",
  ],
  "omission.no-host": ["It was on no host.", "Es war auf keinem Host.", "当时不在任何主机上。"],
  "omission.host-leaving": [
    "Its host was being retired.",
    "Sein Host wurde gerade stillgelegt.",
    "其主机当时正在退役。",
  ],
  "omission.duplicate": [
    "Another VM had the same id.",
    "Eine andere VM hatte dieselbe ID.",
    "另一台虚拟机具有相同的 ID。",
  ],
  "omission.refused": ["It could not be backed up.", "Es konnte nicht gesichert werden.", "当时无法备份。"],
});
