// The texts of the cluster map.

import { addTexts } from "../texts.js";

addTexts({
  "map.running": ["Job running", "Auftrag läuft", "任务运行中"],
  "map.waiting": ["Job waiting", "Auftrag wartet", "任务等待中"],
  "map.soon": ["Act this week", "Diese Woche handeln", "本周处理"],
  "map.now": ["Act now", "Jetzt handeln", "立即处理"],
  "map.noMoves": ["No VM has migrated yet. A running backup follows its VM to the next host, and sends nothing again that is stored.", "Noch keine VM wurde migriert. Eine laufende Sicherung folgt ihrer VM zum nächsten Host und sendet nichts erneut, was gespeichert ist.", "还没有虚拟机迁移过。正在运行的备份会跟随虚拟机到下一台主机，已存储的数据不会重发。"],
  "map.guests": ["Servers and guests", "Server und Gäste", "服务器和来宾"],
  "map.followed": ["Followed the VM", "Folgte der VM", "已跟随虚拟机"],
  "map.adopted": ["{bytes} not sent again", "{bytes} nicht erneut gesendet", "{bytes} 无需重发"],
  "host.down": ["down", "ausgefallen", "已宕机"],
  "host.silent": ["unreachable", "nicht erreichbar", "无法连接"],
});
