// The texts about files that a person has chosen.

import { addTexts } from "../texts.js";

addTexts({
  "textFile.changed": [
    "{file} cannot be read, or has changed since you chose it. Choose it again.",
    "{file} ist nicht lesbar oder hat sich seit der Auswahl geändert. Wählen Sie die Datei erneut.",
    "{file} 无法读取，或在选择之后已更改。请重新选择。",
  ],
  "textFile.encoding": [
    "{file} is neither UTF-8 nor UTF-16, so its names could be misread. Save it as UTF-8, and choose it again.",
    "{file} ist weder UTF-8 noch UTF-16, daher könnten Namen falsch gelesen werden. Speichern Sie die Datei als UTF-8 und wählen Sie sie erneut.",
    "{file} 既不是 UTF-8 也不是 UTF-16，其中的名称可能被误读。请另存为 UTF-8 后重新选择。",
  ],
});
