// The texts of the tree of VMs.

import { addTexts } from "../texts.js";

addTexts({
  "tree.hostLost": ["down or unreachable", "ausgefallen oder nicht erreichbar", "已宕机或无法连接"],
  "tree.unfold": ["Virtual machines of {name}", "Virtuelle Maschinen von {name}", "{name} 的虚拟机"],
  "tree.lost": ["Lost: on no host", "Verloren: auf keinem Host", "已丢失：不在任何主机上"],
});
