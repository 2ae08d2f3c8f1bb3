// Downloads.

import { addTexts } from "../texts.js";

addTexts({
  "download.failed": ["The download has failed", "Der Download ist fehlgeschlagen", "下载失败"],
});
