// The texts of the protection report.

import { addTexts } from "../texts.js";

addTexts({
  period: ["{from} to {to}", "{from} bis {to}", "{from} 至 {to}"],
  shortPeriod: ["Older jobs are not kept.", "Ältere Aufträge werden nicht aufbewahrt.", "更早的任务未保留。"],
  allThroughout: ["{n} {n|virtual machine on a schedule was|virtual machines on a schedule were} protected throughout.", "{n} {n|virtuelle Maschine mit Zeitplan war|virtuelle Maschinen mit Zeitplan waren} durchgehend geschützt.", "{n} 台按计划备份的虚拟机全程受到保护。"],
  someGaps: ["{bad} of {n} on a schedule had a gap or are not protected now.", "{bad} von {n} mit Zeitplan hatten eine Lücke oder sind jetzt nicht geschützt.", "{n} 台按计划备份的虚拟机中有 {bad} 台出现过中断或当前未受保护。"],
  someNewer: ["No gaps, but {newer} of {n} on a schedule were first backed up during this period.", "Keine Lücken, aber {newer} von {n} mit Zeitplan wurden erst in diesem Zeitraum erstmals gesichert.", "没有中断，但 {n} 台按计划备份的虚拟机中有 {newer} 台在此期间才首次备份。"],
  protectedSince: ["protected only since {time}", "erst seit {time} geschützt", "自 {time} 起才受保护"],
  notProtectedNow: ["not protected now", "jetzt nicht geschützt", "当前未受保护"],
  provenOf: ["Passed a test restore in this period: {n} of {of}.", "In dieser Zeit eine Testwiederherstellung bestanden: {n} von {of}.", "此期间通过测试恢复验证：{of} 台中的 {n} 台。"],
  inPeriod: ["In this time", "In dieser Zeit", "此期间"],
  throughout: ["protected throughout", "durchgehend geschützt", "全程受保护"],
  gapOf: ["{time} without a complete recovery point", "{time} ohne vollständigen Wiederherstellungspunkt", "{time} 内没有完整的恢复点"],
  notScheduled: ["not scheduled", "ohne Zeitplan", "无计划"],
  proofFailedNow: ["test restore failed", "Testwiederherstellung fehlgeschlagen", "测试恢复失败"],
  today: ["Now", "Jetzt", "现在"],
  runsInAll: ["Backups a day: {good} completed, {bad} failed in all", "Sicherungen je Tag: insgesamt {good} abgeschlossen, {bad} fehlgeschlagen", "每日备份：共完成 {good}，失败 {bad}"],
  restInCsv: ["The first {shown} of {n} are listed. The CSV file has all.", "Die ersten {shown} von {n} stehen hier. Die CSV-Datei enthält alle.", "仅列出 {n} 台中的前 {shown} 台。CSV 文件包含全部。"],
});
