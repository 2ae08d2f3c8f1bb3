// The texts about files that a person has chosen.

import { addTexts } from "../texts.js";

addTexts({
  "textFile.encoding": [
    "{file} is neither UTF-8 nor UTF-16, so its names could be misread. Save it as UTF-8, and choose it again.",
    "{file} ist weder UTF-8 noch UTF-16, daher könnten Namen falsch gelesen werden. Speichern Sie die Datei als UTF-8 und wählen Sie sie erneut.",
    "{file} 既不是 UTF-8 也不是 UTF-16，其中的名称可能被误读。请另存为 UTF-8 后重新选择。",
  ],
});
