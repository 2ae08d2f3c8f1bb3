// The names of options whose controls may be on another page than the text that names them.

import { addTexts } from "../texts.js";

addTexts({
  onCommandLine: ["the command-line option", "die Befehlszeilenoption", "命令行选项"],
  unticked: ["unticked", "ohne Haken", "（不勾选）"],
  invalidNumber: [
    "“{label}” does not take this number.",
    "„{label}“ nimmt diese Zahl nicht an.",
    "“{label}”不接受此数字。",
  ],
  "option.backup-window": ["Backup window", "Sicherungsfenster", "备份窗口"],
  "option.before": [
    "Last recovery point before a time",
    "Letzter Wiederherstellungspunkt vor einer Zeit",
    "某一时间之前的最后一个恢复点",
  ],
  "option.before-change": [
    "Last point before an unusual change",
    "Letzter Punkt vor einer ungewöhnlichen Änderung",
    "异常变更之前的最后一个恢复点",
  ],
  "option.ca-file": ["Certificate of a private CA", "Zertifikat einer eigenen CA", "私有 CA 证书"],
  "option.instant": ["Instant recovery", "Sofortwiederherstellung", "即时恢复"],
  "option.max-lag": [
    "Raise an alarm if a standby is behind by",
    "Alarm auslösen, wenn ein Standby so weit zurückliegt",
    "备用副本滞后多久时告警",
  ],
  "option.name": ["Name of the new virtual machine", "Name der neuen virtuellen Maschine", "新虚拟机的名称"],
  "option.overwrite": ["In place of the original", "An die Stelle des Originals", "替换原虚拟机"],
  "option.planned": ["Planned failover", "Geplantes Failover", "计划内故障转移"],
  "option.point": ["Recovery point", "Wiederherstellungspunkt", "恢复点"],
  "option.stop-at-end": [
    "Stop backups when the window closes",
    "Sicherungen anhalten, wenn das Fenster schließt",
    "时段结束时停止备份",
  ],
  "option.switch": ["Virtual switch", "Virtueller Switch", "虚拟交换机"],
  "option.test-restore-every": [
    "Days between test restores",
    "Wiederherstellung alle so viele Tage beweisen",
    "每隔多少天验证可恢复",
  ],
  "option.test-restore-host": ["Host for test restores", "Host für Testwiederherstellungen", "测试恢复所用主机"],
  "option.to-host": ["Host", "Host", "主机"],
  "option.unplanned": ["Unplanned failover", "Ungeplantes Failover", "计划外故障转移"],
  "option.last-clean": ["Last clean point", "Letzter sauberer Punkt", "最后一个干净的恢复点"],
  "option.accept-infected": [
    "Use an infected point, with what an intruder has left in it",
    "Infizierten Punkt verwenden, samt dem, was ein Angreifer darin hinterlassen hat",
    "使用已感染的恢复点，包括入侵者留在其中的内容",
  ],
  "option.scan-with": [
    "Scan each new recovery point with",
    "Jeden neuen Wiederherstellungspunkt scannen mit",
    "扫描每个新恢复点所用的规则",
  ],
});
