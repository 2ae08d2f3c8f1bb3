// Holds, locks and deletions of recovery points.

import { addTexts } from "../texts.js";

addTexts({
  "action.reason": ["Reason", "Grund", "原因"],
  "action.holdPoints": [
    "Hold {n} {n|recovery point|recovery points}",
    "{n} {n|Wiederherstellungspunkt|Wiederherstellungspunkte} aufbewahren",
    "保留 {n} 个恢复点",
  ],
  "action.holdNote": [
    "A point on hold neither expires nor can be deleted until the hold is released.",
    "Ein aufbewahrter Punkt läuft nicht ab und lässt sich nicht löschen, bis die Sperre aufgehoben wird.",
    "保留期间，恢复点不会过期，也无法删除，直到解除保留。",
  ],
  "action.held": ["The hold is set.", "Die Aufbewahrungssperre ist gesetzt.", "已设置保留。"],
  "action.lockPoints": [
    "Make {n} {n|recovery point|recovery points} immutable?",
    "{n} {n|Wiederherstellungspunkt|Wiederherstellungspunkte} unveränderlich machen?",
    "将 {n} 个恢复点设为不可变？",
  ],
  "action.lockNote": [
    "The storage nodes refuse to delete a locked point. Nobody can shorten or lift the lock, not even an administrator.",
    "Die Speicherknoten löschen keinen gesperrten Punkt. Niemand kann die Sperre verkürzen oder aufheben, auch kein Administrator.",
    "存储节点会拒绝删除已锁定的恢复点。任何人（包括管理员）都不能缩短或解除锁定。",
  ],
  "action.lockUntil": ["Until the end of", "Bis zum Ende des", "锁定至（含当天）"],
  "action.locked": [
    "The storage nodes enforce the lock.",
    "Die Speicherknoten setzen die Sperre durch.",
    "存储节点已执行锁定。",
  ],
  "action.lockedPartly": [
    "The lock is set. These storage nodes enforce it once they are back: {nodes}",
    "Die Sperre ist gesetzt. Diese Speicherknoten setzen sie durch, sobald sie zurück sind: {nodes}",
    "已设置锁定。以下存储节点恢复后将执行：{nodes}",
  ],
  "action.deletePoints": [
    "Delete {n} {n|recovery point|recovery points}?",
    "{n} {n|Wiederherstellungspunkt|Wiederherstellungspunkte} löschen?",
    "删除 {n} 个恢复点？",
  ],
  "action.deleteNote": [
    "The VM can no longer be restored to these times. They can be undeleted until the delete delay is over.",
    "Die VM lässt sich nicht mehr auf diese Zeitpunkte zurücksetzen. Bis zum Ende der Löschfrist sind sie rückholbar.",
    "虚拟机将无法恢复到这些时间点。在删除延迟期结束前可以撤销删除。",
  ],
  "action.deleted": ["Deleted.", "Gelöscht.", "已删除。"],
  "action.undeleted": ["Undeleted, and on hold.", "Zurückgeholt und aufbewahrt.", "已撤销删除并设为保留。"],
  "action.deleteLast": [
    "Delete although {vm} then has no good recovery point left",
    "Löschen, obwohl {vm} dann keinen guten Wiederherstellungspunkt mehr hat",
    "即使 {vm} 将不再有完好的恢复点，仍然删除",
  ],
  "action.deleteLog": [
    "The part of the database's log that only these points need is deleted with them.",
    "Der Teil des Datenbankprotokolls, den nur diese Punkte brauchen, wird mit ihnen gelöscht.",
    "仅这些恢复点需要的数据库日志将一并删除。",
  ],
  "action.deleteApproval": [
    "This needs two administrators. If another one has already asked for it, confirming deletes it now.",
    "Dafür braucht es zwei Administratoren. Hat ein anderer es schon beantragt, wird mit dem Bestätigen sofort gelöscht.",
    "此操作需要两名管理员。如果另一名管理员已提出请求，确认后将立即删除。",
  ],
  "action.heldBy": ["On hold by {by}", "Aufbewahrt von {by}", "由 {by} 保留"],
  "action.lockedTill": ["Immutable until {day}", "Unveränderlich bis {day}", "{day} 之前不可变"],
});
