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
});
