// Reads a text file that a person has chosen.

import { t } from "./texts.js";
import "./texts/text-file.js";

/** Windows PowerShell redirects output as UTF-16. The code page of an ANSI file cannot be told from its bytes. */
export async function readText(/** @type {File} */ file) {
  const name = file.webkitRelativePath || file.name;
  // A browser refuses a file that was saved again after it was chosen.
  const changed = (error) => Promise.reject(new Error(t("textFile.changed", { file: name }), { cause: error }));
  const bytes = new Uint8Array(await file.arrayBuffer().catch(changed));

  try {
    return new TextDecoder({ 0xff: "utf-16le", 0xfe: "utf-16be" }[bytes[0]] ?? "utf-8", { fatal: true }).decode(bytes);
  } catch (error) {
    throw new Error(t("textFile.encoding", { file: name }), { cause: error });
  }
}
