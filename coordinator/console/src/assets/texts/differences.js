// The texts of what has changed since a preview.

import { addTexts } from "../texts.js";

addTexts({
  "preview.changed": [
    "Nothing was done, because this has changed since it was shown:",
    "Nichts wurde ausgeführt, denn seit der Anzeige hat sich dies geändert:",
    "未执行任何操作，因为以下内容在显示之后已更改：",
  ],
  "preview.confirmAgain": [
    "If you still want to go on, confirm again.",
    "Bestätigen Sie erneut, wenn Sie trotzdem fortfahren möchten.",
    "如果仍要继续，请再次确认。",
  ],
  "fact.yes": ["yes", "ja", "是"],
  "fact.no": ["no", "nein", "否"],
  "fact.included": ["is now included", "ist jetzt enthalten", "现已包含"],
  "fact.excluded": ["is no longer included", "ist nicht mehr enthalten", "不再包含"],
  // The keys of facts. One without a text is shown in English words.
});
