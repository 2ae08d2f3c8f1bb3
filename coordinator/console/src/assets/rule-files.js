// The fields that take rules: files, a folder of YARA rules, or typed text.

import { fill, h } from "./dom.js";
import { bytes } from "./format.js";
import { field } from "./parts.js";
import { readText } from "./text-file.js";
import { t } from "./texts.js";
import "./texts/scans.js";

/** The coordinator refuses more. UTF-16 takes up to twice the room of what is sent. */
const MAX_FILES = 5000;
const MAX_TEXT_BYTES = 16 * 2 ** 20;
const MAX_FILE_BYTES = 2 * MAX_TEXT_BYTES;
/** A folder also has files such as a README, which would pass for lists of names. */
const YARA_NAME = /\.(yara?|rules?)$/i;

/** `read` gives the `files` of a request. */
export function ruleFiles() {
  const files = h("input", { type: "file", name: "files", multiple: true });
  const folder = h("input", { type: "file", name: "folder", webkitdirectory: true });
  const typed = h("textarea", {
    name: "typed",
    rows: 3,
    spellcheck: "false",
    placeholder: "update.bin\nC:\\Temp\\*.exe",
  });
  const taken = h("small", { class: "quiet", role: "status" });

  const isHidden = (file) => file.webkitRelativePath.includes("/.");
  const inFolder = () => [...folder.files].filter((file) => YARA_NAME.test(file.name) && !isHidden(file));
  folder.addEventListener("input", () => {
    fill(taken, folder.files.length > 0 && t("rules.inFolder", { n: inFolder().length, total: folder.files.length }));
  });

  const read = async () => {
    if (folder.files.length > 0 && inFolder().length === 0) throw new Error(t("rules.emptyFolder"));

    const chosen = [...files.files, ...inFolder()];
    checkLimits(chosen, MAX_FILE_BYTES);
    const readOne = async (file) => ({ name: nameOf(file), text: await readText(file) });
    const texts = await Promise.all(chosen.map(readOne));
    if (typed.value.trim()) texts.push({ name: t("rules.typedName"), text: typed.value });

    checkLimits(
      texts.map(({ text }) => new Blob([text])),
      MAX_TEXT_BYTES,
    );
    return texts;
  };

  return {
    elements: [
      field(t("rules.files"), [files, h("small", { class: "quiet" }, t("rules.filesHint"))]),
      field(t("rules.folder"), [folder, taken]),
      field(t("rules.typed"), typed),
    ],
    isEmpty: () => files.files.length + folder.files.length === 0 && !typed.value.trim(),
    read,
  };
}

/** Without the name of the chosen folder, so that the same rules are recognized wherever they are. */
function nameOf(/** @type {File} */ file) {
  return file.webkitRelativePath.split("/").slice(1).join("/") || file.name;
}

function checkLimits(/** @type {Blob[]} */ blobs, maxBytes) {
  const size = blobs.reduce((sum, blob) => sum + blob.size, 0);
  if (blobs.length > MAX_FILES || size > maxBytes) {
    throw new Error(t("rules.tooLarge", { n: MAX_FILES, bytes: bytes(MAX_TEXT_BYTES) }));
  }
}
