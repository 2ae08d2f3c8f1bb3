// The texts of backup statistics.

import { addTexts } from "../texts.js";

addTexts({
  statistics: ["Backup statistics", "Statistik der Sicherungen", "备份统计"],
  year: ["12 months", "12 Monate", "12 个月"],
  ever: ["All time", "Insgesamt", "全部"],
  byDay: ["By day (UTC)", "Pro Tag (UTC)", "按天（UTC）"],
  byMonth: ["By month", "Pro Monat", "按月"],
});
