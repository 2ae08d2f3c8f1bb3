// The texts of the four facts about recovery, and of their objectives.
import { addTexts } from "../texts.js";

addTexts({
  "readiness.point": ["Newest point", "Neuester Punkt", "最新恢复点"],
  "readiness.copy": ["Off-site copy", "Externe Kopie", "异地副本"],
  "readiness.immutability": ["Copy immutable until", "Kopie unveränderlich bis", "副本不可变至"],
  "readiness.restore": ["Restore proven", "Wiederherstellung belegt", "恢复已验证"],
  "lacks.point": ["none", "keiner", "无"],
  "lacks.copy": ["none", "keine", "无"],
  "lacks.immutability": ["not locked", "nicht gesperrt", "未锁定"],
  "lacks.restore": ["never", "nie", "从未"],
  "coverage.point": ["Backed up", "Gesichert", "已备份"],
  "coverage.copy": ["Copied off-site", "Extern kopiert", "已异地复制"],
  "coverage.immutability": ["Immutable copy", "Unveränderliche Kopie", "不可变副本"],
  "coverage.restore": ["Restore proven", "Wiederherstellung belegt", "恢复已验证"],
  "objective.point": ["Recovery point within", "Wiederherstellungspunkt binnen", "恢复点不早于"],
  "objective.copy": ["Off-site copy within", "Externe Kopie binnen", "异地副本不早于"],
  "objective.immutability": ["Immutable for", "Unveränderlich für", "不可变时长"],
  "objective.restore": ["Restore proven within", "Wiederherstellung belegt binnen", "恢复验证不早于"],
  "recovery.objectives": ["Recovery objectives", "Wiederherstellungsziele", "恢复目标"],
  "recovery.missed": ["misses its objective", "verfehlt das Ziel", "未达到目标"],
  "recovery.missedBy": ["{n} {n|misses|miss} the objective", "{n} {n|verfehlt|verfehlen} das Ziel", "{n} 台未达到目标"],
  "recovery.share": ["{n} of {of}", "{n} von {of}", "{n} / {of}"],
  "recovery.oldest": ["Oldest:", "Am ältesten:", "最早："],
  "recovery.atLeast": ["At least until {day}", "Mindestens bis {day}", "至少到 {day}"],
});
