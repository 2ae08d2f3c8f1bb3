// The options of operations on standbys, which their failures name on other pages.

import { addTexts } from "../texts.js";

addTexts({
  "option.force": ["Force", "Erzwingen", "强制"],
  "option.accept-loss": ["Accept the loss", "Verlust hinnehmen", "接受损失"],
  "option.turn-off": ["Turn off instead of shutting down", "Ausschalten statt herunterfahren", "直接断电而不是关机"],
  "option.partial": [
    "If some VMs cannot be moved, move the others anyway",
    "Wenn einige VMs nicht umziehen können, die anderen trotzdem umziehen",
    "即使部分虚拟机无法切换，也切换其余虚拟机",
  ],
});
