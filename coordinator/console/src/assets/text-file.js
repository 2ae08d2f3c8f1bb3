// Reads a text file that a person has chosen.

import { t } from "./texts.js";
import "./texts/text-file.js";

/** Windows PowerShell redirects output as UTF-16. The code page of an ANSI file cannot be told from its bytes. */
export async function readText(/** @type {File} */ file) {
  const bytes = new Uint8Array(await file.arrayBuffer());
  try {
    return new TextDecoder({ 0xff: "utf-16le", 0xfe: "utf-16be" }[bytes[0]] ?? "utf-8", { fatal: true }).decode(bytes);
  } catch (error) {
    throw new Error(t("textFile.encoding", { file: file.webkitRelativePath || file.name }), { cause: error });
  }
}
