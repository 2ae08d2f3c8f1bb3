// The texts about off-site copies that stop.

import { addTexts } from "../texts.js";

addTexts({
  "loss.vms": ["No more off-site copies to {target}: {vms}", "Keine externen Kopien mehr nach {target}: {vms}", "不再向 {target} 复制异地副本：{vms}"],
  "loss.policy": ["The copy policy {policy} is left without a group.", "Die Kopierrichtlinie {policy} hat dann keine Gruppe mehr.", "复制策略 {policy} 将不再关联任何组。"],
  "loss.title": ["Stop off-site copies?", "Externe Kopien beenden?", "停止异地复制？"],
  "loss.text": ["Existing copies stay on their targets. New recovery points are not copied until a copy policy covers them.", "Vorhandene Kopien bleiben auf ihren Zielen. Neue Wiederherstellungspunkte werden erst kopiert, wenn eine Kopierrichtlinie sie erfasst.", "现有副本保留在目标上。在被复制策略覆盖之前，新的恢复点不会被复制。"],
  "loss.accept": ["Stop the copies", "Kopien beenden", "停止复制"],
});
