// The texts about off-site copies and other protection that VMs lose.

import { addTexts } from "../texts.js";

addTexts({
  "loss.vms": ["No more off-site copies to {target}: {vms}", "Keine externen Kopien mehr nach {target}: {vms}", "不再向 {target} 复制异地副本：{vms}"],
  "loss.policy": ["The copy policy {policy} is left without a group.", "Die Kopierrichtlinie {policy} hat dann keine Gruppe mehr.", "复制策略 {policy} 将不再关联任何组。"],
  "loss.protection": ["{what}: {vms}", "{what}: {vms}", "{what}：{vms}"],
  "loss.retention": ["Shorter retention ({to} instead of {from})", "Kürzere Aufbewahrung ({to} statt {from})", "保留时间缩短（{to}，原为 {from}）"],
  "risk.title": ["Accept this risk?", "Dieses Risiko eingehen?", "接受此风险？"],
  "risk.accept": ["Accept the risk", "Risiko eingehen", "接受风险"],
  "loss.title": ["Reduce the protection?", "Schutz verringern?", "降低保护？"],
  "loss.text": ["Existing off-site copies and standbys stay, but do not follow the VMs that lose them.", "Vorhandene externe Kopien und Standby-VMs bleiben, folgen den betroffenen VMs aber nicht mehr.", "现有的异地副本和备用虚拟机会保留，但不再随受影响的虚拟机更新。"],
  "loss.accept": ["Apply the change", "Änderung übernehmen", "应用更改"],
  "lost.scheduled_backups": ["No more scheduled backups", "Keine geplanten Sicherungen mehr", "不再按计划备份"],
  "lost.standby": ["The standby is no longer updated", "Die Standby-VM wird nicht mehr aktualisiert", "备用虚拟机不再更新"],
  "lost.test_restores": ["No more test restores", "Keine Testwiederherstellungen mehr", "不再进行测试恢复"],
  "lost.locks": ["New recovery points are not locked", "Neue Wiederherstellungspunkte werden nicht gesperrt", "新的恢复点不再锁定"],
  "lost.own_keys": ["New backups use the shared encryption keys", "Neue Sicherungen verwenden die gemeinsamen Schlüssel", "新的备份使用共享加密密钥"],
  "lost.objectives": ["A recovery objective ends", "Ein Wiederherstellungsziel entfällt", "一项恢复目标将取消"],
  "lost.hooks": ["A backup hook no longer runs", "Ein Sicherungs-Hook läuft nicht mehr", "一个备份钩子不再运行"],
  "lost.backup_frequency": ["Backups are less frequent", "Sicherungen werden seltener", "备份频率降低"],
  "lost.lock_period": ["New recovery points have shorter locks", "Neue Wiederherstellungspunkte werden kürzer gesperrt", "新恢复点的锁定时间缩短"],
  "lost.consistency": ["The minimum consistency is lower", "Die Mindestkonsistenz ist geringer", "最低一致性级别降低"],
  "loss.points": ["{vm} loses {n} {n|recovery point|recovery points}", "{vm} verliert {n} {n|Wiederherstellungspunkt|Wiederherstellungspunkte}", "{vm} 将失去 {n} 个恢复点"],
  "loss.copies": ["{vm} loses {n} {n|copy|copies} on {target}", "{vm} verliert {n} {n|Kopie|Kopien} auf {target}", "{vm} 将失去 {target} 上的 {n} 个副本"],
  "lost.scans": ["New recovery points are no longer scanned with some rules", "Neue Wiederherstellungspunkte werden mit manchen Regeln nicht mehr gescannt", "新的恢复点不再使用某些规则扫描"],
});
