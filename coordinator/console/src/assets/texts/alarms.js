// Alarms.

import { addTexts } from "../texts.js";

addTexts({
  "alarms.unsent": ["Alarms are not sent anywhere yet.", "Alarme werden noch nirgendwohin gesendet.", "告警尚未发送到任何地方。"],
  "alarms.acknowledge": ["Acknowledge", "Quittieren", "确认"],
  "alarms.acknowledgeAll": ["Acknowledge all", "Alle quittieren", "全部确认"],
  "alarms.acknowledgeTitle": ["Acknowledge {n} {n|alarm|alarms}", "{n} {n|Alarm|Alarme} quittieren", "确认 {n} 条告警"],
  "alarms.acknowledgeText": ["Others see that you are dealing with it, and the menu no longer counts it. It stays active until its cause is gone; if it returns, it is a new alarm.", "Andere sehen, dass Sie sich kümmern, und das Menü zählt ihn nicht mehr. Er bleibt aktiv, bis seine Ursache behoben ist; kehrt er zurück, ist er ein neuer Alarm.", "其他人会看到您正在处理，菜单也不再计数。告警在原因消除前保持活动；再次出现时视为新告警。"],
  "alarms.note": ["Note (optional)", "Notiz (optional)", "备注（可选）"],
  "alarms.acknowledged": ["Acknowledged, and still active", "Quittiert und weiter aktiv", "已确认，仍处于活动状态"],
  "alarms.allAcknowledged": ["All active alarms are acknowledged.", "Alle aktiven Alarme sind quittiert.", "所有活动告警均已确认。"],
  "alarms.by": ["Acknowledged by {name}", "Quittiert von {name}", "已由 {name} 确认"],
  "alarms.approve": ["Approve the request", "Anfrage freigeben", "批准请求"],
  "alarms.reject": ["Reject the request", "Anfrage ablehnen", "拒绝请求"],
  "alarms.withdrawRequest": ["Withdraw the request", "Anfrage zurückziehen", "撤回请求"],
  "alarms.lapses": ["Asked: {asked}. Lapses: {end}.", "Angefragt: {asked}. Verfällt: {end}.", "请求时间：{asked}。失效时间：{end}。"],
  "alarms.ownRequest": ["Another administrator has to approve your request.", "Ein anderer Administrator muss Ihre Anfrage freigeben.", "您的请求须由另一位管理员批准。"],
  "alarms.undo": ["Withdraw", "Zurücknehmen", "撤回"],
});
