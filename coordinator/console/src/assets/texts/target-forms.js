// The forms for off-site targets and copy policies.

import { addTexts } from "../texts.js";

addTexts({
  "targets.groupDeleted": ["deleted", "gelöscht", "已删除"],
  "targets.addText": [
    "A storage node writes, reads and deletes a test object first.",
    "Ein Speicherknoten schreibt, liest und löscht zuerst ein Testobjekt.",
    "存储节点会先写入、读取并删除一个测试对象。",
  ],
  "targets.testAndAdd": ["Test and add", "Testen und hinzufügen", "测试并添加"],
  "targets.kind": ["Type", "Art", "类型"],
  "targets.endpoint": ["Endpoint", "Endpunkt", "端点"],
  "targets.azureEndpoint": [
    "Endpoint, if it is not the public cloud's",
    "Endpunkt, falls nicht der öffentlichen Cloud",
    "端点（如非公有云）",
  ],
  "targets.bucket": ["Bucket, with an optional prefix", "Bucket, optional mit Präfix", "存储桶，可带前缀"],
  "targets.container": ["Container, with an optional prefix", "Container, optional mit Präfix", "容器，可带前缀"],
  "targets.region": [
    "Region, if the endpoint does not name it",
    "Region, falls der Endpunkt sie nicht nennt",
    "区域（如端点中未包含）",
  ],
  "targets.identity": ["Authentication", "Authentifizierung", "身份验证"],
  "targets.identityKept": ["Unchanged, or a new key", "Unverändert oder ein neuer Schlüssel", "保持不变或使用新密钥"],
  "targets.keyId": ["Access key ID", "Zugriffsschlüssel-ID", "访问密钥 ID"],
  "targets.secretKey": ["Secret access key", "Geheimer Zugriffsschlüssel", "秘密访问密钥"],
  "targets.account": ["Storage account", "Speicherkonto", "存储账户"],
  "targets.accountKey": [
    "Account key or shared access signature",
    "Kontoschlüssel oder Shared Access Signature",
    "账户密钥或共享访问签名",
  ],
  "targets.mountFolder": [
    "Folder below which the disks are mounted",
    "Ordner, unter dem die Datenträger eingehängt werden",
    "磁盘挂载所在的上级文件夹",
  ],
  "targets.diskFolder": [
    "Folder at which the disk is mounted now",
    "Ordner, an dem der Datenträger jetzt eingehängt ist",
    "磁盘当前挂载的文件夹",
  ],
  "targets.readerName": [
    "Name in that fabric's reader certificate",
    "Name im Leser-Zertifikat jener Fabric",
    "该集群读取者证书中的名称",
  ],
  "targets.immutableDays": ["Immutable for days", "Unveränderlich für Tage", "不可变天数"],
  "targets.immutableHint": [
    "Needs object lock at the provider. Locked copies cannot be deleted, and are billed until their lock ends.",
    "Braucht Object Lock beim Anbieter. Gesperrte Kopien lassen sich nicht löschen und werden bis zum Ende der Sperre berechnet.",
    "需要服务商支持对象锁定。锁定的副本无法删除，并会计费到锁定结束。",
  ],
  "targets.more": ["More options", "Weitere Optionen", "更多选项"],
  "targets.bandwidth": [
    "Bandwidth limits per second (the first matching line applies)",
    "Bandbreitengrenzen je Sekunde (die erste passende Zeile gilt)",
    "每秒带宽；以第一条适用的行为准",
  ],
  "targets.verifyDays": ["Days between verifications", "Tage zwischen Prüfungen", "校验间隔天数"],
  "targets.verifyPercent": [
    "Percent of the data that a verification reads",
    "Prozent der Daten, die eine Prüfung liest",
    "每次校验读取的数据百分比",
  ],
  "targets.billedDays": [
    "The provider's minimum storage duration, days",
    "Mindestspeicherdauer des Anbieters, Tage",
    "服务商的最短存储天数",
  ],
  "targets.works": ["{node} can use the target.", "{node} kann das Ziel nutzen.", "{node} 可以使用该目标。"],
  "targets.worksLocked": [
    "{node} can use the target, and its locks hold.",
    "{node} kann das Ziel nutzen, und dessen Sperren halten.",
    "{node} 可以使用该目标，且锁定有效。",
  ],
  "targets.removeTitle": ["Remove {name}", "{name} entfernen", "移除 {name}"],
  "targets.removeText": [
    "Nothing is copied there any more, and locks are no longer renewed. What it holds is not deleted.",
    "Es wird nichts mehr dorthin kopiert, und Sperren werden nicht mehr verlängert. Der Inhalt wird nicht gelöscht.",
    "将不再向其复制，锁定也不再续期。其中的内容不会被删除。",
  ],
  "targets.removePolicyText": [
    "The group is no longer copied by this policy.",
    "Die Gruppe wird von dieser Richtlinie nicht mehr kopiert.",
    "此策略将不再复制该组。",
  ],
  "targets.diskLabel": ["Label", "Beschriftung", "标签"],
  "targets.which": ["What", "Was", "内容"],
  "targets.keepChangeHint": [
    "Lower numbers let existing copies expire. Without any number, all are kept.",
    "Kleinere Zahlen lassen vorhandene Kopien ablaufen. Ohne Zahl werden alle behalten.",
    "调低数字会使现有副本过期。不填任何数字则全部保留。",
  ],
  "targets.estimate": ["Sends about {bytes} at first.", "Sendet anfangs etwa {bytes}.", "首次约发送 {bytes}。"],
  "targets.estimateDaily": ["Then about {bytes} a day.", "Danach etwa {bytes} am Tag.", "之后每天约 {bytes}。"],
  "targets.expiring": [
    "{n} {n|copy is|copies are} no longer kept by any policy.",
    "{n} {n|Kopie wird|Kopien werden} von keiner Richtlinie mehr behalten.",
    "有 {n} 个副本不再被任何策略保留。",
  ],
  "targets.alarmAfter": [
    "Alarm when a copy is overdue by (hours)",
    "Alarm, wenn eine Kopie überfällig ist seit (Stunden)",
    "副本逾期多久后告警（小时）",
  ],
  "targets.holdFor": [
    "Keep points that wait for their copy (days)",
    "Punkte behalten, die auf ihre Kopie warten (Tage)",
    "等待复制的恢复点保留（天）",
  ],
  "targets.nodeGone": ["{name} (removed)", "{name} (entfernt)", "{name}（已移除）"],
  "targets.address": ["Address", "Adresse", "地址"],
  "targets.addressHint": [
    "Change it only after the content has moved there. A bucket then needs its key again.",
    "Nur ändern, nachdem der Inhalt dorthin umgezogen ist. Ein Bucket braucht dann erneut seinen Schlüssel.",
    "仅在内容已迁移到新地址后更改。存储桶需重新输入密钥。",
  ],
  "targets.allowLocal": [
    "Accept a folder on the storage node's own file system",
    "Ordner im Dateisystem des Speicherknotens zulassen",
    "允许使用存储节点自身文件系统上的文件夹",
  ],
  "targets.pullFrom": [
    "Pull from another fabric: its coordinators",
    "Von einer anderen Fabric abholen: deren Koordinatoren",
    "从另一个集群拉取：其协调器",
  ],
  "targets.removeDiskText": [
    "Nothing is copied to this disk any more, and its copies are no longer listed. What it holds is not deleted.",
    "Auf diesen Datenträger wird nichts mehr kopiert, und seine Kopien werden nicht mehr aufgelistet. Der Inhalt wird nicht gelöscht.",
    "将不再向此磁盘复制，其副本也不再列出。其中的内容不会被删除。",
  ],
  "targets.policyGone": [
    "The copy policy {name} has been removed.",
    "Die Kopierrichtlinie {name} wurde entfernt.",
    "复制策略 {name} 已被移除。",
  ],
  "targets.willExpire": [
    "{n} {n|copy expires|copies expire}, and will be deleted from the target.",
    "{n} {n|Kopie läuft ab und wird|Kopien laufen ab und werden} vom Ziel gelöscht.",
    "{n} 个副本将过期，并会从目标中删除。",
  ],
  "targets.needsApproval": [
    "A second person has to approve this. Until then, nothing changes.",
    "Eine zweite Person muss dies genehmigen. Bis dahin ändert sich nichts.",
    "此操作需要第二人批准。批准之前不会有任何更改。",
  ],
  "targets.notSaved": ["Nothing was changed.", "Es wurde nichts geändert.", "未作任何更改。"],
});
