// The texts of the dialogs for databases.

import { addTexts } from "../texts.js";

addTexts({
  "database.agent": [
    "Add its server as a guest. Append this to /etc/outrider/node.toml there, and restart the agent:",
    "Den Server als Gast hinzufügen. Dort dies an /etc/outrider/node.toml anhängen und den Agenten neu starten:",
    "将其服务器添加为来宾。在该服务器的 /etc/outrider/node.toml 末尾添加以下内容，然后重启代理：",
  ],
  "database.server": [
    "Append this to postgresql.conf, and restart PostgreSQL:",
    "Dies an postgresql.conf anhängen und PostgreSQL neu starten:",
    "在 postgresql.conf 末尾添加以下内容，然后重启 PostgreSQL：",
  ],
  "database.protect": [
    "It then appears in this list. Add it to a group, back it up, and run this on its server as the user postgres:",
    "Sie erscheint dann in dieser Liste. In eine Gruppe aufnehmen, sichern und dies auf dem Server als Benutzer postgres ausführen:",
    "随后它会出现在此列表中。将其加入保护组并备份，然后在其服务器上以 postgres 用户运行：",
  ],
  "database.badName": [
    "Use letters, digits, - and _.",
    "Erlaubt sind Buchstaben, Ziffern, - und _.",
    "请使用字母、数字、- 和 _。",
  ],
  "database.windows": ["Recoverable: {times}", "Wiederherstellbar: {times}", "可恢复范围：{times}"],
  "database.moment": [
    "Moment, in {zone}. Empty: the end of the log",
    "Zeitpunkt, in {zone}. Leer: das Ende des Protokolls",
    "时间点（{zone}）。留空：日志末尾",
  ],
  "database.replaces": [
    "It replaces production, which is stopped",
    "Sie ersetzt die angehaltene Produktion",
    "用于替换已停止的生产库",
  ],
  "database.outside": [
    "Choose a moment within these times.",
    "Wählen Sie einen Zeitpunkt innerhalb dieser Zeiten.",
    "请选择上述范围内的时间点。",
  ],
  "database.runAsOperator": [
    "Run as the user postgres, with an operator's identity (OUTRIDER_CONFIG):",
    "Als Benutzer postgres mit der Identität eines Operators (OUTRIDER_CONFIG) ausführen:",
    "以 postgres 用户并使用操作员身份（OUTRIDER_CONFIG）运行：",
  ],
  "database.run": [
    "Run on its server, as the user postgres:",
    "Auf dem Server als Benutzer postgres ausführen:",
    "在其服务器上以 postgres 用户运行：",
  ],
});
