// The texts of charts.

import { addTexts } from "../texts.js";

addTexts({
  "chart.sample": ["{time}: {good} protected, {bad} at risk, {other} new or without a schedule", "{time}: {good} geschützt, {bad} gefährdet, {other} neu oder ohne Zeitplan", "{time}：{good} 台受保护，{bad} 台有风险，{other} 台新增或无计划"],
  "chart.atRisk": ["At risk", "Gefährdet", "有风险"],
  "chart.unscheduled": ["New or no schedule", "Neu oder ohne Zeitplan", "新增或无计划"],
  "chart.unprotected": ["Not protected", "Nicht geschützt", "未受保护"],
  "chart.days": ["{n} d", "{n} T", "{n} 天"],
  "chart.older": ["older", "älter", "更早"],
  "chart.stored": ["Stored", "Belegt", "已存储"],
  "chart.forecast": ["Forecast", "Prognose", "预测"],
  "chart.capacity": ["Capacity", "Kapazität", "容量"],
  "chart.continued": ["Continued on {hosts}", "Fortgesetzt auf {hosts}", "在 {hosts} 上继续"],
  free: ["{bytes} free", "{bytes} frei", "可用 {bytes}"],
  dayRuns: ["{day}: {good} completed, {bad} failed", "{day}: {good} abgeschlossen, {bad} fehlgeschlagen", "{day}：完成 {good}，失败 {bad}"],
  throughput: ["Throughput, peak {bytes}/s", "Durchsatz, Spitze {bytes}/s", "吞吐量，峰值 {bytes}/s"],
});
