// The texts of retention policies.

import { addTexts } from "../texts.js";

addTexts({
  "preset.short": ["Two weeks", "Zwei Wochen", "两周"],
  "preset.standard": ["One year (GFS)", "Ein Jahr (GFS)", "一年（GFS）"],
  "preset.long": ["Seven years (GFS)", "Sieben Jahre (GFS)", "七年（GFS）"],
  "preset.all": ["Keep everything", "Alles behalten", "全部保留"],
  "retention.allHint": ["until storage is full", "bis der Speicher voll ist", "直到存储用满"],
  "retention.months": ["{n} {n|month|months}", "{n} {n|Monat|Monate}", "{n} 个月"],
  "retention.years": ["{n} {n|year|years}", "{n} {n|Jahr|Jahre}", "{n} 年"],
  "retention.reach": ["Up to {n} recovery points of each VM, reaching back {time}.", "Bis zu {n} Wiederherstellungspunkte je VM. Reichweite: {time}.", "每台虚拟机最多 {n} 个恢复点，可回溯 {time}。"],
  keepsAll: ["everything", "alles", "全部"],
  "keep.last": ["newest", "neueste", "最新"],
  "keep.hourly": ["hourly", "stündliche", "每小时"],
  "keep.daily": ["daily", "tägliche", "每天"],
  "keep.weekly": ["weekly", "wöchentliche", "每周"],
  "keep.monthly": ["monthly", "monatliche", "每月"],
  "keep.yearly": ["yearly", "jährliche", "每年"],
  "keep.quarterly": ["quarterly", "vierteljährliche", "每季度"],
  "keep.cycles": ["full cycles", "volle Zyklen", "完整备份周期"],
  "hint.keep": ["Keeps the newest recovery point of each period. If all fields are empty, every point is kept. The newest three are always kept.", "Behält den neuesten Wiederherstellungspunkt jedes Zeitraums. Sind alle Felder leer, bleiben alle Punkte erhalten. Die neuesten drei bleiben immer erhalten.", "每个时段最新的恢复点。不填则全部保留。最新的三个始终保留。"],
});
