// Recovery points and their disks.

import { addTexts } from "../texts.js";

addTexts({
  wayBack: ["Way back", "Rückweg", "回退点"],
  pointToUse: ["Recovery point", "Wiederherstellungspunkt", "恢复点"],
  wholeVm: ["Whole VM", "Ganze VM", "整台虚拟机"],
  instantRecovery: ["Instant recovery", "Sofortwiederherstellung", "即时恢复"],
  restoreDisk: ["One disk", "Einzelner Datenträger", "单个磁盘"],
  screen: ["Screen after the boot", "Bildschirm nach dem Start", "启动后的屏幕"],
  diskNumber: ["Disk {n}", "Datenträger {n}", "磁盘 {n}"],
  diskOmitted: [
    "The disk at {slot} is not in this recovery point.",
    "Der Datenträger an {slot} ist nicht in diesem Wiederherstellungspunkt.",
    "此恢复点不包含位于 {slot} 的磁盘。",
  ],
  pointMissing: [
    "Recovery point {id} no longer exists",
    "Wiederherstellungspunkt {id} existiert nicht mehr",
    "恢复点 {id} 已不存在",
  ],
  "doubt.may-be-encrypted": ["May be encrypted", "Möglicherweise verschlüsselt", "可能已被加密"],
  "doubt.damaged": ["Damaged", "Beschädigt", "损坏"],
  "doubt.unreadable": ["Unreadable", "Nicht lesbar", "无法读取"],
  "doubt.suspect": ["Suspect", "Verdächtig", "可疑"],
  "doubt.failed-check": ["Failed a check", "Prüfung nicht bestanden", "未通过检查"],
  "doubt.incomplete": ["Incomplete", "Unvollständig", "不完整"],
  "doubt.infected": ["Infected", "Infiziert", "已感染"],
  "doubt.marked-suspect": ["Marked as suspect", "Als verdächtig markiert", "已标记为可疑"],
  "doubt.follows-finding": ["Follows an infected point", "Folgt auf einen infizierten Punkt", "位于已感染的恢复点之后"],
  noCleanPoint: [
    "No recovery point is known to be clean. Choose one yourself.",
    "Kein Wiederherstellungspunkt ist als sauber bekannt. Wählen Sie selbst einen.",
    "没有已知干净的恢复点，请自行选择。",
  ],
  choosePoint: ["Choose a recovery point", "Wiederherstellungspunkt wählen", "请选择恢复点"],
});
