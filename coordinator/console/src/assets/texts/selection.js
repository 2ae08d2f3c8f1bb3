// The ticked rows of a table.

import { addTexts } from "../texts.js";

addTexts({
  selected: ["{n} selected", "{n} ausgewählt", "已选择 {n} 项"],
  selectNone: ["Clear selection", "Auswahl aufheben", "清除选择"],
  selectedUnlisted: ["{n} not shown: {names}", "{n} nicht angezeigt: {names}", "{n} 项未显示：{names}"],
  selectedGone: ["{n} more no longer {n|exists|exist}", "{n} weitere nicht mehr vorhanden", "另有 {n} 项已不存在"],
});
