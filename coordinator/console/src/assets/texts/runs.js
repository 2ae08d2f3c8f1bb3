// The texts of runs, wherever they are listed.

import { addTexts } from "../texts.js";

addTexts({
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
  "run.noneFailed": ["No failed run", "Kein fehlgeschlagener Lauf", "没有失败的运行"],
  "run.unrecorded": ["members not recorded", "Mitglieder nicht erfasst", "未记录成员"],
  "run.pruned": ["older runs are not kept", "ältere Läufe nicht aufbewahrt", "更早的运行未保留"],
  "run.last": ["Last run", "Letzter Lauf", "上次运行"],
  "run.latest": ["Latest runs", "Letzte Läufe", "最近的运行"],
  "run.lastHours": ["Backups of the last 24 hours", "Sicherungen der letzten 24 Stunden", "最近 24 小时的备份"],
  "run.lastDays": ["The last {n} days", "Die letzten {n} Tage", "最近 {n} 天"],
  "run.deletedGroup": ["Deleted group", "Gelöschte Gruppe", "已删除的组"],
  "run.deleted": ["{name} (deleted)", "{name} (gelöscht)", "{name}（已删除）"],
  "run.renamed": ["{name} (now {now})", "{name} (jetzt {now})", "{name}（现为 {now}）"],
});
