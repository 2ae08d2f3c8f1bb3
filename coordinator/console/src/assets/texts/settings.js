// The texts of exporting and applying settings.
import { addTexts } from "../texts.js";

addTexts({
  "settings.export": ["Export settings", "Einstellungen exportieren", "导出设置"],
  "settings.what": ["Groups, targets, copy policies and receivers, without passwords and keys. Applying them removes nothing.", "Gruppen, Ziele, Kopierrichtlinien und Empfänger, ohne Passwörter und Schlüssel. Das Anwenden entfernt nichts.", "组、目标、复制策略和接收方，不含密码和密钥。应用时不会删除任何内容。"],
  "settings.fromFile": ["Apply a file", "Eine Datei anwenden", "应用文件"],
  "settings.file": ["Exported settings; a preview comes first", "Exportierte Einstellungen; zuerst kommt eine Vorschau", "导出的设置；将先显示预览"],
  "settings.encoding": ["{file} is neither UTF-8 nor UTF-16, so its names could be misread. Save it as UTF-8, and choose it again.", "{file} ist weder UTF-8 noch UTF-16, daher könnten Namen falsch gelesen werden. Speichern Sie die Datei als UTF-8 und wählen Sie sie erneut.", "{file} 既不是 UTF-8 也不是 UTF-16，其中的名称可能被误读。请另存为 UTF-8 后重新选择。"],
  "settings.invalid": ["{file} is not JSON ({why}). Choose a file of exported settings.", "{file} ist kein JSON ({why}). Wählen Sie eine Datei mit exportierten Einstellungen.", "{file} 不是 JSON（{why}）。请选择导出的设置文件。"],
  "settings.longLock": ["Accept locks of more than 400 days", "Sperren von mehr als 400 Tagen in Kauf nehmen", "接受超过 400 天的锁定"],
  "settings.apply": ["Apply these changes", "Diese Änderungen anwenden", "应用这些更改"],
  "settings.fromTarget": ["Take over from a lost installation", "Von einer verlorenen Installation übernehmen", "从丢失的安装接管"],
  "settings.targetNote": ["Its off-site targets hold its settings, encrypted. Run this where its recovery kit is; a bucket also needs --credentials.", "Ihre externen Ziele enthalten ihre Einstellungen, verschlüsselt. Führen Sie dies dort aus, wo ihr Wiederherstellungskit liegt; ein Bucket braucht auch --credentials.", "其异地目标保存着加密的设置。请在存放恢复套件的机器上运行此命令；存储桶还需要 --credentials。"],
  "settings.refused": ["refused", "abgelehnt", "已拒绝"],
  "settings.will.create": ["to be created", "wird angelegt", "将创建"],
  "settings.will.change": ["to be changed", "wird geändert", "将更改"],
  "settings.will.keep": ["unchanged", "unverändert", "不变"],
  "settings.did.create": ["created", "angelegt", "已创建"],
  "settings.did.change": ["changed", "geändert", "已更改"],
  "settings.did.keep": ["unchanged", "unverändert", "不变"],
  "settings.kind.group": ["Group", "Gruppe", "组"],
  "settings.kind.target": ["Target", "Ziel", "目标"],
  "settings.kind.copy policy": ["Copy policy", "Kopierrichtlinie", "复制策略"],
  "settings.kind.standby policy": ["Standby policy", "Standby-Richtlinie", "备用策略"],
  "settings.kind.host": ["Host", "Host", "主机"],
  "settings.kind.VM": ["VM", "VM", "虚拟机"],
  "settings.kind.receiver": ["Receiver", "Empfänger", "接收方"],
});
