// The texts of the file browser.

import { addTexts } from "../texts.js";

addTexts({
  "files.ontoHost": ["Restore onto a host", "Auf einen Host wiederherstellen", "恢复到主机"],
  "files.hostFolder": ["Folder on the host", "Ordner auf dem Host", "主机上的文件夹"],
});
